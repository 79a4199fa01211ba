"""Units of work pass the stages of a command: on Ray's workers, or one after another in the command's own process.

Where the devices of Ray's workers fail at units, the stages run again (`in_rounds`).
"""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import cache
from itertools import chain, islice
from typing import Any

import joblib

from gwm.common import storage
from gwm.common.errors import GwmError
from gwm.common.placement import StagePlacement, TaskPlacement
from gwm.common.torch_setup import has_driver
from gwm.config import PrepareConfig, SegmentConfig
from gwm.datasets.dataset import Dataset
from gwm.datasets.to_do import MOST_KEPT, JobInputs
from gwm.datasets.units import Ended, Input, Outcome, Postponed
from gwm.job import Job
from gwm.media.sources import Source
from gwm.runtime.resources import torch_device
from gwm.stage import Stage

Stages = Sequence[Stage[Any, Any]] | Callable[[], Sequence[Stage[Any, Any]]]
"""The stages of a command, or what makes them once there is something to do: some import torch, which takes seconds."""

FEW_PHOTOGRAPHS = 512
"""One process does so many on all its cores before Ray's workers have caught up: these take 20 s to start."""
FEW_VIDEO_BYTES = 8 * 2**20
"""The same of videos, all together: clips of some seconds. With fewer than FEW_CORES and no GPU, it is so many times
as much: there one process keeps the cores nearly as busy as Ray does."""
FEW_CORES = 8
FEWEST_CORES_FOR_VIDEOS = 3
"""With fewer and no GPU, Ray's workers never catch up on videos: on two, they have 3/4 of the speed of one process."""
USUAL_PHOTOGRAPH_BYTES = 50_000
"""In an archive that is not yet opened."""
UNITS_COUNTED = 10_000
"""Without Ray, so many units are listed before the first is done: progress wants to know how many there are."""
MOST_IN_VAIN = 5
"""Rounds in a row that get nothing done: a healthy worker that begins late may have had no unit in the first ones."""
UNITS_TO_BE_SURE = 3
"""Units that a worker fails at, one after another, before its device counts as faulty: one may be too much for it."""

faulty_devices: Counter[str] = Counter()
"""In how many rounds of the job each has postponed units: in the next one its workers begin after the others."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """How much a job has to do, by which `gwm.run.uses_ray` decides where it runs."""

    is_small: Callable[[], bool] = lambda: False
    """Whether one process is done before Ray's workers would be. It may list inputs, so a cluster never asks."""
    training_workers: int = 0
    is_small_but_for_videos: Callable[[], bool] = lambda: False
    """Whether it would be small if its videos were short."""

    def suits_one_process(self) -> bool:
        """Whether Ray's workers would be slower on this machine."""
        has_few_cores = joblib.cpu_count() < FEWEST_CORES_FOR_VIDEOS and not has_driver()
        return self.is_small() or (has_few_cores and self.is_small_but_for_videos())

    @staticmethod
    def of(sources: Iterable[Source]) -> "Workload":
        """That of these photographs and videos."""
        return Workload(
            is_small=cache(lambda: are_few(sources)),
            is_small_but_for_videos=cache(lambda: _are_few_but_for_videos(sources)),
        )

    @staticmethod
    def of_images(count: int) -> "Workload":
        """That of so many photographs or frames."""
        return Workload(is_small=lambda: count <= FEW_PHOTOGRAPHS)

    @staticmethod
    def left_of(job: Job[PrepareConfig] | Job[SegmentConfig], inputs: JobInputs) -> "Workload":
        """That of the inputs which the job's output, begun or not, does not hold yet."""

        def is_left(test: Callable[[Iterable[Source]], bool]) -> bool:
            if job.config.retry_quarantined:
                return False
            output = Dataset.found(job.output.url) or job.output
            known = output.take_up()
            if len(known) > MOST_KEPT:  # to list them twice would take longer than Ray does
                return False
            left = (each for each in inputs.to_do(output, known) if isinstance(each, Input))
            return test(source for each in left for source in each.sources)

        return Workload(
            is_small=cache(lambda: is_left(are_few)),
            is_small_but_for_videos=cache(lambda: is_left(_are_few_but_for_videos)),
        )


def are_few(sources: Iterable[Source]) -> bool:
    """Whether one process does all of these sooner than Ray's workers."""
    photographs = num_bytes = 0
    most_bytes = FEW_VIDEO_BYTES * (1 if has_driver() else max(1, FEW_CORES // max(2, joblib.cpu_count())))
    for source in sources:
        if source.kind == "image":
            photographs += 1
        elif source.kind == "archive" and source.size_bytes is not None:
            photographs += 1 + source.size_bytes // USUAL_PHOTOGRAPH_BYTES
        elif source.size_bytes is not None:
            num_bytes += source.size_bytes
        elif storage.is_local(source.url) and not storage.is_folder(source.url):
            num_bytes += storage.size_bytes(source.url)
        else:
            return False
        if photographs > FEW_PHOTOGRAPHS or num_bytes > most_bytes:
            return False
    return True


def _are_few_but_for_videos(sources: Iterable[Source]) -> bool:
    first = [*islice(sources, FEW_PHOTOGRAPHS + 1)]
    others = (each for each in first if each.kind != "video" or not storage.is_local(each.url))
    return len(first) <= FEW_PHOTOGRAPHS and are_few(others)


def execute(stages: Stages, units: Iterable[Any], placement: object = None, *, on_ray: bool) -> Iterator[Any]:
    """What the last stage makes of the units, on a Ray that is running or in this process.

    `placement` says under each stage's name what its workers get: one CPU where it does not. Units in a list are there
    already. Others are taken as they come, in the background, while stages work.
    """
    if not on_ray:
        others = iter(units)
        while first := [*islice(others, UNITS_COUNTED)]:
            if not all(isinstance(unit, Ended) for unit in first):
                break
            yield from first
        else:
            return
        units = chain(first, others)
    stages = stages() if callable(stages) else stages
    placed = [
        (stage, getattr(placement, stage.placed_as or stage.name(), TaskPlacement())) for stage in stages
    ]
    if on_ray:
        from gwm.runtime.workers import run_on_ray

        yield from run_on_ray(placed, units, faulty_devices)
        return
    for stage, resources in placed:
        units = _in_process(stage, units, resources)
    yield from units


def _in_process(
    stage: Stage[Any, Any], units: Iterable[Any], resources: TaskPlacement | StagePlacement
) -> Iterator[Any]:
    """The stage in this process; it gets what it holds before the first unit that it works on."""
    device = torch_device(resources) if isinstance(resources, StagePlacement) else "cpu"
    if stage.is_shared and device == "cpu":
        from gwm_model.cores import chained_on_all_cores  # torch takes seconds to import

        stage.load(device, joblib.cpu_count(only_physical_cores=True))
        yield from chained_on_all_cores(stage, units)
        return
    is_loaded = False
    for some in units:
        run = some if isinstance(some, list) else [some]
        left = [unit for unit in run if not isinstance(unit, Ended)]
        if left and not is_loaded:
            stage.load(device, joblib.cpu_count(only_physical_cores=True))
            is_loaded = True
        is_ahead = len(left) > 1 and all(map(stage.works_ahead, left))
        yield from _one_ahead(stage, run) if is_ahead else chain.from_iterable(map(stage, run))


def _one_ahead(stage: Stage[Any, Any], run: Sequence[Any]) -> Iterator[Any]:
    """What the stage makes of a run; it does each unit while that before it is in use."""
    with ThreadPoolExecutor(1, thread_name_prefix="gwm-ahead") as thread:
        upcoming = thread.submit(list, stage(run[0]))
        for unit in run[1:]:
            made, upcoming = upcoming.result(), thread.submit(list, stage(unit))
            yield from made
        yield from upcoming.result()


def in_rounds(run: Callable[[], Iterable[Any]]) -> Iterator[Any]:
    """What stages make, in as many rounds as it takes until no faulty device has postponed any unit.

    `run` begins a round with what is missing by then. GwmError names the device's error where a round got nothing done,
    and every worker had its chance.
    """
    faulty_devices.clear()
    in_vain = 0
    while True:
        this = _Round()
        for made in run():
            if not isinstance(made, Postponed):
                this.count(made)
                yield made
                continue
            this.postpone(made)
            if this.is_hopeless():
                break
        if this.postponed is None:
            return
        faulty_devices.update(this.devices)
        in_vain = 0 if this.has_progress else in_vain + 1
        if in_vain and (this.has_tried_all() or in_vain == MOST_IN_VAIN):
            raise GwmError(
                f"What is left fails on every device that tried it, at last {this.postponed.source} on "
                f"{this.postponed.device}: {this.postponed.reason}. What is finished stays, and a rerun goes on."
            )


@dataclass(slots=True)
class _Round:
    """Outcomes of one round."""

    has_progress: bool = False
    postponed: Postponed | None = None
    """The latest one."""
    in_a_row: Counter[str] = field(default_factory=Counter)
    """Units postponed by each worker since any worker has done one."""
    devices: set[str] = field(default_factory=set)
    """Those that have postponed a unit."""
    failing_s: float = 0.0
    """When the first of these came."""

    def count(self, made: object) -> None:
        is_done = not isinstance(made, Outcome) or made.status == "done"
        if is_done:
            self.in_a_row.clear()
        self.has_progress |= is_done or (isinstance(made, Outcome) and made.entry is not None)

    def postpone(self, unit: Postponed) -> None:
        if not self.in_a_row:
            self.failing_s = time.monotonic()
        self.postponed = unit
        self.in_a_row[unit.worker] += 1
        self.devices.add(unit.device_id)

    def has_tried_all(self) -> bool:
        """Whether each worker has failed at some unit since any was done, and had its GPU for itself."""
        last = self.postponed
        return last is not None and not last.shares_gpu and len(self.in_a_row) >= last.num_workers

    def is_hopeless(self) -> bool:
        """Whether all workers fail; those that have yet to start are waited for as long as a stage that hangs."""
        from gwm.runtime.ray_start import patience_s  # only its workers postpone units

        num_failing = sum(count >= UNITS_TO_BE_SURE for count in self.in_a_row.values())
        is_late = 0 < patience_s() < time.monotonic() - self.failing_s
        return is_late or (self.postponed is not None and num_failing >= self.postponed.num_workers)
