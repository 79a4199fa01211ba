"""Draws the held-out images in which the detector and its teacher differ most, for the report."""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from gwm.extras.distill.teacher import LabelledSample
from gwm.media.legend import Colour
from gwm.media.pictures import BOX_COLOUR, draw_boxes, encode_jpeg, picture_size
from gwm_model.detector.metrics import ImageComparison, matched_indices
from gwm_model.detector.objects import Box
from gwm_model.images import Image, resize_image

PICTURE_SIDE_PX = 400
"""About the width at which the report shows a picture. In a larger one, the lines would fade."""
UNMATCHED_COLOUR = (255, 0, 0)


class Difference(NamedTuple):
    """An image with the boxes of the detector and of any teacher, as JPEGs."""

    title: str
    teacher: bytes | None
    detector: bytes


class MarkedBox(NamedTuple):
    """A model's box, and whether the other model finds its object too."""

    box: Box
    is_matched: bool


def marked_boxes(image: ImageComparison, threshold: float) -> tuple[list[MarkedBox], list[MarkedBox]]:
    """Returns the teacher's boxes, and the detector's from a score on. An object that the teacher doubts matches."""
    matches = matched_indices(image)
    kept = {index: found for index, found in enumerate(image.found) if found["score"] >= threshold}
    unmatched = {index for index, true_index in matches.items() if true_index is None}
    matched_labels = {matches.get(index) for index in kept}
    labels = {index: true for index, true in enumerate(image.true) if not true["iscrowd"]}
    return (
        [MarkedBox(Box.from_xywh(*true["bbox"]), index in matched_labels) for index, true in labels.items()],
        [MarkedBox(Box.from_xywh(*found["bbox"]), index not in unmatched) for index, found in kept.items()],
    )


def largest_differences(
    sample: LabelledSample, compared: Mapping[str, ImageComparison], threshold: float
) -> Iterator[Difference]:
    """Yields images of the sample, beginning with the one that has the most unmatched boxes."""
    marked = {name: marked_boxes(image, threshold) for name, image in compared.items()}

    def num_unmatched(name: str) -> int:
        return sum(not box.is_matched for boxes in marked[name] for box in boxes)

    for name in sorted(marked, key=num_unmatched, reverse=True):
        image = sample.image(name)
        of_teacher, of_detector = marked[name]
        if sample.labels is None:  # nothing speaks against a box, and the fullest images come first
            plain = [marked_box._replace(is_matched=True) for marked_box in of_detector]
            yield Difference(sample.titles[name], None, _drawn(image, plain))
        else:
            yield Difference(sample.titles[name], _drawn(image, of_teacher), _drawn(image, of_detector))


def _drawn(image: Image, boxes: Sequence[MarkedBox]) -> bytes:
    colours = [BOX_COLOUR if marked.is_matched else UNMATCHED_COLOUR for marked in boxes]
    return picture_with_boxes(image, [marked.box for marked in boxes], colours)


def picture_with_boxes(image: Image, boxes: Sequence[Box], colours: Sequence[Colour]) -> bytes:
    """Returns a JPEG for the report."""
    height_px, width_px = image.shape[:2]
    picture = resize_image(image, *picture_size(height_px, width_px, PICTURE_SIDE_PX))
    edges = np.array(boxes, float).reshape(-1, 4)
    return encode_jpeg(draw_boxes(picture, edges, (height_px, width_px), colours=colours))
