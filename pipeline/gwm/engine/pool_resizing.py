"""Keeps a running Ray dataset to its job's share of the cluster. Ray has no public way to do this.

By its own rules, Ray Data gives the oldest dataset all that it asks for, and never takes a busy worker away. So the
share replaces the dataset's budget of resources, and decides the size of its pool.
"""

import math
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from ray.data import DataContext
from ray.data._internal.actor_autoscaler import ActorPoolScalingRequest
from ray.data._internal.execution.backpressure_policy import BackpressurePolicy
from ray.data._internal.execution.execution_callback import ExecutionCallback

if TYPE_CHECKING:
    from gwm.engine.pools import Pool, Share

SECONDS_BETWEEN_COUNTS = 2.0
SETTING = "gwm_pool"


def add_to(context: DataContext, pool: "Pool") -> None:
    """Makes the dataset of this context follow the pool's share, once it runs."""
    context.set_config(SETTING, pool)
    context.custom_execution_callback_classes = [*context.custom_execution_callback_classes, _Installer]


class _Installer(ExecutionCallback):
    def before_execution_starts(self, executor: Any) -> None:
        with suppress(AttributeError):
            resizer = _Resizer(executor)
            executor._backpressure_policies.append(resizer)
            executor._actor_autoscaler = resizer
            executor._resource_manager._get_total_resources = resizer.total_resources


class _Resizer(BackpressurePolicy):
    """Takes the place of a dataset's actor autoscaler, and holds back tasks until surplus workers are idle."""

    def __init__(self, executor: Any) -> None:
        super().__init__(executor._data_context, executor._topology, executor._resource_manager)
        self._pool: Pool = executor._data_context.get_config(SETTING)
        self._rays_total = executor._resource_manager._get_total_resources
        self._share: Share = self._pool.share()
        self._counted_s = -math.inf

    def total_resources(self) -> Any:
        """Returns the resources that Ray divides among the dataset's stages."""
        return self._rays_total().copy(**self._share.resources)

    def can_add_input(self, op: Any) -> bool:
        """Whether a stage may start a task. While a pool is too large, it gets fewer tasks than it has workers."""
        size = self._share.num_workers
        pools = op.get_autoscaling_actor_pools()
        return all(pool.current_size() <= size or pool.num_tasks_in_flight() < size for pool in pools)

    def try_trigger_scaling(self) -> None:
        """Starts the workers that the share lacks, or ends idle ones beyond it. Ray calls this between its steps."""
        if time.monotonic() - self._counted_s >= SECONDS_BETWEEN_COUNTS:
            self._share, self._counted_s = self._pool.share(), time.monotonic()
        for op, state in self._topology.items():
            for pool in op.get_autoscaling_actor_pools():
                has_work_left = not op._inputs_complete or state.total_enqueued_input_blocks()
                size = self._share.num_workers if has_work_left else 0
                pool.scale(ActorPoolScalingRequest(delta=size - pool.current_size(), force=True))
