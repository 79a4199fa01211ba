"""Asks a cluster's autoscaler for more machines, while a job lacks workers or CPUs.

The request consists of placement groups that exclude every present machine, so they take nothing from anybody.
`request_resources` would not do: the autoscaler starts no machine for a request that it cannot meet in full.
"""

import math
from collections import deque
from collections.abc import Mapping
from statistics import median_low

import ray
from ray.util.placement_group import PlacementGroup, placement_group, remove_placement_group

LOOKS_WATCHED = 5
"""Machines are asked for if most of so many latest looks have found a lack."""
MOST_AT_ONCE = 256
"""The most workers or CPUs that are asked for at a time."""
NODE_LABEL = "ray.io/node-id"
"""The label in which each machine has its ID."""


class MachineRequest:
    """A request for machines with room for some more of one kind of thing, such as a worker or a CPU."""

    def __init__(self, each: Mapping[str, float], labels: Mapping[str, str]) -> None:
        """`each` has the resources of one such thing, and `labels` selects the machines that the job may use."""
        self._each, self._labels = dict(each), labels
        self._lacks = deque([0] * LOOKS_WATCHED, maxlen=LOOKS_WATCHED)
        self._groups: list[PlacementGroup] = []
        self._excluded: set[str] = set()

    def note_lack(self, count: int) -> None:
        """Notes how many are lacking now. A lasting lack makes the request; its end or a new machine withdraws it."""
        self._lacks.append(min(count, MOST_AT_ONCE))
        lasting = median_low(self._lacks)
        if not lasting:
            self.withdraw()
            return
        present = {node["NodeID"] for node in ray.nodes() if node["Alive"]}  # type: ignore[no-untyped-call]
        if not self._groups:
            self._ask(lasting, present)
        elif present - self._excluded:
            self.withdraw()
            self._lacks.extend([0] * LOOKS_WATCHED)  # the new machine may be enough

    def withdraw(self) -> None:
        """Ends the request, and frees what it may hold on a new machine."""
        while self._groups:
            remove_placement_group(self._groups.pop())

    def _ask(self, count: int, present: set[str]) -> None:
        """Asks for a half, a quarter and so on. A group is met whole or not at all; the smallest reach any limit."""
        self._excluded = present
        selector = {**self._labels, NODE_LABEL: f"!in({','.join(present)})"}
        while count:
            size = math.ceil(count / 2)
            self._groups.append(placement_group([self._each] * size, bundle_label_selector=[selector] * size))
            count -= size
