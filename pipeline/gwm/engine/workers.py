"""Runs stages on Ray's workers, which survive GPUs that fail while a command runs.

A GPU error may persist for the life of a process. So the worker's process ends, and Ray starts a new one, which retries
the same unit (`DeviceWorker`). If the new process fails too, the unit is postponed, and a later round gives it to
other workers (`executor.with_retries`).
"""

import math
import socket
import time
import traceback
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import wraps
from threading import Event
from typing import Any, ClassVar

import cv2
import pyarrow as pa
import ray
import ray.data

from gwm.common import local_ray
from gwm.common.placement import StagePlacement, TaskPlacement, WorkerPlacement
from gwm.engine import ray_hooks
from gwm.engine.device_faults import after_device_fault, is_fault_of_device
from gwm.engine.failures import task_options
from gwm.engine.feed import Feed
from gwm.engine.gpu_machines import label_selector
from gwm.engine.pools import Pool
from gwm.engine.progress_relay import ProgressRelay
from gwm.engine.ray_start import free_resources
from gwm.engine.resources import cpus_of, fitted_to_machine, torch_device, torch_threads
from gwm.engine.rows import Row, as_row, rows_in, units_of, with_values
from gwm.engine.shared_state import num_restarts
from gwm.engine.stage import Stage, kept_together
from gwm.engine.waiting import Need, saying_what_is_missing
from gwm.resume.units import WAITING, Bundle, Ended, Failure, Postponed, add_seconds, unbundled

Place = TaskPlacement | StagePlacement

BY_BLOCK: Mapping[str, Any] = {"batch_size": None, "batch_format": "pyarrow", "zero_copy_batch": True}
"""With these arguments, Dataset.map_batches hands each block over as it is."""
BY_ROW: Mapping[str, Any] = {**BY_BLOCK, "batch_size": 1}
"""With these, it hands over each row, also without a copy. Ray refuses workers with GPUs that have no batch size."""
MAX_BLOCKS = 1024
"""The most Ray blocks for a list of units. In a longer list, several units share a block, and so a worker."""
PLANS_REPORTED = 64
"""So many first inputs tell the driver their number of units at once, which gives the total before any result."""

MAX_NEW_PROCESSES = 10
"""How often a worker restarts itself after device faults. Beyond MAX_WORKER_RESTARTS, Ray would end the job."""
NEW_PROCESS_AFTER_S = 3 * 3600.0
"""Beyond MAX_NEW_PROCESSES, only a process of this age restarts, so the remaining restarts last for eleven days."""
LONGEST_WAIT_S = 60.0
HEAD_START_S = 30.0
SECONDS_TO_END = 60.0
"""How long a worker waits for Ray to kill its process, which is not immediate."""


def run_on_ray(
    stages: Iterable[tuple[Stage[Any, Any], Place]],
    units: Iterable[Any],
    faulty_devices: Mapping[str, int],
    *,
    has_gpus: bool = False,
) -> Iterator[Any]:
    """Runs the stages, of which at most one has a network, on Ray workers; yields the last stage's results.

    `faulty_devices` have failed before. Stages without a network use GPU machines only if their job `has_gpus`.
    """
    stages, relay = _sharing_last_task(fitted_to_machine([*stages])), ProgressRelay()
    network = next((place for stage, place in stages if stage.has_network), None)
    pool = Pool.of(network, is_retry=bool(faulty_devices)) if isinstance(network, StagePlacement) else None
    has_gpus = bool(pool.num_gpus) if pool else has_gpus
    needs = _needs(stages, pool, has_gpus)
    machines = label_selector(with_gpu_machines=has_gpus)
    datasets: Iterator[ray.data.Dataset]
    with ExitStack() as stack:
        if isinstance(units, Sequence):
            feed = None
            rows = [as_row(unit if isinstance(unit, list) else [unit]) for unit in units]
            size = math.ceil(len(rows) / MAX_BLOCKS)
            blocks = [pa.concat_tables(rows[start : start + size]) for start in range(0, len(rows), size)]
            datasets = iter([ray.data.from_arrow(blocks)])
        else:
            feed = stack.enter_context(Feed.of(units, pool))
            datasets = feed.datasets()
        stack.enter_context(_without_iteration_metrics())
        receive = stack.enter_context(relay.receiving())
        has_begun = stack.enter_context(_saying_what_is_missing(needs, relay))
        for first in datasets:
            dataset = first
            for stage, place in stages:
                if pool and stage.has_network:
                    dataset = _on_pool(stage, dataset, pool, faulty_devices, relay, machines)
                else:
                    dataset = _in_tasks(stage, dataset, place, relay, machines, is_first=dataset is first)
            _keep_to_share(dataset, pool, needs)
            for row in _rows_of(dataset):
                has_begun.set()
                if feed is not None:
                    if row["unit_bytes"]:
                        feed.note_cost(row["unit_bytes"], row["unit_s"])
                    feed.note_result(int(row["position"]))
                if row["has_reported"]:
                    receive()
                yield from unbundled(units_of(row))


def _rows_of(dataset: ray.data.Dataset) -> Iterator[Row]:
    """Yields each row as soon as it is made. `iter_rows` would hold it back until the next one is."""
    batch: Any
    for batch in dataset.iter_batches(batch_size=None, prefetch_batches=0, batch_format="pyarrow"):
        yield from rows_in(batch)


def _sharing_last_task(
    stages: Sequence[tuple[Stage[Any, Any], Place]],
) -> list[tuple[Stage[Any, Any], Place]]:
    """Gives the stages behind the network the resources of the most demanding one, so that Ray fuses them."""
    first = 1 + max(
        (number for number, (stage, _) in enumerate(stages) if stage.has_network), default=len(stages)
    )
    last = stages[first:]
    return [*stages[:first], *((stage, max((place for _, place in last), key=cpus_of)) for stage, _ in last)]


@contextmanager
def _without_iteration_metrics() -> Iterator[None]:
    """Keeps Ray's iterator from sending its statistics to the dashboard before a dataset has ended.

    It would pickle those of every block so far, every five seconds: a third of a core after 7,000 units, and more with
    each one. The metrics of the stages are not affected. Ray has no public setting for this. With a Ray that lacks the
    private one, the job is only slower.
    """
    with ExitStack() as stack:
        with suppress(ImportError, AttributeError):
            from ray.data._internal.block_batching.iter_batches import BatchIterator

            name = "UPDATE_METRICS_INTERVAL_S"
            stack.callback(setattr, BatchIterator, name, getattr(BatchIterator, name))
            setattr(BatchIterator, name, math.inf)
        yield


def _needs(stages: Sequence[tuple[Stage[Any, Any], Place]], pool: Pool | None, has_gpus: bool) -> list[Need]:
    """Returns what the first worker of each stage needs."""
    return [
        Need(stage.name(), 1, pool.num_cpus, pool.num_gpus)
        if pool and stage.has_network
        else Need(stage.name(), 1, cpus_of(place), 0, is_lasting=False, is_of_gpu_job=has_gpus)
        for stage, place in stages
    ]


def _keep_to_share(dataset: ray.data.Dataset, pool: Pool | None, needs: Sequence[Need]) -> None:
    """Makes a dataset claim its share of a cluster, and keep to it. On gwm's own Ray, there are no other jobs."""
    if local_ray.is_own or not ray_hooks.OF_POOLS.are_there():
        return
    from gwm.engine.pool_resizing import keep_to_share

    main = max(needs, key=lambda need: (need.is_lasting, need.num_cpus))
    task_cpus = max((need.num_cpus for need in needs if pool and not need.is_lasting), default=0.0)
    keep_to_share(dataset.context, pool, main, task_cpus)


def _saying_what_is_missing(needs: Sequence[Need], relay: ProgressRelay) -> AbstractContextManager[Event]:
    """Logs what the first worker of each stage waits for. Call it before the pool takes what is free."""
    lasting = (need for need in needs if need.is_lasting)
    had_room = all(
        need.room_on([free_resources(with_gpu_machines=need.uses_gpu_machines)]) for need in lasting
    )

    def unmet_needs() -> list[Need]:
        return [need for need in needs if not (need.is_lasting and relay.has_worker())]

    return saying_what_is_missing(unmet_needs, is_placed=lambda: had_room)


def _on_pool(
    stage: Stage[Any, Any],
    dataset: ray.data.Dataset,
    pool: Pool,
    faulty_devices: Mapping[str, int],
    relay: ProgressRelay,
    machines: dict[str, str],
) -> ray.data.Dataset:
    """Adds a stage with a network to the dataset, named so that Ray's processes and errors show the stage's name."""
    options = pool.options()
    dataset = dataset.map_batches(
        type(type(stage).__name__, (_NetworkWorker,), {}),
        fn_constructor_kwargs={
            "stage": stage,
            "device": torch_device(pool.place),
            "num_threads": torch_threads(pool.place),
            "pool": {
                "num_workers": options["compute"].initial_size,
                "shares_gpu": 0 < options.get("num_gpus", 0) < 1,
            },
            "faulty": dict(faulty_devices),
            "relay": relay,
        },
        label_selector=machines,
        **BY_ROW,
        **options,
    )
    if pool.follows_cluster and not pool.num_gpus:  # Ray's own rule needs a queue at each worker
        dataset.context.autoscaling_config.actor_pool_util_upscaling_threshold = 1.0
    return dataset


def _in_tasks(
    stage: Stage[Any, Any],
    dataset: ray.data.Dataset,
    place: Place,
    relay: ProgressRelay,
    machines: dict[str, str],
    *,
    is_first: bool,
) -> ray.data.Dataset:
    """Adds a stage without a network to the dataset, under the stage's name. The first one reports its first plans."""

    def rows_for(row: Row) -> Iterator[pa.Table]:
        made: list[Any] = []
        with relay.sending() as has_sent:
            for unit in units_of(row, read_only=stage.only_reads):
                for result in kept_together(unit, stage(unit)):
                    units = result if isinstance(result, list) else [result]
                    if is_first and row["position"] <= PLANS_REPORTED:
                        relay.report_plans(units)
                    made += units
                    if len(made) >= row["together"]:
                        yield as_row(made, row, has_reported=row["has_reported"] or has_sent())
                        made = []
            if made:
                yield as_row(made, row, has_reported=row["has_reported"] or has_sent())

    @wraps(stage.work)
    def operator(block: pa.Table) -> Iterator[pa.Table]:
        cv2.setNumThreads(torch_threads(place))  # it would take all cores of the machine
        stage.load("cpu", torch_threads(place))
        for row in rows_in(block):
            yield from rows_for(row)

    operator.__name__ = operator.__qualname__ = stage.name()
    return dataset.map_batches(operator, label_selector=machines, **BY_BLOCK, **tasks(place))


def tasks(place: TaskPlacement | WorkerPlacement) -> dict[str, Any]:
    """Keyword arguments of Dataset.map or map_batches for a stateless stage.

    Resources are stated even where they are Ray's default: neighbours without any would be fused into the
    next stage's actors.
    """
    return {"num_cpus": cpus_of(place)} | task_options()


class DeviceWorker:
    """A Ray worker that runs a stage with a neural network, and survives the faults of its GPU or a lack of memory.

    After each consecutive fault it waits twice as long before its next unit, so that healthy workers get most units.
    """

    head_start_s: ClassVar[float] = HEAD_START_S
    """How long this worker delays its start in a new round if its device failed in an earlier one."""
    longest_wait_s: ClassVar[float] = LONGEST_WAIT_S

    def __init__(
        self,
        stage: Stage[Any, Any],
        device: str,
        num_threads: int,
        pool: Mapping[str, int],
        faulty: Mapping[str, int],
    ) -> None:
        self._stage, self._resources, self._pool = stage, (device, num_threads), pool
        self._began_s, self._num_starts = time.monotonic(), num_restarts()
        self._num_faults = self._num_starts
        """The number of consecutive device faults, including those of this worker's earlier processes."""
        self._is_loaded = self._is_proven = self._is_spent = False
        """Whether this process holds its network, has done a unit, and has postponed one since."""
        if not self._num_starts and (num_rounds := faulty.get(device_id())):
            time.sleep(self.head_start_s * 2.0 ** (num_rounds - 1))
        try:
            self._load()
        except Exception as error:
            if not is_fault_of_device(error):
                raise  # else the first unit tries again

    def do_all(self, units: Sequence[object]) -> list[object]:
        """Runs the stage on a task's units of work; returns each result, or `Postponed` where the device fails.

        A new process repeats the whole task. So only a process that has done an earlier task restarts within one.
        """
        if all(isinstance(unit, Ended) for unit in units):
            return [*units]
        if self._is_spent:
            self._start_anew()
        if self._num_faults:
            time.sleep(min(2.0**self._num_faults, self.longest_wait_s))
        may_restart = self._is_proven
        if len(units) > 1:
            self._try_together(units)
        return [unit if isinstance(unit, Ended) else self._result_of(unit, may_restart) for unit in units]

    def _try_together(self, units: Sequence[object]) -> None:
        """Lets a task's units share batches. If the device fails, each unit meets that by itself afterwards."""
        try:
            self._load()
            self._stage.do_together(units)
        except Exception as error:
            if not is_fault_of_device(error):
                raise

    def _result_of(self, unit: object, may_restart: bool) -> object:
        try:
            self._load()
            (made,) = [Bundle([*self._stage(unit)])] if isinstance(unit, Bundle) else self._stage(unit)
        except Exception as error:
            if not is_fault_of_device(error):
                raise
            traceback.print_exc()  # into the worker's log
            if may_restart:
                self._start_anew()
            return self._given_up(unit, error)
        self._num_faults, self._is_proven, self._is_spent = 0, True, False
        return made

    def _load(self) -> None:
        if not self._is_loaded:
            self._stage.load(*self._resources)
            self._is_loaded = True

    def _start_anew(self) -> None:
        """Kills this process so that Ray retries its work in a new one, unless it was restarted too often already."""
        if self._num_starts < MAX_NEW_PROCESSES or time.monotonic() - self._began_s > NEW_PROCESS_AFTER_S:
            ray.kill(ray.get_runtime_context().current_actor, no_restart=False)
            time.sleep(SECONDS_TO_END)

    def _given_up(self, unit: object, error: Exception) -> Failure | Postponed:
        self._num_faults, self._is_spent = self._num_faults + 1, True
        result = after_device_fault(
            error, unit, self._stage, on_gpu=self._resources[0] == "cuda", device=device_name()
        )
        if isinstance(result, Failure):
            return result
        return replace(
            result,
            device_id=device_id(),
            worker=str(ray.get_runtime_context().get_actor_id()),
            num_workers=self._pool["num_workers"],
            shares_gpu=bool(self._pool["shares_gpu"]),
        )


def device_id() -> str:
    """Returns a unique ID of this worker's GPU. It uses Ray's node ID, because two nodes may share a host name."""
    context = ray.get_runtime_context()
    return f"{context.get_node_id()} {context.get_accelerator_ids().get('GPU', [])}"


def device_name() -> str:
    """Returns a readable name of this worker's GPU and machine, for messages."""
    gpus = ray.get_runtime_context().get_accelerator_ids().get("GPU", [])
    return f"GPU {' and '.join(gpus)} of {socket.gethostname()}" if gpus else socket.gethostname()


class _NetworkWorker(DeviceWorker):
    """A Ray actor that runs a neural network on one unit of work at a time, and records its idle time before each."""

    def __init__(self, relay: ProgressRelay, **arguments: Any) -> None:
        relay.announce_worker()
        super().__init__(**arguments)
        relay.announce_network()
        self._relay = relay
        self._idle_since_s: float | None = None

    def __call__(self, block: pa.Table) -> pa.Table:
        return pa.concat_tables(map(self._row_for, rows_in(block)))

    def _row_for(self, row: Row) -> pa.Table:
        began_s = time.monotonic()
        units = units_of(row, read_only=self._stage.only_reads)
        num_computed = sum(not isinstance(unit, Ended) for unit in units)
        with self._relay.sending() as has_sent:
            made = self.do_all(units)
        add_seconds(made, WAITING, 0.0 if self._idle_since_s is None else began_s - self._idle_since_s)
        self._idle_since_s = time.monotonic()
        result = as_row(made, row, has_reported=row["has_reported"] or has_sent())
        if not num_computed:
            return result
        num_bytes = max(len(row["units"]) + len(row["arrays"]), result.nbytes)
        return with_values(
            result, unit_bytes=num_bytes / num_computed, unit_s=(self._idle_since_s - began_s) / num_computed
        )
