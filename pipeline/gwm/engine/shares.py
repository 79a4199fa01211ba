"""Divides a cluster among the jobs that run on it, which find each other in its key-value store.

What other programs hold stays theirs. Of the rest, each job may use an equal share, and what another does not want.
"""

import json
import math
import time
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from statistics import median_low
from typing import NamedTuple

import ray
from ray.experimental import internal_kv

from gwm.engine.pools import Pool, Resources, cluster_resources
from gwm.engine.ray_start import free_resources
from gwm.engine.shared_state import running_jobs

PREFIX = "gwm-claim"
"""Begins the key of each job's claim: `gwm-claim START JOB`."""
SHARED = ("CPU", "GPU")
"""The resources that tasks and workers reserve."""
COUNTS_WATCHED = 10
"""What other programs hold is the median of so many latest counts. A single one is off while a task or worker ends."""


class Claim(NamedTuple):
    """What a job tells the others of its CPUs and GPUs."""

    held: Resources
    wanted: Resources
    is_starting: bool
    """Whether it has workers that are not ready. Nobody can tell whether they hold their resources yet."""


class Share:
    """The part of a cluster that one job may use at most. Make it before the job's workers, which it would count."""

    def __init__(self, pool: Pool) -> None:
        self.pool = pool
        self._key = f"{PREFIX} {time.time_ns()} {ray.get_runtime_context().get_job_id()}"
        self._counts = deque[Resources](maxlen=COUNTS_WATCHED)
        """What other programs held at each of the latest counts."""
        self.resources = self._count(_claims())
        """The share at the latest count."""

    def renew(self, claim: Claim) -> None:
        """Publishes the job's claim, and counts its share anew."""
        internal_kv._internal_kv_put(self._key, json.dumps(claim))
        self.resources = self._count(_claims() | {self._key: claim})

    def leave(self) -> None:
        """Withdraws the job's claim."""
        with suppress(Exception):  # the cluster may be gone
            internal_kv._internal_kv_del(self._key)

    def _count(self, claims: Mapping[str, Claim]) -> dict[str, float]:
        cluster = cluster_resources()
        self._count_other_programs(cluster, claims)
        rivals = {key: claim for key, claim in claims.items() if key != self._key}
        share = {
            name: cluster.get(name, 0.0) / (1 + len(rivals)) for name in ("memory", "object_store_memory")
        }
        for name, piece in (("CPU", 1.0), ("GPU", self.pool.num_gpus or 1.0)):
            num_pieces = round((cluster.get(name, 0.0) - self._held_by_others(name)) / piece)
            wanted = {key: math.ceil(claim.wanted[name] / piece) for key, claim in rivals.items()}
            share[name] = piece * _dealt(num_pieces, wanted, self._key)
        # With more jobs than CPUs, each must still be able to start a task.
        share["CPU"] = max(share["CPU"], min(1.0, cluster.get("CPU", 0.0)))
        return share

    def _count_other_programs(self, cluster: Resources, claims: Mapping[str, Claim]) -> None:
        """Notes what is neither free nor claimed. While a job's workers start, that may only fall."""
        free, count = free_resources(), {}
        for name in SHARED:
            claimed = sum(claim.held[name] for claim in claims.values())
            count[name] = max(0.0, cluster.get(name, 0.0) - free.get(name, 0.0) - claimed)
            if self._counts and any(claim.is_starting for claim in claims.values()):
                count[name] = min(count[name], self._held_by_others(name))
        self._counts.append(count)

    def _held_by_others(self, name: str) -> float:
        return median_low(count[name] for count in self._counts)


def _dealt(num_pieces: int, wanted: Mapping[str, int], own_key: str) -> int:
    """Deals pieces in turns, the oldest job first, and to the others only as many as they want; returns one's own."""
    hands = {**wanted, own_key: num_pieces}
    turns = sorted((turn, key) for key, most in hands.items() for turn in range(min(most, num_pieces)))
    return sum(key == own_key for _, key in turns[:num_pieces])


def _claims() -> dict[str, Claim]:
    """Returns the claims of the running jobs by their keys. That of a killed job stays behind, and does not count."""
    jobs = running_jobs()
    keys = (key.decode() for key in internal_kv._internal_kv_list(PREFIX))
    values = {key: internal_kv._internal_kv_get(key) for key in keys if key.split()[-1] in jobs}
    return {key: Claim(*json.loads(value)) for key, value in values.items() if value}
