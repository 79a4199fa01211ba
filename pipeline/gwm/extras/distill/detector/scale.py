"""The sizes at which the compact detector sees images: an image pyramid that is chosen for the training objects.

The network knows objects up to about the size of its training crops. Larger ones are found by the same network in
coarser copies of the image, as in SNIP (Singh and Davis, 2018). This module needs no torch, because it also runs in the
processes that decode images.
"""

import math
from dataclasses import dataclass, replace
from typing import Literal

import cv2
import numpy as np
import PIL.Image

from gwm_model.config import at_least, require
from gwm_model.images import Image, scaled_size
from gwm_model.postprocessing.boxes import Boxes, size
from gwm_model.stills import Downscaler, Reader

MULTIPLE_PX = 16
"""The sides of the network's input are multiples of this, so that similar images share batches."""
MAX_ENLARGEMENT = 3.0
"""No image is enlarged more than this, however small it is."""
LEVEL_FACTOR = 3
"""Each level of the pyramid is this many times smaller than the one before."""
MAX_LEVELS = 6
CROP_PX = 128
MAX_SAMPLES = 3
"""`BilinearResizer` averages at most this many samples along each side of a pixel."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PyramidSettings:
    """The tuned values that choose a pyramid. An object's size is the square root of its box's area."""

    usual_px: float = 32
    """The size at which the network sees the median object."""
    largest_px: float = 44
    """Objects get up to this size while the input stays below `cheap_side_px`."""
    cheap_side_px: float = 288
    least_px: float = 24
    """The median object is enlarged only to this size, and is shrunk as far if one level then fits all objects."""
    max_enlargement: float = 2.0
    small_px: float = 12
    """The least size of the objects at `small_quantile`, as far as the images' resolution allows."""
    small_quantile: float = 0.1
    large_quantile: float = 0.98
    """Levels are added until the objects at this quantile fit."""


SCALE = PyramidSettings()


@dataclass(frozen=True, slots=True, kw_only=True)
class Pyramid:
    """The levels at which a detector sees each image."""

    side_px: int
    """The finest level has the image's shape, and the area of a square with this side."""
    num_levels: int = 1
    crop_px: int = CROP_PX
    """The side of the training crops."""

    def __post_init__(self) -> None:
        at_least(MULTIPLE_PX, side_px=self.side_px, crop_px=self.crop_px)
        require(self.num_levels in range(1, MAX_LEVELS + 1), f"num_levels must be 1 to {MAX_LEVELS}")

    @property
    def longest_px(self) -> float:
        """An object with a longer side than this is left to the next coarser level, if there is one."""
        return 1.1 * self.crop_px

    def shortest_px(self, level: int) -> float:
        """Returns the length below which an object's longer side leaves it to the next finer level."""
        return 0.25 * self.crop_px if level else 0.0

    def zoomed(self, zoom: float) -> "Pyramid":
        """Returns the pyramid for objects that are this many times smaller. It still covers the large ones."""
        added_levels = max(0, math.ceil(math.log(zoom, LEVEL_FACTOR)))
        side_px = max(MULTIPLE_PX, round(self.side_px * zoom))
        return replace(self, side_px=side_px, num_levels=min(MAX_LEVELS, self.num_levels + added_levels))


def zoom_of(size_px: tuple[int, int], side_px: int) -> float:
    """Returns the factor from an image's pixels to those of a finest level with this `Pyramid.side_px`."""
    return min(MAX_ENLARGEMENT, side_px / math.sqrt(size_px[0] * size_px[1]))


@dataclass(frozen=True, slots=True)
class BilinearResizer(Downscaler):
    """Resizes images to the area of a square of `side_px`, several times as fast as Pillow, and cheaply in ONNX too.

    It interpolates in integers to a multiple of that size which the image still exceeds, and averages blocks of pixels.
    Even a difference in rounding changes some boxes in a crowd, so a JPEG is not decoded at a reduced size either.
    """

    def read(self, reader: Reader, size_px: tuple[int, int]) -> Image:
        """Reads an image of this height and width as the finest level of its pyramid."""
        height, width = scaled_size(size_px, zoom_of(size_px, self.side_px), MULTIPLE_PX)
        samples = max(1, min(size_px[0] // height, size_px[1] // width, MAX_SAMPLES))
        sampled_xy = samples * width, samples * height
        sampled = cv2.resize(reader(size_px), sampled_xy, interpolation=cv2.INTER_LINEAR_EXACT)
        return np.asarray(cv2.resize(sampled, (width, height), interpolation=cv2.INTER_AREA), np.uint8)


def resize_smoothly(image: Image, height_px: int, width_px: int) -> Image:
    """Resizes an image bilinearly, with antialiasing."""
    if image.shape[:2] == (height_px, width_px):
        return image
    return np.asarray(PIL.Image.fromarray(image).resize((width_px, height_px), PIL.Image.Resampling.BILINEAR))


def longer_sides(boxes: Boxes) -> np.ndarray:
    """Returns the larger of each box's width and height."""
    return np.asarray((boxes[..., 2:] - boxes[..., :2]).max(-1))


def choose_pyramid(
    boxes: Boxes, image_side_px: float, classes: np.ndarray | None = None, weights: np.ndarray | None = None
) -> Pyramid:
    """Chooses the pyramid for some objects.

    Args:
        boxes: their boxes, each divided by the square root of its image's area.
        image_side_px: that square root for a typical image.
        classes: the class of each box, if the pyramid must suit every class, however rare it is.
        weights: how often the training aims at each box, if not equally often.
    """
    method: Literal["linear", "inverted_cdf"] = "linear" if weights is None else "inverted_cdf"
    small, median = np.quantile(size(boxes), [SCALE.small_quantile, 0.5], method=method, weights=weights)
    longest = np.quantile(longer_sides(boxes), SCALE.large_quantile, method=method, weights=weights)
    if classes is not None:
        for of_class in (boxes[classes == index] for index in np.unique(classes)):
            small = min(small, np.median(size(of_class)))
            longest = max(longest, np.quantile(longer_sides(of_class), SCALE.large_quantile))
    fitting_px = CROP_PX / longest
    wanted_px = np.clip(SCALE.cheap_side_px, SCALE.usual_px / median, SCALE.largest_px / median)
    if fitting_px * median >= SCALE.least_px:
        wanted_px = min(wanted_px, fitting_px)
    wanted_px = max(wanted_px, SCALE.small_px / small)
    allowed_px = np.clip(SCALE.least_px / median, image_side_px, SCALE.max_enlargement * image_side_px)
    side_px = max(MULTIPLE_PX, round(min(wanted_px, allowed_px)))
    excess = max(1.0, longest * side_px / Pyramid(side_px=side_px).longest_px)
    return Pyramid(side_px=side_px, num_levels=min(MAX_LEVELS, 1 + math.ceil(math.log(excess, LEVEL_FACTOR))))
