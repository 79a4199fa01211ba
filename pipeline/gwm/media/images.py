"""Decodes image files to uint8 RGB [H, W, 3], rotated upright according to their EXIF data.

Grey, CMYK, 16-bit and palette images become sRGB on a plain background. Alone, an animation gives its first frame.
"""

import io
import re
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from functools import cache
from typing import NamedTuple

import cv2
import numpy as np
import numpy.typing as npt
import PIL.Image
from PIL.ExifTags import Base

from gwm.common.errors import UnitError
from gwm.inputs.animations import is_animation
from gwm.inputs.checksums import checksum_of_bytes
from gwm.inputs.files import shown
from gwm.inputs.image_files import (
    decode_within_limits,
    image_bytes,
    max_pixels_here,
    size_and_camera,
    tiff_axes_here,
    value_range_here,
)
from gwm.inputs.tiff import is_stack
from gwm_model.image_io.decoding import (
    IN_COLOUR,
    JPEG_MARK,
    UnreadableImageError,
    decode_original,
    swapped,
)
from gwm_model.image_io.originals import Original, in_srgb, open_header
from gwm_model.images import (
    DOWNSCALED_SIDE_PX,
    Downscaled,
    Image,
    as_pixels,
    encode_image,
    resize_image,
)
from gwm_model.stills import Downscaler

Mask = npt.NDArray[np.bool_]
Size = tuple[int, int]
"""An image's height and width in pixels."""

REDUCED = {2: cv2.IMREAD_REDUCED_COLOR_2, 4: cv2.IMREAD_REDUCED_COLOR_4, 8: cv2.IMREAD_REDUCED_COLOR_8}
LARGE_JPEG_PX = 2 * DOWNSCALED_SIDE_PX
"""Only a JPEG with so long a side is decoded at a reduced size. That would save a smaller one about a millisecond, and
its mask would no longer be exactly that of its decoded pixels."""
JPEG_MARKER = re.compile(rb"\xff[^\0\xd0-\xd7\xff]")
"""Matches the marker of a JPEG's segment or end. Compressed data has 0xFF only before a zero or a restart marker."""
JPEG_END = b"\xff\xd9"
PRIVATE_SEGMENT = re.compile(
    rb"\xff\xe1.*?(?:\x88\x25\0\x04|\x25\x88\x04\0|GPSLatitude|MotionPhoto|MicroVideo|Container:Directory)"
    rb"|\xff\xe1..http://ns\.adobe\.com/xmp/extension/|\xff\xe2..MPF\0",
    re.DOTALL,
)
"""Matches EXIF with the GPS tag in either byte order, XMP with GPS data, and the segments that announce or hold further
pictures and videos."""


def read_image(url: str) -> Image:
    """The image [H, W, 3]; UnitError if it cannot be read."""
    return swapped(decode_within_limits(url, image_bytes(url), IN_COLOUR))


def read_original(url: str) -> Original:
    """Reads an image as stored, with its alpha channel and metadata. Raises UnitError if it cannot be read."""
    return _original(url, image_bytes(url))


def open_single(image: str | bytes, downscaler: Downscaler | None) -> tuple[Original, Image, Downscaled]:
    """Decodes one standalone URL or bytes. Returns the image as stored, as displayed, and downscaled for inference."""
    name, encoded = _named(image)
    original = _original(name, encoded, is_single=True)
    pixels = original.shown()
    if downscaler is None:
        return original, pixels, pixels
    (downscaled,), _ = _downscale(name, encoded, [downscaler], pixels=pixels)
    return original, pixels, downscaled


def downscale_single(image: str | bytes, downscaler: Downscaler, name: str = "") -> tuple[Downscaled, Size]:
    """Decodes one standalone URL or bytes only for inference. Returns it downscaled, and its height and width."""
    own_name, encoded = _named(image)
    (downscaled,), size_px = _downscale(name or own_name, encoded, [downscaler], is_single=True)
    return downscaled, size_px


def _named(image: str | bytes) -> tuple[str, bytes]:
    return ("the image", image) if isinstance(image, bytes) else (image, image_bytes(image))


def read_frame(url: str, height_px: int, width_px: int) -> tuple[Image, Size]:
    """The image at this size, and its original height and width; UnitError if it cannot be read."""
    image = read_image(url)
    return resize_image(image, height_px, width_px), (image.shape[0], image.shape[1])


def read_downscaled(url: str) -> tuple[bytes, Size]:
    """The downscaled image as a JPEG, and the original height and width; UnitError if it cannot be read."""
    (downscaled,), size_px, *_ = downscale_fetched((url, None), [Downscaler()])
    return encode_image(as_pixels(downscaled)), size_px


class Still(NamedTuple):
    """A still image, decoded for inference."""

    downscaled: list[Downscaled]
    """The result of each downscaler."""
    size_px: Size
    size_bytes: int
    checksum: int | None
    """That of all the file's bytes, if it was asked for."""


def downscale_fetched(
    image: tuple[str, bytes | UnitError | None],
    downscalers: Sequence[Downscaler],
    skip_noai: bool = False,
    with_checksum: bool = False,
) -> Still:
    """Decodes a (URL, prefetched bytes or error) pair. With None in place of the bytes, the URL is read here."""
    url, content = image
    if isinstance(content, UnitError):
        raise content
    encoded = image_bytes(url, skip_noai) if content is None else content
    if is_stack(io.BytesIO(encoded), tiff_axes_here()):  # no listing looks into the web or Parquet files
        raise UnitError(
            f"{shown(url)} is a TIFF stack: save it in a folder or a bucket, where gwm reads it as a video"
        )
    if is_animation(io.BytesIO(encoded)):
        raise UnitError(
            f"{shown(url)} is an animation: save it in a folder without still images, and name that folder to have "
            "it read as a video"
        )
    checksum = checksum_of_bytes(encoded) if with_checksum else None
    return Still(*_downscale(url, encoded, downscalers), len(encoded), checksum)


class _OtherSizeError(Exception):
    """A JPEG was decoded to another size than its header gave, as when only its XMP data says that it is turned."""


def _downscale(
    name: str,
    encoded: bytes,
    downscalers: Sequence[Downscaler],
    *,
    is_single: bool = False,
    pixels: Image | None = None,
) -> tuple[list[Downscaled], Size]:
    """Downscales a file. A large JPEG is decoded at a half, a quarter or an eighth of its size, if that will do.

    With `is_single`, its value range is not shared with other images. `pixels` are the image, if it is decoded already.
    """
    header = open_header(encoded) if encoded.startswith(JPEG_MARK) else None

    @cache
    def decoded(flags: int) -> Image:
        if flags == IN_COLOUR and pixels is not None:
            return pixels
        return swapped(decode_within_limits(name, encoded, flags, is_single=is_single, header=header))

    if (stated := _size_of_jpeg(header)) is not None and max(stated) >= LARGE_JPEG_PX:
        height_px, width_px = stated

        def read(least: Size) -> Image:
            room = min(height_px // least[0], width_px // least[1])
            factor = max((each for each in REDUCED if each <= room), default=1)
            image = decoded(REDUCED.get(factor, IN_COLOUR))
            if image.shape[:2] != (-(-height_px // factor), -(-width_px // factor)):
                raise _OtherSizeError
            return image

        with suppress(_OtherSizeError):
            return [each.read(read, stated) for each in downscalers], stated
    whole = decoded(IN_COLOUR)
    return [each(whole) for each in downscalers], (whole.shape[0], whole.shape[1])


def _size_of_jpeg(header: PIL.Image.Image | None) -> Size | None:
    """Returns the upright height and width of a JPEG within the limits; None without a header."""
    if header is not None:
        with suppress(Exception):  # of a header that cannot be read; the image itself may well be
            (height_px, width_px), _ = size_and_camera(header)
            if 0 < height_px * width_px <= max_pixels_here():
                return height_px, width_px
    return None


def read_jpeg(url: str) -> tuple[bytes, tuple[int, int]]:
    """Returns an image as an upright JPEG, and its height and width. Raises UnitError if it cannot be read.

    An upright JPEG keeps the bytes of its `_bare_picture`. Any other image is re-encoded (quality 95, full chroma).
    """
    encoded = image_bytes(url)
    image = decode_within_limits(url, encoded, IN_COLOUR)
    header = open_header(encoded) if encoded.startswith(JPEG_MARK) else None
    is_upright_jpeg = header is not None and header.getexif().get(Base.Orientation, 1) == 1
    bare = _bare_picture(encoded) if is_upright_jpeg else None
    return bare or encode_image(swapped(image)), (image.shape[0], image.shape[1])


def _bare_picture(jpeg: bytes) -> bytes | None:
    """Returns a JPEG without GPS data and without all that follows its end, such as the video of a motion photo.

    Returns None if it is damaged, so that its end cannot be told.
    """
    parts, start = [jpeg[:2]], 2
    while (marker := JPEG_MARKER.search(jpeg, start)) and marker[0] >= b"\xff\xc0":
        parts.append(jpeg[start : marker.start()])
        if marker[0] == JPEG_END:
            return b"".join([*parts, JPEG_END])
        start = marker.end() + int.from_bytes(jpeg[marker.end() : marker.end() + 2])
        if not PRIVATE_SEGMENT.match(jpeg, marker.start(), start):
            parts.append(jpeg[marker.start() : start])
    return None


def decode_images(
    urls: Sequence[str], *, height_px: int, width_px: int, skip_broken: bool = False, channels: int = 3
) -> npt.NDArray[np.uint8]:
    """Reads and resizes images to [T, channels, H, W], RGB or RGBA. `skip_broken` omits the unreadable ones."""
    frames = np.full((len(urls), channels, height_px, width_px), 255, dtype=np.uint8)
    num_read = 0
    for url in urls:
        with suppress(UnitError) if skip_broken else nullcontext():
            if channels == 3:
                frames[num_read] = read_frame(url, height_px, width_px)[0].transpose(2, 0, 1)
            else:
                own = read_original(url)
                colours = resize_image(in_srgb(own.pixels, own.profile), height_px, width_px)
                frames[num_read, :3] = colours.transpose(2, 0, 1)
                frames[num_read, 3] = (
                    255 if own.alpha is None else resize_image(own.alpha, height_px, width_px)
                )
            num_read += 1
    return frames[:num_read]


def _original(name: str, encoded: bytes, *, is_single: bool = False) -> Original:
    try:
        return decode_original(
            shown(name), encoded, value_range_here(is_single), max_pixels_here(), tiff_axes_here()
        )
    except UnreadableImageError as error:
        raise UnitError(str(error)) from error
