"""Prepares still images for inference: the size at which each is kept, and the shape in which the network sees it.

Commands, servers and the Python interface all use `Downscaler`, so that equal images get equal masks. This module needs
no torch, because it runs in the processes that decode images.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from math import log

import cv2
import numpy as np

from gwm_model.bars import WHOLE, find_content
from gwm_model.config import RefineConfig
from gwm_model.images import (
    DOWNSCALED_SIDE_PX,
    Downscaled,
    Image,
    InputSize,
    downscaled_size,
    encode_image,
    resize_image,
)

SHAPES = (1 / 4, 2 / 5, 9 / 16, 2 / 3, 3 / 4, 1.0, 4 / 3, 3 / 2, 16 / 9, 5 / 2, 4.0)
"""The ratios of height to width in which the network sees still images: those of cameras, and of panoramas. Any other
image is stretched to the nearest, on every device, because only images of one shape can share a batch."""

MAX_UNCOMPRESSED_PIXELS = 1_100_000
"""A larger downscaled image, as three or more tiles need it, becomes a JPEG so that a worker can hold a chunk of them.
That changes its pixels slightly, so it is done for every caller."""

Reader = Callable[[tuple[int, int]], Image]
"""Returns an image at its full size, or reduced to no less than the given height and width."""


@dataclass(frozen=True, slots=True)
class Downscaler:
    """Shrinks still images to the smallest size that the steps of inference need."""

    side_px: int = DOWNSCALED_SIDE_PX
    """The longest side of the result, unless `inputs` is given."""
    inputs: InputSize | None = None
    """The network's input, if no step needs more than that."""
    removes_bars: bool = False
    """Whether letterboxing is cropped off later. Such an image keeps `side_px`, as the rest of it is then enlarged."""

    @staticmethod
    def of(inputs: InputSize, refine: RefineConfig, tiles: int = 1) -> "Downscaler":
        """Returns the downscaler for this postprocessing.

        The mask refiner and the objects' edges use the network's input. So do the crops around small objects: they
        gain from their finer patches, and hardly from more pixels.
        """
        if tiles > 1 or (refine.needs_image and not refine.uses_decoder(still=True)):
            return Downscaler(inputs.downscaled_side_px(tiles))
        return Downscaler(inputs=inputs, removes_bars=refine.remove_bars)

    def __call__(self, image: Image) -> Downscaled:
        """Shrinks an image that is decoded already."""
        return self.read(lambda _: image, (image.shape[0], image.shape[1]))

    def read(self, reader: Reader, size_px: tuple[int, int]) -> Downscaled:
        """Reads an image of this height and width, at the smallest size that will do."""
        if self.inputs is not None:
            size = input_size(self.inputs, *size_px)
            small = shrink_quickly(reader(size), *size)
            is_small = max(size_px) <= max(size)
            if is_small or not self.removes_bars or find_content(small) == WHOLE:
                return small
        size = downscaled_size(*size_px, self.side_px)
        is_large = size[0] * size[1] > MAX_UNCOMPRESSED_PIXELS
        pixels = shrink_quickly(reader(size), *size)
        return encode_image(pixels) if is_large else pixels


def input_size(
    inputs: InputSize, height_px: int, width_px: int, shapes: Sequence[float] | None = None
) -> tuple[int, int]:
    """Returns the network's input size for a still image: that of the nearest of `shapes`.

    By default, these are SHAPES and the shape for which the network is configured.
    """
    sizes = _sizes(inputs, tuple(shapes or (inputs.size[0] / inputs.size[1], *SHAPES)))
    if (height_px, width_px) in sizes.values():  # rounding may have brought it nearer to another shape
        return height_px, width_px
    return sizes[min(sizes, key=lambda shape: abs(log(shape * width_px / height_px)))]


@cache
def _sizes(inputs: InputSize, shapes: tuple[float, ...]) -> dict[float, tuple[int, int]]:
    return {shape: inputs.for_shape(shape) for shape in shapes}


def shrink_quickly(image: Image, height_px: int, width_px: int) -> Image:
    """Resizes an image by halving it, and then bilinearly: in a fifth of the time that area averaging takes."""
    if height_px > image.shape[0] or width_px > image.shape[1]:
        return resize_image(image, height_px, width_px)
    while image.shape[:2] != (height_px, width_px):
        size = max(width_px, (image.shape[1] + 1) // 2), max(height_px, (image.shape[0] + 1) // 2)
        image = np.asarray(cv2.resize(image, size, interpolation=cv2.INTER_LINEAR), np.uint8)
    return image
