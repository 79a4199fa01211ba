"""Waits for a cluster's machines: requests the first one, and logs which resources a job is waiting for."""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from threading import Event, Thread
from typing import Any, NamedTuple

import ray

from gwm.common import local_ray
from gwm.common.console import counted, say
from gwm.common.errors import GwmError
from gwm.engine import gpu_machines
from gwm.engine.marking import waiting_for
from gwm.engine.ray_start import machines

SECONDS_BETWEEN_LOOKS = 1.0
PATIENCE_S, SECONDS_BETWEEN_MESSAGES = 60.0, 300.0
"""How long workers may take to start before a job says what they wait for, and how often it repeats that."""
MOST_HOLDERS_NAMED = 3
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
    is_of_gpu_job: bool = False
    """Whether they work for a job with GPUs, and so may run on GPU machines even if they need no GPU."""

    @property
    def uses_gpu_machines(self) -> bool:
        """Whether the workers may run on the machines that are labelled as GPU machines."""
        return self.is_of_gpu_job or self.num_gpus > 0

    def of_each(self) -> dict[str, float]:
        """Returns what each worker reserves, by Ray's names."""
        return {name: amount for name, amount in (("CPU", self.num_cpus), ("GPU", self.num_gpus)) if amount}

    def in_total(self) -> dict[str, float]:
        """Returns the CPUs and GPUs of all workers together."""
        return {"CPU": self.num_workers * self.num_cpus, "GPU": self.num_workers * self.num_gpus}

    def label_selector(self) -> dict[str, str]:
        """Returns Ray's label selector for the machines that the workers may use."""
        return gpu_machines.label_selector(with_gpu_machines=self.uses_gpu_machines)

    def room_on(self, nodes: Iterable[Mapping[str, float]]) -> int:
        """Returns how many such workers fit onto those of the given machines that they may use."""
        wanted, nodes = self.of_each(), gpu_machines.selected(nodes, with_gpu_machines=self.uses_gpu_machines)
        fitting = (min((node.get(name, 0) / wanted[name] for name in wanted), default=1) for node in nodes)
        return sum(int(count + 1e-6) for count in fitting)

    def __str__(self) -> str:
        each = " each" * (self.num_workers > 1)
        return f"{counted(self.num_workers, 'worker')} with {_amounts(self.num_cpus, self.num_gpus)}{each}"


def wait_for_first_machine(device: str, timeout_s: float) -> None:
    """Waits until the cluster has a worker node, with a GPU if `device` is cuda. Raises GwmError on a timeout.

    Meanwhile a pending task tells the cluster's autoscaler, if it has one, which machine to start.
    """
    wanted = {"cuda": ["GPU"], "cpu": ["CPU"], "auto": ["GPU", "CPU"]}[device]
    advice = " With device=cpu, gwm does not wait for a GPU." * (device == "auto")
    what = f"a machine with a {' or else a '.join(wanted)}"
    needs = [Need(what, 1, num_cpus=int(name == "CPU"), num_gpus=int(name == "GPU")) for name in wanted]
    demands: list[Any] = []
    began_s = said_s = time.monotonic()
    say(f"gwm: waiting for {what} to join the Ray cluster.{advice}")
    with waiting_for(what), ExitStack() as cancelling:
        while not any(need.room_on(machines()) for need in needs):
            waited_s = time.monotonic() - began_s
            if 0 < timeout_s < waited_s:
                raise no_machine_error(what, timeout_s)
            for need in needs[len(demands) : 1 + (waited_s > GPU_HEAD_START_S)]:
                resources = {"num_cpus": need.num_cpus, "num_gpus": need.num_gpus}
                task: Any = ray.remote(lambda: None)
                demands.append(task.options(**resources, label_selector=need.label_selector()).remote())
                cancelling.callback(ray.cancel, demands[-1])
            if time.monotonic() - said_s >= SECONDS_BETWEEN_MESSAGES:
                say(f"gwm: still waiting for {what} to join the Ray cluster.")
                said_s = time.monotonic()
            time.sleep(SECONDS_BETWEEN_LOOKS)


def no_machine_error(what: str, timeout_s: float) -> GwmError:
    """Returns the error of a job that has waited in vain for machines."""
    return GwmError(
        f"The Ray cluster did not get {what} within {timeout_s:g} s: add a machine, or check the worker groups of its "
        "autoscaler."
    )


def waiting_for_holders(need: Need, holders: Iterable[tuple[str, Mapping[str, float]]]) -> str:
    """Returns the message of a job that waits for others, which names those that hold most of what it needs."""
    scarce = "GPU" if need.num_gpus else "CPU"
    largest = sorted(holders, key=lambda holder: (holder[1][scarce], holder[1]["CPU"]), reverse=True)
    named = [f"{_amounts(held['CPU'], held['GPU'])} by {name}" for name, held in largest[:MOST_HOLDERS_NAMED]]
    if num_more := len(largest) - len(named):
        named.append(f"more by {counted(num_more, 'other job')}")
    return (
        f"gwm: waiting for free resources: {need.name} needs {need}. In use are {', and '.join(named)}. This job goes "
        "on by itself once there is room. To get it sooner, add machines or stop what holds them."
    )


def _amounts(num_cpus: float, num_gpus: float) -> str:
    return f"{round(num_cpus, 2):g} CPU" + f" and {round(num_gpus, 2):g} GPU" * bool(round(num_gpus, 2))


@contextmanager
def saying_what_is_missing(
    needs: Callable[[], Sequence[Need]], is_placed: Callable[[], bool] = lambda: False
) -> Iterator[Event]:
    """Periodically logs what the needed workers wait for, until the yielded event is set.

    `is_placed` tells whether they have got their resources. If others hold these, the job's `Share` says so.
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
    """Returns a message about what the first group of waiting workers lacks: machines or time."""
    nodes = machines()
    for need in needs:
        if (room := need.room_on(nodes)) < need.num_workers:
            has_gpu_machines = any(gpu_machines.MARK in node for node in nodes)
            kept_off = f" outside its machines with the label {gpu_machines.MARK}"
            where = kept_off if has_gpu_machines and not need.uses_gpu_machines else ""
            return (
                f"gwm: waiting for machines: {need.name} needs {need}, and the Ray cluster has room for {room}{where}. "
                "If it does not autoscale, add machines or ask for less."
            )
    lasting = next((need for need in needs if need.is_lasting), None)
    if lasting is None:
        return ""
    task_cpus = max((need.num_cpus for need in needs if not need.is_lasting), default=0.0)
    usable = gpu_machines.selected(nodes, with_gpu_machines=lasting.uses_gpu_machines)
    if sum(node.get("CPU", 0) for node in usable) < lasting.in_total()["CPU"] + task_cpus:
        return (
            f"gwm: waiting for machines: {lasting.name} needs {lasting}, which leaves the other stages too few CPUs. "
            "If the Ray cluster does not autoscale, add machines or ask for less."
        )
    if is_late and is_placed():
        return f"gwm: waiting for the workers of {lasting.name} to start. Their machines may be busy."
    return ""
