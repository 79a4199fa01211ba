"""Quality and speed of the compact detector beside its teacher, through the commands.

    python infra/benchmarks/distill.py WORK PART [SET ...] [--seed 0] [--options max_frames=640 ...]

The parts are unlabelled, examples, classes and speed. The inputs are a set's videos and its stills, without their
boxes. WORK is as in objects.py, whose teachers are reused, and an interrupted run goes on. With
--options use_teacher=false, the parts with examples measure the light network.
"""

import argparse
import json
import shutil
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import cv2
import psutil
import torch
from new_scenes import PAIRS
from objects import FIELDS, TRAINED_ON, Runs, folder_of, show
from quality import gwm

from gwm.formats.model import Model
from gwm_model.inference.compact_predictor import CompactPredictor

SETS = {
    "unlabelled": ("thermal", "highways", "pigs", "cattle"),
    "examples": ("motorway", "thermal", "cattle", "droplets", "pigs", "cells"),
    "classes": ("blood", "chess", "motorway"),
    "speed": ("motorway", "pigs"),
}
TRUTHS = {"unlabelled": "boxes.json", "examples": "rest.json", "classes": "rest-classes.json"}
TEACHER_STRIDE = 16
"""The teacher is timed on every so many frames."""
BARE_PASSES = 20


def inputs_of(runs: Runs, name: str) -> Path:
    """Returns a folder with copies of a set's stills and videos."""
    folder = runs.work / "inputs" / name
    shutil.copytree(folder_of(name) / "images", folder / "images", dirs_exist_ok=True)
    (folder / "videos").mkdir(exist_ok=True)
    pair = (PAIRS | FIELDS).get(TRAINED_ON.get(name, name))
    for video in pair.videos if pair else ():
        shutil.copy2(video, folder / "videos")
    return folder


def summary_of(output: Path) -> dict[str, Any]:
    return dict(json.loads((output / "summary.json").read_text()))


def cpu_seconds() -> float:
    """Returns the CPU time of this process and of its children, among them the sandboxes that still run."""
    process = psutil.Process()
    return sum(sum(each.cpu_times()[:4]) for each in (process, *process.children(recursive=True)))


def distilled(runs: Runs, part: str, name: str, options: Sequence[str]) -> dict[str, Path]:
    """Returns the folders of a detector and of any teacher, and prints the CPU time of a new detector."""
    output = runs.folder / "-".join(["detector", name, part, *options]).replace("=", "-")
    if part == "unlabelled":
        source = f"model={runs.model(TRAINED_ON.get(name, name))}"
    else:
        source = f"examples={folder_of(name) / ('examples-classes.json' if part == 'classes' else 'examples.json')}"
    is_new = not output.exists()
    began_s = cpu_seconds()
    gwm("distill", inputs_of(runs, name), output, source, f"seed={runs.seed}", *options)
    if is_new:
        show(f"{name}: CPU seconds", [cpu_seconds() - began_s])
    teacher = summary_of(output)["teacher"]
    return {"teacher": Path(teacher), "detector": output} if teacher else {"detector": output}


def quality(name: str, truth: Path, models: dict[str, Path]) -> None:
    """Prints each model's AP50 and AP, and its AP50 and count at the default confidence."""
    for role, model in models.items():
        with tempfile.TemporaryDirectory() as temporary:
            masks, of_all, of_default = (Path(temporary, part) for part in ("masks", "all", "default"))
            gwm("evaluate", model, truth, f"output={of_all}", "report.num_samples=0")
            gwm("segment", truth.with_name("images"), masks, f"model={model}", "write_objects=true")
            gwm("evaluate", masks, truth, f"output={of_default}", "report.num_samples=0")
            scores = summary_of(of_all)
            figures: dict[str, float] = {
                key: scores[key] for key in ("ap50", "ap", "mask_ap", "ap50_without_classes") if key in scores
            }
            figures["ap50 at the default confidence"] = summary_of(of_default)["ap50"]
        figures["count"] = scores["recall"] / max(scores["precision"], 1e-9)
        show(f"{name}, {role}: {', '.join(figures)}", [100 * value for value in figures.values()])


def speed(name: str, models: dict[str, Path]) -> None:
    """Prints the milliseconds a frame of whole jobs with masks and tracks, and those of the bare network."""
    video = FIELDS[name].videos[0]
    seconds = {}
    for role, model in models.items():
        options = "write_objects=true", "write_files=false", "report.num_samples=0"
        stride = TEACHER_STRIDE if role == "teacher" else 1
        with tempfile.TemporaryDirectory() as output:
            gwm("segment", video, output, f"model={model}", f"decode.stride={stride}", *options)
            summary = summary_of(Path(output))
        # The check takes the same time for a video of any length, so it would count against the teacher.
        seconds[role] = (summary["seconds"]["total"] - summary["seconds"].get("check_video", 0)) / summary[
            "images"
        ]
        print(f"{name}, {role}, {summary['images']} frames: {summary['seconds']}")
    finder = CompactPredictor.of(Model.open(str(models["detector"])).compact_detector())
    pixels = torch.tensor(finder.downscaler(cv2.VideoCapture(str(video)).read()[1]))[None].permute(0, 3, 1, 2)
    with torch.inference_mode():
        finder.cells(pixels)
        began_s = time.perf_counter()
        for _ in range(BARE_PASSES):
            finder.cells(pixels)
    seconds["bare network"] = (time.perf_counter() - began_s) / BARE_PASSES
    show(f"{name}, ms a frame: {', '.join(seconds)}", [1000 * value for value in seconds.values()])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("work", type=Path)
    parser.add_argument("part", choices=SETS)
    parser.add_argument("sets", nargs="*")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--options", nargs="*", default=[])
    given = parser.parse_args()
    sys.modules["ray"] = None  # type: ignore[assignment]  # all jobs run in this process
    runs = Runs(given.work, given.work / "runs" / f"default-{given.seed}", given.seed)
    for name in given.sets or SETS[given.part]:
        models = distilled(runs, "examples" if given.part == "speed" else given.part, name, given.options)
        if given.part == "speed":
            speed(name, models)
        else:
            quality(name, folder_of(name) / TRUTHS[given.part], models)


if __name__ == "__main__":
    main()
