"""Runs work in parallel on CPUs with one item per core, because threads that share a small item mostly wait."""

import atexit
import os
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import chain, islice
from queue import SimpleQueue
from threading import Event, Lock
from typing import Any, TypeVar

import torch

import gwm_model

Given = TypeVar("Given")
Made = TypeVar("Made")
Mapper = Callable[[Callable[[Any], Any], Iterable[Any]], Iterable[Any]]

MOST_AT_ONCE = 8
"""Most batches that are processed, and so in memory, at once; with more cores, each batch gets several threads."""

_dividing = Lock()
"""Held while torch's thread count is lowered, because a second caller would restore the lowered count afterwards."""
_undivided_threads: int | None = None
"""torch's thread count before it was lowered, while `_dividing` is held."""


def survive_fork(device: str = "cpu") -> None:
    """Limits torch to one thread in a forked process, where it would wait forever for its parent's threads.

    Raises RuntimeError if `device` is a GPU, which a forked process cannot use.
    """
    if os.getpid() != gwm_model.IMPORTED_BY_PID:
        if device != "cpu" and torch.cuda._is_in_bad_fork():
            raise RuntimeError(
                'A forked process cannot use the GPU: start it by multiprocessing.get_context("spawn").'
            )
        torch.set_num_threads(1)


# Once torch's thread count has been set, a forked process crashes at its exit, unless it has set the count again.
atexit.register(survive_fork)


def lock_for_forks() -> Lock:
    """Returns a lock for which a fork waits, since no thread of the child would release it."""
    lock = Lock()
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(before=lock.acquire, after_in_parent=lock.release, after_in_child=lock.release)
    return lock


def flushes_denormals() -> bool:
    """Returns whether this thread rounds denormal numbers to zero, which torch can set but not tell."""
    return not (torch.tensor(1e-30, dtype=torch.float32, device="cpu") * 1e-10).item()


def shared_pool_threads() -> int:
    """Returns the size of a thread pool that items share while they run in parallel; torch gives each its own.

    That is all cores, unless the caller has only one.
    """
    num_threads = torch.get_num_threads()
    return 1 if num_threads == 1 else _undivided_threads or num_threads


def in_lists(given: Iterable[Given], size: int) -> Iterator[list[Given]]:
    """Yields consecutive items in lists of this size; the last may be shorter."""
    left = iter(given)
    return iter(lambda: [*islice(left, size)], [])


def on_all_cores(compute: Callable[[Given], Made], given: Iterable[Given]) -> Iterator[Made]:
    """Maps `compute` over items in parallel, sharing torch's threads; results and order match a sequential map."""
    return chained_on_all_cores(lambda item: [compute(item)], given)


def chained_on_all_cores(
    compute: Callable[[Given], Iterable[Made]], given: Iterable[Given]
) -> Iterator[Made]:
    """Runs the generator `compute` on items in parallel threads; yields all results in order, as they get ready."""
    global _undivided_threads
    every, num_threads = [*given], torch.get_num_threads()
    at_once = min(len(every), num_threads, MOST_AT_ONCE)
    if at_once < 2 or not _dividing.acquire(blocking=False):
        yield from chain.from_iterable(map(compute, every))
        return

    def work(item: Given, results: SimpleQueue[tuple[Made] | None]) -> None:
        try:
            for made in compute(item):
                results.put((made,))
                if is_over.is_set():
                    break
        finally:
            results.put(None)

    _undivided_threads = num_threads
    torch.set_num_threads(num_threads // at_once)  # new threads take it over
    threads, is_over = ThreadPoolExecutor(at_once), Event()
    try:
        queues = [SimpleQueue[tuple[Made] | None]() for _ in every]
        futures = [threads.submit(work, *each) for each in zip(every, queues, strict=True)]
        for results, future in zip(queues, futures, strict=True):
            while result := results.get():
                yield result[0]
            future.result()
    finally:
        is_over.set()
        threads.shutdown(cancel_futures=True)
        torch.set_num_threads(num_threads)
        _undivided_threads = None
        _dividing.release()


def on_device(
    device: torch.device, compute: Callable[[Given], Made], given: Iterable[Given]
) -> Iterator[Made]:
    """Maps `compute` over batches, in order: in parallel on a CPU, and one after another on a GPU."""
    return on_all_cores(compute, given) if device.type == "cpu" else map(compute, given)


@contextmanager
def one_thread_each(device: torch.device) -> Iterator[Mapper]:
    """Yields a parallel `map` in which torch uses one thread per item, so that sums do not depend on the core count."""
    num_threads = torch.get_num_threads()
    if device.type != "cpu" or num_threads == 1:
        yield map
        return
    torch.set_num_threads(1)
    threads = ThreadPoolExecutor(
        min(num_threads, MOST_AT_ONCE), initializer=torch.set_num_threads, initargs=(1,)
    )
    try:
        yield threads.map
    finally:
        threads.shutdown(cancel_futures=True)
        torch.set_num_threads(num_threads)
