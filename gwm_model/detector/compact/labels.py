"""Makes the compact detector's labelled images, from a teacher's objects and from a user's boxes."""

from collections.abc import Sequence

import numpy as np

from gwm_model.config import MIN_CONFIDENCE
from gwm_model.detector.compact.pieces import LabelledImage
from gwm_model.detector.labels.boxes import BoxedImage, mask_in_box
from gwm_model.detector.objects import Instance
from gwm_model.images import Image, as_pixels
from gwm_model.postprocessing.boxes import Boxes, area, ious, pixels_of

MIN_IGNORED_CONFIDENCE = 0.1
"""From this confidence up to the default one, a teacher's object is an ignored region."""
FULL_CONFIDENCE = 0.6
"""A less confident object teaches a lower score, or the detector would become sure of the teacher's mistakes."""
MIN_BORROWED_IOU = 0.6
"""An example's box without a mask takes that of a teacher's object with which it has this IoU."""


def _boxes_of(instances: Sequence[Instance]) -> Boxes:
    return np.array([instance.box for instance in instances], float).reshape(-1, 4)


def pseudo_labelled(image: Image, found: Sequence[Instance]) -> LabelledImage:
    """Labels an image with a teacher's objects, all of the first class."""
    confident = [instance for instance in found if instance.confidence >= MIN_CONFIDENCE]
    doubtful = [instance for instance in found if instance.confidence < MIN_CONFIDENCE]
    owners = np.zeros(image.shape[:2], np.uint16)
    for number, instance in enumerate(confident, 1):
        owners[instance.place][instance.mask] = number
    return LabelledImage(
        image=image,
        owners=owners,
        boxes=_boxes_of(confident),
        classes=np.zeros(len(confident), int),
        certainties=np.minimum([instance.confidence / FULL_CONFIDENCE for instance in confident], 1.0),
        ignored=_boxes_of(doubtful),
    )


def labelled_example(example: BoxedImage, found: Sequence[Instance], names: Sequence[str]) -> LabelledImage:
    """Labels an example with its boxes. Each has its given mask, or the teacher's, or else an ellipse.

    Args:
        example: the image and its boxes.
        found: the teacher's objects in that image.
        names: the detector's classes; none if it has only one.
    """
    image = as_pixels(example.image)
    size_px = image.shape[0], image.shape[1]
    boxes = example.boxes.astype(float)
    found_boxes = _boxes_of(found)
    owners = np.zeros(size_px, np.uint16)
    for index in np.argsort(-area(boxes), kind="stable"):  # small objects lie in front
        (overlaps,) = ious(boxes[index, None], found_boxes)
        if example.masks[index] is None and overlaps.max(initial=0) >= MIN_BORROWED_IOU:
            match = found[overlaps.argmax()]
            owners[match.place][match.mask] = index + 1
        else:
            place = pixels_of(boxes[index] / (size_px[::-1] * 2), size_px)
            owners[place][mask_in_box(place, size_px, example.masks[index], None)] = index + 1
    classes = [names.index(name) for name in example.categories] if names else [0] * len(boxes)
    return LabelledImage(
        image=image,
        owners=owners,
        boxes=boxes,
        classes=np.array(classes, int),
        certainties=np.ones(len(boxes)),
        ignored=example.ignored.astype(float),
    )
