"""Tells consecutive frames of a video from photographs of different things. It needs no torch."""

from collections.abc import Iterable
from itertools import pairwise
from typing import NamedTuple

import cv2
import numpy as np
import numpy.typing as npt

from gwm_model.flow.shots import HEIGHT_PX, WIDTH_PX, find_cuts, texture_agreement
from gwm_model.images import Image, resize_image

SIDE_PX = 192
"""Images are compared as squares of this side."""
FLAT_LEVELS = 8
"""Neighbouring pixels of a plain background differ by at most so many levels, also where its light falls off."""
LEAST_PLAIN_BORDER = 0.7
"""The share of an image's border that a plain background covers. A product may touch the rest."""
LEAST_MAIN_PART = 0.4
"""The share of a product that its largest part covers, as one shoe of a pair does, and no cell or bird among many."""
LEAST_EXTENT = 0.25
"""The share of the image's height or width that this part spans."""
PERCENTILES = np.arange(5, 100, 10)
"""The percentiles of each channel that stand for a product's colours."""
LEAST_AGREEMENT, AGREEMENT_PER_LEVEL = 0.28, 0.01
"""Two products are one if their textures agree by the first number, plus the second for each level by which their
colours differ. A bicycle that turns by 10 degrees is then still one, also when it is seen from the front."""


class _Picture(NamedTuple):
    pixels: Image
    is_product: npt.NDArray[np.bool_] | None
    """Marks the one large thing before a plain background; None in any other picture."""


def are_photographs(images: Iterable[Image]) -> bool:
    """Whether consecutive images [H, W, 3] show different things, and so are no video. It reads only as far as needed.

    Two scenes without a cut between them prove a video. A plain background is alike in any two images, so there the
    products before it are compared, and since two of them may look alike, half of the pairs decide.
    """
    are_different = []
    for first, second in pairwise(map(_picture, images)):
        are_different.append(_are_different(first, second))
        if first.is_product is None and second.is_product is None and not are_different[-1]:
            return False
    return any(are_different) and 2 * sum(are_different) >= len(are_different)


def _picture(image: Image) -> _Picture:
    pixels = resize_image(image, SIDE_PX, SIDE_PX)
    is_thing = _before_plain_background(pixels)
    if is_thing is None or not is_thing.any():
        return _Picture(pixels, None)
    _, _, statistics, _ = cv2.connectedComponentsWithStats(is_thing.astype(np.uint8))
    _, _, width, height, area = max(statistics[1:], key=lambda part: part[cv2.CC_STAT_AREA])
    is_one_product = area >= LEAST_MAIN_PART * is_thing.sum() and max(width, height) >= LEAST_EXTENT * SIDE_PX
    return _Picture(pixels, is_thing if is_one_product else None)


def _before_plain_background(pixels: Image) -> npt.NDArray[np.bool_] | None:
    """Marks all but the flat areas that reach the border; None if these leave too much of the border."""
    steps = cv2.morphologyEx(
        cv2.GaussianBlur(pixels, (3, 3), 0), cv2.MORPH_GRADIENT, np.ones((3, 3), np.uint8)
    )
    is_flat = steps.max(2) <= FLAT_LEVELS
    _, areas = cv2.connectedComponents(is_flat.astype(np.uint8), connectivity=4)
    border = np.concatenate([areas[0], areas[-1], areas[:, 0], areas[:, -1]])
    if np.mean(border > 0) < LEAST_PLAIN_BORDER:
        return None
    is_background = is_flat & np.isin(areas, border)
    # The blur and the gradient have widened each thing.
    return np.asarray(cv2.dilate(is_background.astype(np.uint8), np.ones((3, 3), np.uint8)) == 0)


def _are_different(first: _Picture, second: _Picture) -> bool:
    """Whether two products differ in colour or texture; or two other pictures have a cut between them."""
    if first.is_product is None or second.is_product is None:
        return bool(find_cuts([first.pixels, second.pixels]).any())
    colours = np.percentile(first.pixels[first.is_product], PERCENTILES, axis=0)
    other_colours = np.percentile(second.pixels[second.is_product], PERCENTILES, axis=0)
    colour_levels = np.abs(colours - other_colours).mean(0).max()
    box, other_box = (
        cv2.boundingRect(each.astype(np.uint8)) for each in (first.is_product, second.is_product)
    )
    size = max(box[2], other_box[2]), max(box[3], other_box[3])
    crops = _grey_around(first.pixels, box, size), _grey_around(second.pixels, other_box, size)
    return bool(texture_agreement(*crops) < LEAST_AGREEMENT + AGREEMENT_PER_LEVEL * colour_levels)


def _grey_around(pixels: Image, box: cv2.typing.Rect, size: tuple[int, int]) -> Image:
    """Crops a window of this width and height around a box's centre, as `texture_agreement` takes it."""
    left, top, width, height = box
    window = cv2.getRectSubPix(
        cv2.cvtColor(pixels, cv2.COLOR_RGB2GRAY), size, (left + width / 2, top + height / 2)
    )
    return resize_image(np.asarray(window, np.uint8), HEIGHT_PX, WIDTH_PX)
