"""A small actor on the driver's machine, in which workers record their progress and count their restarts."""

from collections import Counter, defaultdict, deque
from functools import cache
from threading import Lock
from typing import Any

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

NAME = "gwm-shared-state-"
"""Goes before the ID of a Ray job in the name of its actor."""
MAX_GPU_SAMPLES = 100_000
"""The most samples that wait for the driver, which fetches them only during a job."""

_starting = Lock()
"""The actor ends with the handle that started it, which the cache could lose if two threads asked at once."""


class SharedState:
    """A Ray actor that holds which workers have started, their progress, time and GPU use, and their restarts."""

    def __init__(self) -> None:
        self._fractions = defaultdict[str, dict[str, float]](dict)
        self._plans = defaultdict[str, list[int]](list)
        self._restarts = Counter[str]()
        self._stage_seconds = Counter[str]()
        self._with_workers = set[str]()
        self._gpu_samples = deque[Any](maxlen=MAX_GPU_SAMPLES)

    def add_worker(self, relay: str) -> None:
        """Notes that a worker that runs a neural network has started in the pipeline pass named `relay`."""
        self._with_workers.add(relay)

    def has_worker(self, relay: str) -> bool:
        """Whether a worker that runs a neural network has started in the pipeline pass named `relay`."""
        return relay in self._with_workers

    def report(self, relay: str, unit: str, fraction: float) -> None:
        """Stores the completed fraction of a unit of work, until the driver fetches it."""
        self._fractions[relay][unit] = fraction

    def add_plans(self, relay: str, input_units: list[int]) -> None:
        """Stores into how many units of work each of some inputs was split, until the driver fetches it."""
        self._plans[relay] += input_units

    def take_reports(self, relay: str) -> tuple[dict[str, float], list[int]]:
        """Returns and forgets the latest completed fraction of each unit of work, and the plans."""
        return self._fractions.pop(relay, {}), self._plans.pop(relay, [])

    def add_stage_seconds(self, seconds: dict[str, float]) -> None:
        """Adds the time that a worker has spent in each stage since its last report."""
        self._stage_seconds.update(seconds)

    def stage_seconds(self) -> dict[str, float]:
        """Returns the time that all workers have spent in each stage so far."""
        return {**self._stage_seconds}

    def add_gpu_sample(self, sample: object) -> None:
        """Stores a worker's reading of its GPU, until the driver fetches it."""
        self._gpu_samples.append(sample)

    def take_gpu_samples(self) -> list[Any]:
        """Returns and forgets the stored readings."""
        samples = [*self._gpu_samples]
        self._gpu_samples.clear()
        return samples

    def count_restart(self, actor_id: str) -> int:
        """Counts a restart of an actor, and returns how many it has had."""
        self._restarts[actor_id] += 1
        return self._restarts[actor_id]


def shared_state() -> Any:
    """Returns the handle of this Ray job's actor. The driver calls first and so starts it; workers find it by name."""
    context = ray.get_runtime_context()
    with _starting:
        return _actor(context.get_job_id(), context.get_node_id())


@cache
def _actor(job_id: str, node_id: str) -> Any:
    here = NodeAffinitySchedulingStrategy(node_id, soft=False)
    actor_class: Any = ray.remote(SharedState)
    return actor_class.options(
        name=NAME + job_id,
        get_if_exists=True,
        num_cpus=0,
        max_restarts=-1,
        scheduling_strategy=here,
    ).remote()


def running_jobs() -> set[str]:
    """Returns the IDs of the cluster's Ray jobs that have this actor, which ends with its driver."""
    actors: list[Any] = ray.util.list_named_actors(all_namespaces=True)
    return {actor["name"].removeprefix(NAME) for actor in actors if actor["name"].startswith(NAME)}


@cache
def num_restarts() -> int:
    """Returns how often the current actor was restarted. Ray's public API only says whether it was."""
    context = ray.get_runtime_context()
    if not context.was_current_actor_reconstructed:
        return 0
    return int(ray.get(shared_state().count_restart.remote(context.get_actor_id())))
