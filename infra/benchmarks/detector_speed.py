"""The speed of `gwm segment` with a light detector, beside a ResNet in an older checkout, and the bare network.

    python infra/benchmarks/detector_speed.py VIDEO LIGHT_DETECTOR RESNET_DETECTOR OLDER_CHECKOUT [decode.end_s=30 ...]

Each job writes masks and tracks, in a process of its own on one core. All times are CPU times, including those of the
processes that decode. A job's time begins once Python has imported gwm and opened the model. It needs Linux.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import cv2
import torch

from gwm.formats.model import Model
from gwm_model.inference.compact_predictor import CompactPredictor

THIS_CHECKOUT = Path(__file__).parents[2]
OPTIONS = ("write_objects=true", "write_files=false", "report.num_samples=0", "tracking.uri=none")
BARE_PASSES = 30

TIMED_JOB = """
import sys

import psutil

import gwm.commands.segment
from gwm.cli.main import main
from gwm.formats.model import Model


def cpu_seconds():
    process = psutil.Process()
    return sum(sum(each.cpu_times()[:4]) for each in (process, *process.children(recursive=True)))


video, output, model, *options = sys.argv[1:]
sys.modules["ray"] = None  # all stages run in this process
Model.open(model)
began_s = cpu_seconds()
sys.argv = ["gwm", "segment", video, output, f"model={model}", *options]
code = main()
print(cpu_seconds() - began_s, cpu_seconds(), file=sys.__stdout__)
sys.exit(code)
"""
"""A program that works with either checkout. Its last line has the seconds of the job, and of the whole process."""


class Timing(NamedTuple):
    """The CPU time of `gwm segment` for each frame."""

    job_ms: float
    process_ms: float


def timed_job(checkout: Path, video: Path, detector: Path, options: Sequence[str]) -> Timing:
    """Segments a video with the code of a checkout."""
    environment = os.environ | {"PYTHONPATH": f"{checkout}{os.pathsep}{checkout / 'pipeline'}"}
    with tempfile.TemporaryDirectory() as output:
        command = [
            sys.executable,
            "-P",
            "-c",
            TIMED_JOB,
            str(video),
            output,
            str(detector),
            *OPTIONS,
            *options,
        ]
        printed = subprocess.run(
            command, env=environment, check=True, stdout=subprocess.PIPE, text=True
        ).stdout
        num_frames = json.loads(Path(output, "summary.json").read_text())["images"]
    job_s, process_s = map(float, printed.splitlines()[-1].split())
    return Timing(1000 * job_s / num_frames, 1000 * process_s / num_frames)


@torch.inference_mode()
def bare_network_ms(video: Path, detector: Path) -> float:
    """Returns the CPU time of a detector's network alone, on the finest level of the video's first frame."""
    predictor = CompactPredictor.of(Model.open(str(detector)).compact_detector())
    _, frame = cv2.VideoCapture(str(video)).read()
    pixels = torch.tensor(predictor.downscaler(frame))[None].permute(0, 3, 1, 2)
    predictor.cells(pixels)
    began_s = time.process_time()
    for _ in range(BARE_PASSES):
        predictor.cells(pixels)
    return 1000 * (time.process_time() - began_s) / BARE_PASSES


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    for name in ("video", "light_detector", "resnet_detector", "older_checkout"):
        parser.add_argument(name, type=Path)
    parser.add_argument("options", nargs="*")
    given = parser.parse_args()
    os.sched_setaffinity(0, [max(os.sched_getaffinity(0))])
    torch.set_num_threads(1)

    resnet = timed_job(given.older_checkout, given.video, given.resnet_detector, given.options)
    light = timed_job(THIS_CHECKOUT, given.video, given.light_detector, given.options)
    for name, of_resnet, of_light in zip(("the job", "the whole process"), resnet, light, strict=True):
        ratio = of_resnet / of_light
        print(
            f"{name}: ResNet {of_resnet:.0f} ms a frame, light {of_light:.0f} ms, {ratio:.1f} times as fast"
        )
    print(f"the bare light network: {bare_network_ms(given.video, given.light_detector):.0f} ms a frame")


if __name__ == "__main__":
    main()
