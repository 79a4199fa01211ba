"""Carries `Progress.within_unit` from Ray's workers to the driver, which otherwise sees only units that have ended.

The reports pass through the key-value store of Ray's head, which costs no process. They are best effort.
"""

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from threading import Event, Lock, Thread
from uuid import uuid4

import ray
from ray.experimental import internal_kv

from gwm.common.console import Progress

SECONDS_BETWEEN_REPORTS = 2.0
"""A unit that is done sooner, as on a GPU, reports nothing once the stages are under way."""
STARTING_S = 60.0
"""For so long quick units report too: they may wait for workers that are yet to start."""

_sent_s = -math.inf
"""When this process last reported."""


@dataclass(frozen=True, slots=True)
class ProgressRelay:
    """The reports of one pass through the stages; it travels to their workers."""

    prefix: str = field(default_factory=lambda: f"gwm/progress/{uuid4().hex}/")
    began_s: float = field(default_factory=time.time)

    @contextmanager
    def sending(self) -> Iterator[None]:
        """In a worker, around its work on a unit. One without a name is reported under the worker's, until it ends."""
        context = ray.get_runtime_context()
        worker, has_sent = context.get_actor_id() or context.get_task_id(), False
        quiet_since_s = -math.inf if time.time() - self.began_s < STARTING_S else time.monotonic()

        def put(fraction: float, unit: str) -> None:
            with suppress(Exception):
                internal_kv._internal_kv_put(f"{self.prefix}{unit or worker}", str(fraction))

        def send(fraction: float, unit: str) -> None:
            global _sent_s
            nonlocal has_sent
            if time.monotonic() - max(_sent_s, quiet_since_s) >= SECONDS_BETWEEN_REPORTS:
                _sent_s, has_sent = time.monotonic(), True
                put(fraction, unit)

        Progress.relay = send
        try:
            yield
        finally:
            Progress.relay = None
            if has_sent:
                put(0.0, "")

    @contextmanager
    def receiving(self) -> Iterator[Callable[[], None]]:
        """On the driver. Yields what to call before a result is counted: no report of its unit may come after that."""
        is_over, lock = Event(), Lock()

        def receive() -> None:
            with lock, suppress(Exception):
                for key in internal_kv._internal_kv_list(self.prefix):
                    fraction = float(internal_kv._internal_kv_get(key))
                    internal_kv._internal_kv_del(key)
                    if not is_over.is_set():
                        Progress.within_unit(fraction, key.decode().removeprefix(self.prefix))

        def keep_receiving() -> None:
            while not is_over.wait(SECONDS_BETWEEN_REPORTS / 2):
                receive()

        Thread(target=keep_receiving, name="gwm-reports", daemon=True).start()
        try:
            yield receive
        finally:
            is_over.set()
