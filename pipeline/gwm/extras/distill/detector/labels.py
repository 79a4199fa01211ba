"""Makes the compact detector's labelled images, from a teacher's objects and from a user's boxes."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import numpy as np

from gwm_model.config import MIN_CONFIDENCE
from gwm_model.detector.labels.boxes import BoxExample, largest_first, mask_in_box
from gwm_model.detector.labels.image import LabelledImage
from gwm_model.detector.objects import Instance
from gwm_model.images import Image, as_pixels
from gwm_model.postprocessing.boxes import Boxes, ious, pixels_of

BACKGROUND_CONFIDENCE = 0.1
"""A teacher's object with a lower confidence is background."""
IGNORED_CONFIDENCE = 0.15
"""Without examples, an object of this confidence is always an ignored region."""
LOWEST_LABEL_CONFIDENCE = 0.2
"""Without examples, no less confident object is a label."""
MIN_BORROWED_IOU = 0.6
"""An example's box without a mask takes that of a teacher's object with which it has this IoU."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LabelRule:
    """How a teacher's confidences become pseudo-labels."""

    min_confidence: float
    """An object below this confidence is an ignored region, unless it is background."""
    full_confidence: float
    """An object below this confidence teaches a score that is lower in proportion."""


WITH_EXAMPLES = LabelRule(min_confidence=BACKGROUND_CONFIDENCE, full_confidence=0.8)
"""Teachers that have seen true boxes mostly doubt false objects. With their low scores, these are hard negatives."""


def rule_without_examples(confidences: Iterable[float]) -> LabelRule:
    """Returns the rule for a teacher that has learned only from videos, given the confidences of all its objects.

    A teacher that is sure of most objects doubts mainly parts and mistakes. One that is sure of none doubts true ones
    too, so the rule follows the median.
    """
    eligible = [confidence for confidence in confidences if confidence >= LOWEST_LABEL_CONFIDENCE]
    median = round(float(np.median(eligible or [MIN_CONFIDENCE])), 1)
    min_confidence = float(np.clip(median / 2, LOWEST_LABEL_CONFIDENCE, MIN_CONFIDENCE))
    return LabelRule(min_confidence=min_confidence, full_confidence=median)


def boxes_of(instances: Sequence[Instance]) -> Boxes:
    """Returns the boxes of some objects as one array."""
    return np.array([instance.box for instance in instances], float).reshape(-1, 4)


def split_at(found: Sequence[Instance], min_confidence: float) -> tuple[list[Instance], list[Instance]]:
    """Divides a teacher's objects into labels and ignored regions, and drops those that are background."""
    labels = [instance for instance in found if instance.confidence >= min_confidence]
    ignored = [
        instance for instance in found if BACKGROUND_CONFIDENCE <= instance.confidence < min_confidence
    ]
    return labels, ignored


def pseudo_labelled(image: Image, found: Sequence[Instance], rule: LabelRule) -> LabelledImage:
    """Labels an image with a teacher's objects, all of the first class. The more confident ones lie in front."""
    confident, doubtful = split_at(found, rule.min_confidence)
    confident.sort(key=lambda instance: instance.confidence)
    objects = np.zeros(image.shape[:2], np.uint16)
    for number, instance in enumerate(confident, 1):
        objects[instance.place][instance.mask] = number
    return LabelledImage(
        image=image,
        objects=objects,
        boxes=boxes_of(confident),
        classes=np.zeros(len(confident), int),
        certainties=np.minimum([instance.confidence / rule.full_confidence for instance in confident], 1.0),
        ignored=boxes_of(doubtful),
    )


def labelled_example(example: BoxExample, found: Sequence[Instance], names: Sequence[str]) -> LabelledImage:
    """Labels an example with its boxes. Each has its given mask, or the teacher's, or else an ellipse.

    Args:
        example: the image and its boxes.
        found: the teacher's objects in that image.
        names: the detector's classes; none if it has only one.
    """
    image = as_pixels(example.image)
    size_px = image.shape[0], image.shape[1]
    boxes = example.boxes.astype(float)
    found_boxes = boxes_of(found)
    objects = np.zeros(size_px, np.uint16)
    for index in largest_first(boxes):
        (overlaps,) = ious(boxes[index, None], found_boxes)
        if example.masks[index] is None and overlaps.max(initial=0) >= MIN_BORROWED_IOU:
            match = found[overlaps.argmax()]
            objects[match.place][match.mask] = index + 1
        else:
            place = pixels_of(boxes[index] / (size_px[::-1] * 2), size_px)
            objects[place][mask_in_box(place, size_px, example.masks[index], None)] = index + 1
    classes = [names.index(name) for name in example.categories] if names else [0] * len(boxes)
    return LabelledImage(
        image=image,
        objects=objects,
        boxes=boxes,
        classes=np.array(classes, int),
        certainties=np.ones(len(boxes)),
        ignored=example.ignored.astype(float),
    )
