"""Finds the frames at which a track's class changes for good, and tells them from a detector's flicker."""

from collections.abc import Sequence
from typing import NamedTuple

from gwm_model.extras.tracks.window import LinkSettings

FLICKER_S = 0.5
"""A new class must lead the former one by more frames than this time has."""
FLICKER_FRAMES = 2.5
"""At a low frame rate, it must lead by more than this many frames."""


class ClassRun(NamedTuple):
    """Consecutive detections of one track that have the same class."""

    name: str
    first_frame: int
    num_frames: int
    confidence: float
    """The sum of the detections' confidences."""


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
    """Smooths the classes by Viterbi's algorithm. A frame of another class costs 1, and a change `change_cost`."""
    costs = dict.fromkeys((run.name for run in runs), 0.0)
    starts = dict.fromkeys(costs, 0)
    best_before = []  # for each run, the last stretch of the cheapest path that ends before it
    for index, run in enumerate(runs):
        best = min(costs, key=costs.__getitem__)
        best_before.append(_Stretch(best, starts[best]))
        cost_after_change = costs[best] + change_cost
        for name in costs:
            if cost_after_change < costs[name]:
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
