"""Makes the compact detector's labelled images, from a teacher's objects and from a user's boxes."""

import math
from collections.abc import Iterable, Sequence

import numpy as np

from gwm_model.config import MIN_CONFIDENCE
from gwm_model.detector.compact.pieces import LabelledImage
from gwm_model.detector.labels.boxes import BoxedImage, mask_in_box
from gwm_model.detector.objects import Instance
from gwm_model.images import Image, as_pixels
from gwm_model.postprocessing.boxes import Boxes, area, ious, pixels_of, size

MIN_IGNORED_CONFIDENCE = 0.1
"""From this confidence up to the default one, a teacher's object is an ignored region."""
FULL_CONFIDENCE = 0.6
"""A less confident object teaches a lower score, or the detector would become sure of the teacher's mistakes."""
MIN_BORROWED_IOU = 0.6
"""An example's box without a mask takes that of a teacher's object with which it has this IoU."""
SIZE_TOLERANCE = 2.0
"""A teacher's object that is this many times larger or smaller than all example objects is an ignored region."""

SizeRange = tuple[float, float]
"""The smallest and the largest size of objects, as shares of their image's size."""


def boxes_of(instances: Sequence[Instance]) -> Boxes:
    """Returns the boxes of some objects as one array."""
    return np.array([instance.box for instance in instances], float).reshape(-1, 4)


def plausible_sizes(examples: Iterable[BoxedImage]) -> SizeRange:
    """Returns the sizes at which the teacher's objects are believed; all of them without examples."""
    sizes = [size(example.boxes) / math.sqrt(as_pixels(example.image)[..., 0].size) for example in examples]
    if not sizes:
        return 0.0, math.inf
    every = np.concatenate(sizes)
    return float(every.min() / SIZE_TOLERANCE), float(every.max() * SIZE_TOLERANCE)


def split_by_trust(
    found: Sequence[Instance], size_px: Sequence[int], plausible: SizeRange
) -> tuple[list[Instance], list[Instance]]:
    """Divides a teacher's objects in one image into labels and ignored regions."""
    smallest, largest = plausible
    labels = []
    ignored = []
    for instance, relative_size in zip(
        found, size(boxes_of(found)) / math.sqrt(math.prod(size_px)), strict=True
    ):
        if instance.confidence >= MIN_CONFIDENCE and smallest <= relative_size <= largest:
            labels.append(instance)
        else:
            ignored.append(instance)
    return labels, ignored


def pseudo_labelled(image: Image, found: Sequence[Instance], plausible: SizeRange) -> LabelledImage:
    """Labels an image with a teacher's objects, all of the first class."""
    confident, doubtful = split_by_trust(found, image.shape[:2], plausible)
    owners = np.zeros(image.shape[:2], np.uint16)
    for number, instance in enumerate(confident, 1):
        owners[instance.place][instance.mask] = number
    return LabelledImage(
        image=image,
        owners=owners,
        boxes=boxes_of(confident),
        classes=np.zeros(len(confident), int),
        certainties=np.minimum([instance.confidence / FULL_CONFIDENCE for instance in confident], 1.0),
        ignored=boxes_of(doubtful),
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
    found_boxes = boxes_of(found)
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
