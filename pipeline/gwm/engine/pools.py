"""Sizes the pool of workers that hold a network: what each reserves, and how many fit into a part of a cluster."""

import math
from collections import Counter
from dataclasses import dataclass, replace
from typing import Any

from ray.data import ActorPoolStrategy, DataContext

from gwm.common import local_ray
from gwm.common.placement import StagePlacement
from gwm.engine import gpu_machines
from gwm.engine.dealing import Resources
from gwm.engine.failures import actor_options
from gwm.engine.ray_start import free_resources, machines
from gwm.engine.resources import cpus_of, torch_threads

SHARE_OF_OTHER_STAGES = 1 / 8
"""Share of a cluster's CPUs left to the other stages, where a stage's workers compute on CPUs and fill it."""
WORKER_BYTES = 2 * 2**30
"""The memory that is assumed for each CPU worker with a network, when a pool is sized to fill the cluster."""
TASKS_IN_STORE, MOST_TASK_BYTES = 6, 2**29
"""A worker's part of the object store must hold the rows of so many tasks: Ray Data uses half of the store, for rows
that are being made, that wait, and that are in work. A task copies its row twice, hence the fixed limit."""
MOST_WORKERS = 100_000
"""Stands for the size of a pool without a limit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Pool:
    """The workers of a stage with a network."""

    place: StagePlacement
    num_cpus: float
    """The CPUs that each worker reserves."""
    limits: Resources
    """The `resource_limits` that the calling program has given Ray Data; infinite by default."""
    is_retry: bool = False
    """Whether a device has failed in an earlier round."""

    @staticmethod
    def of(place: StagePlacement, *, is_retry: bool = False) -> "Pool":
        """Returns the pool for a stage's placement.

        CPU workers that fill a cluster reserve a little less than they use: an eighth of the CPUs, and at least one,
        stays for the other stages, which mostly wait. With `is_retry`, each GPU has only one worker, because the
        earlier device fault may have been a lack of memory.
        """
        place = _alone_on_gpus(place) if is_retry else place
        limits = DataContext.get_current().execution_options.resource_limits.to_resource_dict()
        pool = Pool(place=place, num_cpus=cpus_of(place), limits=limits, is_retry=is_retry)
        if place.num_gpus or place.num_actors is not None:
            return pool
        cluster = pool.within_limits(cluster_resources(with_gpu_machines=False))
        if not cluster["CPU"]:  # machines may join
            return replace(pool, num_cpus=pool.num_cpus * (1 - SHARE_OF_OTHER_STAGES))
        each = _cpus_for_pools(cluster) / max(1, _room_on_cpus(place, cluster))
        return replace(pool, num_cpus=min(pool.num_cpus, math.floor(100 * each) / 100))

    @property
    def num_gpus(self) -> float:
        """The GPUs that each worker reserves."""
        return self.place.num_gpus or 0.0

    @property
    def follows_cluster(self) -> bool:
        """Whether the pool's size changes with its work and the cluster."""
        return self.place.num_actors is None and not local_ray.is_own

    def within_limits(self, resources: Resources) -> dict[str, float]:
        """Returns the part of some resources that the calling program allows."""
        return {name: min(limit, resources.get(name, 0.0)) for name, limit in self.limits.items()}

    def room_in(self, resources: Resources) -> int:
        """Returns the number of workers that fill these resources, within the limits. It is at least one."""
        allowed = self.within_limits(resources)
        if self.num_gpus:
            room, cpus = allowed["GPU"] / self.num_gpus, _cpus_for_pools(self.limits)
        else:
            room, cpus = _room_on_cpus(self.place, allowed), _cpus_for_pools(allowed)
        if self.num_cpus:
            room = min(room, cpus / self.num_cpus)
        return max(1, int(min(room + 1e-6, MOST_WORKERS)))

    def room_beside(self, task_cpus: float, resources: Resources) -> int:
        """Returns the number of workers, at least one, that leave CPUs for a task of the other stages.

        A stated number of workers is bound only by what they reserve.
        """
        allowed = self.within_limits(resources)
        rooms: list[float] = [self.place.num_actors or self.room_in(resources)]
        if self.num_cpus:
            rooms.append((allowed["CPU"] - task_cpus) / self.num_cpus)
        if self.num_gpus:
            rooms.append(allowed["GPU"] / self.num_gpus)
        return max(1, int(min(rooms) + 1e-6))

    def task_bytes(self) -> float:
        """Returns the size up to which several units may share a task, on the machines that the cluster has now."""
        cluster = cluster_resources(with_gpu_machines=bool(self.num_gpus))
        store_bytes = self.within_limits(cluster)["object_store_memory"]
        num_workers = self.place.num_actors or MOST_WORKERS
        if self.num_gpus or self.place.num_actors is None:  # the others' machines will bring their own stores
            num_workers = min(num_workers, self.room_in(cluster))
        return min(MOST_TASK_BYTES, store_bytes / num_workers / TASKS_IN_STORE)

    def options(self) -> dict[str, Any]:
        """Returns the keyword arguments of Dataset.map for the pool's stage."""
        size = self.place.num_actors or self._first_size()
        # Ray would queue a second unit at the worker on whose machine it was decoded, while another machine has none.
        # Only a GPU finishes its units so fast that such a queue pays.
        is_on_cpu_cluster = not self.num_gpus and not local_ray.is_own
        compute = ActorPoolStrategy(
            min_size=1 if self.follows_cluster else size,
            initial_size=size,
            max_size=None if self.follows_cluster else size,
            max_tasks_in_flight_per_actor=1 if is_on_cpu_cluster else None,
        )
        resources = {"num_cpus": self.num_cpus} | ({"num_gpus": self.num_gpus} if self.num_gpus else {})
        return {"compute": compute, **resources, **actor_options()}

    def _first_size(self) -> int:
        """Returns the number of workers that fit into what is free, or else an autoscaler would add machines at once.

        A retry must try every device, although the workers of the last round may not have ended yet.
        """
        if self.follows_cluster and not self.is_retry:
            return self.room_in(free_resources(with_gpu_machines=bool(self.num_gpus)))
        return self.room_in(cluster_resources(with_gpu_machines=bool(self.num_gpus)))


def cluster_resources(*, with_gpu_machines: bool = True) -> dict[str, float]:
    """Returns all that the cluster's machines have."""
    total = Counter[str]()
    for machine in gpu_machines.selected(machines(), with_gpu_machines=with_gpu_machines):
        total.update(machine)
    return dict(total)


def _alone_on_gpus(place: StagePlacement) -> StagePlacement:
    """Returns a stage's resource request changed to one worker per GPU, if several workers would share a GPU."""
    share = place.num_gpus or 0
    if not 0 < share < 1:
        return place
    num_actors = None if place.num_actors is None else max(1, int(place.num_actors * share))
    return replace(place, num_gpus=1.0, num_actors=num_actors)


def _cpus_for_pools(resources: Resources) -> float:
    num_cpus = resources["CPU"]
    return max(0.0, min(num_cpus - 1, num_cpus * (1 - SHARE_OF_OTHER_STAGES)))


def _room_on_cpus(place: StagePlacement, resources: Resources) -> int:
    """Returns for how many workers there are cores and memory."""
    return int(min(resources["CPU"] / torch_threads(place), resources["memory"] / WORKER_BYTES, MOST_WORKERS))
