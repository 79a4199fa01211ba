"""Waits for a cluster's machines: requests the first one, and logs which resources a job is waiting for."""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from threading import Event, Thread
from typing import Any, NamedTuple

import ray

from gwm.common import local_ray
from gwm.common.console import counted, say
from gwm.common.errors import GwmError
from gwm.engine.ray_start import free_resources, machines

SECONDS_BETWEEN_LOOKS = 1.0
PATIENCE_S, SECONDS_BETWEEN_MESSAGES = 60.0, 300.0
"""How long workers may take to start before a job says what they wait for, and how often it repeats that."""
GPU_HEAD_START_S = 300.0
"""With device=auto, an empty cluster is asked for a GPU for this long before it is asked for a CPU too."""


class Need(NamedTuple):
    """A request for cluster resources: how many workers a job needs to start, and the CPUs and GPUs of each."""

    name: str
    num_workers: int
    num_cpus: float
    num_gpus: float
    """`num_cpus` and `num_gpus` are per worker."""
    is_lasting: bool = True
    """Whether the workers hold their resources for long. False for short tasks, which may just wait for their job."""

    def room_on(self, nodes: Iterable[Mapping[str, float]]) -> int:
        """Returns how many workers with this request's CPUs and GPUs fit onto the given machines."""
        wanted = {name: amount for name, amount in (("CPU", self.num_cpus), ("GPU", self.num_gpus)) if amount}
        fitting = (min((node.get(name, 0) / wanted[name] for name in wanted), default=1) for node in nodes)
        return sum(int(count + 1e-6) for count in fitting)

    def __str__(self) -> str:
        gpus = f" and {self.num_gpus:g} GPU" * bool(self.num_gpus)
        each = " each" * (self.num_workers > 1)
        return f"{counted(self.num_workers, 'worker')} with {self.num_cpus:g} CPU{gpus}{each}"


def wait_for_first_machine(device: str, timeout_s: float) -> None:
    """Waits until the cluster has a worker node, with a GPU if `device` is cuda. Raises GwmError on a timeout.

    Meanwhile a pending task tells the cluster's autoscaler, if it has one, which machine to start.
    """
    wanted = {"cuda": ["GPU"], "cpu": ["CPU"], "auto": ["GPU", "CPU"]}[device]
    advice = " With device=cpu, gwm does not wait for a GPU." * (device == "auto")
    what = f"a machine with a {' or else a '.join(wanted)}"
    demands: list[Any] = []
    began_s = said_s = time.monotonic()
    say(f"gwm: waiting for {what} to join the Ray cluster.{advice}")
    try:
        while not any(node.get(name) for node in machines() for name in wanted):
            waited_s = time.monotonic() - began_s
            if 0 < timeout_s < waited_s:
                raise GwmError(
                    f"The Ray cluster did not get {what} within {timeout_s:g} s: add one, or check the worker groups "
                    "of its autoscaler. The limit is placement.no_progress_timeout_s in gwm prepare, gwm segment, "
                    "gwm adapt and gwm evaluate."
                )
            for name in wanted[len(demands) : 1 + (waited_s > GPU_HEAD_START_S)]:
                task: Any = ray.remote(lambda: None)
                demands.append(
                    task.options(num_cpus=int(name == "CPU"), num_gpus=int(name == "GPU")).remote()
                )
            if time.monotonic() - said_s >= SECONDS_BETWEEN_MESSAGES:
                say(f"gwm: still waiting for {what} to join the Ray cluster.")
                said_s = time.monotonic()
            time.sleep(SECONDS_BETWEEN_LOOKS)
    finally:
        for demand in demands:
            ray.cancel(demand)


@contextmanager
def saying_what_is_missing(
    needs: Callable[[], Sequence[Need]], is_placed: Callable[[], bool] = lambda: False
) -> Iterator[Event]:
    """Periodically logs what the needed workers wait for, until the yielded event is set.

    `is_placed` tells whether they have got their resources, which are then no longer free.
    """
    has_begun = Event()

    def watch() -> None:
        began_s, said_s = time.monotonic(), -SECONDS_BETWEEN_MESSAGES
        while not has_begun.wait(SECONDS_BETWEEN_LOOKS):
            if (now_s := time.monotonic() - began_s) - said_s >= SECONDS_BETWEEN_MESSAGES:
                with suppress(Exception):  # the job itself reports a cluster that is gone
                    missing = _missing(needs(), is_placed, is_late=now_s > PATIENCE_S)
                    if missing and not has_begun.is_set():
                        say(missing)
                        said_s = now_s

    if not local_ray.is_own:  # there, work is fitted to the machine or refused
        Thread(target=watch, name="gwm-waiting", daemon=True).start()
    try:
        yield has_begun
    finally:
        has_begun.set()


def _missing(needs: Sequence[Need], is_placed: Callable[[], bool], *, is_late: bool) -> str:
    """Returns a message about what the first group of waiting workers lacks: machines, free resources or time."""
    nodes = machines()
    for need in needs:
        if (room := need.room_on(nodes)) < need.num_workers:
            return (
                f"gwm: waiting for machines: {need.name} needs {need}, and the Ray cluster has room for {room}. If it "
                "does not autoscale, add machines or ask for less."
            )
    lasting = next((need for need in needs if need.is_lasting), None)
    if lasting is None or not is_late:
        return ""
    free = free_resources()
    if lasting.room_on([free]) >= lasting.num_workers or is_placed():
        return f"gwm: waiting for the workers of {lasting.name} to start. Their machines may be busy."
    return (
        f"gwm: waiting for free resources: {lasting.name} needs {lasting}, and the Ray cluster has only "
        f"{free.get('CPU', 0):g} CPU and {free.get('GPU', 0):g} GPU free."
    )
