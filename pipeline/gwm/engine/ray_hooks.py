"""The private names of Ray that gwm uses where Ray has no public way. All of a purpose are checked before any is used.

pyproject.toml admits only the versions of Ray that have them. With another, gwm warns and leaves the matter to Ray.
"""

import pkgutil
from operator import attrgetter
from typing import NamedTuple

import ray

from gwm.common.console import say_once

DATA = "ray.data._internal"
"""The package of Ray Data's private modules."""
POOL = f"{DATA}.actor_autoscaler:AutoscalingActorPool"
"""The class of an operator's pool of workers."""
OPERATOR = f"{DATA}.execution.interfaces:PhysicalOperator"
"""The class of a running stage."""
MANAGER = f"{DATA}.execution.resource_manager:ResourceManager"
"""The class that divides a dataset's resources among its operators."""


class Hooks(NamedTuple):
    """The private names for one purpose."""

    otherwise: str
    """What happens without them, as a clause of the warning."""
    names: tuple[str, ...]
    """Each is `module:attribute`, or without a colon an attribute of the object that `are_there` is given."""

    def are_there(self, owner: object = None) -> bool:
        """Whether Ray has all these names, and else warns. Attributes of an object count only if it is given."""
        for name in self.names:
            try:
                if ":" in name:
                    pkgutil.resolve_name(name)
                elif owner is not None:
                    attrgetter(name)(owner)
            except (ImportError, AttributeError):
                say_once(f"gwm: warning: Ray {ray.__version__} has no {name}, so {self.otherwise}.")
                return False
        return True


OF_POOLS = Hooks(
    "Ray alone decides what this job gets, which may be more or less than its share of the cluster",
    (
        "ray._private.state:actors",
        "ray.experimental.internal_kv:_internal_kv_del",
        "ray.experimental.internal_kv:_internal_kv_get",
        "ray.experimental.internal_kv:_internal_kv_list",
        "ray.experimental.internal_kv:_internal_kv_put",
        f"{DATA}.actor_autoscaler:ActorPoolScalingRequest",
        f"{DATA}.execution.backpressure_policy:BackpressurePolicy.can_add_input",
        f"{DATA}.execution.execution_callback:ExecutionCallback.before_execution_starts",
        f"{DATA}.execution.streaming_executor_state:OpState.total_enqueued_input_blocks",
        f"{MANAGER}.get_budget",
        f"{MANAGER}.get_global_running_usage",
        f"{MANAGER}.get_global_usage",
        f"{OPERATOR}.get_autoscaling_actor_pools",
        f"{OPERATOR}.min_scheduling_resources",
        f"{POOL}.current_size",
        f"{POOL}.get_pending_actor_refs",
        f"{POOL}.num_idle_actors",
        f"{POOL}.num_pending_actors",
        f"{POOL}.num_tasks_in_flight",
        f"{POOL}.scale",
        # Of a dataset's executor:
        "_actor_autoscaler.try_trigger_scaling",
        "_backpressure_policies.append",
        "_cluster_autoscaler.get_total_resources",
        "_cluster_autoscaler.on_executor_shutdown",
        "_cluster_autoscaler.try_trigger_scaling",
        "_consumer_idling",
        "_data_context",
        "_no_progress_guard._last_progress_time",
        "_resource_manager._output_operator._inputs_complete",
        "_resource_manager._output_operator.metrics.num_inputs_received",
        "_resource_manager._output_operator.metrics.num_tasks_finished",
        "_topology",
    ),
)
"""The names that `pool_resizing.py` and `shares.py` use."""

OF_MACHINES = Hooks(
    "a job without GPUs also counts the free CPUs of GPU machines",
    ("ray._private.state:available_resources_per_node",),
)
"""The name that `ray_start.free_resources` uses."""

OF_MESSAGES = Hooks("Ray reports lost workers in its own words", ("ray._private.worker:print_to_stdstream",))
"""The name that `ray_messages.py` uses."""

OF_TRAININGS = Hooks(
    "a killed training may leave an idle actor behind",
    ("ray.train.torch:TorchTrainer._create_default_callbacks",),
)
"""The name that `training/on_ray.py` uses."""

OF_START = Hooks(
    "it may not start on a busy machine",
    (
        "ray._private.node:Node.start_raylet",
        "ray._raylet:persist_port",
        # Of a node:
        "_ray_params.update",
        "get_session_dir_path",
        "node_id",
    ),
)
"""The names that `agent_ports.py` uses."""
