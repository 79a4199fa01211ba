"""The CPU time of gwm's commands, beside its peers, and for each way in.

    python infra/benchmarks/speed.py WORK [CASE ...] [--videos FOLDER]

The cases are training, photographs, frames, ways, flow, ray_data and demo. Times are CPU seconds of all of a command's
processes. Where it has many items, they are those of each further item: the difference of two runs. `photographs`,
`frames` and `ways` use the model that `training` leaves in WORK. With GWM_EARLIER, that checkout's commands run too.
"""

import argparse
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TypeVar

import cv2
import numpy as np
import psutil
import requests
from commands import RAY_DATA_PEER, photographs
from common import (
    CHECKOUTS,
    DATA,
    EARLIER,
    MAX_RATIO_TO_EARLIER,
    davis_frames,
    encode,
    mosaics,
    read_frames,
    report,
    rounded,
)
from flow import UPDATES, WEIGHTS, beside_torchvision

from gwm.common.local_ray import keep_ray_to_this_machine
from gwm_model.config import RAFT_VARIABLE, Precision
from gwm_model.networks.segmenter import general_segmenter, save_segmenter

T = TypeVar("T")

WAYS_IN = Path(__file__).with_name("ways_in.py")
WITHOUT_RAY = "import sys; sys.modules['ray'] = None; from gwm.cli.main import main; sys.exit(main())"
"""The command in one process, so that the start of Ray does not blur a difference of two runs."""
POLL_S, LISTING_S = 0.1, 1.0
"""How often a command's processes are read, and how often they are listed, which takes far longer."""
NUM_PHOTOGRAPHS, NUM_FULL_HD = 100, 50
SEQUENCES = DATA / "DAVIS2016/JPEGImages/480p"
"""Validation sequences of DAVIS, on which no value of gwm's keyframes was chosen."""
FEW_FRAMES = 5


@dataclass(frozen=True)
class Cost:
    """What a command with all its processes has taken."""

    cpu_s: float
    peak_mib: float


class Meter:
    """Adds up the CPU seconds and the memory of a process and all its descendants, also of those that nobody awaits."""

    def __init__(self, pid: int) -> None:
        self._root = psutil.Process(pid)
        self._seconds: dict[int, float] = {}
        self._peak_bytes = 0
        self._descendants: list[psutil.Process] = []
        self._listed_at = 0.0

    def read(self) -> Cost:
        resident_bytes = 0
        if time.monotonic() > self._listed_at + LISTING_S:
            self._listed_at = time.monotonic()
            with suppress(psutil.Error):
                self._descendants = self._root.children(recursive=True)
        for process in (self._root, *self._descendants):
            with suppress(psutil.Error):
                self._seconds[process.pid] = sum(process.cpu_times()[:2])
                resident_bytes += process.memory_info().rss
        self._peak_bytes = max(self._peak_bytes, resident_bytes)
        return Cost(sum(self._seconds.values()), self._peak_bytes / 2**20)


def started(
    *words: object, checkout: str | None = None, stdout: int = subprocess.DEVNULL
) -> subprocess.Popen[bytes]:
    """Starts a command of Python, by this gwm or that of another checkout."""
    environment = os.environ | {RAFT_VARIABLE: str(DATA / "weights" / WEIGHTS["raft_large"])}
    if checkout:
        environment["PYTHONPATH"] = f"{checkout}{os.pathsep}{checkout}/pipeline"
    command = [sys.executable, "-P", *map(str, words)]
    return subprocess.Popen(command, env=environment, stdout=stdout, stderr=subprocess.DEVNULL)


def cost(*words: object, checkout: str | None = None) -> Cost:
    """Runs a command of Python that ends well."""
    process = started(*words, checkout=checkout)
    meter = Meter(process.pid)
    while process.poll() is None:
        spent = meter.read()
        time.sleep(POLL_S)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, process.args)
    return spent


def at_once(runs: Iterable[Callable[[], T]]) -> list[T]:
    """Runs commands at the same time, since a CPU second is worth less when a machine's other cores are busy."""
    with ThreadPoolExecutor() as threads:
        return [*threads.map(lambda run: run(), runs)]


def further_seconds(few: Sequence[Cost], more: Sequence[Cost], num_further: int) -> list[float]:
    """Returns the CPU seconds of each further item, for each pair of a short and a long run."""
    return [(long.cpu_s - short.cpu_s) / num_further for short, long in zip(few, more, strict=False)]


def sequence(name: str, size_px: tuple[int, int] = (480, 854)) -> np.ndarray:
    """Returns the frames of a sequence of DAVIS."""
    return read_frames(davis_frames(name), *size_px)


def at_60_fps(frames: np.ndarray) -> np.ndarray:
    """Interpolates frames of 24 a second along their motion, as a stand-in for a phone's video."""
    estimator = cv2.DISOpticalFlow.create(cv2.DISOPTICAL_FLOW_PRESET_FAST)
    greys = [cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY) for frame in frames]
    grid = np.dstack(np.meshgrid(np.arange(frames.shape[2]), np.arange(frames.shape[1])))
    interpolated = []
    for time_frames in np.arange(0, len(frames) - 1, 24 / 60):
        before = int(time_frames)
        flow = estimator.calc(greys[before], greys[before + 1], None)
        sources = (grid - (time_frames - before) * flow).astype(np.float32)
        interpolated.append(
            cv2.remap(frames[before], sources, None, cv2.INTER_LINEAR, borderMode=cv2.BORDER_REPLICATE)
        )
    return np.stack(interpolated)


def tell(case: str, values: Sequence[float], unit: str = "CPU seconds") -> None:
    """Prints today's value, and its ratio to the earlier version's. There is a value for each of CHECKOUTS."""
    report("speed", case, unit, values[0])
    if EARLIER:
        report(
            "speed", case, "times the earlier version's", values[0] / values[1], at_most=MAX_RATIO_TO_EARLIER
        )


@dataclass(frozen=True)
class Cases:
    """The benchmark's cases, with the folder that they share."""

    work: Path
    videos: Path

    def fresh(self, name: str) -> Path:
        """Returns a path in WORK at which nothing lies."""
        shutil.rmtree(self.work / name, ignore_errors=True)
        return self.work / name

    def output(self) -> str:
        """Returns a new, empty folder for a command's output."""
        return tempfile.mkdtemp(dir=self.work, prefix="output-")

    def model(self, checkout: str | None) -> Path:
        return self.work / ("model-earlier" if checkout else "model")

    def training(self) -> None:
        """From 160 frames of video to the model with its instance head."""

        def seconds(checkout: str | None) -> tuple[float, float]:
            model = self.fresh(self.model(checkout).name)
            flow = self.fresh(f"flow-of-{model.name}")
            prepare = cost(
                "-c", WITHOUT_RAY, "prepare", self.videos, flow, "max_frames=160", checkout=checkout
            )
            return prepare.cpu_s, cost("-c", WITHOUT_RAY, "train", flow, model, checkout=checkout).cpu_s

        prepare_s, train_s = zip(*at_once(partial(seconds, checkout) for checkout in CHECKOUTS), strict=True)
        tell("the flow of 160 frames", prepare_s)
        tell("gwm train on 160 frames", train_s)

    def segment(self, inputs: Path, *options: str, checkout: str | None = None) -> Cost:
        words = "segment", inputs, self.output(), f"model={self.model(checkout)}", *options
        return cost("-c", WITHOUT_RAY, *words, checkout=checkout)

    def segment_by_each(self, inputs: Path) -> list[Cost]:
        """Returns the cost for each of CHECKOUTS, with its own default model."""
        return at_once(partial(self.segment, inputs, checkout=checkout) for checkout in CHECKOUTS)

    def photographs(self) -> None:
        """`gwm segment` of photographs."""
        first = self.segment_by_each(photographs(self.fresh("one"), 1))
        many = self.segment_by_each(photographs(self.fresh("many"), 1 + NUM_PHOTOGRAPHS))
        tell("a photograph", further_seconds(first, many, NUM_PHOTOGRAPHS))
        tell("one photograph, from the start", [each.cpu_s for each in first])
        tell(f"{NUM_PHOTOGRAPHS} photographs", [each.peak_mib for each in many], "peak MiB")

    def frames(self) -> None:
        """`gwm segment` of moving cameras. A further frame bears its share of its video's overlay and check."""
        few = self.segment_by_each(self._video_folder([]))
        tell(f"a video of {FEW_FRAMES} frames, from the start", [each.cpu_s for each in few])
        every_third = sorted(path.name for path in SEQUENCES.iterdir())[::3]
        kinds = {
            "a frame of DAVIS": [sequence(name) for name in every_third],
            "a frame of a slow pan": [sequence("camel")[:64]],
            "a frame at 60 frames a second": [at_60_fps(sequence("dog")[:21])],
            "a frame in Full HD": [sequence("goat", (1080, 1920))[:48]],
            "a frame of a time-lapse": [sequence("parkour")[::4]],
        }
        for kind, videos in kinds.items():
            more = self.segment_by_each(self._video_folder(videos))
            tell(kind, further_seconds(few, more, sum(map(len, videos))))

    def _video_folder(self, videos: Sequence[np.ndarray]) -> Path:
        """Returns a folder with a video of a few frames, and with these."""
        folder = self.fresh("videos")
        folder.mkdir()
        for number, frames in enumerate([sequence("horsejump-high")[:FEW_FRAMES], *videos]):
            encode(folder / f"{number}.mp4", frames)
        return folder

    def ways(self) -> None:
        """Python's ways and the server beside the command: from the start, and for each further item."""
        options = "write_objects=true", "write_files=false", "report.num_samples=0"
        ways: dict[str, Callable[[Path], Cost]] = {
            "the command": lambda inputs: self.segment(inputs, *options),
            "gwm.segment": partial(self._in_python, "segment"),
            "gwm.load": partial(self._in_python, "load"),
            "gwm.AddMasks": partial(self._in_python, "add_masks"),
            "gwm serve": self._served,
        }
        one = photographs(self.fresh("one"), 1)
        kinds = {
            "a photograph": photographs(self.fresh("many"), NUM_PHOTOGRAPHS),
            "an image in Full HD": mosaics(self.fresh("full-hd"), NUM_FULL_HD, (1920, 1080)),
            "a video": self._video_folder([sequence("car-shadow")]),
        }
        starts = at_once(partial(way, one) for way in ways.values())
        seconds = {"one photograph, from the start": [each.cpu_s for each in starts]}
        for kind, inputs in kinds.items():
            able = [*ways.values()][: 2 if kind == "a video" else None]  # the others take only images
            costs = at_once(partial(way, inputs) for way in able)
            seconds[kind] = further_seconds(starts, costs, max(1, len([*inputs.iterdir()]) - 1))
        for kind, (command_s, *of_others) in seconds.items():
            for name, way_s in zip([*ways][1:], of_others, strict=False):
                details = rounded(command_s=command_s, way_s=way_s)
                measured = "CPU time, against the command"
                report("speed", f"{name}, {kind}", measured, way_s / command_s, at_most=1.15, **details)

    def _in_python(self, way: str, inputs: Path) -> Cost:
        return cost(WAYS_IN, way, self.model(None), inputs, self.output())

    def _served(self, inputs: Path) -> Cost:
        with _server(self.model(None)) as (address, meter):
            for path in sorted(inputs.iterdir()):
                requests.post(f"{address}/object", path.read_bytes(), timeout=600).raise_for_status()
            return meter.read()

    def flow(self) -> None:
        """RAFT beside torchvision's, with equal updates."""
        targets: dict[Precision, float] = {"auto": 3, "float32": 1}
        for precision, at_least in targets.items():
            ratio, details = beside_torchvision("raft_large", precision)
            case = f"raft_large, {UPDATES} updates, precision={precision}"
            report("speed", case, "times the speed of torchvision's", ratio, at_least=at_least, **details)

    def ray_data(self) -> None:
        """`gwm segment model=builtin` of Full HD beside the plain Ray Data script."""
        keep_ray_to_this_machine(None)  # for the script too
        save_segmenter(general_segmenter(), model := self.fresh("builtin"))

        def costs(count: int) -> list[Cost]:
            images = mosaics(self.fresh("full-hd"), count, (1920, 1080))
            script = partial(cost, RAY_DATA_PEER, model, images, self.output())
            words = "segment", images, self.output(), "model=builtin", "write_files=false"
            return at_once([script, partial(cost, "-c", WITHOUT_RAY, *words)])

        script_s, gwm_s = further_seconds(costs(10), costs(10 + NUM_PHOTOGRAPHS), NUM_PHOTOGRAPHS)
        measured, details = "times the speed of the Ray Data script", rounded(script_s=script_s, gwm_s=gwm_s)
        report(
            "speed", "an image in Full HD, built-in model", measured, script_s / gwm_s, at_least=2, **details
        )

    def demo(self) -> None:
        """The README's demo."""
        command = partial(cost, "-m", "gwm", "demo", "--output")
        costs = at_once(partial(command, self.output(), checkout=checkout) for checkout in CHECKOUTS)
        tell("the README's demo", [each.cpu_s for each in costs])


@contextmanager
def _server(model: Path) -> Iterator[tuple[str, Meter]]:
    """Runs `gwm serve` on a free port; yields its address once it answers, and its meter."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    address = f"http://127.0.0.1:{port}"
    with started("-m", "gwm", "serve", model, f"port={port}") as process:
        try:
            while process.poll() is None and not _answers(address):
                time.sleep(POLL_S)
            yield address, Meter(process.pid)
        finally:
            process.terminate()


def _answers(address: str) -> bool:
    with suppress(requests.ConnectionError):
        return requests.get(address, timeout=600).ok
    return False


def main() -> None:
    """Prints the rows of the cases that are named, or of all."""
    cases = ["training", "photographs", "frames", "ways", "flow", "ray_data", "demo"]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("work", type=Path)
    parser.add_argument("cases", nargs="*", default=cases)
    parser.add_argument("--videos", type=Path, default=DATA / "DAVIS2016-train/videos")
    given = parser.parse_args()
    given.work.mkdir(parents=True, exist_ok=True)
    for case in given.cases:
        getattr(Cases(given.work.absolute(), given.videos), case)()


if __name__ == "__main__":
    main()
