"""Long videos: the fast path beside the full model, DVR-Scan and OpenCV's background subtraction; and tracks.

    python infra/benchmarks/hours.py WORK [speed] [scan] [quality] [changes] [flies] [memory]

WORK keeps a model of each video. `speed` learns its own, and `scan` needs the package dvr-scan-headless.
GWM_EARLIER names a checkout of another version, which `speed` times too.
"""

import csv
import json
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from itertools import islice, permutations
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pyarrow.parquet as pq
from common import DATA, EARLIER, measured, report, rounded

from gwm.datasets.masks import MaskRow, decode_mask, mask_rows
from gwm.media.scenes import write_video
from gwm.scoring.metrics import jaccard

LONG = DATA / "footage/long"
SHARDS_ALONE = ("write_files=false", "report.num_samples=0")
FRAMES_COMPARED, FRAMES_PROJECTED = 50, 1000


def gwm(*words: object) -> dict[str, Any]:
    """A command's summary, with its `wall_s` and the `silence_s` between two of its lines."""
    times, command = [time.perf_counter()], [sys.executable, "-m", "gwm", *map(str, words)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        for line in process.stderr or ():
            times.append(time.perf_counter())
            last = line
        printed = process.communicate()[0]
    assert process.returncode == 0, last
    times.append(time.perf_counter())
    return dict(json.loads(printed)) | {
        "wall_s": times[-1] - times[0],
        "silence_s": float(np.diff(times).max()),
    }


def model_of(name: str, work: Path) -> str:
    if not (work / name / "model/segmenter.json").exists():
        gwm("adapt", LONG / f"{name}.mp4", work / name / "model", "report.num_samples=0")
    return f"model={work}/{name}/model"


def fresh(output: Path) -> Path:
    shutil.rmtree(output, ignore_errors=True)
    return output


def rows_of(output: Path) -> dict[int, MaskRow]:
    rows = (row for shard in (output / "shards").iterdir() for row in mask_rows(pq.read_table(shard)))
    return {row.frame_index or 0: row for row in rows}


def pixels(row: MaskRow, rle: bytes | None = None) -> np.ndarray:
    return decode_mask(rle or row.mask_rle or b"", row.height_px or 0, row.width_px or 0)


def frames_of(name: str) -> Iterable[np.ndarray]:
    capture = cv2.VideoCapture(str(LONG / f"{name}.mp4"))
    while (frame := capture.read()[1]) is not None:
        yield frame[..., ::-1]


def truths_of(name: str) -> dict[int, np.ndarray]:
    """The true masks that show something."""
    masks = (
        (int(path.stem), np.asarray(cv2.imread(str(path), 0)) > 249)
        for path in sorted((LONG / name).glob("*.png"))
    )
    return {number: mask for number, mask in masks if mask.mean() > 0.002}


def j_of(masks: dict[int, np.ndarray], truths: dict[int, np.ndarray]) -> float:
    return round(100 * float(np.mean([jaccard(masks[n], truths[n]) for n in truths])), 1)


def full_model(video: Path, model: str, numbers: Iterable[int], work: Path) -> dict[int, np.ndarray]:
    """The full model's masks of some frames."""
    numbers, folder = sorted(numbers), fresh(work / "some")
    folder.mkdir()
    capture = cv2.VideoCapture(str(video))
    for number in range(numbers[-1] + 1):
        frame = capture.read()[1]
        if number in numbers:
            cv2.imwrite(str(folder / f"{number:06d}.png"), frame)
    gwm("segment", folder, fresh(work / "full"), model, "frames=true", "fast_path=false", *SHARDS_ALONE)
    return {numbers[place]: pixels(row) for place, row in rows_of(work / "full").items()}


def overlap_with_full_model(name: str, output: Path, model: str, work: Path) -> None:
    rows = rows_of(output)
    numbers = range(1, len(rows), 2 * (len(rows) // FRAMES_COMPARED // 2) + 1)
    full = full_model(LONG / f"{name}.mp4", model, numbers, work)
    overlap = j_of({number: pixels(rows[number]) for number in full}, full)
    report("hours", name, "overlap with the full model", overlap, at_least=85)


def earlier_seconds(name: str, num_frames: int, work: Path) -> float:
    """The EARLIER version's learning, and its time for all frames, projected from the first ones."""
    model, output, part = fresh(work / "earlier-model"), fresh(work / "earlier"), work / "part.mp4"
    learning_s, _ = measured(
        "-m", "gwm", "adapt", LONG / f"{name}.mp4", model, "report.num_samples=0", checkout=EARLIER
    )
    write_video(part, np.stack([*islice(frames_of(name), FRAMES_PROJECTED)]))
    measured("-m", "gwm", "segment", part, output, f"model={model}", checkout=EARLIER)
    spent = json.loads((output / "summary.json").read_text())["seconds"]
    frames_s = sum(spent[stage] for stage in ("load_chunk", "segment_images", "write_overlay"))
    return float(learning_s + frames_s * num_frames / FRAMES_PROJECTED)


def speed(work: Path) -> None:
    """Whole default commands."""
    for name, times in (("mouse-arena", 10), ("highway", 3)):
        made = gwm("segment", LONG / f"{name}.mp4", fresh(work / name))
        if EARLIER:
            before = earlier_seconds(name, made["images"], work)
            spent = rounded(earlier_s=before)
            report("hours", name, "times the earlier speed", before / made["wall_s"], at_least=times, **spent)
        spent = rounded(wall_s=made["wall_s"], after_learning_s=made["seconds"]["total"])
        report(
            "hours", name, "frames a second", made["images"] / made["wall_s"], **spent, **made["fast_path"]
        )
        report("hours", name, "longest silence, s", made["silence_s"], at_most=15)
    overlap_with_full_model("mouse-arena", work / "mouse-arena", model_of("mouse-arena", work), work)


def scan(work: Path) -> None:
    name = "mouse-openfield"
    model, video = model_of(name, work), LONG / f"{name}.mp4"
    began = time.perf_counter()
    subprocess.run(
        [shutil.which("dvr-scan") or "dvr-scan", "-so", "-i", video], check=True, capture_output=True
    )
    theirs = time.perf_counter() - began
    ours = gwm("segment", video, fresh(work / "scan"), model, "write_files=false")["wall_s"]
    spent = rounded(dvr_scan_s=theirs, gwm_s=ours)
    report("hours", name, "times the speed of dvr-scan -so", theirs / ours, at_least=0.25, **spent)
    overlap_with_full_model(name, work / "scan", model, work)


def compare(
    case: str, video: Path, model: str, parts: dict[str, dict[int, np.ndarray]], work: Path, most: float
) -> None:
    """J of the fast path beside the full model's, in each part of a video with its true masks."""
    made = gwm("segment", video, fresh(work / "fast"), model, *SHARDS_ALONE)
    rows = rows_of(work / "fast")
    full = full_model(video, model, (number for truths in parts.values() for number in truths), work)
    for part, truths in parts.items():
        fast, whole = j_of({number: pixels(rows[number]) for number in truths}, truths), j_of(full, truths)
        details = {"fast": fast, "full": whole, "student": made["fast_path"]["student"]}
        report(
            "hours", f"{case} {part}".strip(), "J below the full model", whole - fast, at_most=most, **details
        )


def spread(truths: dict[int, np.ndarray], count: int) -> dict[int, np.ndarray]:
    return dict([*truths.items()][:: max(1, len(truths) // count)])


def quality(work: Path) -> None:
    for name in ("highway", "canoe", "sbi-caviar1", "sbi-humanbody2"):
        truths = spread(truths_of(name), FRAMES_COMPARED)
        compare(name, LONG / f"{name}.mp4", model_of(name, work), {"": truths}, work, 2)
        subtractor = cv2.createBackgroundSubtractorMOG2()
        masks = (cv2.medianBlur(subtractor.apply(frame), 5) == 255 for frame in frames_of(name))
        report("hours", name, "J of MOG2", j_of({n: m for n, m in enumerate(masks) if n in truths}, truths))


def changes(work: Path) -> None:
    """A video whose second half is a mirrored close-up, and one that darkens to a quarter."""
    name = "sbi-humanbody2"
    frames, truths = [*frames_of(name)], spread(truths_of(name), FRAMES_COMPARED // 2)
    count, size = len(frames), frames[0].shape[1::-1]

    def closer(picture: np.ndarray) -> np.ndarray:
        return np.asarray(cv2.resize(picture[size[1] // 5 :, : size[0] // 5 : -1].astype(np.uint8), size))

    write_video(work / "joined.mp4", np.stack([*frames, *map(closer, frames)]))
    parts = {"first view": truths, "second view": {count + n: closer(each) > 0 for n, each in truths.items()}}
    compare("joined,", work / "joined.mp4", model_of(name, work), parts, work, 5)
    gains = np.linspace(1, 0.25, 2 * count)
    write_video(
        work / "dusk.mp4",
        np.stack([(f * g).astype(np.uint8) for f, g in zip(frames * 2, gains, strict=True)]),
    )
    parts = {"first half": truths, "second half": {count + n: each for n, each in truths.items()}}
    compare("darkening,", work / "dusk.mp4", model_of(name, work), parts, work, 5)


def flies(work: Path) -> None:
    """The two tracks that hold most thoraxes count as the flies' own."""
    options = model_of("flies", work), "write_objects=true", *SHARDS_ALONE
    gwm("segment", LONG / "flies.mp4", fresh(work / "tracks"), *options)
    rows, held = rows_of(work / "tracks"), dict[int, dict[str, int]]()
    with (LONG / "flies.csv").open() as file:
        for label in csv.DictReader(file):
            row, x, y = rows[int(label["frame_index"])], *(round(float(label[f"thorax_{a}"])) for a in "xy")
            objects = zip(row.object_ids or (), row.objects_rle or (), strict=True)
            own = next((number for number, rle in objects if pixels(row, rle)[y, x]), 0)
            held.setdefault(row.frame_index or 0, {})[label["animal"]] = own
    pairs = [tuple(number for _, number in sorted(each.items())) for each in held.values()]
    numbers = {number for pair in pairs for number in pair} - {0}
    right = max(map(pairs.count, permutations(numbers, 2)), default=0) / len(pairs)
    report(
        "hours",
        "flies",
        "% of frames with both in their tracks",
        100 * right,
        at_least=90,
        tracks=len(numbers),
    )


def memory(work: Path) -> None:
    """The default command with tracks, on a tenth of a video and on all of it."""
    name, options = "mouse-arena", (model_of("mouse-arena", work), "write_objects=true")
    short, whole = (
        measured("-m", "gwm", "segment", LONG / f"{name}.mp4", fresh(work / "memory"), *options, *end)[1]
        for end in (["decode.end_s=33.3"], [])
    )
    report(
        "hours",
        name,
        "times the memory of a tenth",
        whole / short,
        at_most=1.2,
        **rounded(short=short, whole=whole),
    )


PARTS: dict[str, Callable[[Path], None]] = {
    each.__name__: each for each in (speed, scan, quality, changes, flies, memory)
}

if __name__ == "__main__":
    for chosen in sys.argv[2:] or PARTS:
        PARTS[chosen](Path(sys.argv[1]).absolute())
