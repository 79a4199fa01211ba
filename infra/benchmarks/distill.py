"""Quality of the compact detector beside its teacher, through the commands.

    python infra/benchmarks/distill.py WORK PART [SET ...] [--seed 0] [--without-motion] [--options max_frames=640 ...]

The parts are unlabelled, examples, classes and videos. The inputs are a set's videos and its stills, without their
boxes. In the last part, they are one video, of which every 25th frame is scored. GWM_CROSSING names the
crossing's folder. WORK is as in objects.py, whose teachers are reused, and an interrupted run goes on. With
--without-motion, the teacher's labels stay as they are, and the threshold gives the count of all of them.
"""

import argparse
import json
import shutil
import sys
import tempfile
from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest import mock

import psutil
from objects import TRAINED_ON, VIDEOS, Runs, folder_of, show
from quality import gwm
from tracked_videos import TRACKED, as_set

from gwm.extras.distill.plan import DistillPlan

SETS = {
    "unlabelled": ("droplets", "freeway", "motorway", "pigs", "highways", "thermal", "cattle"),
    "examples": ("motorway", "thermal", "cattle", "droplets", "pigs", "cells"),
    "classes": ("blood", "chess", "motorway"),
    "videos": tuple(name for name, video in TRACKED.items() if video.exists()),
}
TRUTHS = {"unlabelled": "boxes.json", "examples": "rest.json", "classes": "rest-classes.json"}


def inputs_of(runs: Runs, name: str) -> Path:
    """Returns a folder with copies of a set's stills and videos."""
    folder = runs.work / "inputs" / name
    shutil.copytree(folder_of(name) / "images", folder / "images", dirs_exist_ok=True)
    (folder / "videos").mkdir(exist_ok=True)
    pair = VIDEOS.get(TRAINED_ON.get(name, name))
    for video in pair.videos if pair else ():
        shutil.copy2(video, folder / "videos")
    return folder


def summary_of(output: Path) -> dict[str, Any]:
    return dict(json.loads((output / "summary.json").read_text()))


def cpu_seconds() -> float:
    """Returns the CPU time of this process and of its children, among them the sandboxes that still run."""
    process = psutil.Process()
    return sum(sum(each.cpu_times()[:4]) for each in (process, *process.children(recursive=True)))


def distilled(
    runs: Runs, part: str, name: str, options: Sequence[str], *, with_motion: bool
) -> dict[str, Path]:
    """Returns the folders of a detector and of any teacher, and prints the CPU time of a new detector."""
    kind = "detector" if with_motion else "detector-without-motion"
    output = runs.folder / "-".join([kind, name, part, *options]).replace("=", "-")
    if part == "unlabelled":
        source = f"model={runs.model(TRAINED_ON.get(name, name))}"
    else:
        source = f"examples={folder_of(name) / ('examples-classes.json' if part == 'classes' else 'examples.json')}"
    is_new = not output.exists()
    began_s = cpu_seconds()
    with nullcontext() if with_motion else mock.patch.object(DistillPlan, "uses_motion", new=False):
        gwm("distill", inputs_of(runs, name), output, source, f"seed={runs.seed}", *options)
    if is_new:
        show(f"{name}: CPU seconds", [cpu_seconds() - began_s])
    teacher = summary_of(output)["teacher"]
    return {"teacher": Path(teacher), "detector": output} if teacher else {"detector": output}


def quality(name: str, truth: Path, models: dict[str, Path]) -> None:
    """Prints each model's AP50 and AP, and its F1, AP50 and count at the default confidence."""
    for role, model in models.items():
        with tempfile.TemporaryDirectory() as temporary:
            masks, of_all, of_default = (Path(temporary, part) for part in ("masks", "all", "default"))
            gwm("evaluate", model, truth, f"output={of_all}", "report.num_samples=0")
            gwm("segment", truth.with_name("images"), masks, f"model={model}", "write_objects=true")
            gwm("evaluate", masks, truth, f"output={of_default}", "report.num_samples=0")
            scores = summary_of(of_all)
            figures: dict[str, float] = {
                key: scores[key]
                for key in ("ap50", "ap", "f1", "mask_ap", "ap50_without_classes")
                if key in scores
            }
            figures["ap50 at the default confidence"] = summary_of(of_default)["ap50"]
        figures["count"] = scores["recall"] / max(scores["precision"], 1e-9)
        show(f"{name}, {role}: {', '.join(figures)}", [100 * value for value in figures.values()])


def of_one_video(runs: Runs, name: str, options: Sequence[str]) -> None:
    """Distills from one video alone, and prints the quality of its teacher and its detector."""
    folder = as_set(name, runs.work / "sets" / name)
    output = runs.folder / "-".join(["detector", name, *options]).replace("=", "-")
    gwm("distill", folder / "videos", output, f"seed={runs.seed}", *options)
    quality(name, folder / "boxes.json", {"teacher": output / "teacher", "detector": output})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("work", type=Path)
    parser.add_argument("part", choices=SETS)
    parser.add_argument("sets", nargs="*")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--without-motion", action="store_true")
    parser.add_argument("--options", nargs="*", default=[])
    given = parser.parse_args()
    sys.modules["ray"] = None  # type: ignore[assignment]  # all jobs run in this process
    runs = Runs(given.work, given.work / "runs" / f"default-{given.seed}", given.seed)
    for name in given.sets or SETS[given.part]:
        if given.part == "videos":
            of_one_video(runs, name, given.options)
            continue
        models = distilled(runs, given.part, name, given.options, with_motion=not given.without_motion)
        quality(name, folder_of(name) / TRUTHS[given.part], models)


if __name__ == "__main__":
    main()
