"""Feeds a stream of units to Ray Data, no faster than its results come back.

Ray's own backpressure counts bytes in the object store. Planned units are small and live in the driver, so Ray would
plan a whole job at once. It also keeps statistics of every block until a dataset ends. So the listing is written to a
file in pages (batches of units), a read task emits pages up to a limit that advances with the results, and a long job
is split into several datasets.

A page is one task of the first stage. Inputs share pages, because most are planned in less time than a task takes to
start. Any other unit has its own, so that such units spread over all workers.

The driver's time goes with the number of tasks. So once a job's network has proved quick, as on a GPU, several units
share each later task. Their number travels with the page, so that a repeated task yields the same rows.
"""

import pickle
import time
import traceback
from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event, Thread
from typing import Any

import pyarrow as pa
import ray.data
from ray.data import Datasource
from ray.data.block import Block, BlockMetadata
from ray.data.datasource import ReadTask

from gwm.common.errors import GwmError
from gwm.engine.failures import is_slow_start
from gwm.engine.pools import Pool, cluster_resources
from gwm.engine.rows import pickled_row
from gwm.engine.stage import UNITS_COUNTED
from gwm.resume.units import Ended, Input

MAX_PAGE_INPUTS = 64
PAGE_BYTES = 2**28
"""The total size of the videos in one page, which one task plans in sequence: some seconds of work."""
PAGE_S = 2.0
"""A partial page is written after this many seconds, because the no-progress timeout sees only what has reached Ray."""
SECONDS_BETWEEN_LOOKS = 0.1
LONGEST_REST_S = 60.0
UNITS_AHEAD_OF_A_CPU, MIN_UNITS_AHEAD, MIN_INPUTS_AHEAD = 8, 256, 16
"""How far planning may run ahead of the results. A queued chunk of 256 images takes 60 kB in the driver."""
FAR_AHEAD, REST_FACTOR = 512, 4.0
"""Once the listing is FAR_AHEAD units beyond the limit, it sleeps REST_FACTOR times as long as it works. At full
speed it would starve Ray's scheduler, which shares the interpreter."""
RESULTS_OF_A_DATASET = 100_000
"""A new dataset starts after this many results, restarting the pool's workers. Ray keeps 1 kB a result and stage."""
SECONDS_BETWEEN_COUNTS = 5.0
MOST_TOGETHER = 6
"""The most units that share a task: 1,536 images of a large job, whose 520 MB of pixels fill `MOST_TASK_BYTES`."""
TASK_S = 20.0
"""Several units share a task only if the network does them all in this time, so that a job's end waits for none."""
TASKS_WATCHED = 16
"""Units share tasks if each of so many latest tasks of the network had room for them."""
FIRST_RESULTS = 32
"""Until so many results, only an input for each CPU is admitted ahead. Admitted units keep their own tasks."""


class Feed:
    """Streams units of work into Ray datasets.

    A row has a pickled batch of `units`, the `position` after it, and how many of their results go on `together`.
    """

    def __init__(self, folder: Path, pool: Pool | None = None) -> None:
        """`pool` runs the stage with the network, if there is one."""
        self._pool, self._task_bytes = pool, 0.0
        self._pages, self._limit_file = folder / "units", folder / "limit"
        self._pages.touch()
        self._starts: list[tuple[int, int]] = []
        """For each page, the number of inputs before it, and its offset in the file."""
        self._has_result, self._is_over = Event(), Event()
        self._reached = self._limit = self._num_results = self._ends_at = 0
        self._units_ahead, self._counted_s = 0, -SECONDS_BETWEEN_COUNTS
        self._rooms = deque([1] * TASKS_WATCHED, maxlen=TASKS_WATCHED)

    @staticmethod
    @contextmanager
    def of(units: Iterable[Any], pool: Pool | None = None) -> Iterator["Feed"]:
        """Yields a `Feed`, while a background thread writes the units of work to its temporary file."""
        with TemporaryDirectory(prefix="gwm-") as folder:
            feed = Feed(Path(folder), pool)
            writer = Thread(target=feed.write_pages, args=[units], name="gwm-inputs", daemon=True)
            writer.start()
            try:
                yield feed
            except BaseException as error:
                if isinstance(error, GeneratorExit) or is_slow_start(error):
                    feed.stop()
                    writer.join()  # the next round lists the same inputs, which one thread at a time can do
                raise
            finally:
                feed.stop()

    def stop(self) -> None:
        """Tells the background thread to stop listing units of work."""
        self._is_over.set()
        self._has_result.set()

    def datasets(self) -> Iterator[ray.data.Dataset]:
        """Yields the Ray datasets into which the stream of work is split, each when the one before it has ended."""
        start = 0, 0
        while True:
            self._reached, self._ends_at = start[0], self._num_results + RESULTS_OF_A_DATASET
            self._set_limit(start[0] + self._inputs_ahead(is_start=True))
            # A reader that waits for the stages would hold a CPU for as long as the job runs.
            reader = _Pages(self._pages, self._limit_file, start)
            yield ray.data.read_datasource(reader, override_num_blocks=1, ray_remote_args={"num_cpus": 0})
            following = bisect_left(self._starts, (self._limit, 0))
            if following == len(self._starts):
                return
            start = self._starts[following]

    def note_result(self, position: int) -> None:
        """Notes that a result came back for the batch that ends at `position`, and lets Ray read more inputs."""
        self._has_result.set()
        self._num_results += 1
        if self._num_results == self._ends_at:
            self._set_limit(self._limit, is_last=True)
        elif self._num_results < self._ends_at:
            self._reached = max(self._reached, position)
            limit = self._reached + self._inputs_ahead(is_start=self._num_results < FIRST_RESULTS)
            if limit > self._limit:
                self._set_limit(limit)

    def note_cost(self, unit_bytes: float, unit_s: float) -> None:
        """Notes the size and the time of a unit in the network, and so for how many such units a task has room."""
        self._count_cluster()
        room = min(MOST_TOGETHER, self._task_bytes / unit_bytes, TASK_S / max(unit_s, 1e-6))
        self._rooms.append(max(1, int(room)))

    def _count_cluster(self) -> None:
        """Renews now and then what depends on the cluster's machines. A job may begin before the first has joined."""
        if time.monotonic() - self._counted_s >= SECONDS_BETWEEN_COUNTS:
            num_cpus = int(cluster_resources().get("CPU", 0))
            self._units_ahead = max(MIN_UNITS_AHEAD, UNITS_AHEAD_OF_A_CPU * num_cpus)
            self._task_bytes = self._pool.task_bytes() if self._pool else 0.0
            self._counted_s = time.monotonic()

    def _inputs_ahead(self, *, is_start: bool) -> int:
        self._count_cluster()
        units_each = max(1.0, self._num_results / max(1, self._reached))
        return max(
            MIN_INPUTS_AHEAD, int(self._units_ahead / units_each) // (UNITS_AHEAD_OF_A_CPU if is_start else 1)
        )

    def _set_limit(self, limit: int, *, is_last: bool = False) -> None:
        self._limit = limit
        temporary = self._limit_file.with_suffix(".new")
        temporary.write_text(f"{limit} {is_last:d} {min(self._rooms)}")
        temporary.replace(self._limit_file)

    def write_pages(self, units: Iterable[Any]) -> None:
        """Writes units of work to a file: inputs in pages (batches) of 1, 1, 2, 4, ..., cut at PAGE_BYTES or PAGE_S.

        The last entry is None, or the exception that ended the listing. A long listing pauses until the first result,
        or it would slow down the start of the workers.
        """
        page: list[Any] = []
        number, num_bytes, written_s = 0, 0, time.monotonic()
        with self._pages.open("ab") as pages:

            def write(content: object) -> None:
                if isinstance(content, list):
                    self._starts.append((number - len(content), pages.tell()))
                    # Compressed, because the file holds all inputs.
                    pickled = pickle.dumps(content, protocol=5)
                    content = len(content), pa.compress(pickled, "zstd", asbytes=True), len(pickled)
                pages.write(pickle.dumps(content))
                pages.flush()

            try:
                for unit in units:
                    if number == UNITS_COUNTED:
                        self._has_result.wait(LONGEST_REST_S)
                    if self._is_over.is_set():
                        return
                    page.append(unit)
                    number, num_bytes = number + 1, num_bytes + _page_bytes(unit)
                    is_full = len(page) >= min(MAX_PAGE_INPUTS, number / 2) or num_bytes >= PAGE_BYTES
                    if is_full or time.monotonic() - written_s >= PAGE_S:
                        write(page)
                        if number - self._limit > FAR_AHEAD:
                            self._is_over.wait(REST_FACTOR * min(PAGE_S, time.monotonic() - written_s))
                        page, num_bytes, written_s = [], 0, time.monotonic()
                write(page or None)
                write(None)
            except Exception as error:
                said = f"{type(error).__name__}: {error}\n{traceback.format_exc()}"
                write(error if isinstance(error, GwmError) else RuntimeError(said))


def _page_bytes(unit: object) -> int:
    """Returns how much of a page a unit takes: a video its size, and all of it if that is unknown or it is no input."""
    if not isinstance(unit, Input | Ended):
        return PAGE_BYTES
    if not isinstance(unit, Input) or not unit.is_video:
        return 0
    size = unit.sources[0].size_bytes
    return PAGE_BYTES if size is None else size


class _Pages(Datasource):
    """A Ray datasource with one read task, which emits batches of work from a file that is still being written."""

    def __init__(self, file: Path, limit_file: Path, start: tuple[int, int]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._arguments = file, limit_file, *start

    def get_name(self) -> str:
        return "list_inputs"

    @property
    def supports_distributed_reads(self) -> bool:
        """Returns False, because the file is on the driver's machine."""
        return False

    def estimate_inmemory_data_size(self) -> int | None:
        return None

    def get_read_tasks(self, parallelism: int, *_: Any, **__: Any) -> list[ReadTask]:  # noqa: ARG002
        unknown = BlockMetadata(num_rows=None, size_bytes=None, exec_stats=None, input_files=None)
        return [ReadTask(lambda: read_pages(*self._arguments), unknown)]


def read_pages(file: Path, limit_file: Path, position: int, offset: int) -> Iterator[Block]:
    """Yields batches of work from a file, each once the number in the limit file exceeds its input `position`."""
    with file.open("rb") as pages:
        pages.seek(offset)
        while True:
            start = pages.tell()
            try:
                page = pickle.load(pages)  # noqa: S301  made by `write_pages`
            except (EOFError, pickle.UnpicklingError):  # the rest of it is still to come
                pages.seek(start)
                time.sleep(SECONDS_BETWEEN_LOOKS)
                continue
            if isinstance(page, Exception):
                raise page
            if page is None or not (together := _let_in(position, limit_file)):
                return
            num_units, compressed, num_bytes = page
            position += num_units
            units = pa.decompress(compressed, num_bytes, "zstd", asbytes=True)
            yield pickled_row(units, position=position, together=together)


def _let_in(position: int, limit_file: Path) -> int | None:
    """Waits until the batch at input `position` may be read, and returns how many units then share a task.

    Returns None if the batch belongs to the next Ray dataset.
    """
    while True:
        limit, is_last, together = map(int, limit_file.read_text().split())
        if position < limit or is_last:
            return together if position < limit else None
        time.sleep(SECONDS_BETWEEN_LOOKS)
