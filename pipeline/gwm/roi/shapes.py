"""Rasterises regions of interest, and detects signs that a region was drawn for a different frame."""

import math
from collections.abc import Iterator, Mapping
from itertools import combinations
from typing import Any, NamedTuple

import cv2
import numpy as np

from gwm.common.limits import MAX_REGION_OUTLINE_PX
from gwm.formats.rle import decode_mask
from gwm.labels.drawing import filled
from gwm.media.ffmpeg.index import Look
from gwm.media.images import Mask

Roi = Mapping[str, Any]
"""A region of interest: `counts` (COCO RLE) or `polygons`. With the `size` of the image it was drawn on, it is scaled
to each frame unless `units` is `pixels`. Polygons without a size are in pixels unless `units` is `fractions`.
`tool` marks those of LabelMe, whose edges earlier versions drew differently."""
Size = tuple[int, int]

SLACK = 0.03
"""The tolerance as a share of a side, since drawing overshoots the border and codecs pad 1080 lines to 1088."""
PERCENT_SIDE_PX = 200
"""In a frame with a longer side than this, coordinates that all stay within 100 were probably meant as percent."""
MOST_TYPED_CORNERS = 100
LABELME = "labelme"
REDRAWN_EDGE_SHARE = 0.01
"""Earlier versions drew LabelMe's edges at most two pixels and this share of the image's longer side elsewhere."""
STATE_SIZE = (
    "if it was drawn at another size, put that size before its corners, as in 1920x1080:10,20,300,200"
)


class Misfit(NamedTuple):
    """A sign that a region of interest is not where the user intended."""

    reason: str
    """The rest of a message that starts with the region's name."""
    is_certain: bool = False


def drawn(region: Roi, size_px: Size) -> Mask:
    """Rasterises a region as a mask of this height and width."""
    if "polygons" in region:
        return filled([each.ravel().tolist() for each in _corners(region, size_px)], size_px)
    pixels = decode_mask(region["counts"].encode(), *region["size"])
    if region.get("units") == "pixels":
        return np.pad(pixels, [(0, side) for side in size_px])[: size_px[0], : size_px[1]]
    return np.asarray(
        cv2.resize(pixels.view(np.uint8), size_px[::-1], interpolation=cv2.INTER_NEAREST_EXACT) > 0
    )


def is_redrawn(stored: Roi, given: Roi) -> bool:
    """Whether a region of LabelMe is the one that an earlier version has stored, apart from its edges."""
    if given.get("tool") != LABELME or stored.keys() != given.keys() - {"tool"}:
        return False
    if stored["size"] != given["size"] and not is_in_pixels(given):
        return False
    size_px = max(stored["size"][0], given["size"][0]), max(stored["size"][1], given["size"][1])
    before, now = (drawn(region, size_px).view(np.uint8) for region in (stored, given))
    reach_px = 2 + round(REDRAWN_EDGE_SHARE * max(size_px))
    square = np.ones((2 * reach_px + 1,) * 2, np.uint8)
    return bool((now <= cv2.dilate(before, square)).all() and (before <= cv2.dilate(now, square)).all())


def is_in_pixels(region: Roi) -> bool:
    """Whether a region is in absolute pixels, rather than scaled to the frame."""
    return bool(region.get("units", "" if "size" in region else "pixels") == "pixels")


def misfits(region: Roi, size_px: Size, look: Look) -> Iterator[Misfit]:
    """Yields the signs that a region was not drawn on a frame of this size, pixel aspect ratio and rotation."""
    frame = f"a frame of {size_px[1]} x {size_px[0]} pixels"
    corners = _corners(region, size_px) if "polygons" in region else []
    length_px = sum(np.abs(each - np.roll(each, 1, 0)).max(1).sum() for each in corners)
    if length_px > MAX_REGION_OUTLINE_PX:
        limit = f"gwm draws up to {MAX_REGION_OUTLINE_PX:,}: give a mask image instead"
        yield Misfit(f"has an outline of {length_px:,.0f} pixels in {frame}, and {limit}", is_certain=True)
        return
    reach = np.concatenate([[(0, 0)], *corners]).max(0)
    is_empty, has_shape = not drawn(region, size_px).any(), "size" in region and not is_in_pixels(region)
    if (reach > (1 + SLACK) * np.array(size_px[::-1]) + 1).any():
        where = "lies outside" if is_empty else "goes beyond"
        yield Misfit(f"{where} {frame}, up to x={reach[0]:g} and y={reach[1]:g}: {STATE_SIZE}", is_empty)
    elif is_empty:
        yield Misfit(f"covers no pixel of {frame}", is_certain=True)
    elif corners and is_in_pixels(region) and reach.max() <= 100 and max(size_px) > PERCENT_SIDE_PX:
        yield Misfit(f"is read as pixels, at the top left of {frame}: write percent as 10%,20%,90%,80%")
    if has_shape:
        yield from _other_shape(region["size"], size_px, look, frame)
    elif is_in_pixels(region) and abs(look.pixel_aspect - 1) > SLACK:
        yield Misfit(f"counts in {frame}, which players stretch: {STATE_SIZE}")
    if look.turns and not (has_shape and look.turns % 2 and size_px[0] != size_px[1]):
        yield Misfit(
            f"counts in {frame} as players show it, which is stored rotated: draw it on the upright frame"
        )
    if any(_crosses_itself(each) for each in corners if len(each) <= MOST_TYPED_CORNERS):
        yield Misfit(
            "has edges that cross: give the corners in their order around it, and ; between polygons"
        )


def _other_shape(drawn_px: Size, size_px: Size, look: Look, frame: str) -> Iterator[Misfit]:
    own, stored = (math.log(width / height) for height, width in (drawn_px, size_px))
    shapes, origin = (stored, stored + math.log(look.pixel_aspect)), f"{drawn_px[1]} x {drawn_px[0]} pixels"
    if all(abs(own - shape) > SLACK for shape in shapes):
        if any(abs(own + shape) <= SLACK for shape in shapes):
            reason = f"was drawn on {origin}, which is {frame} rotated by 90 degrees: draw it as players show the video"
            yield Misfit(reason, is_certain=True)
        else:
            yield Misfit(
                f"was drawn on {origin} and is stretched to {frame}: that is right only for the same view"
            )


def _corners(region: Roi, size_px: Size) -> list[Any]:
    """Each polygon's x and y [N, 2] in the frame's pixels."""
    whole = (1, 1) if region.get("units") == "fractions" else region.get("size", size_px)
    return [np.reshape(each, (-1, 2)) * np.divide(size_px, whole)[::-1] for each in region["polygons"]]


def _crosses_itself(corners: Any) -> bool:
    points = [complex(*corner) for corner in corners]

    def parts(start: complex, end: complex, one: complex, other: complex) -> bool:
        along = (end - start).conjugate()
        return (along * (one - start)).imag * (along * (other - start)).imag < 0

    edges = zip(points, [*points[1:], points[0]], strict=True)
    return any(parts(*first, *second) and parts(*second, *first) for first, second in combinations(edges, 2))
