"""Sizes a running Ray dataset by its work, up to its job's share of the cluster. Ray has no public way to do this.

By its own rules, Ray Data gives the oldest dataset all that it asks for, never takes a busy worker away, and asks for
twice the machines whenever half of its budget is reserved, even by idle workers. So this module replaces both of a
dataset's autoscalers. Import it only if `ray_hooks.OF_POOLS` are there, and list there every private name that it uses.
"""

import math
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
from gwm.engine.machine_requests import MachineRequest
from gwm.engine.pools import Pool
from gwm.engine.shares import Claim, Share

SECONDS_BETWEEN_LOOKS = 2.0
"""How often a job compares its work with its workers, and counts its share."""
LOOKS_WATCHED = 30
"""A job keeps what it has wanted at any of so many latest looks, so a worker ends after an idle minute."""
SETTING = "gwm_share"
"""The name under which a dataset's context carries its `Share`."""


def keep_to_share(context: DataContext, pool: Pool) -> None:
    """Makes the dataset of this context follow its work and its share, once it runs."""
    context.set_config(SETTING, Share(pool))
    context.custom_execution_callback_classes = [*context.custom_execution_callback_classes, _Installer]


class _Installer(ExecutionCallback):
    def before_execution_starts(self, executor: Any) -> None:
        if not ray_hooks.OF_POOLS.are_there(executor):
            return
        resizer = _Resizer(executor)
        executor._cluster_autoscaler.on_executor_shutdown()
        executor._cluster_autoscaler = executor._actor_autoscaler = resizer
        executor._backpressure_policies.append(resizer)


class _Resizer(BackpressurePolicy):
    """Takes the place of a dataset's autoscalers, and holds back tasks until surplus workers are idle."""

    def __init__(self, executor: Any) -> None:
        context = executor._data_context
        super().__init__(context, executor._topology, executor._resource_manager)
        self._states, self._manager = executor._topology, executor._resource_manager
        self._share: Share = context.get_config(SETTING)
        self._pool = pool = self._share.pool
        (self._network,) = (op for op in self._states if op.get_autoscaling_actor_pools())
        (self._workers,) = self._network.get_autoscaling_actor_pools()
        self._size: int = self._workers.current_size()
        """The number of workers that the pool is to have."""
        self._wanted_workers = deque([self._size], maxlen=LOOKS_WATCHED)
        self._wanted_cpus = deque[float](maxlen=LOOKS_WATCHED)
        self._looked_s = -math.inf
        self._lock, self._is_over = Lock(), False
        """Ray waits only 2 s for its scheduling loop to end, so a last step may run during or after the shutdown."""
        labels = context.execution_options.label_selector or {}
        worker = {"CPU": pool.num_cpus or 1.0} | ({"GPU": pool.num_gpus} if pool.num_gpus else {})
        self._more_workers = MachineRequest(worker, labels)
        self._more_cpus = MachineRequest({"CPU": 1.0}, labels)

    def get_total_resources(self) -> Any:
        """Returns the resources that Ray divides among the dataset's stages."""
        return ExecutionResources.from_resource_dict(self._share.resources)

    def can_add_input(self, op: Any) -> bool:
        """Whether a stage may start a task. While a pool is too large, it gets fewer tasks than it has workers."""
        if op is not self._network or self._workers.current_size() <= self._size:
            return True
        return bool(self._workers.num_tasks_in_flight() < self._size)

    def try_trigger_scaling(self) -> None:
        """Resizes the pool, unless the dataset has ended. Ray calls this between its steps."""
        with self._lock:
            if not self._is_over:
                self._resize()

    def on_executor_shutdown(self) -> None:
        """Gives up the share and the requests for machines."""
        with self._lock:
            self._is_over = True
        self._share.leave()
        with suppress(Exception):  # the cluster may be gone
            self._more_workers.withdraw()
            self._more_cpus.withdraw()

    def _resize(self) -> None:
        """Starts the workers that the pool lacks, or ends idle ones."""
        if time.monotonic() - self._looked_s >= SECONDS_BETWEEN_LOOKS:
            self._follow_work()
            self._ask_for_machines()
            self._looked_s = time.monotonic()
        has_work_left = not self._network._inputs_complete or self._queued(self._network)
        if change := (self._size if has_work_left else 0) - self._workers.current_size():
            starting = {*self._workers.get_pending_actor_refs()}
            self._workers.scale(ActorPoolScalingRequest(delta=change, force=True))
            # Ray Data only forgets a worker that has not started. Its first call would keep it waiting for a machine.
            for first_call in starting.difference(self._workers.get_pending_actor_refs()):
                ray.cancel(first_call)

    def _queued(self, op: Any) -> int:
        """Returns the number of a stage's tasks that wait to be started."""
        return int(self._states[op].total_enqueued_input_blocks())

    def _follow_work(self) -> None:
        """Claims what the running and the queued tasks need, and sizes the pool for them within the share."""
        num_tasks = self._workers.num_tasks_in_flight()
        if not self._workers.num_idle_actors():  # otherwise the queue waits for a later stage
            num_tasks += self._queued(self._network)
        # Until its first task, a pool is starting and not idle.
        if num_tasks or self._network.metrics.num_inputs_received:
            self._wanted_workers.append(num_tasks)
        queued_cpus = sum(self._queued(op) * op.min_scheduling_resources().cpu for op in self._states)
        self._wanted_cpus.append(self._manager.get_global_usage().cpu + queued_cpus)
        num_workers, held = max(1, *self._wanted_workers), self._manager.get_global_running_usage()
        wanted = {"CPU": max(self._wanted_cpus), "GPU": num_workers * self._pool.num_gpus}
        self._share.renew(
            Claim(
                held={"CPU": held.cpu, "GPU": held.gpu},
                wanted=self._pool.within_limits(wanted),
                is_starting=self._workers.num_pending_actors() > 0,
            )
        )
        self._size = min(num_workers, self._pool.room_in(self._share.resources))

    def _ask_for_machines(self) -> None:
        """Asks for what holds up the last stage at which tasks queue; the stages before it only wait for that one."""
        slowest = next((op for op in reversed(self._states) if self._queued(op)), None)
        self._more_workers.note_lack(self._lacking_workers() if slowest is self._network else 0)
        self._more_cpus.note_lack(0 if slowest in (None, self._network) else self._lacking_cpus(slowest))

    def _lacking_workers(self) -> int:
        """Returns how many more workers the queue could keep busy, at most as many as there are, if all are busy."""
        size: int = self._workers.current_size()
        if self._workers.num_pending_actors() or self._workers.num_idle_actors() or size != self._size:
            return 0
        allowed = self._pool.room_in(self._pool.limits) - size
        lacking: int = min(self._queued(self._network), size, allowed)
        return max(0, lacking)

    def _lacking_cpus(self, op: Any) -> int:
        """Returns how many more CPUs a stage's queue could keep busy, at most as many as there are, if it has none."""
        budget, each = self._manager.get_budget(op), float(op.min_scheduling_resources().cpu)
        if budget is None or budget.cpu >= each:
            return 0
        own = self._share.resources["CPU"]
        allowed = max(0.0, self._pool.limits["CPU"] - own)
        lacking: float = min(self._queued(op) * each, max(1.0, own), allowed)
        return math.ceil(lacking)
