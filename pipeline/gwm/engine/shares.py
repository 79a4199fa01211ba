"""Divides a cluster among the jobs that run on it, which find each other in its key-value store.

What other programs hold stays theirs, and `dealing.py` divides the rest. A job that must wait says for whom.
"""

import json
import math
import os
import socket
import time
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from statistics import median_low

import ray
from ray.experimental import internal_kv

from gwm.common.console import say
from gwm.engine import gpu_machines
from gwm.engine.dealing import (
    PLAIN_CPU,
    SHARED,
    TOLERANCE,
    Claim,
    Precedence,
    Resources,
    fits,
    served_first,
    share_of,
    without,
)
from gwm.engine.ray_start import command_name, free_resources, machines
from gwm.engine.shared_state import running_jobs
from gwm.engine.waiting import SECONDS_BETWEEN_MESSAGES, Need, waiting_for_holders

PREFIX = "gwm-share"
"""Begins the key of each job's claim: `gwm-share START JOB`. Other fields of a claim need another prefix, because two
versions of gwm may run on one cluster."""
SECONDS_BETWEEN_LOOKS = 2.0
"""How often a job renews its claim, and counts its share."""
COUNTS_WATCHED = 10
"""What other programs hold is the median of so many latest counts. A single one is off while a task or worker ends."""
SECONDS_BETWEEN_RAISES, REST_S = 10.0, 600.0
"""How often a job doubles a claim that has got it no place, and how long it rests if the largest claim did not help."""
MOST_FACTOR = 2.0**20
"""No cluster has room for so many times a job's workers."""
QUIET_S = 15.0
"""How long a job waits for others before it says so."""
NOTHING: Resources = dict.fromkeys(SHARED, 0.0)


class _Pressure:
    """Raises the claim of a job whose workers find no place, although the other jobs leave them enough in total.

    Those free their resources wherever a task happens to end: a quarter of each GPU, or a CPU on each machine.
    """

    def __init__(self) -> None:
        self.factor = 1.0
        """The multiple of its workers' resources that the job claims."""
        self._changes_at_s = math.inf
        self._had_all = False

    def note(self, *, is_blocked: bool, has_all: bool) -> None:
        """Notes whether the workers still lack a place, and whether the other jobs have freed all that they can."""
        now_s = time.monotonic()
        if not is_blocked:
            self.factor, self._had_all = 1.0, False
            self._changes_at_s = now_s + SECONDS_BETWEEN_RAISES
        elif now_s >= self._changes_at_s:
            is_in_vain = has_all and self._had_all  # what cannot shrink is in the way
            self.factor = 0.0 if is_in_vain else min(max(1.0, 2 * self.factor), MOST_FACTOR)
            self._changes_at_s = now_s + (REST_S if is_in_vain else SECONDS_BETWEEN_RAISES)
            self._had_all = has_all


class Share:
    """The part of a cluster that one job may use at most. Make it before the job's workers, which it would count."""

    def __init__(self, need: Need, precedence: Precedence, task_cpus: float = 0.0) -> None:
        """`need` has the workers without which the job cannot work, and `task_cpus` the largest task beside them."""
        self.need, self.precedence, self.task_cpus = need, precedence, task_cpus
        self.resources: Resources = {}
        """The share at the latest count. The following attributes are of that count too."""
        self.lacks_machines = False
        """Whether the job could not work even if it had the cluster to itself."""
        self.is_waiting = False
        """Whether others hold what the job needs."""
        self.gives_way = False
        """Whether the job is to free all that it holds, for jobs that come before it."""
        self.starting_gpus = 0.0
        """The GPUs of workers that Ray has placed, and that are not ready yet."""
        self._key = f"{PREFIX} {time.time_ns()} {ray.get_runtime_context().get_job_id()}"
        self._job = f"{command_name()} (process {os.getpid()} on {socket.gethostname()})"
        self._counts = deque[Resources](maxlen=COUNTS_WATCHED)
        """What other programs held at each of the latest counts."""
        self._pressure = _Pressure()
        self._speaks_at_s = time.monotonic() + QUIET_S
        self._usable_cpus = math.inf
        self._count(self._claim(NOTHING, NOTHING, is_starting=False), is_blocked=False)

    def renew(self, held: Resources, wanted: Resources, *, is_starting: bool, is_blocked: bool) -> None:
        """Publishes the job's claim, and counts its share anew. `is_blocked` if Ray finds no place for its `need`."""
        claim = self._claim(held, wanted, is_starting=is_starting)
        internal_kv._internal_kv_put(self._key, json.dumps(claim))
        self._count(claim, is_blocked=is_blocked)

    def note_progress(self) -> None:
        """Notes that the job gets on, and so has no wait to report."""
        self._speaks_at_s = time.monotonic() + QUIET_S

    def leave(self) -> None:
        """Withdraws the job's claim."""
        with suppress(Exception):  # the cluster may be gone
            internal_kv._internal_kv_del(self._key)

    def _amounts(self, num_cpus: float, num_gpus: float) -> dict[str, float]:
        return {"CPU": num_cpus, "GPU": num_gpus, PLAIN_CPU: 0.0 if self.need.uses_gpu_machines else num_cpus}

    def _claim(self, held: Resources, wanted: Resources, *, is_starting: bool) -> Claim:
        """Returns the job's claim. It asks for nothing while the job could not use it, for lack of machines."""
        workers = self.need.in_total()
        needed = self._amounts(workers["CPU"] + self.task_cpus, workers["GPU"])
        factor = 0.0 if self.lacks_machines else self._pressure.factor
        first = self._amounts(factor * workers["CPU"], factor * workers["GPU"])
        num_cpus = min(wanted["CPU"], self._usable_cpus)
        most = self._amounts(max(num_cpus, needed["CPU"]), max(wanted["GPU"], needed["GPU"]))
        return Claim(
            job=self._job,
            precedence=self.precedence,
            needed=needed,
            first=first,
            held=self._amounts(held["CPU"], held["GPU"]),
            wanted=most if factor else NOTHING,
            is_starting=is_starting,
        )

    def _count(self, own: Claim, *, is_blocked: bool) -> None:
        """Counts the job's share, and finds out whether the job waits."""
        nodes, claims = machines(), _claims() | {self._key: own}
        cluster = _total(nodes)
        free = _free(cluster)
        unclaimed = without(cluster, free, *(claim.held for claim in claims.values()))
        are_workers_starting = any(claim.is_starting for claim in claims.values())
        of_programs = self._held_by_other_programs(unclaimed, are_workers_starting)
        self.starting_gpus = without(unclaimed, of_programs)["GPU"]

        room = without(cluster, of_programs)
        usable = _total(gpu_machines.selected(nodes, with_gpu_machines=self.need.uses_gpu_machines))
        self._usable_cpus = usable["CPU"]
        self.resources = self._share(claims, room, usable)
        has_machines = self.need.room_on(nodes) >= self.need.num_workers and fits(own.needed, cluster)
        self.lacks_machines = not has_machines

        served = served_first(claims, room)
        is_served = self._key in served
        self.gives_way = bool(served) and not is_served and not self.lacks_machines
        holders = [(claim.job, claim.held) for key, claim in claims.items() if key != self._key]
        if any(amount > TOLERANCE for amount in of_programs.values()):
            holders.append(("other programs", of_programs))
        has_room = fits(own.needed, without(cluster, *(held for _, held in holders)))
        self._note_wait(holders, is_kept_out=is_blocked or not is_served or not has_room)

        given = served.get(self._key, NOTHING)
        is_cut = any(own.first.values()) and all(
            given[name] < own.first[name] for name in SHARED if own.first[name]
        )
        has_all = is_cut and fits(given, free)
        self._pressure.note(is_blocked=is_blocked and is_served and self.is_waiting, has_all=has_all)

    def _held_by_other_programs(self, unclaimed: Resources, are_workers_starting: bool) -> Resources:
        """Notes what is neither free nor claimed, and returns its median. While workers start, that may only fall."""
        # The tasks of a job with GPUs also run on other machines, and are claimed only as CPUs.
        count = {**unclaimed, PLAIN_CPU: min(unclaimed[PLAIN_CPU], unclaimed["CPU"])}
        if self._counts and are_workers_starting:
            count = {name: min(count[name], amount) for name, amount in _medians(self._counts).items()}
        self._counts.append(count)
        return _medians(self._counts)

    def _share(self, claims: Mapping[str, Claim], room: Resources, usable: Resources) -> Resources:
        """Returns the job's share by Ray's names. It is never less than the job needs, which Ray Data would warn of."""
        pieces = dict.fromkeys(SHARED, 1.0) | {"GPU": self.need.num_gpus or 1.0}
        dealt, needed = share_of(self._key, claims, room, pieces), claims[self._key].needed
        num_cpus = dealt["CPU"] if self.need.uses_gpu_machines else min(dealt["CPU"], dealt[PLAIN_CPU])
        fraction = max(1 / len(claims), num_cpus / max(1.0, usable["CPU"]))
        return {
            "CPU": max(num_cpus, needed["CPU"]),
            "GPU": max(dealt["GPU"], needed["GPU"]),
            "memory": fraction * usable["memory"],
            "object_store_memory": fraction * usable["object_store_memory"],
        }

    def _note_wait(self, holders: Sequence[tuple[str, Resources]], *, is_kept_out: bool) -> None:
        """Notes whether the job waits for the others that hold a part of the cluster, and now and then says so."""
        is_running = self.precedence == Precedence.RUNNING_TRAINING
        self.is_waiting = bool(holders) and is_kept_out and not (self.lacks_machines or is_running)
        if not self.is_waiting:
            self.note_progress()
        elif time.monotonic() >= self._speaks_at_s:
            say(waiting_for_holders(self.need, holders))
            self._speaks_at_s = time.monotonic() + SECONDS_BETWEEN_MESSAGES


def _total(nodes: Iterable[Resources]) -> Resources:
    """Returns all that some machines have."""
    total = defaultdict[str, float](float)
    for node in nodes:
        for name in ("CPU", "GPU", "memory", "object_store_memory"):
            total[name] += node.get(name, 0.0)
        if gpu_machines.MARK not in node:
            total[PLAIN_CPU] += node.get("CPU", 0.0)
    return total


def _free(cluster: Resources) -> Resources:
    """Returns what nobody holds of a cluster's shared resources."""
    free = {**NOTHING, **free_resources()}
    has_gpu_machines = cluster[PLAIN_CPU] < cluster["CPU"]
    plain = free_resources(with_gpu_machines=False) if has_gpu_machines else free
    return free | {PLAIN_CPU: plain.get("CPU", 0.0)}


def _medians(counts: Sequence[Resources]) -> dict[str, float]:
    return {name: median_low(count[name] for count in counts) for name in SHARED}


def _claims() -> dict[str, Claim]:
    """Returns the claims of the running jobs by their keys. That of a killed job stays behind, and does not count."""
    jobs = running_jobs()
    keys = (key.decode() for key in internal_kv._internal_kv_list(PREFIX))
    values = {key: internal_kv._internal_kv_get(key) for key in keys if key.split()[-1] in jobs}
    return {key: Claim(*json.loads(value)) for key, value in values.items() if value}
