"""Labelled images for the compact detector, and their division into pieces that are quick to read in training."""

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import product

import cv2
import numpy as np
from jaxtyping import Bool, Float, Int, UInt16

from gwm_model.detector.compact.scale import LEVEL_FACTOR, Pyramid, longer_sides, resize_smoothly, zoom_of
from gwm_model.images import Image, scaled_size
from gwm_model.postprocessing.boxes import area, centre, intersections

UNKNOWN_CLASS = -1
PIECE_PX = 1024
"""The longest side of a piece."""
OVERLAP_PX = 256
SPARE_RESOLUTION = 1.25
"""A piece keeps this many times the resolution of its level, for the crops that enlarge it."""
MIN_OBJECT_PX = 4
"""On a coarse level, a smaller object is background."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LabelledImage:
    """An image with its objects, all in its own pixels. Boxes may reach beyond it."""

    image: Image
    owners: UInt16[np.ndarray, "H W"]
    """The index of the object at each pixel plus one, or 0 for background."""
    boxes: Float[np.ndarray, "N 4"]
    classes: Int[np.ndarray, " N"]
    """The index of each object's class, or UNKNOWN_CLASS."""
    certainties: Float[np.ndarray, " N"]
    """The factor of each object's target score: 1 for a user's box, and less where the teacher is unsure."""
    ignored: Float[np.ndarray, "M 4"]
    """Regions that are neither objects nor background."""

    @staticmethod
    def empty(image: Image) -> "LabelledImage":
        """Returns an image without objects."""
        owners = np.zeros(image.shape[:2], np.uint16)
        no_boxes = np.zeros((0, 4))
        return LabelledImage(
            image=image,
            owners=owners,
            boxes=no_boxes,
            classes=np.zeros(0, int),
            certainties=np.zeros(0),
            ignored=no_boxes,
        )

    @property
    def size_px(self) -> tuple[int, int]:
        """The image's height and width."""
        return self.image.shape[0], self.image.shape[1]

    def only(self, is_kept: Bool[np.ndarray, " N"]) -> "LabelledImage":
        """Returns the image with some of its objects. The others become background."""
        numbers = np.concatenate([[0], is_kept.cumsum() * is_kept]).astype(np.uint16)
        return replace(
            self,
            owners=numbers[self.owners],
            boxes=self.boxes[is_kept],
            classes=self.classes[is_kept],
            certainties=self.certainties[is_kept],
        )

    def resized(self, height_px: int, width_px: int) -> "LabelledImage":
        """Returns the image and its labels at another size."""
        factors = np.tile(np.divide((width_px, height_px), self.size_px[::-1]), 2)
        return replace(
            self,
            image=resize_smoothly(self.image, height_px, width_px),
            owners=cv2.resize(self.owners, (width_px, height_px), interpolation=cv2.INTER_NEAREST_EXACT),
            boxes=self.boxes * factors,
            ignored=self.ignored * factors,
        )

    def cut(self, rows: slice, columns: slice) -> "LabelledImage":
        """Returns a part of the image, with the labels that reach into it."""
        window = np.array([[columns.start, rows.start, columns.stop, rows.stop]], float)
        origin = np.tile(window[0, :2], 2)
        part = replace(
            self,
            image=self.image[rows, columns],
            owners=self.owners[rows, columns],
            boxes=self.boxes - origin,
            ignored=self.ignored[intersections(window, self.ignored)[0] > 0] - origin,
        )
        return part.only(intersections(window, self.boxes)[0] > 0)


@dataclass(frozen=True, slots=True, kw_only=True)
class Piece:
    """A part of one level of a labelled image's pyramid."""

    labelled: LabelledImage
    zoom: float
    """The factor from its pixels to those that the network sees."""
    is_target: Bool[np.ndarray, " N"]
    """Whether crops are aimed at each object, because its centre is in this piece and its size suits this level."""


def pieces_of(labelled: LabelledImage, pyramid: Pyramid) -> Iterator[Piece]:
    """Yields the overlapping pieces of all levels of an image."""
    for level in range(pyramid.num_levels):
        level_zoom = zoom_of(labelled.size_px, pyramid.side_px) / LEVEL_FACTOR**level
        stored_zoom = min(1.0, SPARE_RESOLUTION * level_zoom)
        lengths_px = longer_sides(labelled.boxes) * level_zoom
        is_kept = area(labelled.boxes) > 0
        if level > 0:
            is_kept &= lengths_px >= MIN_OBJECT_PX
        if level < pyramid.num_levels - 1:
            is_kept &= lengths_px <= pyramid.longest_px
        stored = labelled.resized(*scaled_size(labelled.size_px, stored_zoom, 1)).only(is_kept)
        zoom = level_zoom / stored_zoom
        for rows, columns in product(*map(_spans, stored.size_px)):
            part = stored.cut(rows, columns)
            centres = centre(part.boxes)
            is_inside = ((centres >= 0) & (centres < part.size_px[::-1])).all(1)
            suits_level = longer_sides(part.boxes) * zoom >= pyramid.shortest_px(level)
            yield Piece(labelled=part, zoom=zoom, is_target=is_inside & suits_level)


def _spans(length_px: int) -> list[slice]:
    """Covers one side of an image with as few overlapping spans of equal length as possible."""
    count = max(1, math.ceil((length_px - OVERLAP_PX) / (PIECE_PX - OVERLAP_PX)))
    span_px = math.ceil((length_px + (count - 1) * OVERLAP_PX) / count)
    return [slice(start, start + span_px) for start in np.linspace(0, length_px - span_px, count, dtype=int)]
