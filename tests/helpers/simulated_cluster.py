"""A cluster without processes, for gwm's real pools. The scheduler of Ray's autoscaler decides which machines it gets.

The stages are stand-ins with a constant number of tasks. Workers with GPUs run on the group `gpu`, all others on the
group `cpu`, wherever that group as a whole has room.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from itertools import count
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import ray
import yaml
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
from gwm.engine.dealing import Precedence
from gwm.engine.pools import Pool
from gwm.engine.waiting import Need
from gwm.training.claim import renew_claim
from tests.helpers.paths import PROJECT

GIB = 2**30
DECODER = ExecutionResources(cpu=0.5)


def _group(name: str, most: int, num_cpus: float, num_gpus: float, labels: dict[str, str]) -> NodeTypeConfig:
    memory = {"memory": round(2.6 * num_cpus) * GIB, "object_store_memory": round(1.15 * num_cpus) * GIB}
    resources = {"CPU": num_cpus, **memory} | ({"GPU": num_gpus} if num_gpus else {})
    return NodeTypeConfig(name, 0, most, resources=resources, labels=labels)


def shipped_groups(file: str) -> dict[str, NodeTypeConfig]:
    """The worker groups of a cluster file below infra/."""
    config, groups = yaml.safe_load((PROJECT / "infra" / file).read_text()), []
    for group in config.get("spec", {}).get("workerGroupSpecs", []):
        asked = group["template"]["spec"]["containers"][0]["resources"]["requests"]
        amounts = float(asked["cpu"]), float(asked.get("nvidia.com/gpu", 0))
        groups.append(_group(group["groupName"], group["maxReplicas"], *amounts, group.get("labels", {})))
    for name, group in config.get("available_node_types", {}).items():
        if name != config["head_node_type"]:
            amounts = group["resources"]["CPU"], group["resources"].get("GPU", 0)
            groups.append(_group(name, group["max_workers"], *amounts, group.get("labels", {})))
    return {group.name: group for group in groups}


def _request(resources: Mapping[str, float], selector: Mapping[str, str]) -> Any:
    """Returns a demand as the autoscaler gets it. All of gwm's selectors exclude values."""
    constraints = [
        (
            label,
            LabelSelectorOperator.LABEL_OPERATOR_NOT_IN,
            text[1:].removeprefix("in(").rstrip(")").split(","),
        )
        for label, text in selector.items()
    ]
    return ResourceRequestUtil.make(dict(resources), label_selectors=[constraints] if constraints else None)


class SimulatedTraining:
    """A training, which Ray places once `has_place` is true of what is free in its group of machines."""

    has_asked = True

    def __init__(self, need: Need, has_place: Callable[[Mapping[str, float]], bool]) -> None:
        self.need, self.has_place = need, has_place
        self.share = shares.Share(need, Precedence.TRAINING)
        self.is_running = False

    def is_placed(self) -> bool:
        return self.is_running

    def held(self) -> Counter[str]:
        return Counter(self.need.in_total() if self.is_running else {})


def _kind_of(need: Need) -> str:
    return "gpu" if need.num_gpus else "cpu"


class SimulatedJob:
    """A job's pool of workers, with `num_tasks` for them and `num_to_decode` for the stage before them."""

    def __init__(self, pool: Pool, num_tasks: int, num_to_decode: int) -> None:
        self.num_tasks, self.num_to_decode = num_tasks, num_to_decode
        self.num_inputs_received, self.num_tasks_finished = 1, 0
        self.need = Need("network", 1, pool.num_cpus, pool.num_gpus)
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

    def get_pending_actor_refs(self) -> list[bool]:
        """Stands for the workers that are not ready by whether any has a process."""
        return [bool(self.ready_at_s)]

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
        self.worker_groups = shipped_groups("kuberay/cluster.yaml")
        self.held_by_others = {"cpu": Counter[str](), "gpu": Counter[str]()}
        """What other programs hold in each group of machines."""
        self.trainings: list[SimulatedTraining] = []
        self.groups: list[GangResourceRequest] = []
        self._kinds: list[str] = []
        """The kind of each machine, whose ID is its index."""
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
        patch.setattr(ray, "available_resources", self.free)
        patch.setattr(ray, "nodes", lambda: [*map(self._node, range(len(self._kinds)))])
        patch.setattr("ray._private.state.available_resources_per_node", self._free_by_id)
        patch.setattr(machine_requests, "placement_group", self._add_group)
        patch.setattr(machine_requests, "remove_placement_group", self.groups.remove)
        clock = SimpleNamespace(monotonic=lambda: self.now_s, time_ns=count(10**9).__next__)
        patch.setattr(pool_resizing, "time", clock)
        patch.setattr(pool_resizing, "_has_process", bool)
        patch.setattr(ray, "cancel", Mock())
        patch.setattr(shares, "time", clock)

    def add(self, kind: str, count: int, *, limit: int | None = None) -> None:
        """Adds machines, and lets the autoscaler have up to `limit` of their kind, or as many as the file says."""
        self._kinds += [kind] * count
        if limit is not None:
            self.worker_groups[kind].max_worker_nodes = limit

    def machines(self) -> dict[str, int]:
        return dict(Counter(self._kinds))

    def total(self, kind: str | None = None) -> Counter[str]:
        kinds = (each for each in self._kinds if kind in (None, each))
        return sum((Counter(self.worker_groups[each].resources) for each in kinds), Counter())

    def free(self, kind: str | None = None) -> Counter[str]:
        if kind is None:
            return self.free("cpu") + self.free("gpu")
        jobs = (executor.job for executor in self._executors)
        held = [Counter(job.held().to_resource_dict()) for job in jobs if _kind_of(job.need) == kind]
        held += [training.held() for training in self.trainings if _kind_of(training.need) == kind]
        return self.total(kind) - sum(held, self.held_by_others[kind])

    def executor_of(self, place: StagePlacement, num_tasks: int = 0, num_to_decode: int = 0) -> Any:
        """Returns a stand-in for the executor of a dataset that is about to start."""
        pool, context = Pool.of(place), DataContext.get_current().copy()
        job = SimulatedJob(pool, num_tasks, num_to_decode)
        pool_resizing.keep_to_share(context, pool, job.need, DECODER.cpu)
        decode = Mock(get_autoscaling_actor_pools=list, min_scheduling_resources=lambda: DECODER)
        network = Mock(get_autoscaling_actor_pools=lambda: [job], min_scheduling_resources=lambda: job.each)
        network._inputs_complete, network.metrics = False, job
        decode.metrics = job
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
            _consumer_idling=lambda: True,
            _no_progress_guard=SimpleNamespace(_last_progress_time=self.now_s),
            _actor_autoscaler=Mock(),
            _cluster_autoscaler=Mock(),
        )

    def start(self, place: StagePlacement, num_tasks: int = 0, num_to_decode: int = 0) -> SimulatedJob:
        """Starts a job with so many tasks for its network and for the stage before it."""
        executor = self.executor_of(place, num_tasks, num_to_decode)
        pool_resizing._Installer().before_execution_starts(executor)
        self._executors.append(executor)
        return executor.job

    def train(
        self, need: Need, has_place: Callable[[Mapping[str, float]], bool] = lambda _: True
    ) -> SimulatedTraining:
        """Starts a training. It needs room for all its workers, and whatever else `has_place` asks for."""
        self.trainings.append(SimulatedTraining(need, has_place))
        return self.trainings[-1]

    def end(self, training: SimulatedTraining) -> None:
        self.trainings.remove(training)
        training.share.leave()

    def starts_tasks(self, job: SimulatedJob) -> bool:
        """Whether Ray would start a task of a job's first stage, by its backpressure or for its idle consumer."""
        (executor,) = (each for each in self._executors if each.job is job)
        (policy,), (first, _) = executor._backpressure_policies, executor._topology
        return bool(policy.can_add_input(first) or executor._consumer_idling())

    def stalled_s(self, job: SimulatedJob) -> float:
        """For how long Ray Data takes a job to have been hanging."""
        (executor,) = (each for each in self._executors if each.job is job)
        return float(self.now_s - executor._no_progress_guard._last_progress_time)

    def shut_down(self, job: SimulatedJob) -> None:
        """Ends a job and its workers. Its scheduling loop goes on, as a slow one does for a last step."""
        (executor,) = (each for each in self._executors if each.job is job)
        job.num_running, job.num_unplaced, job.ready_at_s = 0, 0, []
        executor._cluster_autoscaler.on_executor_shutdown()

    def run(self, seconds: float) -> None:
        """Lets the time pass. The autoscaler decides every ten seconds, and its machines are there at once."""
        end_s = self.now_s + seconds
        while self.now_s < end_s:
            for training in self.trainings:
                self._place(training)
                renew_claim(training.share, training)  # type: ignore[arg-type]
            for executor in self._executors:
                executor._actor_autoscaler.try_trigger_scaling()
                self._start_workers(executor.job)
            if self.now_s % 10 == 0:
                self._autoscale()
            self.now_s += shares.SECONDS_BETWEEN_LOOKS

    def _place(self, training: SimulatedTraining) -> None:
        need, free = training.need, self.free(_kind_of(training.need))
        training.is_running |= need.room_on([free]) >= need.num_workers and training.has_place(free)

    def _start_workers(self, job: SimulatedJob) -> None:
        while job.num_unplaced and job.need.room_on([self.free(_kind_of(job.need))]):
            job.num_unplaced -= 1
            job.ready_at_s.append(self.now_s + self.start_s)
        job.num_running += sum(at_s <= self.now_s for at_s in job.ready_at_s)
        job.ready_at_s = [at_s for at_s in job.ready_at_s if at_s > self.now_s]

    def _add_group(self, bundles: list[Any], bundle_label_selector: list[Any]) -> GangResourceRequest:
        requests = [*map(_request, bundles, bundle_label_selector)]
        self.groups.append(GangResourceRequest(requests=requests))
        return self.groups[-1]

    def _autoscale(self) -> None:
        jobs = (executor.job for executor in self._executors)
        needs = [job.need for job in jobs for _ in range(job.num_unplaced)]
        needs += [
            each.need for each in self.trainings if not each.is_running for _ in range(each.need.num_workers)
        ]
        unplaced = [_request(need.of_each(), need.label_selector()) for need in needs]
        if not (self.groups or unplaced):
            return
        request = SchedulingRequest(
            disable_launch_config_check=True,
            node_type_configs=self.worker_groups,
            resource_requests=ResourceRequestUtil.group_by_count(unplaced),
            gang_resource_requests=self.groups,
            current_instances=[self._instance(int(name), free) for name, free in self._free_by_id().items()],
        )
        for launch in ResourceDemandScheduler().schedule(request).to_launch:
            self._kinds += [launch.instance_type] * launch.count

    def _node(self, number: int) -> dict[str, Any]:
        group = self.worker_groups[self._kinds[number]]
        return {"NodeID": str(number), "Alive": True, "Resources": group.resources, "Labels": group.labels}

    def _free_by_id(self) -> dict[str, dict[str, float]]:
        """Returns what is free on each machine, which is the same on all of a group."""
        free = {
            kind: {name: amount / num_machines for name, amount in self.free(kind).items()}
            for kind, num_machines in self.machines().items()
        }
        return {str(number): free[kind] for number, kind in enumerate(self._kinds)}

    def _instance(self, number: int, free: dict[str, float]) -> AutoscalerInstance:
        """Returns a machine as the autoscaler sees it."""
        kind, name = self._kinds[number], str(number)
        node = NodeState(
            node_id=name.encode(),
            ray_node_type_name=kind,
            total_resources=self.worker_groups[kind].resources,
            available_resources=free,
            labels={machine_requests.NODE_LABEL: name, **self.worker_groups[kind].labels},
            status=NodeStatus.RUNNING,
        )
        instance = Instance(
            instance_id=name, instance_type=kind, status=Instance.RAY_RUNNING, node_kind=NodeKind.WORKER
        )
        return AutoscalerInstance(cloud_instance_id=name, ray_node=node, im_instance=instance)
