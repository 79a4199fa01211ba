"""Reads, turns and compares the photographs and frames that labels belong to."""

import posixpath
from collections.abc import Sequence
from typing import NamedTuple

import cv2
import numpy as np
import PIL.Image
from PIL.ExifTags import Base
from PIL.ImageOps import exif_transpose

from gwm.common.console import without_secrets
from gwm.common.errors import UnitError
from gwm.config import DecodeLimits
from gwm.formats.names import file_url, safe_key
from gwm.inputs.checksums import UNKNOWN, checksum
from gwm.inputs.image_files import image_bytes
from gwm.inputs.kinds import KINDS, Source, suffix_of
from gwm.inputs.sandbox import sandboxed
from gwm.inputs.sources import frame_urls
from gwm.media.frames import all_frames, channels_last
from gwm.media.images import Mask, read_downscaled, read_image
from gwm.media.video import probe
from gwm_model.image_io.originals import open_header
from gwm_model.images import (
    DOWNSCALED_SIDE_PX,
    Image,
    decode_image,
    downscaled_size,
    resize_image,
)

THUMBNAIL_PX = (48, 48)
SAME_VIEW, SAME_PICTURE = 0.95, 0.99
"""Correlations of a picture's thumbnail: with that of a copy that shows the same view, and of a plain copy."""


class Picture(NamedTuple):
    """A photograph, or one frame of a video."""

    source: Source
    frame_index: int | None = None

    @property
    def title(self) -> str:
        """The picture in words."""
        return (
            self.source.name if self.frame_index is None else f"{self.source.name}, frame {self.frame_index}"
        )

    @property
    def file(self) -> str:
        """The URL of its image file; empty for a frame of a video file."""
        if self.frame_index is None:
            return self.source.url
        urls = frame_urls(self.source) if self.source.kind == "frames" else []
        return urls[self.frame_index] if self.frame_index < len(urls) else ""

    @property
    def mask_path(self) -> str:
        """The path of its mask in a folder of examples."""
        if self.frame_index is None:
            return file_url(self.source.name, "", ".png").lstrip("/")
        stem = bare_name(posixpath.basename(self.file)) or f"{self.frame_index:05d}"
        return f"{safe_key(self.source.name, is_folder=True)}/{stem}.png"

    def identity(self) -> str:
        """Returns a text that is the same for a copy under another name: the checksum of its file, and its frame.

        An image without a checksum, as on the web or in an archive, is known only by its name.
        """
        file = self.file
        if (value := checksum(image_at(file) if file else self.source)) == UNKNOWN:
            return without_secrets(self.title)
        return f"{value:08x}" if file else f"{value:08x}, frame {self.frame_index}"

    def read(self, limits: DecodeLimits, side_px: int = DOWNSCALED_SIDE_PX) -> tuple[Image, tuple[int, int]]:
        """The downscaled image, and the original's height and width; UnitError if it cannot be read."""
        if self.frame_index is None and side_px != DOWNSCALED_SIDE_PX:
            return sandboxed(limits, _read_within, self.source.url, side_px)
        if self.frame_index is None:
            picture, size_px = sandboxed(limits, read_downscaled, self.source.url)
            return decode_image(picture), size_px
        index = sandboxed(limits, probe, self.source)
        if self.frame_index >= len(index.pts):
            raise UnitError(f"{self.source.name} has only {len(index.pts)} frames, counted from 0")
        size_px = index.height_px, index.width_px
        (frame,) = (
            all_frames(self.source, index)
            .pick([self.frame_index])
            .read(*downscaled_size(*size_px, side_px), limits)
        )
        return channels_last(frame), size_px


def _read_within(url: str, side_px: int) -> tuple[Image, tuple[int, int]]:
    image = read_image(url)
    size_px = image.shape[0], image.shape[1]
    return resize_image(image, *downscaled_size(*size_px, side_px)), size_px


def resized_mask(mask: Mask, size_px: Sequence[int]) -> Mask:
    """A mask at another height and width."""
    method = cv2.INTER_AREA if size_px[0] < len(mask) else cv2.INTER_LINEAR
    return np.asarray(
        cv2.resize(mask.astype(np.uint8) * 255, (size_px[1], size_px[0]), interpolation=method) > 127
    )


def orientation_of(url: str) -> int:
    """The EXIF orientation of a photograph."""
    header = open_header(image_bytes(url))
    return 1 if header is None else int(header.getexif().get(Base.Orientation, 1))


def upright(mask: Mask, orientation: int) -> Mask:
    """Turns the mask of a photograph as it is stored into that of the photograph as it is shown."""
    stored = PIL.Image.fromarray(mask)
    stored.getexif()[Base.Orientation] = orientation
    return np.array(exif_transpose(stored))


def image_at(url: str) -> Source:
    """An image file as an input."""
    return Source(url=url, name=url, kind="image")


def likeness(url: str, picture: Picture, limits: DecodeLimits) -> float | None:
    """The correlation of an image file with a picture of any size; 1 only for equal pixels, None if it is unknown."""
    try:
        own = Picture(image_at(file)) if (file := picture.file) else picture
        images = [each.read(limits)[0] for each in (own, Picture(image_at(url)))]
    except UnitError:
        return None
    if np.array_equal(images[0], images[1]):
        return 1.0
    small = [
        cv2.resize(image, THUMBNAIL_PX, interpolation=cv2.INTER_AREA).mean(-1).ravel() for image in images
    ]
    return min(0.999, float(np.corrcoef(small)[0, 1])) if np.ptp(small, axis=1).all() else None


def bare_name(name: str) -> str:
    """A file's name without all its suffixes of images and videos."""
    while "." in name and suffix_of(name) in KINDS and posixpath.splitext(name)[1]:
        name = posixpath.splitext(name)[0]
    return name
