"""Commands whose workers note where they compute, and go on only as a test lets them. GPUs are only pretended.

The variable NOTES names the file for the notes. It exists once the command is about to ask for its workers.
"""

import os
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import ray

from gwm.flow.estimate_flow import EstimateFlow
from gwm.masks.segment_images import SegmentImages


def note_place(notes: Path) -> None:
    context = ray.get_runtime_context()
    with notes.open("a") as file:
        file.write(f"{context.get_node_id()}{''.join(context.get_accelerator_ids()['GPU'])}\n")


def places(notes: Path) -> list[str]:
    """The node and GPU of each unit or training that a command has begun."""
    return notes.read_text().split() if notes.exists() else []


def wait_for(file: Path, most_s: float = float("inf")) -> None:
    deadline_s = time.monotonic() + most_s
    while not file.exists() and time.monotonic() < deadline_s:
        time.sleep(0.2)


class Watched:
    """Makes a network's stage wait for the file `go`, and take UNIT_S seconds for a unit until there is `hurry`."""

    def __init__(self, *given: Any, **named: Any) -> None:
        super().__init__(*given, **named)
        self._notes, self._unit_s = Path(os.environ["NOTES"]), float(os.environ["UNIT_S"])
        self._notes.touch()

    def load(self, device: str, num_threads: int) -> None:
        super().load("cpu", num_threads)

    def work(self, unit: Any) -> Iterator[Any]:
        note_place(self._notes)
        wait_for(self._notes.with_name("go"))
        wait_for(self._notes.with_name("hurry"), self._unit_s)
        return super().work(unit)


class WatchedFlow(Watched, EstimateFlow):
    placed_as = EstimateFlow.name()


class WatchedMasks(Watched, SegmentImages):
    placed_as = SegmentImages.name()


def watched_rank(notes: Path, job_ref: Any) -> None:
    """Waits for the file `hurry`, and then trains on the CPUs."""
    from gwm.training.on_ray import train_rank

    note_place(notes)
    wait_for(notes.with_name("hurry"))
    job = ray.get(job_ref)
    placement = job.config.placement
    on_cpus = replace(placement, train_worker=replace(placement.train_worker, num_gpus=0))
    train_rank(replace(job, config=replace(job.config, placement=on_cpus)))


def watch_training(notes: Path) -> None:
    from ray.train.torch import TorchConfig

    from gwm.training import on_ray

    usual = on_ray._Trainer

    def trainer(*given: Any, **named: Any) -> Any:
        notes.touch()
        return usual(*given, **named, torch_config=TorchConfig(backend="gloo"))

    vars(on_ray).update(train_rank=partial(watched_rank, notes), _Trainer=trainer)


def watched_main() -> None:
    """Runs the command line. Workers need none of the modules that it imports."""
    from gwm.cli.main import main
    from gwm.flow import job as flow_job
    from gwm.masks import job as masks_job

    flow_job.EstimateFlow, masks_job.SegmentImages = WatchedFlow, WatchedMasks  # type: ignore[misc]
    if sys.argv[1] == "train":
        watch_training(Path(os.environ["NOTES"]))
    sys.exit(main())
