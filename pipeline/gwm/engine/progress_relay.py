"""Relays the progress of unfinished units of work from Ray's workers to the driver through an actor, at best effort."""

import math
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cache
from threading import Event, Lock, Thread
from typing import Any
from uuid import uuid4

import ray

from gwm.common.console import Progress
from gwm.engine.gpu_use import report_from_worker
from gwm.engine.shared_state import shared_state
from gwm.engine.stage_clock import STAGE_CLOCK
from gwm.resume.units import WAITING, unbundled, unit_of

SECONDS_BETWEEN_REPORTS = 2.0
"""The interval between a worker's reports. After STARTING_S, a unit that ends sooner, as on a GPU, reports nothing."""
STARTING_S = 60.0
"""For this long after the start, quick units report too, because they may wait for workers that are still starting."""
SECONDS_BETWEEN_TIMES = 10.0
"""The interval at which a worker reports its time in each stage."""
TIMEOUT_S = 10.0

_sent_s = -math.inf
"""When this process last reported."""
_has_network = Event()
"""Set in a worker that holds a network, whose idle time counts as waiting."""


@cache
def _report_stage_seconds() -> None:
    """Lets this worker send its time in each stage to the driver for as long as it lives."""

    def keep_reporting(state: Any) -> None:
        while True:
            began_s = time.monotonic()
            time.sleep(SECONDS_BETWEEN_TIMES)
            seconds = STAGE_CLOCK.take()
            if _has_network.is_set():
                seconds[WAITING] = max(0.0, time.monotonic() - began_s - sum(seconds.values()))
            if any(seconds.values()):
                with suppress(Exception):
                    state.add_stage_seconds.remote(seconds)

    with suppress(Exception):  # a measurement must not end a job
        Thread(target=keep_reporting, args=[shared_state()], name="gwm-stage-seconds", daemon=True).start()


def stage_seconds_of_workers() -> dict[str, float] | None:
    """Returns the time that the workers of this Ray job have spent in each stage, or None if Ray does not answer."""
    with suppress(Exception):
        return dict(ray.get(shared_state().stage_seconds.remote(), timeout=TIMEOUT_S))
    return None


@dataclass(frozen=True, slots=True)
class ProgressRelay:
    """Carries the completed fraction of each running unit of work from Ray's workers to the driver's progress bar."""

    name: str = field(default_factory=lambda: uuid4().hex)
    began_s: float = field(default_factory=time.time)

    @contextmanager
    def sending(self) -> Iterator[Callable[[], bool]]:
        """Forwards a worker's progress to the driver within this context. Yields a test of whether any was sent.

        A unit without a name is reported under the worker's ID, until it ends.
        """
        _report_stage_seconds()
        context = ray.get_runtime_context()
        worker, has_sent = context.get_actor_id() or context.get_task_id(), False
        quiet_since_s = -math.inf if time.time() - self.began_s < STARTING_S else time.monotonic()

        def put(fraction: float, unit: str) -> None:
            with suppress(Exception):
                ray.get(shared_state().report.remote(self.name, unit or worker, fraction), timeout=TIMEOUT_S)

        def send(fraction: float, unit: str) -> None:
            global _sent_s
            nonlocal has_sent
            if time.monotonic() - max(_sent_s, quiet_since_s) >= SECONDS_BETWEEN_REPORTS:
                _sent_s, has_sent = time.monotonic(), True
                put(fraction, unit)

        Progress.relay = send
        try:
            yield lambda: has_sent
        finally:
            Progress.relay = None
            if has_sent:
                put(0.0, "")

    def report_plans(self, made: Iterable[object]) -> None:
        """Tells the driver how many units the inputs have whose first units a worker has just planned."""
        units = filter(None, map(unit_of, unbundled(made)))
        if input_units := [unit.input_units for unit in units if unit.input_units]:
            with suppress(Exception):
                shared_state().add_plans.remote(self.name, input_units)

    def announce_worker(self) -> None:
        """Tells the driver that Ray has started this worker with a neural network, and from now on its GPU's use."""
        with suppress(Exception):
            shared_state().add_worker.remote(self.name)
        report_from_worker()

    def announce_network(self) -> None:
        """Tells the driver from now on how long this worker, which has loaded its network, waits for work."""
        _has_network.set()
        _report_stage_seconds()

    def has_worker(self) -> bool:
        """Whether any Ray worker that runs a neural network has reported that it has started."""
        return bool(ray.get(shared_state().has_worker.remote(self.name), timeout=TIMEOUT_S))

    @contextmanager
    def receiving(self) -> Iterator[Callable[[], None]]:
        """Polls the workers' progress reports on the driver. Yields a function that fetches pending ones at once."""
        is_over, lock, state = Event(), Lock(), shared_state()

        def receive() -> None:
            with lock, suppress(Exception):
                fractions, plans = ray.get(state.take_reports.remote(self.name), timeout=TIMEOUT_S)
                if is_over.is_set():
                    return
                if plans:
                    Progress.planned(plans)
                for unit, fraction in fractions.items():
                    Progress.within_unit(fraction, unit)

        def keep_receiving() -> None:
            while not is_over.wait(SECONDS_BETWEEN_REPORTS / 2):
                receive()

        Thread(target=keep_receiving, name="gwm-reports", daemon=True).start()
        try:
            yield receive
        finally:
            is_over.set()
