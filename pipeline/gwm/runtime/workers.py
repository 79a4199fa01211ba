"""Ray's workers: they get the units of each stage, and survive GPUs that fail while a command runs.

An error of a GPU may last as long as the process. So the worker's process ends, and Ray starts a new one, which begins
with the same unit (`DeviceWorker`). Where a new process fails too, the unit is postponed, and a later round gives it to
other workers (`executor.with_retries`).
"""

import math
import pickle
import socket
import time
import traceback
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import wraps
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event, Thread
from typing import Any, ClassVar

import pyarrow as pa
import ray
import ray.data
from ray.data import ActorPoolStrategy, Datasource
from ray.data.block import Block, BlockMetadata
from ray.data.datasource import ReadTask

from gwm.common.errors import GwmError
from gwm.common.placement import StagePlacement, TaskPlacement, WorkerPlacement
from gwm.datasets.units import Ended, Failure, Input, Postponed
from gwm.runtime.device_faults import after_device_fault, is_fault_of_device
from gwm.runtime.failures import actor_options, task_options
from gwm.runtime.progress_relay import ProgressRelay
from gwm.runtime.resources import cpus_of, torch_device, torch_threads
from gwm.runtime.shared_state import num_restarts
from gwm.stage import Stage

Place = TaskPlacement | StagePlacement
Row = dict[str, Any]
"""A row of a Ray dataset: units that one worker does, one after another."""

MAX_BLOCKS = 1024
"""Of more units than this, some go to the same worker."""
MAX_PAGE_INPUTS = 64
PAGE_BYTES = 2**28
"""Size of the videos that one task plans one after another: some seconds of work."""
SECONDS_BETWEEN_LOOKS = 0.1
SHARE_OF_OTHER_STAGES = 1 / 8
"""Share of a cluster's CPUs left to the other stages, where a stage's workers compute on CPUs and fill it."""
WORKER_BYTES = 2 * 2**30
"""Memory counted for such a worker."""

MAX_NEW_PROCESSES = 10
"""For the faults of one worker's device; beyond MAX_WORKER_RESTARTS, Ray would end the job."""
NEW_PROCESS_AFTER_S = 3 * 3600.0
"""How old a process must be for another one beyond these: so the restarts that are left last for eleven days."""
LONGEST_WAIT_S = 60.0
HEAD_START_S = 30.0
PAGE_S = 2.0
"""Units of a slow listing wait no longer for others: the watchdog sees only what has reached Ray."""
SECONDS_TO_END = 60.0
"""For Ray to end a process; it takes a moment."""


def run_on_ray(
    stages: Iterable[tuple[Stage[Any, Any], Place]], units: Iterable[Any], faulty_devices: Mapping[str, int]
) -> Iterator[Any]:
    """What the last stage makes of the units, each stage at its place; `faulty_devices` failed in earlier rounds."""
    has_result, relay = Event(), ProgressRelay()
    units = units if isinstance(units, Sequence) else _paused(units, has_result)
    with _as_dataset(units) as dataset, relay.receiving() as receive:
        for stage, place in stages:
            dataset = _on_ray(stage, dataset, place, faulty_devices, relay)
        for row in dataset.iter_rows():
            has_result.set()
            receive()
            yield from pickle.loads(row["units"])  # noqa: S301  as all others here, made by `_row`


def _paused(units: Iterable[Any], has_result: Event) -> Iterator[Any]:
    """The units; a long listing rests until the first is done, for it would slow down the start of the workers."""
    for number, unit in enumerate(units):
        if number == MAX_PAGE_INPUTS:
            has_result.wait(LONGEST_WAIT_S)
        yield unit


def _on_ray(
    stage: Stage[Any, Any],
    dataset: ray.data.Dataset,
    place: Place,
    faulty_devices: Mapping[str, int],
    relay: ProgressRelay,
) -> ray.data.Dataset:
    """The stage as an operator, which Ray calls by the stage's name, and so its processes and errors."""
    if stage.has_network and isinstance(place, StagePlacement):
        pool = actor_pool(place, is_shared=not faulty_devices)
        return dataset.map(
            type(type(stage).__name__, (_NetworkWorker,), {}),
            fn_constructor_kwargs={
                "stage": stage,
                "device": torch_device(place),
                "num_threads": torch_threads(place),
                "pool": {
                    "num_workers": pool["compute"].max_size,
                    "shares_gpu": 0 < pool.get("num_gpus", 0) < 1,
                },
                "faulty": dict(faulty_devices),
            },
            fn_kwargs={"relay": relay},
            **pool,
        )

    @wraps(stage.work)
    def operator(row: Row) -> Iterator[Row]:
        stage.load("cpu", max(1, int(cpus_of(place))))
        for unit in pickle.loads(row["units"]):  # noqa: S301
            with relay.sending():
                yield from map(_row, stage(unit))

    operator.__name__ = operator.__qualname__ = stage.name()
    return dataset.flat_map(operator, **tasks(place))


def tasks(place: TaskPlacement | WorkerPlacement) -> dict[str, Any]:
    """Keyword arguments of Dataset.map or flat_map for a stateless stage.

    Resources are stated even where they are Ray's default: neighbours without any would be fused into the
    next stage's actors.
    """
    return {"num_cpus": cpus_of(place)} | task_options()


def actor_pool(place: StagePlacement, *, is_shared: bool = True) -> dict[str, Any]:
    """Keyword arguments of Dataset.map for a stage that holds a model: a pool of fixed size.

    A pool of no stated size has a worker for each GPU share, or for each `num_cpus` of the cluster. On CPUs the
    workers reserve a little less than they use: an eighth of the CPUs, and at least one, stays for the other stages,
    which mostly wait. Unless it `is_shared`, a GPU has one worker: what a device has failed at may have lacked memory.
    """
    place = place if is_shared else _alone_on_gpus(place)
    num_actors, num_cpus = place.num_actors, cpus_of(place)
    if num_actors is None:
        num_actors, num_cpus = _filled(place)
    resources = {"num_cpus": num_cpus} | ({"num_gpus": place.num_gpus} if place.num_gpus else {})
    return {"compute": ActorPoolStrategy(size=num_actors), **resources, **actor_options()}


def _alone_on_gpus(place: StagePlacement) -> StagePlacement:
    """The same GPUs with one worker each, where several share one."""
    share = place.num_gpus or 0
    if not 0 < share < 1:
        return place
    num_actors = None if place.num_actors is None else max(1, int(place.num_actors * share))
    return replace(place, num_gpus=1.0, num_actors=num_actors)


def _filled(place: StagePlacement) -> tuple[int, float]:
    """Workers that fill the cluster, and the CPUs that each reserves."""
    cluster: dict[str, float] = ray.cluster_resources()  # type: ignore[no-untyped-call]
    if place.num_gpus:
        return max(1, int(cluster.get("GPU", 0.0) / place.num_gpus)), cpus_of(place)
    num_cpus = cluster.get("CPU", 0.0)
    if not num_cpus:
        return 1, cpus_of(place)  # machines come with the work
    room = min(num_cpus / torch_threads(place), cluster.get("memory", 0.0) / WORKER_BYTES)
    num_actors = max(1, int(room))
    free = max(0.0, num_cpus - max(1.0, num_cpus * SHARE_OF_OTHER_STAGES))
    return num_actors, min(cpus_of(place), math.floor(100 * free / num_actors) / 100)


class DeviceWorker:
    """A worker of a stage with a network, which survives the faults of its device.

    Between units that its device fails at it waits for a while that doubles each time: healthy workers get most of the
    units.
    """

    head_start_s: ClassVar[float] = HEAD_START_S
    """What other workers have in a new round, where this one's device has failed in an earlier one."""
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
        """Faults in a row, also of the processes before this one."""
        self._is_loaded = self._is_proven = self._is_spent = False
        """Whether this process holds its network, has done a unit, and has postponed one since."""
        if not self._num_starts and (num_rounds := faulty.get(device_id())):
            time.sleep(self.head_start_s * 2.0 ** (num_rounds - 1))
        try:
            self._load()
        except Exception as error:
            if not is_fault_of_device(error):
                raise  # else the first unit tries again

    def do(self, unit: object) -> object:
        """What the stage makes of a unit; `Postponed` where the device fails."""
        if isinstance(unit, Ended):
            return unit
        if self._is_spent:
            self._start_anew()
        if self._num_faults:
            time.sleep(min(2.0**self._num_faults, self.longest_wait_s))
        try:
            self._load()
            (made,) = self._stage(unit)
        except Exception as error:
            if not is_fault_of_device(error):
                raise
            traceback.print_exc()  # into the worker's log
            if self._is_proven:
                self._start_anew()
            return self._given_up(unit, error)
        self._num_faults, self._is_proven, self._is_spent = 0, True, False
        return made

    def _load(self) -> None:
        if not self._is_loaded:
            self._stage.load(*self._resources)
            self._is_loaded = True

    def _start_anew(self) -> None:
        """Ends this process, so that Ray starts another one for the same unit; not if that was in vain too often."""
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
    """This worker's GPU and its node of the cluster: two nodes may have one name."""
    context = ray.get_runtime_context()
    return f"{context.get_node_id()} {context.get_accelerator_ids().get('GPU', [])}"


def device_name() -> str:
    """This worker's GPU and machine, for people."""
    gpus = ray.get_runtime_context().get_accelerator_ids().get("GPU", [])
    return f"GPU {' and '.join(gpus)} of {socket.gethostname()}" if gpus else socket.gethostname()


class _NetworkWorker(DeviceWorker):
    """A worker of a pool: one unit after another."""

    def __call__(self, row: Row, relay: ProgressRelay) -> Row:
        (unit,) = pickle.loads(row["units"])  # noqa: S301
        with relay.sending():
            return _row(self.do(unit))


def _row(made: object) -> Row:
    return {"units": pickle.dumps(made if isinstance(made, list) else [made], protocol=5)}


@contextmanager
def _as_dataset(units: Iterable[Any]) -> Iterator[ray.data.Dataset]:
    """Units for stages, each of which may go to another worker."""
    if isinstance(units, Sequence):
        yield ray.data.from_items([*map(_row, units)], override_num_blocks=min(len(units), MAX_BLOCKS))
        return
    with TemporaryDirectory(prefix="gwm-") as folder:
        file = Path(folder, "units")
        file.touch()
        is_over = Event()
        writer = Thread(target=_write_pages, args=(file, units, is_over), name="gwm-inputs", daemon=True)
        writer.start()
        # a reader that waits for the stages would hold a CPU for as long as the job runs
        no_cpu = {"num_cpus": 0}
        try:
            yield ray.data.read_datasource(_Pages(file), override_num_blocks=1, ray_remote_args=no_cpu)
        except GeneratorExit:  # the next round lists the same inputs, which one thread at a time can do
            is_over.set()
            writer.join()
            raise


def _write_pages(file: Path, units: Iterable[Any], is_over: Event) -> None:
    """Writes pages of 1, 1, 2, 4, ... units, which end early by their videos' PAGE_BYTES, or after PAGE_S.

    None comes last, or what went wrong. Nothing more is written once it `is_over`.
    """
    page: list[Any] = []
    number, num_bytes, written_s = 0, 0, time.monotonic()
    with file.open("ab") as pages:

        def write(content: object) -> None:
            pages.write(pickle.dumps(zlib.compress(pickle.dumps(content), 1)))  # the disk holds all inputs
            pages.flush()

        try:
            for unit in units:
                if is_over.is_set():
                    return
                page.append(unit)
                number, num_bytes = number + 1, num_bytes + _video_bytes(unit)
                is_full = len(page) >= min(MAX_PAGE_INPUTS, number / 2) or num_bytes >= PAGE_BYTES
                if is_full or time.monotonic() - written_s >= PAGE_S:
                    write(page)
                    page, num_bytes, written_s = [], 0, time.monotonic()
            write(page or None)
            write(None)
        except Exception as error:
            said = f"{type(error).__name__}: {error}\n{traceback.format_exc()}"
            write(error if isinstance(error, GwmError) else RuntimeError(said))


def _video_bytes(unit: object) -> int:
    """The size of the video in an input; one of unknown size fills a page."""
    if not isinstance(unit, Input) or not unit.is_video:
        return 0
    size = unit.sources[0].size_bytes
    return PAGE_BYTES if size is None else size


class _Pages(Datasource):
    """One read task that gives the pages of a file while this process still writes it."""

    def __init__(self, file: Path) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._file = file

    def get_name(self) -> str:
        return "list_inputs"

    @property
    def supports_distributed_reads(self) -> bool:
        """The file lies on the machine on which the command was given."""
        return False

    def estimate_inmemory_data_size(self) -> int | None:
        return None

    def get_read_tasks(self, parallelism: int, *_: Any, **__: Any) -> list[ReadTask]:  # noqa: ARG002
        unknown = BlockMetadata(num_rows=None, size_bytes=None, exec_stats=None, input_files=None)
        return [ReadTask(lambda: _read_pages(self._file), unknown)]


def _read_pages(file: Path) -> Iterator[Block]:
    with file.open("rb") as pages:
        while True:
            start = pages.tell()
            try:
                page = pickle.loads(zlib.decompress(pickle.load(pages)))  # noqa: S301
            except (EOFError, pickle.UnpicklingError):  # the rest of it is still to come
                pages.seek(start)
                time.sleep(SECONDS_BETWEEN_LOOKS)
                continue
            if isinstance(page, Exception):
                raise page
            if page is None:
                return
            yield pa.table({"units": [pickle.dumps(page, protocol=5)]})
