"""The rule by which jobs divide a cluster. Each job applies it to the same claims, so that none needs to lead.

First, each job in turn gets the workers without which it cannot work, if they still fit. The rest is dealt so that the
shares become equal, and no job gets more than it wants.
"""

import math
from collections.abc import Mapping
from enum import IntEnum
from typing import NamedTuple

Resources = Mapping[str, float]
"""Amounts by Ray's names: `CPU`, `GPU`, `memory` and `object_store_memory`."""

PLAIN_CPU = "CPU outside of GPU machines"
"""The CPUs that a job without GPUs may use. It claims each of its CPUs under this name too."""
SHARED = ("CPU", "GPU", PLAIN_CPU)
"""The resources that tasks and workers reserve."""
TOLERANCE = 1e-6


class Precedence(IntEnum):
    """The order in which jobs get their first workers. Among equals, the oldest job comes first."""

    RUNNING_TRAINING = 0
    TRAINING = 1
    STATED_POOL = 2
    OTHER = 3


class Claim(NamedTuple):
    """What a job tells the others of its CPUs and GPUs."""

    job: str
    """The job's name in messages."""
    precedence: Precedence
    needed: Resources
    """The least with which it can work: all workers of a training, or one worker of a pool and one task."""
    first: Resources
    """What it is to get before any shares are dealt. That leaves out the task, for which jobs can take turns."""
    held: Resources
    wanted: Resources
    is_starting: bool
    """Whether it has workers that may hold their resources, but are not ready, and so are not counted in `held`."""


def fits(amounts: Resources, room: Resources) -> bool:
    """Whether there is room for these amounts of all shared resources."""
    return all(amounts[name] <= room[name] + TOLERANCE for name in SHARED)


def without(room: Resources, *taken: Resources) -> dict[str, float]:
    """Returns what is left of the shared resources, at least nothing."""
    return {name: max(0.0, room[name] - sum(each[name] for each in taken)) for name in SHARED}


def served_first(claims: Mapping[str, Claim], room: Resources) -> dict[str, Resources]:
    """Returns what each job gets before any shares are dealt. A job whose need does not fit is left out.

    The keys of older jobs sort first.
    """
    served: dict[str, Resources] = {}
    for key in sorted(claims, key=lambda key: (claims[key].precedence, key)):
        claim = claims[key]
        if claim.precedence == Precedence.RUNNING_TRAINING or fits(claim.needed, room):
            served[key] = {name: min(claim.first[name], room[name]) for name in SHARED}
            room = without(room, served[key])
    return served


def share_of(
    own_key: str, claims: Mapping[str, Claim], room: Resources, pieces: Resources
) -> dict[str, float]:
    """Returns the most that one job may use, in whole `pieces`, however little it wants itself."""
    served = served_first(claims, room)
    share = dict.fromkeys(SHARED, 0.0)
    for name in SHARED if own_key in served else ():
        piece = pieces[name]
        num_pieces = round(room[name] / piece)
        hands = {key: math.ceil(amounts[name] / piece - TOLERANCE) for key, amounts in served.items()}
        wanted = {key: math.ceil(claims[key].wanted[name] / piece - TOLERANCE) for key in served}
        share[name] = piece * _dealt(num_pieces, hands, wanted | {own_key: num_pieces}, own_key)
    return share


def _dealt(num_pieces: int, hands: Mapping[str, int], wanted: Mapping[str, int], own_key: str) -> int:
    """Deals the pieces that are in no hand yet, each to the smallest hand that wants more; returns one's own hand."""
    turns = sorted((size, key) for key in hands for size in range(hands[key], min(wanted[key], num_pieces)))
    num_left = max(0, num_pieces - sum(hands.values()))
    return hands[own_key] + sum(key == own_key for _, key in turns[:num_left])
