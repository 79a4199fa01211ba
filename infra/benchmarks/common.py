"""What all benchmarks share: material, runs side by side, and the rows that each prints."""

import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, cycle, islice
from pathlib import Path
from typing import Any, Generic, TypeVar

import av
import cv2
import numpy as np
import numpy.typing as npt

from gwm.resume.units import Outcome

DATA = Path(os.environ.get("GWM_TEST_DATA", Path(__file__).parents[2] / "../shared/data"))
"""The test data of .github/CONTRIBUTING.md, with these further paths:

ECSSD/corpus/                 the other 940 photographs of ECSSD
DAVIS2016-train/              videos/SEQUENCE.mp4 and Annotations/480p/SEQUENCE/00000.png of the 30 training sequences
videos/blackswan.mp4          that sequence of DAVIS 2016 as a video
domains/NAME/                 images/ and masks/ of camouflage, cells, defects, polyps and wounds
footage/{tune,test,long}/     NAME.mp4, and NAME/00012.png as the mask of its frame 12; for the flies, flies.csv
tracks/{tune,test}/           NAME.mp4, and its truth as MOTChallenge's NAME.txt
unseen/NAME/                  videos/, stills/images/ and stills/masks/ of actors and fish; only stills of streets
objects/NAME/                 images/ and COCO's boxes.json of highways, coco-people, reef and football
fields/NAME/                  the same with videos/, and with the boxes also divided into examples.json and rest.json
events/                       NAME.mp4, and NAME.csv with start_s and end_s
fixed-cameras/                about 32 frames each of six videos of SBI2015 and UCSD, in the folders of DAVIS
"""
LONG = DATA / "footage/long"
EARLIER = os.environ.get("GWM_EARLIER")
"""A checkout of another version, beside which whole commands are timed."""
CHECKOUTS = (None, EARLIER) if EARLIER else (None,)
"""This gwm, and any earlier one."""
MAX_RATIO_TO_EARLIER = 1.1
"""Single runs differ by a tenth."""
PEAK_OF_COMMAND = """
import resource, subprocess, sys
subprocess.run(sys.argv[1:], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, check=True)
print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)
"""
"""A small process in between: a child's peak memory begins at that of its parent."""
T = TypeVar("T")
U = TypeVar("U")


@dataclass(frozen=True)
class Compared(Generic[T, U]):
    """Medians of runs that alternate between a reference and ours, and the last result of each."""

    reference_s: float
    ours_s: float
    ratio: float
    """How many times faster ours is: the median over the rounds."""
    expected: T
    result: U


def side_by_side(
    reference: Callable[[], T],
    ours: Callable[[], U],
    *,
    rounds: int = 3,
    warmup: int = 1,
    clock: Callable[[], float] = time.perf_counter,
) -> Compared[T, U]:
    """Runs both in turn, so that what slows the machine slows both."""
    seconds: list[tuple[float, float]] = []
    for number in range(warmup + rounds):
        began = clock()
        expected = reference()
        between = clock()
        result = ours()
        ended = clock()
        if number >= warmup:
            seconds.append((between - began, ended - between))
    return Compared(
        reference_s=statistics.median(first for first, _ in seconds),
        ours_s=statistics.median(second for _, second in seconds),
        ratio=statistics.median(first / second for first, second in seconds),
        expected=expected,
        result=result,
    )


def environment_of(checkout: str | None) -> dict[str, str]:
    """The environment in which Python imports the gwm of another checkout, or for None this one."""
    return os.environ | ({"PYTHONPATH": f"{checkout}{os.pathsep}{checkout}/pipeline"} if checkout else {})


def measured(*words: object, checkout: str | None = None) -> tuple[float, float]:
    """Wall seconds and peak MiB of a command of Python that ends well, by this gwm or that of another checkout."""
    began, command = time.perf_counter(), [sys.executable, "-P", *map(str, words)]
    kib = subprocess.check_output(
        [sys.executable, "-S", "-c", PEAK_OF_COMMAND, *command], env=environment_of(checkout)
    )
    return time.perf_counter() - began, int(kib) / 1024


def run_cases(*cases: Callable[[Path], None]) -> None:
    """Runs the cases that the command line names, or all, each in an empty folder of its own."""
    named = {case.__name__: case for case in cases}
    if unknown := [name for name in sys.argv[1:] if name not in named]:
        raise SystemExit(f"There is no case {unknown[0]}: choose from {', '.join(named)}.")
    for name in sys.argv[1:] or named:
        with tempfile.TemporaryDirectory() as folder:
            named[name](Path(folder))


def steady_rates(outcomes: Iterable[Outcome], stage: str) -> tuple[float, float]:
    """Rows a second of a pipeline's finished units, and how many workers of a stage compute at a time.

    Counted from the time when the first finished unit came to its worker, so that starting Ray and the workers does
    not count.
    """
    done = [(time.perf_counter(), outcome) for outcome in outcomes]
    began = done[0][0] - done[0][1].seconds[stage]
    elapsed = done[-1][0] - began
    busy = sum(outcome.seconds[stage] for _, outcome in done)
    return num_rows(outcome for _, outcome in done) / elapsed, busy / elapsed


def num_rows(outcomes: Iterable[Outcome]) -> int:
    """Rows of the shards that were written."""
    return sum(outcome.entry.num_rows for outcome in outcomes if outcome.entry is not None)


def report(
    benchmark: str,
    case: str,
    measured: str,
    value: float,
    *,
    at_least: float | None = None,
    at_most: float | None = None,
    **details: object,
) -> None:
    """Prints one row of the table: what was measured, its target, whether it was met, and details."""
    target = f">= {at_least:g}" if at_least is not None else f"<= {at_most:g}" if at_most is not None else ""
    is_met = (at_least is None or value >= at_least) and (at_most is None or value <= at_most)
    met = "" if not target else "yes" if is_met else "**no**"
    more = ", ".join(f"{name}={detail}" for name, detail in details.items())
    shown = round(value, 4 if abs(value) < 1 else 2)
    print(f"| {benchmark} | {case} | {measured} | {shown} | {target} | {met} | {more} |", flush=True)


def report_pipeline(
    benchmark: str, case: str, unit: str, *, rate: float, bare: float, busy_share: float, **details: Any
) -> None:
    """Prints two rows: a pipeline's units a second against those of a bare loop, and its workers' busy share."""
    report(
        benchmark,
        case,
        f"times the {unit}/s of a bare loop on the same cores",
        rate / bare,
        at_least=0.85,
        **details,
        **rounded(**{f"bare_{unit}_per_s": bare, f"{unit}_per_s": rate}),
    )
    report(benchmark, case, "busy share of the workers", busy_share)


def rounded(**seconds: float) -> dict[str, float]:
    """Seconds to three digits, for the details of a row."""
    return {name: float(f"{value:.3g}") for name, value in seconds.items()}


def davis_frames(sequence: str, num_frames: int | None = None) -> list[Path]:
    """The first frames of a DAVIS sequence, or all."""
    paths = sorted((DATA / "DAVIS2016/JPEGImages/480p" / sequence).glob("*.jpg"))
    if not paths:
        raise SystemExit(f"{DATA} has no sequence {sequence}; GWM_TEST_DATA names the folder of the material")
    return paths[:num_frames]


def mosaics(folder: Path, count: int, size_px: tuple[int, int]) -> Path:
    """A new folder of JPEGs of this width and height, tiled from photographs so that they have as much detail."""
    folder.mkdir()
    paths, (columns, rows) = (
        cycle(sorted((DATA / "ECSSD/corpus").iterdir())),
        np.ceil(np.divide(size_px, (600, 450))).astype(int),
    )
    for number in range(count):
        tiles = [
            cv2.resize(np.asarray(cv2.imread(str(path))), (600, 450))
            for path in islice(paths, rows * columns)
        ]
        whole = np.vstack([np.hstack(tiles[row::rows]) for row in range(rows)])
        cv2.imwrite(
            str(folder / f"{number}-photo.jpg"),
            whole[: size_px[1], : size_px[0]],
            [cv2.IMWRITE_JPEG_QUALITY, 88],
        )
    return folder


def read_frames(paths: list[Path], height_px: int, width_px: int) -> npt.NDArray[np.uint8]:
    """Frames [T, H, W, 3], RGB, resized."""
    frames = [
        cv2.resize(cv2.imread(str(path)), (width_px, height_px), interpolation=cv2.INTER_AREA)[..., ::-1]
        for path in paths
    ]
    return np.ascontiguousarray(np.stack(frames))


def write_video(path: Path, repeats: int) -> None:
    """A DAVIS sequence as H.264 at 480 x 854, over and over, a keyframe every 2 seconds."""
    encode(path, [*read_frames(davis_frames("blackswan"), 480, 854)] * repeats)


def encode(path: Path, frames: Sequence[np.ndarray] | np.ndarray) -> None:
    """Writes RGB frames as H.264, with a keyframe every 2 seconds."""
    with av.open(str(path), "w") as container:
        stream: Any = container.add_stream("libx264", rate=25, options={"g": "50", "preset": "fast"})
        stream.height, stream.width = frames[0].shape[:2]
        stream.pix_fmt = "yuv420p"
        for frame in frames:
            container.mux(stream.encode(av.VideoFrame.from_ndarray(frame, format="rgb24")))
        container.mux(stream.encode())


def frames_of(video: Path) -> Iterator[np.ndarray]:
    """RGB, one at a time."""
    with av.open(video) as container:
        yield from (frame.to_ndarray(format="rgb24") for frame in container.decode(video=0))


def recording(file: Path, num_frames: int, width_px: int, height_px: int) -> Path:
    """room-people, played to and fro at this size, with grain."""
    if file.exists():
        return file
    frames = [*frames_of(LONG / "room-people.mp4")]
    grain = np.random.default_rng(0).integers(0, 5, (7, height_px, width_px, 3), np.uint8)
    with av.open(file, "w") as container:
        stream = container.add_stream("libx264", 25, {"preset": "veryfast", "crf": "25", "g": "50"})
        stream.width, stream.height = width_px, height_px
        for frame, noise in islice(zip(cycle(chain(frames, frames[::-1])), cycle(grain)), num_frames):
            pixels = np.asarray(cv2.add(cv2.resize(frame, (width_px, height_px)), noise), np.uint8)
            container.mux(stream.encode(av.VideoFrame.from_ndarray(pixels)))
        container.mux(stream.encode())
    return file
