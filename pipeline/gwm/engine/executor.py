"""The executor runs units of work through stages, on Ray or in this process. Every stage of gwm runs through it.

In both places it loads each stage before its first unit, retries units whose device failed, and stops a job in which
most units fail.
"""

import gc
import socket
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from itertools import chain, count, islice
from typing import Any, cast

import joblib

from gwm.common.errors import GwmError
from gwm.common.local_ray import reserved
from gwm.common.placement import ClusterPlacement, StagePlacement, TaskPlacement, WorkerPlacement
from gwm.engine.device_faults import after_device_fault, is_fault_of_device
from gwm.engine.failures import starts_again
from gwm.engine.resources import torch_device
from gwm.engine.stage import UNITS_COUNTED, Stage, kept_together
from gwm.resume.units import Ended, Outcome, Postponed, unbundled

Stages = Sequence[Stage[Any, Any]] | Callable[[], Sequence[Stage[Any, Any]]]
"""A job's stages, or a function that builds them once there is work."""
Pending = Iterable[Any] | Callable[[], Iterable[Any]]
"""The units to do, or a function that lists those that are still to do. Only a function allows retries."""

MAX_ROUNDS_WITHOUT_PROGRESS = 5
"""A healthy worker that starts late may get no unit in the first rounds."""
FAILURES_OF_A_FAULTY_DEVICE = 3
"""A device counts as faulty after this many failed units in a row: a single unit may just be too large for it."""


class DeviceError(GwmError):
    """Raised when the remaining units of work failed on every GPU or CPU worker, also when they were retried."""

    def __init__(self, last: Postponed) -> None:
        super().__init__(
            f"The remaining work failed on every device that tried it, last {last.source} on {last.device}: "
            f"{last.reason}. Completed work is saved; rerun the command to resume."
        )
        self.is_out_of_memory = last.is_out_of_memory


@dataclass(frozen=True, slots=True)
class Executor:
    """Passes units of work through a pipeline's stages, on a Ray that is already started or in this process."""

    placement: object = None
    """The `placement` section of a config: overrides of the stages' resources, and the limits of failures."""
    on_ray: bool = False

    def local_if(self, is_little_work: bool) -> "Executor":
        """Returns this executor, or one without Ray if the work would be done before Ray's workers have started."""
        return replace(self, on_ray=False) if is_little_work else self

    def run(self, stages: Stages, pending: Pending) -> Iterator[Any]:
        """Passes units of work, a list or listed lazily, through the stages; yields the last stage's results.

        Raises DeviceError if retries left units undone, and GwmError if most of the last `watched_units` units failed.
        """
        faulty_devices = Counter[str]()
        limits = self.placement if isinstance(self.placement, ClusterPlacement) else ClusterPlacement()
        results = with_retries(
            lambda: self._run_round(stages, pending, faulty_devices),
            faulty_devices,
            limits.no_progress_timeout_s,
            may_retry=callable(pending),
        )
        return _with_failure_limit(results, limits.watched_units)

    def _run_round(
        self, stages: Stages, pending: Pending, faulty_devices: Mapping[str, int]
    ) -> Iterator[Any]:
        """Runs the stages, and again if Ray's workers were too slow to start and the units that are left are known."""
        knows_units_left = callable(pending) or isinstance(pending, Sequence)
        for num_starts in count(1):
            units = pending() if callable(pending) else pending
            try:
                for result in self.run_once(stages, units, faulty_devices):
                    knows_units_left = callable(pending)
                    yield result
            except Exception as error:
                if not (knows_units_left and starts_again(error, num_starts)):
                    raise
            else:
                return

    def run_single(self, stage: Stage[Any, Any], unit: object) -> Any:
        """Runs a stage with a network on one unit of work, and so on only one worker; returns its result."""
        one_worker = replace(cast("StagePlacement", self._resources_of(stage)), num_actors=1)
        placement = replace(cast("Any", self.placement), **{self._placement_key(stage): one_worker})
        (result,) = replace(self, placement=placement).run([stage], lambda: [unit])
        return result

    def run_once(
        self, stages: Stages, units: Iterable[Any], faulty_devices: Mapping[str, int]
    ) -> Iterator[Any]:
        """Runs the stages once, without retries. Yields results, and `Postponed` for work whose device failed."""
        if isinstance(units, Sequence) and not units:
            return
        if not (self.on_ray and isinstance(units, Sequence)):
            # Until there is work, no stage is built and no worker asked for: a cluster would start machines for it.
            others = iter(units)
            while first := [*islice(others, 1 if self.on_ray else UNITS_COUNTED)]:
                if not all(isinstance(unit, Ended) for unit in first):
                    break
                yield from first
            else:
                return
            units = chain(first, others)
        placed = [(stage, self._resources_of(stage)) for stage in (stages() if callable(stages) else stages)]
        if self.on_ray:
            from gwm.engine.workers import run_on_ray

            yield from run_on_ray(placed, units, faulty_devices, has_gpus=self._has_gpus())
            return
        for stage, resources in placed:
            units = _LocalWorker(stage, resources).run(units)
        yield from unbundled(units)

    def _has_gpus(self) -> bool:
        """Whether the job's networks run on GPUs."""
        places = (getattr(self.placement, key) for key in dir(self.placement))
        return any(isinstance(place, WorkerPlacement) and place.num_gpus for place in places)

    def _resources_of(self, stage: Stage[Any, Any]) -> TaskPlacement | StagePlacement:
        """Returns the resources that a stage declares, unless the config's `placement` overrides them."""
        declared = StagePlacement() if stage.has_network else stage.resources
        return getattr(self.placement, self._placement_key(stage), declared)

    def _placement_key(self, stage: Stage[Any, Any]) -> str:
        """Returns the entry of `placement` that applies to a stage. All networks of a command share one."""
        name = stage.placed_as or stage.name()
        if not stage.has_network or self.placement is None or hasattr(self.placement, name):
            return name
        pools = (
            key for key in dir(self.placement) if isinstance(getattr(self.placement, key), StagePlacement)
        )
        if (key := next(pools, None)) is None:
            raise ValueError(f"the stage {name} has a network, so the placement needs a StagePlacement")
        return key


class _LocalWorker:
    """Runs one stage in this process."""

    def __init__(self, stage: Stage[Any, Any], resources: TaskPlacement | StagePlacement) -> None:
        self._stage, self._is_loaded = stage, False
        self._device = torch_device(resources) if isinstance(resources, StagePlacement) else "cpu"

    def run(self, units: Iterable[Any]) -> Iterator[Any]:
        """Runs the stage on each unit of work, given singly or in lists of consecutive ones; yields the results."""
        if self._stage.is_shared and self._device == "cpu":
            from gwm_model.cores import chained_on_all_cores  # torch takes seconds to import

            self._load()
            yield from chained_on_all_cores(self._do, units)
            return
        for item in units:
            group = item if isinstance(item, list) else [item]
            left = [unit for unit in group if not isinstance(unit, Ended)]
            if len(left) > 1 and all(map(self._stage.works_ahead, left)):
                yield from self._prefetched(group)
            else:
                yield from chain.from_iterable(map(self._do, group))

    def _load(self) -> None:
        if not self._is_loaded:
            num_cpus = reserved().get("CPU") or joblib.cpu_count(only_physical_cores=True)
            self._stage.load(self._device, max(1, int(num_cpus)))
            self._is_loaded = True

    def _do(self, unit: object) -> Iterator[Any]:
        try:
            if not isinstance(unit, Ended):
                self._load()
            # Without Ray, nothing is gained by a bundle after the network, and single results show progress sooner.
            yield from (
                self._stage(unit) if self._stage.has_network else kept_together(unit, self._stage(unit))
            )
        except Exception as error:
            if not (self._stage.has_network and is_fault_of_device(error)):
                raise
            machine = socket.gethostname()
            result = after_device_fault(
                error, unit, self._stage, on_gpu=self._device == "cuda", device=machine
            )
        else:
            return
        gc.collect()  # the error's traceback held the tensors
        yield result

    def _prefetched(self, group: Sequence[Any]) -> Iterator[Any]:
        """Processes each unit in a background thread, while later stages work on the previous one."""
        self._load()
        with ThreadPoolExecutor(1, thread_name_prefix="gwm-ahead") as thread:
            upcoming = thread.submit(list, self._do(group[0]))
            for unit in group[1:]:
                results, upcoming = upcoming.result(), thread.submit(list, self._do(unit))
                yield from results
            yield from upcoming.result()


def with_retries(
    run_round: Callable[[], Iterable[Any]],
    faulty_devices: Counter[str],
    timeout_s: float,
    *,
    may_retry: bool = True,
) -> Iterator[Any]:
    """Calls `run_round` until no unit of work is left over from a device failure, and yields all other results.

    `faulty_devices` counts the rounds in which each device failed: in the next round its workers start last.
    Raises DeviceError if a retry completes nothing although every worker had its chance.
    """
    rounds_without_progress = 0
    for number in count():
        this = _Round()
        for result in run_round():
            if not isinstance(result, Postponed):
                this.count(result)
                yield result
                continue
            this.postpone(result)
            if this.is_hopeless(timeout_s):
                break
        if this.postponed is None:
            return
        faulty_devices.update(this.devices)
        rounds_without_progress = 0 if this.has_progress else rounds_without_progress + 1
        retry_has_failed = number > 0 and not this.has_progress and this.has_tried_all()
        if not may_retry or retry_has_failed or rounds_without_progress == MAX_ROUNDS_WITHOUT_PROGRESS:
            raise DeviceError(this.postponed)


@dataclass(slots=True)
class _Round:
    """Counts the successes and the device failures in one pass over the pending units of work."""

    has_progress: bool = False
    postponed: Postponed | None = None
    """The latest postponed unit."""
    in_a_row: Counter[str] = field(default_factory=Counter)
    """Units that each worker has postponed since any worker completed one."""
    devices: set[str] = field(default_factory=set)
    """The devices that have postponed a unit."""
    failing_since_s: float = 0.0

    def count(self, result: object) -> None:
        is_done = not isinstance(result, Outcome) or result.status == "done"
        if is_done:
            self.in_a_row.clear()
        self.has_progress |= is_done or (isinstance(result, Outcome) and result.entry is not None)

    def postpone(self, unit: Postponed) -> None:
        if not self.in_a_row:
            self.failing_since_s = time.monotonic()
        self.postponed = unit
        self.in_a_row[unit.worker] += 1
        self.devices.add(unit.device_id)

    def has_tried_all(self) -> bool:
        """Whether every worker has failed since the last unit of work was completed, and had its GPU to itself."""
        last = self.postponed
        return last is not None and not last.shares_gpu and len(self.in_a_row) >= last.num_workers

    def is_hopeless(self, timeout_s: float) -> bool:
        """Whether to abandon this pass: every worker has failed repeatedly, or failures have outlasted the timeout."""
        num_failing = sum(failures >= FAILURES_OF_A_FAULTY_DEVICE for failures in self.in_a_row.values())
        is_late = 0 < timeout_s < time.monotonic() - self.failing_since_s
        return is_late or (self.postponed is not None and num_failing >= self.postponed.num_workers)


def _with_failure_limit(results: Iterator[Any], watched_units: int) -> Iterator[Any]:
    """Passes results on, and raises GwmError once most of the last `watched_units` units of work have failed."""
    failures = deque[bool](maxlen=watched_units)
    for result in results:
        yield result
        if not watched_units or not isinstance(result, Outcome) or result.entry is None:
            continue
        lacks_most_masks = 2 * (result.num_errors - result.num_noai) > result.entry.num_rows
        failures.append(result.status == "quarantined" or lacks_most_masks)
        if failures[-1] and len(failures) == watched_units and 2 * sum(failures) > watched_units:
            raise GwmError(
                f"{sum(failures)} of the last {watched_units} units failed, the latest for this reason: "
                f"{result.reason.rstrip('.')}. The cause may not be the inputs. Completed shards are saved: rerun with "
                "placement.watched_units=0 to ignore failures. In gwm prepare and gwm segment, retry_quarantined=true "
                "tries these units again."
            )
