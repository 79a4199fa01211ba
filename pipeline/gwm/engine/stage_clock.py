"""Counts the seconds that this process spends in each stage while they pass, so that a unit that hangs shows too."""

import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from threading import Lock
from typing import TypeVar

T = TypeVar("T")


def timed(
    items: Iterable[T], counting: Callable[[], AbstractContextManager[None]]
) -> Iterator[tuple[T, float]]:
    """Yields each item with the seconds that it took. These pass inside `counting`, and the consumer's do not."""
    left = iter(items)
    while True:
        began_s = time.monotonic()
        with counting():
            try:
                item = next(left)
            except StopIteration:
                return
        yield item, time.monotonic() - began_s


class StageClock:
    """Sums the time of all threads by stage."""

    def __init__(self) -> None:
        self._seconds = defaultdict[str, float](float)
        self._num_busy = defaultdict[str, int](int)
        self._counted_s = time.monotonic()
        self._lock = Lock()

    @contextmanager
    def busy(self, stage: str) -> Iterator[None]:
        """Counts this thread's time within the context for a stage."""
        self._add_threads(stage, 1)
        try:
            yield
        finally:
            self._add_threads(stage, -1)

    def timed(self, stage: str, results: Iterable[T]) -> Iterator[tuple[T, float]]:
        """Yields each of a stage's results with the seconds that it took, and counts these for the stage."""
        return timed(results, lambda: self.busy(stage))

    def take(self) -> dict[str, float]:
        """Returns the seconds since the last call, for each stage that has ever run in this process."""
        with self._lock:
            self._count_until_now()
            taken = {**self._seconds}
            self._seconds.clear()
        return taken

    def _add_threads(self, stage: str, count: int) -> None:
        with self._lock:
            self._count_until_now()
            self._num_busy[stage] += count

    def _count_until_now(self) -> None:
        now_s = time.monotonic()
        for stage, num_threads in self._num_busy.items():
            self._seconds[stage] += num_threads * (now_s - self._counted_s)
        self._counted_s = now_s


STAGE_CLOCK = StageClock()
