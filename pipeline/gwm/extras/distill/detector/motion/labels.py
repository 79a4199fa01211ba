"""Corrects a teacher's objects in one frame by what moves there, and by what never does."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from gwm.extras.distill.detector.labels import IGNORED_CONFIDENCE, boxes_of, split_at
from gwm.extras.distill.detector.motion.scene import FrameMotion, Mover
from gwm_model.config import MIN_CONFIDENCE
from gwm_model.detector.objects import Box, Instance
from gwm_model.postprocessing.boxes import Boxes, area, intersections, ious, size


@dataclass(frozen=True, slots=True, kw_only=True)
class CorrectionSettings:
    """The tuned values of the correction."""

    sure_confidence: float = 0.6
    """A mover of this confidence counts as much as an object of which the teacher is sure."""
    matching_iou: float = 0.5
    inside_share: float = 0.6
    """One box lies in another that holds this share of it."""
    tiny_px: float = 12.0
    """A label in a smaller mover is no object beside its shadow, but a box that is a few pixels too small."""
    small_quantile: float = 0.25
    speck_share: float = 0.6
    """A mover is a speck below this share of the size that a video's confirmed objects have at that quantile."""
    min_confirmed: int = 3
    """Fewer confirmed objects say nothing about the usual size."""


CORRECTION = CorrectionSettings()


class Correction(NamedTuple):
    """The corrected objects of a frame, and what motion has changed."""

    objects: Sequence[Instance]
    added: Sequence[Instance]
    removed: Sequence[Instance]
    """The teacher's objects that are now background or ignored."""
    confirmed: Sequence[Instance] = ()
    """The teacher's objects that move."""


def corrected(of_teacher: Sequence[Instance], motion: FrameMotion, *, is_short_clip: bool) -> Correction:
    """Confirms the teacher's objects that move, removes those that do not, and adds the movers that it has missed.

    Whatever rests in a short clip may be an object, and is ignored. In a long video it becomes background, if it never
    moves or if the teacher doubts it.
    """
    confirmed, unconfirmed, unmatched = _match(of_teacher, motion.movers)
    standing: list[Instance] = []
    resting: list[Instance] = []
    removed: list[Instance] = []
    for instance in unconfirmed:
        never_moves = motion.never_moves(instance.box)
        if not never_moves and not motion.rests(instance):
            standing.append(instance)
            continue
        removed.append(instance)
        if is_short_clip or (instance.confidence >= MIN_CONFIDENCE and not never_moves):
            resting.append(instance)
    passing = [mover.instance for mover in unmatched if mover.passes_by]
    standing = [instance for instance in standing if not _lies_in_tiny(instance, passing)]
    added = [
        replace(mover, confidence=_as_label(mover))
        for mover in passing
        if not _is_explained(mover, [*confirmed, *standing])
    ]
    surrounded = _confirmed_by_larger(standing, passing)
    standing = [surrounded.get(instance, instance) for instance in standing]
    objects = [*confirmed, *standing, *map(_ignored, resting), *added]
    return Correction(objects, added, removed, [*confirmed, *surrounded.values()])


def speck_size(objects: Boxes) -> float:
    """Returns the size below which a mover is dust or noise, beside the objects of its video."""
    if len(objects) < CORRECTION.min_confirmed:
        return 0.0
    return CORRECTION.speck_share * float(np.quantile(size(objects), CORRECTION.small_quantile))


def without_specks(of_video: Sequence[Correction]) -> list[Correction]:
    """Takes back the added movers that are far smaller than the confirmed objects in all frames of a video."""
    min_size = speck_size(boxes_of([each for frame in of_video for each in frame.confirmed]))
    cleaned = []
    for frame in of_video:
        specks = [each for each in frame.added if size(np.array(each.box)) < min_size]
        objects = [each for each in frame.objects if each not in specks]
        added = [each for each in frame.added if each not in specks]
        cleaned.append(frame._replace(objects=objects, added=added))
    return cleaned


def relabelled(of_teacher: Sequence[Instance], of_co_teacher: Sequence[Instance]) -> Correction:
    """Lets a calibrated network that has learned from corrected frames take the place of motion, in a still image.

    What only the teacher is confident of, and what the co-teacher doubts, is ignored. So is what the co-teacher finds
    where the teacher sees nothing: it may be a look-alike in the scenery, and would be taught in every still.
    """
    confident, doubtful = split_at(of_co_teacher, MIN_CONFIDENCE)
    confirmed, unconfirmed, unmatched = _match(
        of_teacher, [Mover(each, passes_by=True) for each in confident]
    )
    teachers_boxes = boxes_of(of_teacher)
    added = []
    for instance, _ in unmatched:
        if intersections(boxes_of([instance]), teachers_boxes).any():
            added.append(replace(instance, confidence=_as_label(instance)))
        else:
            doubtful.append(instance)
    removed, _ = split_at(unconfirmed, MIN_CONFIDENCE)
    return Correction([*confirmed, *added, *map(_ignored, [*removed, *doubtful])], added, removed)


def _ignored(instance: Instance) -> Instance:
    return replace(instance, confidence=IGNORED_CONFIDENCE)


def _as_label(instance: Instance) -> float:
    """Returns a mover's confidence on the teacher's scale."""
    return min(1.0, instance.confidence / CORRECTION.sure_confidence)


def _match(
    of_teacher: Sequence[Instance], movers: Sequence[Mover]
) -> tuple[list[Instance], list[Instance], list[Mover]]:
    """Returns the teacher's objects that a mover confirms, its other objects, and the other movers."""
    confirmed = []
    unconfirmed = []
    unmatched = [*movers]
    for instance in sorted(of_teacher, key=lambda instance: -instance.confidence):
        (overlaps,) = ious(boxes_of([instance]), boxes_of([mover.instance for mover in unmatched]))
        if overlaps.max(initial=0) > CORRECTION.matching_iou:
            confirmed.append(_joined(instance, unmatched.pop(overlaps.argmax())))
        else:
            unconfirmed.append(instance)
    return confirmed, unconfirmed, unmatched


def _joined(instance: Instance, mover: Mover) -> Instance:
    """Returns the teacher's mask with the mean of both boxes. A mover that passes by raises its confidence."""
    if not mover.passes_by:
        return instance
    box = np.average(
        boxes_of([instance, mover.instance]), 0, [instance.confidence, mover.instance.confidence]
    )
    confidence = min(1.0, instance.confidence + _as_label(mover.instance))
    return replace(instance, confidence=confidence, extent=Box(*box.tolist()))


def _lie_in(boxes: Boxes, others: Boxes) -> np.ndarray:
    """Returns for each pair whether the first box lies in the second."""
    return np.asarray(intersections(boxes, others) > CORRECTION.inside_share * area(boxes)[:, None])


def _lies_in_tiny(label: Instance, movers: Sequence[Instance]) -> bool:
    """Whether a label lies in a tiny mover, which outlines the object better than a teacher does."""
    boxes = boxes_of(movers)
    return bool(_lie_in(boxes_of([label]), boxes[size(boxes) < CORRECTION.tiny_px]).any())


def _is_explained(mover: Instance, objects: Sequence[Instance]) -> bool:
    """Whether a mover is a part of one of the teacher's labels, or holds some, as with a shadow or in a group."""
    labels = boxes_of([instance for instance in objects if instance.confidence >= MIN_CONFIDENCE])
    box = boxes_of([mover])
    return bool(_lie_in(box, labels).any() or _lie_in(labels, box).any())


def _confirmed_by_larger(objects: Sequence[Instance], movers: Sequence[Instance]) -> dict[Instance, Instance]:
    """Maps each label that lies alone in a mover to a more confident copy. The rest may be its shadow."""
    labels = [instance for instance in objects if instance.confidence >= MIN_CONFIDENCE]
    confirmed = {}
    for mover, is_member in zip(movers, _lie_in(boxes_of(labels), boxes_of(movers)).T, strict=True):
        if is_member.sum() == 1:
            label = labels[is_member.argmax()]
            confirmed[label] = replace(label, confidence=min(1.0, label.confidence + _as_label(mover)))
    return confirmed
