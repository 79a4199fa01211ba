"""Checks a detector without labels: it should find what moves, and little that never does."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from gwm.extras.distill.detector.labels import boxes_of
from gwm.extras.distill.detector.motion.labels import CORRECTION
from gwm.extras.distill.detector.motion.scene import FrameMotion
from gwm_model.detector.objects import Instance
from gwm_model.postprocessing.boxes import area, intersections, ious, size

MIN_IOU = 0.3
"""A mover includes shadows and lacks what has the background's colour, so a loose match counts."""
MIN_GROUP_COVER = 0.3
"""A mover that is a group of objects is found if its members cover this share of its box."""


class MotionCounts(NamedTuple):
    """What a detector has found in some frames, compared with their motion."""

    movers: int = 0
    found_movers: int = 0
    objects: int = 0
    still_objects: int = 0


def compare_with_motion(
    found: Sequence[Instance], motion: FrameMotion, min_size: float = 0.0
) -> MotionCounts:
    """Counts the things that pass by in one frame and are found, and the found objects that rest or never move.

    Movers below `min_size` are specks, and do not count.
    """
    movers = boxes_of([mover.instance for mover in motion.movers if mover.passes_by])
    movers = movers[size(movers) >= min_size]
    boxes = boxes_of(found)
    shared = intersections(movers, boxes)
    is_still = np.array([motion.never_moves(each.box) or motion.rests(each) for each in found], bool)
    is_matched = (ious(movers, boxes) > MIN_IOU).any(1)
    is_group = (shared * (shared > CORRECTION.inside_share * area(boxes))).sum(1) > MIN_GROUP_COVER * area(
        movers
    )
    is_part = (shared[:, ~is_still] > CORRECTION.inside_share * area(movers)[:, None]).any(1)
    is_found = is_matched | is_group | is_part
    return MotionCounts(len(movers), int(is_found.sum()), len(found), int(is_still.sum()))
