"""Ends a command cleanly on Ctrl-C or SIGTERM, whenever they arrive. It imports little, so that it can act early."""

import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import Timer
from types import FrameType
from typing import Any

from gwm.common.console import end_waiting, say
from gwm.common.errors import INTERRUPTED

GOES_ON = "gwm: interrupted. Rerun the same command to resume."
"""All that an interrupted command says."""
RETRY_S = 0.05
"""The time after which an interrupt is tried again, if it came where Python could not raise it safely."""
IMPORT_WAIT_S = 5.0
"""How long an interrupt waits for an import to end. Within one, some libraries swallow it, and others abort."""

Handler = Callable[[int, FrameType | None], None]


def set_handler(handler: Handler) -> dict[signal.Signals, Any]:
    """Handles both signals, and returns the former handlers. One that is ignored, as in the background, stays so."""
    numbers = (signal.SIGINT, signal.SIGTERM)
    return {
        each: signal.signal(each, handler) for each in numbers if signal.getsignal(each) != signal.SIG_IGN
    }


@contextmanager
def handled_by(handler: Handler) -> Iterator[None]:
    """Handles both signals within a block."""
    former = set_handler(handler)
    try:
        yield
    finally:
        for number, each in former.items():
            signal.signal(number, each)


def leave(_number: int, _frame: FrameType | None) -> None:
    """Exits at once. It is the handler while libraries are imported before a command's work."""
    end_waiting()
    say(GOES_ON)
    os._exit(INTERRUPTED)


class Interrupts:
    """Raises KeyboardInterrupt for both signals, so that a command keeps its finished work and ends its workers."""

    def __init__(self) -> None:
        self._number: int = signal.SIGINT
        self._arrived_s: float | None = None

    @property
    def have_arrived(self) -> bool:
        """Whether one has come. A library may have turned it into an error of its own."""
        return self._arrived_s is not None

    @contextmanager
    def raised(self) -> Iterator[None]:
        """Raises the interrupts that arrive within a block."""
        former_hook = sys.unraisablehook

        def on_unraisable(event: Any) -> None:
            if isinstance(
                event.exc_value, KeyboardInterrupt
            ):  # as in a `__del__`, where Python would drop it
                self._repeat_soon()
            elif not self.have_arrived:  # objects that an interrupt has left half made complain when they go
                former_hook(event)

        sys.unraisablehook = on_unraisable
        try:
            with handled_by(self._on_signal):
                yield
        finally:
            sys.unraisablehook = former_hook

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        self._number = number
        self._arrived_s = self._arrived_s or time.monotonic()
        if not _is_importing(frame) or time.monotonic() > self._arrived_s + IMPORT_WAIT_S:
            raise KeyboardInterrupt
        self._repeat_soon()

    def _repeat_soon(self) -> None:
        timer = Timer(RETRY_S, os.kill, (os.getpid(), self._number))
        timer.daemon = True
        timer.start()


def _is_importing(frame: FrameType | None) -> bool:
    """Whether the command has begun an import that is not over at this frame."""
    while frame is not None and frame.f_globals.get("__name__") != "gwm.cli.main":
        if frame.f_code.co_filename.startswith("<frozen importlib"):
            return True
        frame = frame.f_back
    return False
