"""Finds the picture inside bars, padding or a plain frame. Like `images.py`, it needs no torch.

Bars have one colour and end in a straight edge. The plain background of a product does not, unless the product is a
rectangle: so margins on all sides count only if they are even or black, and leave much of the image.
"""

from typing import NamedTuple

import cv2
import numpy as np
from jaxtyping import Bool

from gwm_model.images import Image

TOLERANCE = 10
"""Levels by which compression changes a bar's colour."""
BLACK = 24
FLAT = 0.03
"""The fraction of a bar's line that may have other colours."""
THINNEST, SMALLEST = 0.015, 0.2
"""The least fractions of a side that bars take together, and that they leave."""
SMALLEST_FRAMED = 0.4
"""The least fraction of the area that a frame leaves."""
EDGE_PX = 3
"""Within so many lines, a bar's edge is complete."""
STRAIGHT = 0.5
"""The least fraction of the picture's edge that differs from the bar."""
MOST_TEXT = 0.2
"""The fraction of a black bar that subtitles and logos may cover."""


class Content(NamedTuple):
    """The edges of the picture, as fractions of the image's height and width."""

    top: float = 0.0
    bottom: float = 1.0
    left: float = 0.0
    right: float = 1.0

    def slices(self, height: int, width: int) -> tuple[slice, slice]:
        """Its rows and columns in an array of this size, at least one of each."""
        top, left = min(round(self.top * height), height - 1), min(round(self.left * width), width - 1)
        return (
            slice(top, max(top + 1, round(self.bottom * height))),
            slice(left, max(left + 1, round(self.right * width))),
        )

    def crop(self, image: Image) -> Image:
        """The picture in an image of any size."""
        return np.ascontiguousarray(image[self.slices(*image.shape[:2])])


WHOLE = Content()


def find_content(image: Image) -> Content:
    """The part of an image that is neither bar nor frame; these may be nested."""
    height, width = image.shape[:2]
    top, bottom, left, right = 0, height, 0, width
    while margins := _margins(image[top:bottom, left:right]):
        top, bottom, left, right = (
            top + margins[0],
            bottom - margins[1],
            left + margins[2],
            right - margins[3],
        )
    return Content(top / height, bottom / height, left / width, right / width)


def _margins(image: Image) -> tuple[int, int, int, int] | None:
    """The outermost bars' thickness at the top, bottom, left and right; None if there are none."""
    if min(image.shape[:2]) * SMALLEST <= 2 * EDGE_PX:
        return None
    for line in (image[-1], image[:, -1], image[0], image[:, 0]):
        colour = line[len(line) // 2].astype(np.float64)
        if np.count_nonzero(abs(line - colour) > TOLERANCE) <= FLAT * line.size:
            differs = cv2.inRange(np.ascontiguousarray(image), colour - TOLERANCE, colour + TOLERANCE) == 0
            if margins := _bars(differs, is_black=colour.max() <= BLACK):
                return margins
    return None


def _bars(differs: Bool[np.ndarray, "H W"], *, is_black: bool) -> tuple[int, int, int, int] | None:
    """The margins of one colour, if they are bars or a frame."""
    (top, bottom), (left, right) = (_flat_ends(differs.mean(axis), is_black=is_black) for axis in (1, 0))
    (height, width), margins = differs.shape, (top, bottom, left, right)
    inside = differs[top : height - bottom, left : width - right]
    if not any(margins) or min(inside.shape[0] / height, inside.shape[1] / width) < SMALLEST:
        return None
    near, far = EDGE_PX - 1, -EDGE_PX
    edges = [line.mean() > STRAIGHT for line in (inside[near], inside[far], inside[:, near], inside[:, far])]
    straight = [edge for edge, margin in zip(edges, margins, strict=True) if margin]
    num_corners = inside[np.ix_([near, far], [near, far])].sum()
    is_centred = max(abs(top - bottom), abs(left - right)) <= EDGE_PX
    if top + bottom and left + right:
        is_even = is_centred and min(abs(top - left), abs(top - left * height / width)) <= EDGE_PX
        is_large = inside.size >= SMALLEST_FRAMED * differs.size
        are_bars = (is_even or is_black) and is_large and sum(edges) >= 3 and num_corners >= 2
    elif is_centred:
        are_bars = any(straight) and (is_black or num_corners >= 2)
    else:  # a plain sky or wall has no such edge
        are_bars = all(edges) and num_corners >= 3
    return margins if are_bars else None


def _flat_ends(differing: np.ndarray, *, is_black: bool) -> tuple[int, int]:
    """The numbers of flat lines at both ends, each with the line that blends into the picture."""
    ends = differing, differing[::-1]
    first, last = (int((each > FLAT).argmax()) for each in ends)
    thicker = max(first, last)
    if first + last < THINNEST * len(differing):
        return 0, 0
    if is_black and thicker > EDGE_PX:
        only_text = all(each[:thicker].mean() < MOST_TEXT and each[thicker - 2] < STRAIGHT for each in ends)
        if only_text and all(each[thicker : thicker + EDGE_PX].max() > STRAIGHT for each in ends):
            first = last = thicker
    if min(first, last) and abs(first - last) > EDGE_PX:  # the picture itself may begin in the bars' colour
        first = last = min(first, last)
    return first + bool(first), last + bool(last)
