"""Finds the frames at which a track's class changes for good, and tells them from a detector's mistakes.

Linking disregards classes. A change of class then ends no track in these cases:

- The object keeps the size of its box and its colours, and so is only misnamed, for however long.
- The new class leads the former one by no more than a flicker, or than `tracks.min_length_s`.
- The former class is back within `tracks.max_hidden_s`.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from gwm.extras.recordings.algorithms.tracks.window import LinkSettings

FLICKER_S = 0.5
"""A new class must lead the former one by more frames than this time has."""
FLICKER_FRAMES = 2.5
"""At a low frame rate, it must lead by more than this many frames."""
MAX_LOG_SIDE_CHANGE = 0.25
"""From one detection to the next, the logarithm of a box's width or height changes by no more on the same object."""
MIN_APPEARANCE_SIMILARITY = 0.96
"""Nor does the cosine similarity of its appearance descriptors fall below this."""


class ClassRun(NamedTuple):
    """Consecutive detections of one track that have the same class."""

    name: str
    first_frame: int
    num_frames: int
    confidence: float
    """The sum of the detections' confidences."""
    is_new_object: bool = False
    """Whether its first detection looks unlike the one before it. Only then may a track end there."""


def look_unlike(before: np.void, after: np.void) -> bool:
    """Whether two consecutive DETECTIONs of a track differ in their box or appearance, as two objects would."""
    sides = [(each["box"][2:] - each["box"][:2]).clip(1) for each in (before, after)]
    if abs(np.log(sides[1] / sides[0])).max() > MAX_LOG_SIDE_CHANGE:
        return True
    first, second = (each["appearance"].astype(float) for each in (before, after))
    return bool(first @ second < MIN_APPEARANCE_SIMILARITY * np.linalg.norm(first) * np.linalg.norm(second))


class _Stretch(NamedTuple):
    """The runs from the index `start` on, until the next stretch, which are all taken for one class."""

    name: str
    start: int


def split_at_class_changes(runs: Sequence[ClassRun], settings: LinkSettings) -> list[Sequence[ClassRun]]:
    """Divides a track's runs into those of separate objects. With `num_objects`, no track may be added."""
    if settings.num_objects:
        return [runs]
    change_cost = max(FLICKER_FRAMES, max(FLICKER_S, settings.min_length_s) / settings.step_s)
    kept: list[_Stretch] = []
    for stretch in _cheapest_stretches(runs, change_cost):
        if len(kept) >= 2 and kept[-2].name == stretch.name:
            frames_away = runs[stretch.start].first_frame - runs[kept[-1].start].first_frame
            if frames_away * settings.step_s <= settings.max_hidden_s:
                kept.pop()  # the former class is back, so the change was not for good
                continue
        kept.append(stretch)
    starts = [stretch.start for stretch in kept]
    return [runs[start:stop] for start, stop in zip(starts, [*starts[1:], len(runs)], strict=True)]


def _cheapest_stretches(runs: Sequence[ClassRun], change_cost: float) -> list[_Stretch]:
    """Smooths the classes by Viterbi's algorithm. A frame of another class costs 1, and a change `change_cost`.

    The class can change only where the object does.
    """
    costs = dict.fromkeys((run.name for run in runs), 0.0)
    starts = dict.fromkeys(costs, 0)
    best_before = []  # for each run, the last stretch of the cheapest path that ends before it
    for index, run in enumerate(runs):
        best = min(costs, key=costs.__getitem__)
        best_before.append(_Stretch(best, starts[best]))
        cost_after_change = costs[best] + change_cost
        for name in costs:
            if run.is_new_object and cost_after_change < costs[name]:
                costs[name] = cost_after_change
                starts[name] = index
            if name != run.name:
                costs[name] += run.num_frames
    best = min(costs, key=costs.__getitem__)
    stretches = [_Stretch(best, starts[best])]
    while stretches[-1].start:
        stretches.append(best_before[stretches[-1].start])
    return stretches[::-1]


def majority_class(runs: Sequence[ClassRun]) -> str:
    """Returns the class of most frames. In a tie, the more confident frames win."""
    votes: dict[str, tuple[int, float]] = {}
    for run in runs:
        num_frames, confidence = votes.get(run.name, (0, 0.0))
        votes[run.name] = num_frames + run.num_frames, confidence + run.confidence
    return max(votes, key=votes.__getitem__)
