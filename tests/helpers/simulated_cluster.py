"""A cluster without processes, for gwm's real pools. The scheduler of Ray's autoscaler decides which machines it gets.

The stages are stand-ins with a constant number of tasks. A worker starts wherever the cluster as a whole has room.
"""

from collections import Counter
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import ray
from ray.autoscaler.v2.instance_manager.config import NodeTypeConfig
from ray.autoscaler.v2.scheduler import ResourceDemandScheduler, SchedulingRequest
from ray.autoscaler.v2.schema import AutoscalerInstance
from ray.autoscaler.v2.utils import ResourceRequestUtil
from ray.core.generated.autoscaler_pb2 import GangResourceRequest, NodeState, NodeStatus
from ray.core.generated.common_pb2 import LabelSelectorOperator
from ray.core.generated.instance_manager_pb2 import Instance, NodeKind
from ray.data import DataContext, ExecutionResources

from gwm.common.placement import StagePlacement
from gwm.engine import machine_requests, pool_resizing, shares
from gwm.engine.pools import Pool

GIB = 2**30
MACHINES = {
    "cpu": {"CPU": 15.0, "memory": 39.0 * GIB, "object_store_memory": 17.0 * GIB},
    "gpu": {"CPU": 11.0, "GPU": 1.0, "memory": 31.0 * GIB, "object_store_memory": 13.0 * GIB},
}
"""The worker groups of infra/kuberay/cluster.yaml."""
DECODER = ExecutionResources(cpu=0.5)


class SimulatedJob:
    """A job's pool of workers, with `num_tasks` for them and `num_to_decode` for the stage before them."""

    def __init__(self, pool: Pool, num_tasks: int, num_to_decode: int) -> None:
        self.num_tasks, self.num_to_decode = num_tasks, num_to_decode
        self.num_inputs_received = 1
        self.is_held_back = False
        """Whether a later stage keeps the pool from starting its tasks."""
        self.each = ExecutionResources(cpu=pool.num_cpus, gpu=pool.num_gpus)
        self.num_running, self.num_unplaced = 0, pool.options()["compute"].initial_size
        self.ready_at_s: list[float] = []
        """When each of the workers that are placed, and still load their network, will be ready."""

    def held(self) -> ExecutionResources:
        return self.each.scale(self.num_running + len(self.ready_at_s))

    def num_pending_actors(self) -> int:
        return self.num_unplaced + len(self.ready_at_s)

    def current_size(self) -> int:
        return self.num_running + self.num_pending_actors()

    def num_tasks_in_flight(self) -> int:
        return 0 if self.is_held_back else min(self.num_tasks, self.num_running)

    def num_idle_actors(self) -> int:
        return self.num_running - self.num_tasks_in_flight()

    def get_pending_actor_refs(self) -> list[object]:
        return []

    def scale(self, request: Any) -> None:
        self.num_unplaced += max(0, request.delta)
        for _ in range(-request.delta):
            if self.ready_at_s:
                self.ready_at_s.pop()
            elif self.num_unplaced:
                self.num_unplaced -= 1
            else:
                self.num_running -= 1


class SimulatedCluster:
    """Stands in for the functions of Ray with which pools look at their cluster and ask for machines."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.now_s, self.start_s = 0.0, 10.0
        """The time, and how long a worker takes to start."""
        self.held_by_others = Counter[str]()
        self.groups: list[GangResourceRequest] = []
        self._kinds: list[str] = []
        """The kind of each machine, whose ID is its index."""
        self._limits: dict[str, int] = {}
        self._executors: list[Any] = []
        store: dict[str, str] = {}
        key_values = SimpleNamespace(
            _internal_kv_put=store.__setitem__,
            _internal_kv_get=store.get,
            _internal_kv_del=store.pop,
            _internal_kv_list=lambda _: map(str.encode, store),
        )
        patch.setattr(shares, "internal_kv", key_values)
        patch.setattr(shares, "running_jobs", lambda: {"job"})
        patch.setattr(ray, "get_runtime_context", lambda: SimpleNamespace(get_job_id=lambda: "job"))
        patch.setattr(ray, "cluster_resources", self.total)
        patch.setattr(ray, "available_resources", self.free)
        patch.setattr(
            ray, "nodes", lambda: [{"NodeID": str(n), "Alive": True} for n in range(len(self._kinds))]
        )
        patch.setattr(machine_requests, "placement_group", self._add_group)
        patch.setattr(machine_requests, "remove_placement_group", self.groups.remove)
        patch.setattr(pool_resizing, "time", SimpleNamespace(monotonic=lambda: self.now_s))

    def add(self, kind: str, count: int, *, limit: int) -> None:
        """Adds machines, and lets the autoscaler have up to `limit` of their kind."""
        self._kinds += [kind] * count
        self._limits[kind] = limit

    def machines(self) -> dict[str, int]:
        return dict(Counter(self._kinds))

    def total(self) -> Counter[str]:
        return sum((Counter(MACHINES[kind]) for kind in self._kinds), Counter())

    def free(self) -> Counter[str]:
        held = (Counter(executor.job.held().to_resource_dict()) for executor in self._executors)
        return self.total() - sum(held, self.held_by_others)

    def executor_of(self, place: StagePlacement, num_tasks: int = 0, num_to_decode: int = 0) -> Any:
        """Returns a stand-in for the executor of a dataset that is about to start."""
        pool, context = Pool.of(place), DataContext.get_current().copy()
        job = SimulatedJob(pool, num_tasks, num_to_decode)
        pool_resizing.keep_to_share(context, pool)
        decode = Mock(get_autoscaling_actor_pools=list, min_scheduling_resources=lambda: DECODER)
        network = Mock(get_autoscaling_actor_pools=lambda: [job], min_scheduling_resources=lambda: job.each)
        network._inputs_complete, network.metrics = False, job
        return SimpleNamespace(
            job=job,
            _data_context=context,
            _topology={
                decode: Mock(total_enqueued_input_blocks=lambda: job.num_to_decode),
                network: Mock(total_enqueued_input_blocks=lambda: job.num_tasks - job.num_tasks_in_flight()),
            },
            _resource_manager=Mock(
                get_global_usage=lambda: job.each.scale(job.current_size()),
                get_global_running_usage=lambda: job.each.scale(job.num_running),
                get_budget=lambda _: ExecutionResources.zero(),
            ),
            _backpressure_policies=[],
            _actor_autoscaler=Mock(),
            _cluster_autoscaler=Mock(),
        )

    def start(self, place: StagePlacement, num_tasks: int = 0, num_to_decode: int = 0) -> SimulatedJob:
        """Starts a job with so many tasks for its network and for the stage before it."""
        executor = self.executor_of(place, num_tasks, num_to_decode)
        pool_resizing._Installer().before_execution_starts(executor)
        self._executors.append(executor)
        return executor.job

    def shut_down(self, job: SimulatedJob) -> None:
        """Ends a job and its workers. Its scheduling loop goes on, as a slow one does for a last step."""
        (executor,) = (each for each in self._executors if each.job is job)
        job.num_running, job.num_unplaced, job.ready_at_s = 0, 0, []
        executor._cluster_autoscaler.on_executor_shutdown()

    def run(self, seconds: float) -> None:
        """Lets the time pass. The autoscaler decides every ten seconds, and its machines are there at once."""
        end_s = self.now_s + seconds
        while self.now_s < end_s:
            for executor in self._executors:
                executor._actor_autoscaler.try_trigger_scaling()
                self._start_workers(executor.job)
            if self.now_s % 10 == 0:
                self._autoscale()
            self.now_s += pool_resizing.SECONDS_BETWEEN_LOOKS

    def _start_workers(self, job: SimulatedJob) -> None:
        while job.num_unplaced and job.each.satisfies_limit(
            ExecutionResources.from_resource_dict(self.free())
        ):
            job.num_unplaced -= 1
            job.ready_at_s.append(self.now_s + self.start_s)
        job.num_running += sum(at_s <= self.now_s for at_s in job.ready_at_s)
        job.ready_at_s = [at_s for at_s in job.ready_at_s if at_s > self.now_s]

    def _add_group(self, bundles: list[Any], bundle_label_selector: list[Any]) -> GangResourceRequest:
        ((label, selector),) = bundle_label_selector[0].items()
        excluded = selector.removeprefix("!in(").removesuffix(")").split(",")
        selectors = [[(label, LabelSelectorOperator.LABEL_OPERATOR_NOT_IN, excluded)]]
        requests = [ResourceRequestUtil.make(bundle, label_selectors=selectors) for bundle in bundles]
        self.groups.append(GangResourceRequest(requests=requests))
        return self.groups[-1]

    def _autoscale(self) -> None:
        jobs = (executor.job for executor in self._executors)
        unplaced = [job.each.to_resource_dict() for job in jobs for _ in range(job.num_unplaced)]
        if not (self.groups or unplaced):
            return
        request = SchedulingRequest(
            disable_launch_config_check=True,
            node_type_configs={
                kind: NodeTypeConfig(kind, 0, limit, resources=MACHINES[kind])
                for kind, limit in self._limits.items()
            },
            resource_requests=ResourceRequestUtil.group_by_count([*map(ResourceRequestUtil.make, unplaced)]),
            gang_resource_requests=self.groups,
            current_instances=[*map(self._instance, range(len(self._kinds)))],
        )
        for launch in ResourceDemandScheduler().schedule(request).to_launch:
            self._kinds += [launch.instance_type] * launch.count

    def _instance(self, number: int) -> AutoscalerInstance:
        """Returns a machine as the autoscaler sees it. All have the same share of their resources free."""
        kind, name, free, total = self._kinds[number], str(number), self.free(), self.total()
        node = NodeState(
            node_id=name.encode(),
            ray_node_type_name=kind,
            total_resources=MACHINES[kind],
            available_resources={
                key: amount * free[key] / total[key] for key, amount in MACHINES[kind].items()
            },
            labels={machine_requests.NODE_LABEL: name},
            status=NodeStatus.RUNNING,
        )
        instance = Instance(
            instance_id=name, instance_type=kind, status=Instance.RAY_RUNNING, node_kind=NodeKind.WORKER
        )
        return AutoscalerInstance(cloud_instance_id=name, ray_node=node, im_instance=instance)
