"""Sizes a running Ray dataset by its work, up to its job's share of the cluster. Ray has no public way to do this.

By its own rules, Ray Data gives the oldest dataset all that it asks for, never takes a busy worker away, and asks for
twice the machines whenever half of its budget is reserved, even by idle workers. So this module replaces both of a
dataset's autoscalers. Import it only if `ray_hooks.OF_POOLS` are there, and list there every private name that it uses.
"""

import math
import pkgutil
import time
from collections import deque
from contextlib import suppress
from threading import Lock
from typing import Any

import ray
from ray.data import DataContext, ExecutionResources
from ray.data._internal.actor_autoscaler import ActorPoolScalingRequest
from ray.data._internal.execution.backpressure_policy import BackpressurePolicy
from ray.data._internal.execution.execution_callback import ExecutionCallback

from gwm.engine import ray_hooks
from gwm.engine.dealing import Precedence
from gwm.engine.gpu_machines import label_selector
from gwm.engine.machine_requests import MachineRequest
from gwm.engine.pools import Pool
from gwm.engine.shares import SECONDS_BETWEEN_LOOKS, Share
from gwm.engine.waiting import Need, no_machine_error

LOOKS_WATCHED = 30
"""A job keeps what it has wanted at any of so many latest looks, so a worker ends after an idle minute."""
PROCESS_START_S = 10.0
"""How long Ray may take to start the process of a worker that it has placed."""
SETTING = "gwm_share"
"""The name under which a dataset's context carries its `Share` and its `Pool`."""


def keep_to_share(context: DataContext, pool: Pool | None, need: Need, task_cpus: float) -> None:
    """Makes the dataset of this context follow its work and its share, once it runs.

    `need` is a worker of its pool, beside which tasks need `task_cpus`. Without a pool, it is the largest task.
    """
    is_stated = pool is not None and pool.place.num_actors is not None
    share = Share(need, Precedence.STATED_POOL if is_stated else Precedence.OTHER, task_cpus)
    context.set_config(SETTING, (share, pool))
    context.custom_execution_callback_classes = [*context.custom_execution_callback_classes, _Installer]


def _has_process(first_call: Any) -> bool:
    """Whether Ray has started a process for the worker that has this call before it."""
    worker = pkgutil.resolve_name("ray._private.state:actors")(first_call.task_id().actor_id().hex())
    return bool(worker and worker["Pid"])


class _Installer(ExecutionCallback):
    def before_execution_starts(self, executor: Any) -> None:
        if not ray_hooks.OF_POOLS.are_there(executor):
            return
        share, pool = executor._data_context.get_config(SETTING)
        keeper = _ShareKeeper(executor, share) if pool is None else _Resizer(executor, share, pool)
        executor._cluster_autoscaler.on_executor_shutdown()
        executor._cluster_autoscaler = executor._actor_autoscaler = keeper
        executor._backpressure_policies.append(keeper)
        # For an idle consumer, Ray starts tasks against all backpressure. A paused job would decode all its inputs.
        is_consumer_idle = executor._consumer_idling
        executor._consumer_idling = lambda: not share.gives_way and is_consumer_idle()


class _ShareKeeper(BackpressurePolicy):
    """Takes the place of a dataset's autoscalers: claims CPUs for its tasks, and keeps them to the job's share."""

    def __init__(self, executor: Any, share: Share) -> None:
        context = executor._data_context
        super().__init__(context, executor._topology, executor._resource_manager)
        self._states, self._manager = executor._topology, executor._resource_manager
        self._share = share
        self._guard = executor._no_progress_guard
        self._timeout_s: float = context.execution_no_progress_timeout_s
        self._cpu_limit: float = context.execution_options.resource_limits.cpu
        self._wanted_cpus = deque[float](maxlen=LOOKS_WATCHED)
        self._num_finished = 0
        self._looked_s = -math.inf
        self._had_machines_s = time.monotonic()
        self._lock, self._is_over = Lock(), False
        """Ray waits only 2 s for its scheduling loop to end, so a last step may run during or after the shutdown."""
        need, labels = share.need, context.execution_options.label_selector or {}
        worker = {"CPU": need.num_cpus or 1.0} | ({"GPU": need.num_gpus} if need.num_gpus else {})
        self._more_workers = MachineRequest(
            worker, labels | label_selector(with_gpu_machines=bool(need.num_gpus))
        )
        self._more_cpus = MachineRequest({"CPU": 1.0}, labels | label_selector(with_gpu_machines=False))

    def get_total_resources(self) -> Any:
        """Returns the resources that Ray divides among the dataset's stages."""
        return ExecutionResources.from_resource_dict(dict(self._share.resources))

    def can_add_input(self, op: Any) -> bool:  # noqa: ARG002
        """Whether a stage may start a task."""
        return not self._share.gives_way

    def try_trigger_scaling(self) -> None:
        """Follows the work and the share, unless the dataset has ended. Ray calls this between its steps."""
        with self._lock:
            if not self._is_over:
                self._step()

    def on_executor_shutdown(self) -> None:
        """Gives up the share and the requests for machines."""
        with self._lock:
            self._is_over = True
        self._share.leave()
        with suppress(Exception):  # the cluster may be gone
            self._more_workers.withdraw()
            self._more_cpus.withdraw()

    def _step(self) -> None:
        if time.monotonic() - self._looked_s >= SECONDS_BETWEEN_LOOKS:
            self._note_progress()
            self._follow_work()
            self._ask_for_machines()
            self._looked_s = time.monotonic()
        self._time_wait()

    def _note_progress(self) -> None:
        num_finished = sum(op.metrics.num_tasks_finished for op in self._states)
        if num_finished > self._num_finished:
            self._share.note_progress()
            self._had_machines_s = time.monotonic()
        self._num_finished = num_finished

    def _time_wait(self) -> None:
        """Keeps Ray from taking a wait for a stage that hangs. Raises GwmError if machines have lacked for too long."""
        now_s = time.monotonic()
        if self._share.is_waiting or self._share.lacks_machines:
            self._guard._last_progress_time = now_s
        if not self._share.lacks_machines:
            self._had_machines_s = now_s
        elif 0 < self._timeout_s < now_s - self._had_machines_s:
            raise no_machine_error(f"room for {self._share.need.name} and its other stages", self._timeout_s)

    def _queued(self, op: Any) -> int:
        """Returns the number of a stage's tasks that wait to be started."""
        return int(self._states[op].total_enqueued_input_blocks())

    def _follow_work(self) -> None:
        """Claims what the running and the queued tasks need."""
        wanted = {"CPU": min(self._most_cpus_wanted(), self._cpu_limit), "GPU": 0.0}
        self._share.renew(self._held(), wanted, is_starting=False, is_blocked=False)

    def _held(self) -> dict[str, float]:
        usage = self._manager.get_global_running_usage()
        return {"CPU": usage.cpu, "GPU": usage.gpu}

    def _most_cpus_wanted(self) -> float:
        """Notes the CPUs of the running and the queued work, and returns the most of the latest looks."""
        queued_cpus = sum(self._queued(op) * op.min_scheduling_resources().cpu for op in self._states)
        self._wanted_cpus.append(self._manager.get_global_usage().cpu + queued_cpus)
        return max(self._wanted_cpus)

    def _ask_for_machines(self) -> None:
        """Asks for what holds up the last stage at which tasks queue; the stages before it only wait for that one."""
        slowest = next((op for op in reversed(self._states) if self._queued(op)), None)
        self._more_workers.note_lack(max(int(self._share.gives_way), self._lacking_workers(slowest)))
        self._more_cpus.note_lack(0 if slowest is None else self._lacking_cpus(slowest))

    def _lacking_workers(self, slowest: Any) -> int:  # noqa: ARG002
        return 0

    def _lacking_cpus(self, op: Any) -> int:
        """Returns how many more CPUs a stage's queue could keep busy, at most as many as there are, if it has none."""
        budget, each = self._manager.get_budget(op), float(op.min_scheduling_resources().cpu)
        if budget is None or budget.cpu >= each:
            return 0
        own = self._share.resources["CPU"]
        allowed = max(0.0, self._cpu_limit - own)
        lacking: float = min(self._queued(op) * each, max(1.0, own), allowed)
        return math.ceil(lacking)


class _Resizer(_ShareKeeper):
    """Also sizes the dataset's pool, and holds back tasks until surplus workers are idle."""

    def __init__(self, executor: Any, share: Share, pool: Pool) -> None:
        super().__init__(executor, share)
        self._pool = pool
        (self._network,) = (op for op in self._states if op.get_autoscaling_actor_pools())
        (self._workers,) = self._network.get_autoscaling_actor_pools()
        stages = [*self._states]
        self._later_stages = stages[stages.index(self._network) + 1 :]
        self._size: int = self._workers.current_size()
        """The number of workers that the pool is to have."""
        self._wanted_workers = deque[int]([self._size], maxlen=LOOKS_WATCHED)
        self._grew_at_s = time.monotonic()

    def can_add_input(self, op: Any) -> bool:
        """Whether a stage may start a task. While a pool is too large, it gets fewer tasks than it has workers.

        The stages behind the network go on while the job gives way.
        """
        if op is self._network and self._workers.current_size() > self._size:
            return bool(self._workers.num_tasks_in_flight() < self._size)
        return super().can_add_input(op) or op in self._later_stages

    def _step(self) -> None:
        """Starts the workers that the pool lacks, or ends idle ones."""
        super()._step()
        if change := (self._size if self._has_work_left() else 0) - self._workers.current_size():
            starting = {*self._workers.get_pending_actor_refs()}
            self._workers.scale(ActorPoolScalingRequest(delta=change, force=True))
            if change > 0:
                self._grew_at_s = time.monotonic()
            # Ray Data only forgets a worker that has not started. Its first call would keep it waiting for a machine.
            for first_call in starting.difference(self._workers.get_pending_actor_refs()):
                ray.cancel(first_call)

    def _has_work_left(self) -> bool:
        return not self._network._inputs_complete or self._queued(self._network) > 0

    def _follow_work(self) -> None:
        """Claims what the running and the queued tasks need, and sizes the pool for them within the share."""
        pool, share, held = self._pool, self._share, self._held()
        num_workers = pool.place.num_actors or self._most_workers_wanted()
        wanted = {
            "CPU": max(self._most_cpus_wanted(), num_workers * pool.num_cpus + share.task_cpus),
            "GPU": num_workers * pool.num_gpus,
        }
        is_pending = self._workers.num_pending_actors() > 0
        is_starting = is_pending and self._may_be_placed()
        is_blocked = is_pending and held["GPU"] + share.starting_gpus < pool.num_gpus / 2
        share.renew(held, pool.within_limits(wanted), is_starting=is_starting, is_blocked=is_blocked)
        self._size = (
            0 if share.gives_way else min(num_workers, pool.room_beside(share.task_cpus, share.resources))
        )

    def _may_be_placed(self) -> bool:
        """Whether a worker that is not ready may hold its resources: it has a process, or has just been asked for."""
        is_new = time.monotonic() - self._grew_at_s < PROCESS_START_S
        return is_new or any(map(_has_process, self._workers.get_pending_actor_refs()))

    def _most_workers_wanted(self) -> int:
        """Notes how many workers the running and the queued tasks need, and returns the most of the latest looks."""
        num_tasks: int = self._workers.num_tasks_in_flight()
        if not self._workers.num_idle_actors():  # otherwise the queue waits for a later stage
            num_tasks += self._queued(self._network)
        # Until its first task, a pool is starting and not idle.
        if num_tasks or self._network.metrics.num_inputs_received:
            self._wanted_workers.append(num_tasks)
        return max(1, *self._wanted_workers)

    def _lacking_workers(self, slowest: Any) -> int:
        """Returns how many workers a pool of a stated size lacks.

        Any other lacks as many as its queue could keep busy, at most as many as it has, if all of them are busy.
        """
        allowed = self._pool.room_beside(self._share.task_cpus, self._pool.limits)
        if stated := self._pool.place.num_actors:
            return max(0, min(stated, allowed) - self._size) if self._has_work_left() else 0
        size: int = self._workers.current_size()
        are_busy = not (self._workers.num_pending_actors() or self._workers.num_idle_actors())
        if slowest is not self._network or not are_busy or size != self._size:
            return 0
        lacking: int = min(self._queued(self._network), size, allowed - size)
        return max(0, lacking)

    def _lacking_cpus(self, op: Any) -> int:
        return 0 if op is self._network else super()._lacking_cpus(op)
