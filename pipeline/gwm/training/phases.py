"""Divides a training's wall-clock time among its phases, on the driver and on each rank."""

import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from threading import Lock
from typing import Any, Literal, TypeVar

from gwm.engine.stage_clock import timed

T = TypeVar("T")

Phase = Literal[
    "start",
    "prior",
    "reduction",
    "trials",
    "features",
    "pseudo_labels",
    "gates",
    "segmenter_steps",
    "instance_labels",
    "instance_samples",
    "instance_steps",
    "checkpoints",
    "validation",
    "report",
]
"""`features` reads frames and passes them through the backbone. `start` is the time that no other phase accounts for:
the checks, the loading of networks, and the start of Ray's workers."""
SECONDS_BETWEEN_REPORTS = 2.0


class CpuTime:
    """Sums the CPU time that any threads spend on one kind of work."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self._lock = Lock()

    @contextmanager
    def counted(self) -> Iterator[None]:
        """Adds this thread's CPU time within the context."""
        began_s = time.thread_time()
        yield
        with self._lock:
            self.seconds += time.thread_time() - began_s


LABELLING = CpuTime()
"""This process's work on pseudo-labels."""


class PhaseClock:
    """Times the phases of one thread, and reports them as events with the current `phase` and the seconds `spent`.

    The threads that load frames also compute their missing pseudo-labels. So the wait for them is divided between
    `features` and `pseudo_labels` by CPU time.
    """

    def __init__(self, tell: Callable[[dict[str, Any]], None]) -> None:
        self._tell = tell
        self._current: Phase = "start"
        self._shown: Phase = "start"
        self._seconds = defaultdict[str, float](float)
        self._told: dict[str, float] = {}
        self._since_s = self._told_s = time.monotonic()
        self._cpu_since_s, self._labelling_since_s = time.process_time(), LABELLING.seconds
        self._cpu_s = self._labelling_s = 0.0
        """The CPU time during `features`: all of it, and that of pseudo-labels."""

    def begin(self, phase: Phase) -> None:
        """Ends the current phase, and begins another."""
        self._switch(phase)
        self._shown = phase
        self.report()

    @contextmanager
    def during(self, phase: Phase) -> Iterator[None]:
        """Interrupts the current phase with another."""
        outer = self._current
        self.begin(phase)
        yield
        self.begin(outer)

    def waiting_for(self, items: Iterable[T], phase: Phase) -> Iterator[T]:
        """Yields items, and counts the waits for them as a phase. These alternate too quickly to be shown."""
        for item, _ in timed(items, lambda: self._unshown(phase)):
            if self._since_s - self._told_s >= SECONDS_BETWEEN_REPORTS:
                self.report()
            yield item

    @contextmanager
    def _unshown(self, phase: Phase) -> Iterator[None]:
        outer = self._switch(phase)
        yield
        self._switch(outer)

    def report(self) -> None:
        """Reports the current phase, and the seconds of all since the last report."""
        self._switch(self._current)
        seconds = {name: each for name, each in self._seconds.items() if name != "start"}
        if self._labelling_s:
            share = min(1.0, self._labelling_s / max(self._cpu_s, seconds["features"]))
            seconds["pseudo_labels"] = seconds.get("pseudo_labels", 0.0) + share * seconds["features"]
            seconds["features"] *= 1 - share
        spent = {name: each - self._told.get(name, 0.0) for name, each in seconds.items()}
        self._told, self._told_s = seconds, self._since_s
        self._tell({"phase": self._shown, "spent": spent})

    def _switch(self, phase: Phase) -> Phase:
        """Counts the time since the last switch for the current phase, and returns that phase."""
        now_s, cpu_s, labelling_s = time.monotonic(), time.process_time(), LABELLING.seconds
        self._seconds[self._current] += now_s - self._since_s
        if self._current == "features":
            self._cpu_s += cpu_s - self._cpu_since_s
            self._labelling_s += labelling_s - self._labelling_since_s
        self._since_s, self._cpu_since_s, self._labelling_since_s = now_s, cpu_s, labelling_s
        ended, self._current = self._current, phase
        return ended
