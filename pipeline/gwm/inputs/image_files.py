"""Reads image files within the sandbox's limits, and inspects them to tell video frames from still images."""

import io
import json
import os
from collections.abc import Sequence
from contextlib import suppress

import cv2
import PIL.Image
from PIL.ExifTags import Base

from gwm.common.errors import UnitError
from gwm.config import DecodeLimits
from gwm.inputs.files import read_input, shown
from gwm.inputs.kinds import member_at
from gwm.inputs.sandbox import TIFF_AXES_VARIABLE, URL_TIMEOUT_VARIABLE, VALUES_VARIABLE
from gwm.io import storage
from gwm_model.flow.likeness import are_photographs
from gwm_model.image_io.decoding import IN_COLOUR, MAX_PIXELS, UnreadableImageError, decode_file, swapped
from gwm_model.image_io.estimated_range import EstimatedRange
from gwm_model.image_io.originals import TURNED
from gwm_model.images import Image

DEFAULT_LIMITS = DecodeLimits()
HEADER_BYTES = 2**18
"""A JPEG states its size within this many bytes, behind up to 64 KiB of EXIF data and a colour profile."""


def look_at_image(url: str) -> tuple[tuple[int, int], bool]:
    """Returns (height, width) and whether EXIF names a camera, from the header if possible. May raise UnitError."""
    with suppress(Exception):
        return stated_size(image_bytes(url) if member_at(url) else storage.read_bytes(url, 0, HEADER_BYTES))
    height_px, width_px = decode_within_limits(url, image_bytes(url), cv2.IMREAD_GRAYSCALE).shape
    return (height_px, width_px), False


def stated_size(start: bytes) -> tuple[tuple[int, int], bool]:
    """Parses a JPEG or PNG header: the upright (height, width), and whether it names a camera. May raise anything."""
    with PIL.Image.open(io.BytesIO(start), formats=("JPEG", "PNG")) as picture:
        return size_and_camera(picture)


def size_and_camera(picture: PIL.Image.Image) -> tuple[tuple[int, int], bool]:
    """Does what `stated_size` does, for a header that is open."""
    exif = picture.getexif() if "exif" in picture.info else {}
    size = picture.size if exif.get(Base.Orientation) in TURNED else picture.size[::-1]
    return size, bool(exif.get(Base.Make) or exif.get(Base.Model))


def image_bytes(url: str, skip_noai: bool = False) -> bytes:
    """Reads an image's file within the sandbox's limits of size and time."""
    timeout_s = float(os.environ.get(URL_TIMEOUT_VARIABLE, DEFAULT_LIMITS.url_timeout_s))
    return read_input(url, max_bytes=max_pixels_here(), timeout_s=timeout_s, skip_noai=skip_noai)


def decode_within_limits(
    name: str, encoded: bytes, flags: int, *, is_single: bool = False, header: PIL.Image.Image | None = None
) -> Image:
    """Decodes an image within the sandbox's limits. With `is_single`, its value range defaults to its own."""
    try:
        return decode_file(
            shown(name),
            encoded,
            flags,
            value_range_here(is_single),
            max_pixels_here(),
            tiff_axes_here(),
            header,
        )
    except UnreadableImageError as error:
        raise UnitError(str(error)) from error


def value_range_here(is_single: bool = False) -> tuple[float, ...] | None:
    """Returns the sandbox's black and white levels for images over 8 bits; None to measure each image by itself."""
    if VALUES_VARIABLE not in os.environ:
        return None
    ends, is_given = json.loads(os.environ[VALUES_VARIABLE])
    if not ends:
        return None if is_single else ()
    return tuple(ends) if is_given else EstimatedRange(*ends)


def tiff_axes_here() -> str | None:
    """Returns the sandbox's decode.tiff_axes."""
    return os.environ.get(TIFF_AXES_VARIABLE) or None


def max_pixels_here() -> int:
    """The sandbox's limit on the pixels of an image."""
    return int(os.environ.get("OPENCV_IO_MAX_IMAGE_PIXELS", MAX_PIXELS))


def are_unlike(urls: Sequence[str]) -> bool:
    """Whether consecutive image files show different things, unlike the frames of a video. May raise UnitError."""
    return are_photographs(swapped(decode_within_limits(url, image_bytes(url), IN_COLOUR)) for url in urls)
