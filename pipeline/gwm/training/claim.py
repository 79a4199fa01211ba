"""Claims a training's workers among the jobs of a cluster, so that their pools make room."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from threading import Event, Thread

import ray
from ray.util.placement_group import PlacementGroup

from gwm.common import local_ray
from gwm.engine import ray_hooks
from gwm.engine.dealing import Precedence
from gwm.engine.shared_state import shared_state
from gwm.engine.shares import NOTHING, SECONDS_BETWEEN_LOOKS, Share
from gwm.engine.waiting import Need


class WorkerGroup:
    """Watches the placement group of a training that this Ray job starts next.

    Ray Train replaces a group that has waited for a minute, and one that has lost a worker.
    """

    def __init__(self, need: Need) -> None:
        self.need = need
        self.has_asked = False
        """Whether the training had asked Ray for its group at the latest look."""
        self._job_id = ray.get_runtime_context().get_job_id()
        self._earlier = {*ray.util.placement_group_table()}
        self._placed: PlacementGroup | None = None

    def is_placed(self) -> bool:
        """Whether the training holds the resources of all its workers."""
        placed = self._placed
        if placed is not None and ray.util.placement_group_table(placed).get("state") == "CREATED":
            return True
        # The ID of a group ends with that of its job.
        states = {
            group_id: group["state"]
            for group_id, group in ray.util.placement_group_table().items()
            if group_id.endswith(self._job_id)
            and group_id not in self._earlier
            and [*group["bundles"].values()] == [self.need.of_each()] * self.need.num_workers
        }
        self.has_asked = bool(states)
        created = next((group_id for group_id, state in states.items() if state == "CREATED"), None)
        self._placed = None if created is None else PlacementGroup(ray.PlacementGroupID.from_hex(created))
        return created is not None


def renew_claim(share: Share, group: WorkerGroup) -> None:
    """Tells the other jobs whether the training holds its workers' resources, or still waits for them."""
    is_placed, workers = group.is_placed(), group.need.in_total()
    share.precedence = Precedence.RUNNING_TRAINING if is_placed else Precedence.TRAINING
    is_blocked = group.has_asked and not is_placed
    share.renew(workers if is_placed else NOTHING, workers, is_starting=False, is_blocked=is_blocked)


@contextmanager
def claiming(group: WorkerGroup) -> Iterator[None]:
    """Keeps a training's claim up to date within this context. On gwm's own Ray, there are no other jobs."""
    if local_ray.is_own or not ray_hooks.OF_POOLS.are_there():
        yield
        return
    shared_state()  # by this actor, the other jobs know that this one is alive
    share, is_over = Share(group.need, Precedence.TRAINING), Event()

    def keep_renewing() -> None:
        while not is_over.is_set():
            with suppress(Exception):  # the training itself reports a cluster that is gone
                renew_claim(share, group)
            is_over.wait(SECONDS_BETWEEN_LOOKS)
        share.leave()  # a slow renewal may have written the claim again, after the training had withdrawn it

    renewer = Thread(target=keep_renewing, name="gwm-claim", daemon=True)
    renewer.start()
    try:
        yield
    finally:
        is_over.set()
        renewer.join(SECONDS_BETWEEN_LOOKS)
        share.leave()
