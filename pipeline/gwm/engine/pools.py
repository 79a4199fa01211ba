"""Sizes the pools of workers that hold a network: together, those of all running jobs fill the cluster.

The jobs of a cluster find each other in its key-value store, and each takes an equal share. A share is counted anew
while its job runs, so a pool grows when machines join or jobs end, and shrinks when another job begins.
"""

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Any

import ray
from ray.data import ActorPoolStrategy, DataContext
from ray.experimental import internal_kv

from gwm.common import local_ray
from gwm.common.placement import StagePlacement
from gwm.engine.failures import actor_options
from gwm.engine.resources import cpus_of, torch_threads
from gwm.engine.shared_state import running_jobs

SHARE_OF_OTHER_STAGES = 1 / 8
"""Share of a cluster's CPUs left to the other stages, where a stage's workers compute on CPUs and fill it."""
WORKER_BYTES = 2 * 2**30
"""The memory that is assumed for each CPU worker with a network, when a pool is sized to fill the cluster."""
TASKS_IN_STORE, MOST_TASK_BYTES = 6, 2**29
"""A worker's part of the object store must hold the rows of so many tasks: Ray Data uses half of the store, for rows
that are being made, that wait, and that are in work. A task copies its row twice, hence the fixed limit."""
POOLS = "gwm-pool"
"""Begins the key of each pool that shares the cluster: `gwm-pool START DEVICE JOB`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Share:
    """The part of a cluster that a job may use now."""

    num_workers: int
    resources: dict[str, float] = field(default_factory=dict)
    """The budget of all its stages, by the names of Ray Data's ExecutionResources. Ray decides those that it lacks."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Pool:
    """The workers of a stage with a network."""

    place: StagePlacement
    num_cpus: float
    """The CPUs that each worker reserves."""
    key: str = ""
    """The pool's key among those that share the cluster; empty until it has `joined` them."""

    @staticmethod
    def of(place: StagePlacement, *, shares_gpus: bool = True) -> "Pool":
        """Returns the pool for a stage's placement.

        CPU workers that fill a cluster reserve a little less than they use: an eighth of the CPUs, and at least one,
        stays for the other stages, which mostly wait. Unless `shares_gpus`, each GPU has only one worker, because an
        earlier device fault may have been a lack of memory.
        """
        place = place if shares_gpus else _alone_on_gpus(place)
        if place.num_gpus or place.num_actors is not None:
            return Pool(place=place, num_cpus=cpus_of(place))
        cluster = _cluster()
        if not cluster.get("CPU"):  # machines may join
            return Pool(place=place, num_cpus=cpus_of(place) * (1 - SHARE_OF_OTHER_STAGES))
        each = _cpus_for_pools(cluster) / max(1, _room_on_cpus(place, cluster))
        return Pool(place=place, num_cpus=min(cpus_of(place), math.floor(100 * each) / 100))

    @property
    def follows_cluster(self) -> bool:
        """Whether the pool's size changes with the cluster and its jobs."""
        return self.place.num_actors is None and not local_ray.is_own

    @contextmanager
    def joined(self) -> Iterator["Pool"]:
        """Yields the pool while the cluster's other jobs leave it its share."""
        if not self.follows_cluster:
            yield self
            return
        job = ray.get_runtime_context().get_job_id()
        key = f"{POOLS} {time.time_ns()} {'GPU' if self.place.num_gpus else 'CPU'} {job}"
        internal_kv._internal_kv_put(key, "")
        try:
            yield replace(self, key=key)
        finally:
            with suppress(Exception):  # the cluster may be gone
                internal_kv._internal_kv_del(key)

    def share(self) -> Share:
        """Returns the pool's share of the cluster as it is now. Workers that are left over go to the oldest jobs."""
        if self.place.num_actors is not None:
            return Share(num_workers=self.place.num_actors)
        cluster = _cluster()
        pools: list[str] = sorted({self.key, *_running_pools()}) if self.key else [self.key]
        on_gpus = [key for key in pools if " GPU " in key]
        rivals = on_gpus if self.key in on_gpus else pools
        num_workers = max(1, len(range(rivals.index(self.key), self._room(cluster), len(rivals))))
        # Even for a job that is alone: Ray keeps the CPUs and GPUs of a killed job reserved for three minutes.
        resources = {
            "cpu": cluster.get("CPU", 0.0) / len(pools),
            "gpu": num_workers * (self.place.num_gpus or 0),
        }
        if len(pools) > 1:
            resources |= {
                name: cluster.get(name, 0.0) / len(pools) for name in ("memory", "object_store_memory")
            }
        return Share(num_workers=num_workers, resources=resources)

    def _room(self, cluster: dict[str, float]) -> int:
        """Returns the number of workers that fill the cluster."""
        if self.place.num_gpus:
            return int(cluster.get("GPU", 0.0) / self.place.num_gpus)
        room = _room_on_cpus(self.place, cluster)
        return min(room, int(_cpus_for_pools(cluster) / self.num_cpus + 1e-6)) if self.num_cpus else room

    def task_bytes(self) -> float:
        """Returns the size up to which several units may share a task."""
        cluster = _cluster()
        num_workers = self.place.num_actors or max(1, self._room(cluster))
        return min(MOST_TASK_BYTES, cluster.get("object_store_memory", 0.0) / num_workers / TASKS_IN_STORE)

    def options(self) -> dict[str, Any]:
        """Returns the keyword arguments of Dataset.map for the pool's stage."""
        size, num_gpus = self.share().num_workers, self.place.num_gpus
        # Ray would queue a second unit at the worker on whose machine it was decoded, while another machine has none.
        # Only a GPU finishes its units so fast that such a queue pays.
        is_on_cpu_cluster = not num_gpus and not local_ray.is_own
        compute = ActorPoolStrategy(
            min_size=1 if self.follows_cluster else size,
            initial_size=size,
            max_size=None
            if self.follows_cluster
            else size,  # or Ray would ask its autoscaler for no more machines
            max_tasks_in_flight_per_actor=1 if is_on_cpu_cluster else None,
        )
        resources = {"num_cpus": self.num_cpus} | ({"num_gpus": num_gpus} if num_gpus else {})
        return {"compute": compute, **resources, **actor_options()}

    def keep_to_share(self, context: DataContext) -> None:
        """Makes the dataset of this context resize the pool whenever its share changes.

        With a Ray that lacks the private names for this, Ray's own rule grows the pool while all its workers are busy.
        """
        if not self.follows_cluster:
            return
        if not self.place.num_gpus:  # the default needs a queue at each worker
            context.autoscaling_config.actor_pool_util_upscaling_threshold = 1.0
        with suppress(ImportError, AttributeError):
            from gwm.engine import pool_resizing

            pool_resizing.add_to(context, self)


def _alone_on_gpus(place: StagePlacement) -> StagePlacement:
    """Returns a stage's resource request changed to one worker per GPU, if several workers would share a GPU."""
    share = place.num_gpus or 0
    if not 0 < share < 1:
        return place
    num_actors = None if place.num_actors is None else max(1, int(place.num_actors * share))
    return replace(place, num_gpus=1.0, num_actors=num_actors)


def _cluster() -> dict[str, float]:
    return dict(ray.cluster_resources())  # type: ignore[no-untyped-call]


def _cpus_for_pools(cluster: dict[str, float]) -> float:
    num_cpus = cluster.get("CPU", 0.0)
    return max(0.0, num_cpus - max(1.0, num_cpus * SHARE_OF_OTHER_STAGES))


def _room_on_cpus(place: StagePlacement, cluster: dict[str, float]) -> int:
    """Returns for how many workers the cluster has cores and memory."""
    return int(min(cluster.get("CPU", 0.0) / torch_threads(place), cluster.get("memory", 0.0) / WORKER_BYTES))


def _running_pools() -> list[str]:
    """Returns the keys of the pools that share the cluster. That of a killed job stays behind, and does not count."""
    keys, jobs = (key.decode() for key in internal_kv._internal_kv_list(POOLS)), running_jobs()
    return [key for key in keys if key.split()[-1] in jobs]
