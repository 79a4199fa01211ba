"""Preprocessing: resizes images for the network, and to 854 px for postprocessing. `stills.py` builds on it.

This module needs NumPy and OpenCV alone, because `gwm segment` uses it in processes that decode images without torch.
"""

import hashlib
from collections import defaultdict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import cv2
import numpy as np
import numpy.typing as npt

Image = npt.NDArray[np.uint8]
"""An 8-bit RGB image [H, W, 3]."""
Downscaled = Image | bytes
"""A downscaled image, or the JPEG of a large one, which is decoded only if it is needed."""
DOWNSCALED_SIDE_PX = 854
"""Longest side of a downscaled image, as in DAVIS 480p: a larger mask is refined at this size and then enlarged."""
JPEG_OPTIONS = [
    cv2.IMWRITE_JPEG_QUALITY,
    95,
    cv2.IMWRITE_JPEG_SAMPLING_FACTOR,
    cv2.IMWRITE_JPEG_SAMPLING_FACTOR_444,
]
TILE_OVERLAP = 0.15
"""The share of a tile's side that it has in common with its neighbour."""
LONGEST_SHAPE = 4.0
"""The most extreme aspect ratio of a network's input; beyond it, the shorter side would have too few patches."""


@dataclass(frozen=True, slots=True)
class InputSize:
    """Chooses a network's input size for each image: its own aspect ratio, with about as many patches as `size`."""

    size: tuple[int, int]
    """Height and width in pixels, for images of the configured shape."""
    multiple_px: int
    """The patch size, of which both sides of the input are multiples."""

    @property
    def side_px(self) -> float:
        """The side of a square with the area of the input."""
        return float((self.size[0] * self.size[1]) ** 0.5)

    def for_image(self, height_px: int, width_px: int) -> tuple[int, int]:
        """Returns the network's input height and width for an image of this size."""
        return self.for_shape(height_px / width_px)

    def for_shape(self, shape: float) -> tuple[int, int]:
        """Returns the network's input height and width for this ratio of an image's height to its width."""
        shape = min(max(shape, 1 / LONGEST_SHAPE), LONGEST_SHAPE)
        stretch = (shape * self.size[1] / self.size[0]) ** 0.5
        own = scaled_size((self.size[0] * stretch, self.size[1] / stretch), 1.0, self.multiple_px)
        return self.size if own == scaled_size(self.size, 1.0, self.multiple_px) else own

    def downscaled_side_px(self, tiles: int) -> int:
        """The longest side to which an image is downscaled, so that none of its tiles has to be enlarged again."""
        needed = 1.25 * max(self.size) * tile_zoom(tiles)  # with room for panoramas
        return DOWNSCALED_SIDE_PX if tiles == 1 else max(DOWNSCALED_SIDE_PX, round(needed))

    def resize(self, image: Downscaled) -> npt.NDArray[np.uint8]:
        """Resizes an image to the network's input size; returns it as [3, h, w]."""
        pixels = as_pixels(image)
        return resize_image(pixels, *self.for_image(*pixels.shape[:2])).transpose(2, 0, 1)


def tile_zoom(tiles: int) -> float:
    """Returns how many times as long an image's side is as that of one of its `tiles` x `tiles` overlapping tiles."""
    return tiles - TILE_OVERLAP * (tiles - 1)


def scaled_size(size: tuple[float, float], scale: float, multiple_px: int) -> tuple[int, int]:
    """Scales a height and width, rounding each to the nearest nonzero multiple of `multiple_px`."""
    height_px, width_px = (max(1, round(scale * side / multiple_px)) * multiple_px for side in size)
    return height_px, width_px


def resize_image(image: Image, height_px: int, width_px: int) -> Image:
    """Resizes an image [H, W, C]: by area averaging when it shrinks, and bicubically when it grows."""
    if image.shape[:2] == (height_px, width_px):
        return image
    shrinks = height_px <= image.shape[0] and width_px <= image.shape[1]
    method = cv2.INTER_AREA if shrinks else cv2.INTER_CUBIC
    return np.asarray(cv2.resize(image, (width_px, height_px), interpolation=method), np.uint8)


def resize_map(values: npt.NDArray[Any], size_px: Sequence[int]) -> npt.NDArray[np.float32]:
    """Resizes a map to a height and width by area averaging; a mask becomes the share that it covers of each pixel."""
    return np.asarray(cv2.resize(np.asarray(values, np.float32), size_px[::-1], interpolation=cv2.INTER_AREA))


def interpolate_map(values: npt.NDArray[np.float32], size_px: Sequence[int]) -> npt.NDArray[np.float32]:
    """Resizes a smooth map to a height and width bilinearly; torch takes nine times as long."""
    return np.asarray(cv2.resize(values, size_px[::-1], interpolation=cv2.INTER_LINEAR))


def batches_by_key(keys: Mapping[int, Hashable], batch_size: int) -> Iterator[list[int]]:
    """Yields the indices in `keys` in batches of up to `batch_size`, each of which shares one key, such as a shape."""
    by_key = defaultdict[Hashable, list[int]](list)
    for index, key in keys.items():
        by_key[key].append(index)
    for indices in by_key.values():
        yield from (indices[first : first + batch_size] for first in range(0, len(indices), batch_size))


def digest_of(image: npt.NDArray[Any]) -> str:
    """Returns a hash of an image's pixels."""
    return hashlib.blake2b(np.ascontiguousarray(image).data, digest_size=16).hexdigest()


def encode_image(image: Image) -> bytes:
    """Encodes an image as JPEG, at quality 95 without chroma subsampling."""
    return encode_pixels(".jpg", image, JPEG_OPTIONS)


def encode_pixels(suffix: str, image: npt.NDArray[Any], options: Sequence[int] = ()) -> bytes:
    """Encodes a grey, RGB or RGBA image in the file format of this suffix; `options` are OpenCV's."""
    if image.ndim == 3:
        image = cv2.cvtColor(image, cv2.COLOR_RGB2BGR if image.shape[2] == 3 else cv2.COLOR_RGBA2BGRA)
    done, encoded = cv2.imencode(suffix, image, options)
    if not done:
        raise ValueError(f"an image of shape {image.shape} cannot be encoded as {suffix}")
    return bytes(encoded)


def decode_image(encoded: bytes) -> Image:
    """Decodes a JPEG, PNG or WebP to RGB. Raises ValueError for other bytes."""
    image = cv2.imdecode(np.frombuffer(encoded, dtype=np.uint8), cv2.IMREAD_COLOR_RGB)
    if image is None:
        raise ValueError("the bytes are not an image")
    return np.asarray(image, dtype=np.uint8)


def as_pixels(image: Downscaled) -> Image:
    """Returns the pixels of an image that may still be encoded."""
    return decode_image(image) if isinstance(image, bytes) else image


def downscaled_size(height_px: int, width_px: int, side_px: int = DOWNSCALED_SIDE_PX) -> tuple[int, int]:
    """Returns an image's height and width, scaled down so that no side is longer than `side_px`."""
    scale = min(1.0, side_px / max(height_px, width_px))
    return max(1, round(height_px * scale)), max(1, round(width_px * scale))


def downscaled(frame: Image) -> Image:
    """Shrinks a video frame to the size at which its mask is made."""
    return resize_image(frame, *downscaled_size(frame.shape[0], frame.shape[1]))


def anchor_positions(num_frames: int, anchor_frames: int) -> list[int]:
    """Returns the indices of up to `anchor_frames` sample frames: the middles of equal spans of `num_frames`."""
    count = min(num_frames, anchor_frames)
    return [(2 * span + 1) * num_frames // (2 * count) for span in range(count)]
