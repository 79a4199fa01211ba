"""Divides a labelled image into pieces of its pyramid, which are quick to read in the compact detector's training."""

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import product

import cv2
import numpy as np
from jaxtyping import Bool

from gwm.extras.distill.detector.scale import LEVEL_FACTOR, Pyramid, longer_sides, resize_smoothly, zoom_of
from gwm_model.detector.labels.image import LabelledImage
from gwm_model.images import scaled_size
from gwm_model.postprocessing.boxes import area, centre, intersections

PIECE_PX = 1024
"""The longest side of a piece."""
OVERLAP_PX = 256
SPARE_RESOLUTION = 1.25
"""A piece keeps this many times the resolution of its level, for the crops that enlarge it."""
MIN_OBJECT_PX = 4
"""On a coarse level, a smaller object is background."""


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
        stored = resized(labelled, *scaled_size(labelled.size_px, stored_zoom, 1)).only(is_kept)
        zoom = level_zoom / stored_zoom
        for rows, columns in product(*map(_spans, stored.size_px)):
            part = _cut(stored, rows, columns)
            centres = centre(part.boxes)
            is_inside = ((centres >= 0) & (centres < part.size_px[::-1])).all(1)
            suits_level = longer_sides(part.boxes) * zoom >= pyramid.shortest_px(level)
            yield Piece(labelled=part, zoom=zoom, is_target=is_inside & suits_level)


def resized(labelled: LabelledImage, height_px: int, width_px: int) -> LabelledImage:
    """Returns an image and its labels at another size, with the filter that the detector's inference uses."""
    factors = np.tile(np.divide((width_px, height_px), labelled.size_px[::-1]), 2)
    return replace(
        labelled,
        image=resize_smoothly(labelled.image, height_px, width_px),
        objects=cv2.resize(labelled.objects, (width_px, height_px), interpolation=cv2.INTER_NEAREST_EXACT),
        boxes=labelled.boxes * factors,
        ignored=labelled.ignored * factors,
    )


def _cut(labelled: LabelledImage, rows: slice, columns: slice) -> LabelledImage:
    """Returns a part of an image, with the labels that reach into it."""
    window = np.array([[columns.start, rows.start, columns.stop, rows.stop]], float)
    origin = np.tile(window[0, :2], 2)
    part = replace(
        labelled,
        image=labelled.image[rows, columns],
        objects=labelled.objects[rows, columns],
        boxes=labelled.boxes - origin,
        ignored=labelled.ignored[intersections(window, labelled.ignored)[0] > 0] - origin,
    )
    return part.only(intersections(window, labelled.boxes)[0] > 0)


def _spans(length_px: int) -> list[slice]:
    """Covers one side of an image with as few overlapping spans of equal length as possible."""
    count = max(1, math.ceil((length_px - OVERLAP_PX) / (PIECE_PX - OVERLAP_PX)))
    span_px = math.ceil((length_px + (count - 1) * OVERLAP_PX) / count)
    return [slice(start, start + span_px) for start in np.linspace(0, length_px - span_px, count, dtype=int)]
