"""Finds an image's content inside letterboxing, padding, a plain frame or a vignette, without importing torch.

Bars have one colour and end in a straight edge. The plain background of a product does not, unless the product is a
rectangle: so margins on all sides count only if they are even or black, and leave much of the image. A vignette is the
black around round content that reaches from edge to edge, as in an endoscope or a fisheye lens. Neither counts if it
surrounds no picture but a plain thing, such as a box or a coin.
"""

from typing import NamedTuple, TypeVar

import cv2
import numpy as np
import numpy.typing as npt
from jaxtyping import Bool

from gwm_model.images import Image

Value = TypeVar("Value", bound=np.generic)

TOLERANCE = 10
"""How far compression may change the colour of a letterbox bar, in 8-bit levels."""
BLACK = 24
FLAT = 0.03
"""The fraction of pixels in one row or column of a letterbox bar that may differ from the bar's colour."""
THINNEST, SMALLEST = 0.015, 0.2
"""The smallest fraction of an image's side that two bars cover together, and the smallest that they leave."""
SMALLEST_FRAMED = 0.4
"""The smallest fraction of the image's area that a plain frame must leave as content."""
EDGE_PX = 3
"""The most rows or columns over which a letterbox bar may blend into the content."""
STRAIGHT = 0.5
"""The smallest fraction of the content's edge that must differ from the bar's colour, to count as a straight edge."""
MOST_TEXT = 0.2
"""The fraction of a black bar that subtitles and logos may cover."""
LEAST_SPAN, MOST_OFFSET = 0.9, 0.05
"""Inside a vignette, the content's least span and its largest offset from the centre, as fractions of the image."""
LEAST_LIT, BOX_FRACTIONS = 0.85, (0.72, 0.98)
"""Least non-black fraction of a round content's convex hull, and the hull's range of box coverage (ellipse: 0.79)."""
RIM = 0.03
"""The outer fraction of a vignette's radius, in which the content fades to black."""
JUDGED_SIDE_PX, JUDGED_MARGIN_PX = 136, 4
"""Whether content is plain is judged on a square of this side, without a margin in which it blends into the bars."""
SHADING, LEAST_PLAIN = 24, 0.7
"""A plain thing's colour varies by at most so many levels, on at least this fraction of it."""
SPECK_PX = 6
"""A mark of another colour with fewer pixels may come from compression."""
THICKEST_STROKE_PX, LEAST_STROKE_LENGTH = 8, 2
"""Print on a plain thing has strokes that are at most so thick in that square, and this many times as long."""
LEAST_LABEL_FILL = 0.9
"""The fraction of its box that a label on a plain thing fills."""


class Content(NamedTuple):
    """The box of an image's content inside any letterboxing, as fractions of the image's height and width."""

    top: float = 0.0
    bottom: float = 1.0
    left: float = 0.0
    right: float = 1.0
    outline: tuple[tuple[float, float], ...] = ()
    """The corners (x, y) of the convex polygon that a vignette surrounds, as fractions of the content's box."""

    @property
    def window(self) -> tuple[float, float, float, float]:
        """The box's left, top, right and bottom edge."""
        return self.left, self.top, self.right, self.bottom

    def crop(self, image: npt.NDArray[Value]) -> npt.NDArray[Value]:
        """Crops an array [H, W, ...] of any size to the content, and fills a vignette with reflected content."""
        height, width = image.shape[:2]
        top, left = min(round(self.top * height), height - 1), min(round(self.left * width), width - 1)
        bottom, right = max(top + 1, round(self.bottom * height)), max(left + 1, round(self.right * width))
        box = np.ascontiguousarray(image[top:bottom, left:right])
        return box[*_mirrored(self.is_picture(*box.shape[:2]))] if self.outline else box

    def crop_maps(self, maps: npt.NDArray[Value]) -> npt.NDArray[Value]:
        """Crops an array [..., H, W], such as flow, to the content; see `crop`."""
        if self == WHOLE:
            return maps
        cropped = self.crop(np.moveaxis(maps, (-2, -1), (0, 1)))
        return np.ascontiguousarray(np.moveaxis(cropped, (0, 1), (-2, -1)))

    def is_picture(self, height: int, width: int) -> Bool[np.ndarray, "H W"]:
        """Returns a boolean mask of this size over the content's box: True on the picture, False on a vignette."""
        if not self.outline:
            return np.ones((height, width), np.bool_)
        corners = np.rint(np.multiply(self.outline, (width - 1, height - 1))).astype(np.int32)
        return np.asarray(cv2.fillConvexPoly(np.zeros((height, width), np.uint8), corners, 1) > 0)


WHOLE = Content()


def find_content(image: Image) -> Content:
    """Returns the part of an image inside its letterboxing, frame and vignette; these may be nested."""
    height, width = image.shape[:2]
    box = np.array([0, height, 0, width])
    while margins := _margins(image[box[0] : box[1], box[2] : box[3]]):
        box += np.multiply(margins, (1, -1, 1, -1))
    outline: tuple[tuple[float, float], ...] = ()
    rest = image[box[0] : box[1], box[2] : box[3]]
    if (hull := _round_picture(rest)) is not None:
        (left, top), (right, bottom) = hull.min(0), hull.max(0)
        box = np.array([top, bottom + 1, left, right + 1]) + box[[0, 0, 2, 2]]
        corners = (hull - (left, top)) / (right - left, bottom - top)
        is_cut_off = (hull == 0) | (hull + 1 == rest.shape[1::-1])  # by the image's edge, which has no rim
        outline = tuple(map(tuple, np.where(is_cut_off, corners, 0.5 + (1 - RIM) * (corners - 0.5)).tolist()))
    top, bottom, left, right = (box / (height, height, width, width)).tolist()
    return Content(top, bottom, left, right, outline)


def _round_picture(image: Image) -> npt.NDArray[np.int32] | None:
    """Returns the convex hull [N, 2] of the content inside a vignette; None if there is no vignette."""
    size = np.array(image.shape[1::-1])
    if size.min() * SMALLEST <= 2 * EDGE_PX or image[np.ix_([0, -1], [0, -1])].max() > BLACK:
        return None
    is_lit = cv2.inRange(np.ascontiguousarray(image), np.zeros(3), np.full(3, float(BLACK))) == 0
    solid = cv2.morphologyEx(is_lit.astype(np.uint8), cv2.MORPH_OPEN, np.ones((5, 5), np.uint8))  # drops text
    if not solid.any():
        return None
    outlines, _ = cv2.findContours(solid, cv2.RETR_EXTERNAL, cv2.CHAIN_APPROX_SIMPLE)
    hull = np.asarray(cv2.convexHull(np.concatenate(outlines)), np.int32).reshape(-1, 2)
    first, extent, area = hull.min(0), np.ptp(hull, axis=0), cv2.contourArea(hull)
    is_large = (extent / size).max() >= LEAST_SPAN and extent.min() >= LEAST_SPAN * size.min()
    is_centred = abs((first + extent / 2) / size - 0.5).max() <= MOST_OFFSET
    is_round = BOX_FRACTIONS[0] * extent.prod() <= area <= BOX_FRACTIONS[1] * extent.prod()
    if not (is_large and is_centred and is_round and is_lit.sum() >= LEAST_LIT * area):
        return None
    inside = cv2.fillConvexPoly(np.zeros(is_lit.shape, np.uint8), hull, 1) > 0
    return None if _is_plain_thing(image, inside) else hull


def _is_plain_thing(image: Image, inside: Bool[np.ndarray, "H W"]) -> bool:
    """Whether a part of an image has one colour, apart from print or a label. A bird in a clear sky is a picture."""
    size = JUDGED_SIDE_PX, JUDGED_SIDE_PX
    pixels = cv2.resize(image, size, interpolation=cv2.INTER_AREA)
    kernel = np.ones((2 * JUDGED_MARGIN_PX + 1,) * 2, np.uint8)
    is_judged = cv2.erode(cv2.resize(inside.astype(np.uint8), size), kernel, borderValue=(0,)) > 0
    colour = np.median(pixels[is_judged], axis=0)
    is_mark = is_judged & (cv2.inRange(pixels, colour - SHADING, colour + SHADING) == 0)
    if is_mark.sum() > (1 - LEAST_PLAIN) * is_judged.sum():
        return False
    return _is_print(is_mark.astype(np.uint8))


def _is_print(marks: npt.NDArray[np.uint8]) -> bool:
    """Whether the marks in a mask are specks, strokes or rectangles, and so neither blobs nor mere dots."""
    _, labels, statistics, _ = cv2.connectedComponentsWithStats(marks)
    _, _, widths, heights, areas = statistics[1:].T
    if areas.max(initial=0) < SPECK_PX:
        return True
    thicknesses_px = np.zeros(len(statistics), np.float32)
    np.maximum.at(thicknesses_px, labels, 2 * cv2.distanceTransform(marks, cv2.DIST_L2, 3))
    is_thick = thicknesses_px[1:] > THICKEST_STROKE_PX
    is_label = is_thick & (areas >= LEAST_LABEL_FILL * widths * heights)
    is_stroke = ~is_thick & (areas >= LEAST_STROKE_LENGTH * thicknesses_px[1:] ** 2)
    return bool((is_label | is_stroke).any() and not (is_thick & ~is_label).any())


def _mirrored(inside: Bool[np.ndarray, "H W"]) -> npt.NDArray[np.intp]:
    """Returns indices [2, H, W] that keep the pixels `inside`, and map all others to their reflection at the rim."""
    _, labels = cv2.distanceTransformWithLabels(
        (~inside).astype(np.uint8), cv2.DIST_L2, cv2.DIST_MASK_5, labelType=cv2.DIST_LABEL_PIXEL
    )
    nearest = np.array(np.nonzero(inside))[:, labels - 1]  # OpenCV numbers them row by row, from 1
    last = np.reshape(inside.shape, (2, 1, 1)) - 1
    rows, columns = (2 * nearest - np.indices(inside.shape)).clip(0, last)
    return np.asarray(nearest[:, rows, columns], np.intp)


def _margins(image: Image) -> tuple[int, int, int, int] | None:
    """Returns the outermost bars' thickness at the top, bottom, left and right; None if there are none."""
    if min(image.shape[:2]) * SMALLEST <= 2 * EDGE_PX:
        return None
    for line in (image[-1], image[:, -1], image[0], image[:, 0]):
        colour = line[len(line) // 2].astype(np.float64)
        if np.count_nonzero(abs(line - colour) > TOLERANCE) <= FLAT * line.size:
            differs = cv2.inRange(np.ascontiguousarray(image), colour - TOLERANCE, colour + TOLERANCE) == 0
            is_black = colour.max() <= BLACK
            if margins := _bars(differs, is_black=is_black):
                top, bottom, left, right = margins
                inside = image[top : image.shape[0] - bottom, left : image.shape[1] - right]
                is_letterbox = is_black and not (top + bottom and left + right)  # around any frame of a film
                if is_letterbox or not _is_plain_thing(inside, np.ones(inside.shape[:2], np.bool_)):
                    return margins
    return None


def _bars(differs: Bool[np.ndarray, "H W"], *, is_black: bool) -> tuple[int, int, int, int] | None:
    """Returns the widths of letterbox bars (top, bottom, left, right) or None; `differs` marks non-bar colours."""
    sums = (cv2.reduce(differs.view(np.uint8), axis, cv2.REDUCE_SUM, dtype=cv2.CV_32S) for axis in (1, 0))
    shares = (
        each.ravel() * each.size / differs.size for each in sums
    )  # in a tenth of the time of NumPy's means
    (top, bottom), (left, right) = (_flat_ends(each, is_black=is_black) for each in shares)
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
    elif is_centred or is_black:
        are_bars = any(straight) and (is_black or num_corners >= 2)
    else:  # a plain sky or wall has no such edge
        are_bars = all(edges) and num_corners >= 3
    return margins if are_bars else None


def _flat_ends(differing: np.ndarray, *, is_black: bool) -> tuple[int, int]:
    """Counts the uniform rows or columns at both ends, each including the one that blends into the content."""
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
