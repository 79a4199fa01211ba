"""Joins the objects of the teacher and the co-teacher by weighted box fusion (Solovyev et al., 2021).

The co-teacher is a compact network that was trained on the examples alone. It is often the weaker of the two, but it
makes other mistakes than a head on DINOv2, and its boxes of small objects are more exact.
"""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from gwm.extras.distill.detector.labels import boxes_of
from gwm_model.detector.objects import Box, Instance
from gwm_model.postprocessing.boxes import ious

TEACHER_WEIGHT = 2 / 3
CO_TEACHER_WEIGHT = 1 - TEACHER_WEIGHT
"""The weights of the two models in the confidence of a fused object."""
MIN_FUSED_IOU = 0.5
"""Two boxes with a higher IoU show the same object."""


def fuse_objects(of_teacher: Sequence[Instance], of_co_teacher: Sequence[Instance]) -> list[Instance]:
    """Returns the objects of one image with the weighted mean of their two confidences, a missing one being 0."""
    fused = _weighted(of_teacher, TEACHER_WEIGHT)
    others = _weighted(of_co_teacher, CO_TEACHER_WEIGHT)
    other_boxes = boxes_of(others)
    other_confidences = np.array([other.confidence for other in others])
    is_free = np.ones(len(others), bool)
    for index, instance in enumerate(fused):
        (overlaps,) = ious(boxes_of([instance]), other_boxes)
        supports = np.where(is_free & (overlaps > MIN_FUSED_IOU), overlaps * other_confidences, 0)
        if supports.any():
            match = int(supports.argmax())
            is_free[match] = False
            fused[index] = _joined(instance, others[match])
    return fused + [others[index] for index in np.flatnonzero(is_free)]


def _weighted(instances: Sequence[Instance], weight: float) -> list[Instance]:
    best_first = sorted(instances, key=lambda instance: -instance.confidence)
    return [replace(instance, confidence=weight * instance.confidence) for instance in best_first]


def _joined(instance: Instance, other: Instance) -> Instance:
    """Returns the first object's mask, with the sum of the confidences and the mean of the boxes."""
    confidences = instance.confidence, other.confidence
    box = np.average(boxes_of([instance, other]), 0, confidences)
    # The box is not rounded, because half a pixel matters for small objects.
    return replace(instance, confidence=sum(confidences), extent=Box(*box.tolist()))
