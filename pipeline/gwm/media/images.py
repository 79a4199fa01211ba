"""Image files as uint8 RGB [H, W, 3], turned upright as they ask for.

Grey, CMYK, 16 bits and palettes become sRGB, before a plain background; of an animation the first picture remains.
"""

import io
import os
import re
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from itertools import pairwise

import cv2
import numpy as np
import numpy.typing as npt
import PIL.Image
from PIL.ExifTags import Base

from gwm.common import storage
from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits
from gwm.inputs.files import open_input, read_input, shown
from gwm.inputs.files import present as present
from gwm.inputs.kinds import is_web, member_at
from gwm.inputs.tiff import Tiff, is_stack, is_tiff
from gwm.media.sandbox import URL_TIMEOUT_VARIABLE, VALUES_VARIABLE
from gwm_model.decoding import (
    AS_STORED,
    IN_COLOUR,
    JPEG_MARK,
    MAX_PIXELS,
    PNG_MARK,
    UnreadableImageError,
    Values,
    common_range,
    decode_file,
    decode_original,
    swapped,
    values_of,
)
from gwm_model.flow.shots import HEIGHT_PX, WIDTH_PX, find_cuts
from gwm_model.images import DOWNSCALED_SIDE_PX, anchor_positions, downscaled_size, encode_downscaled
from gwm_model.images import Image as Image
from gwm_model.images import decode_image as decode_image
from gwm_model.images import encode_image as encode_image
from gwm_model.images import resize_image as resize_image
from gwm_model.originals import TURNED, Original, in_srgb, open_header

Mask = npt.NDArray[np.bool_]


HEADER_BYTES = 2**18
"""A JPEG states its size within this many bytes, behind up to 64 KiB of EXIF data and a colour profile."""
REDUCED = {2: cv2.IMREAD_REDUCED_COLOR_2, 4: cv2.IMREAD_REDUCED_COLOR_4, 8: cv2.IMREAD_REDUCED_COLOR_8}
FRAMES_MEASURED = 5
"""Of a video with more than 8 bits."""
HAS_LOCATION = re.compile(rb"\x88\x25\0\x04|\x25\x88\x04\0|GPSLatitude")
"""The tag of EXIF's GPS data in both byte orders, and XMP's."""


def read_image(url: str) -> Image:
    """The image [H, W, 3]; UnitError if it cannot be read."""
    return decode_photograph(url, _bytes_of(url))


def decode_photograph(name: str, encoded: bytes, *, is_single: bool = False) -> Image:
    """Decodes a file's bytes; an image that `is_single` shares its value range with no others."""
    return swapped(_decoded(name, encoded, IN_COLOUR, is_single=is_single))


def read_original(url: str) -> Original:
    """The image with all that its file says about it; UnitError if it cannot be read."""
    return _original(url, _bytes_of(url))


def open_single(image: str | bytes) -> tuple[Original, Image, bytes]:
    """A file or its bytes by itself: as it is stored, as it is shown, and downscaled as `decode_downscaled` does it."""
    name, encoded = ("the image", image) if isinstance(image, bytes) else (image, _bytes_of(image))
    original, small = _original(name, encoded, is_single=True), _downscaled_large_jpeg(name, encoded)
    pixels = original.shown()
    return original, pixels, encode_downscaled(pixels) if small is None else small[0]


def read_image_at(url: str, height_px: int, width_px: int) -> tuple[Image, tuple[int, int]]:
    """The image [3, height_px, width_px], and its original height and width; UnitError if it cannot be read."""
    return _resized(read_image(url), height_px, width_px)


def read_downscaled(url: str) -> tuple[bytes, tuple[int, int]]:
    """The downscaled image as a JPEG, and the original height and width; UnitError if it cannot be read."""
    return decode_downscaled(url, _bytes_of(url))


def downscale_fetched(
    image: tuple[str, bytes | UnitError | None], skip_noai: bool = False
) -> tuple[bytes, tuple[int, int]]:
    """`read_downscaled` of a URL, with what fetching it has given, or None if it is yet to be read."""
    url, content = image
    if isinstance(content, UnitError):
        raise content
    encoded = _bytes_of(url, skip_noai) if content is None else content
    if is_stack(io.BytesIO(encoded)):  # no listing looks into what is on the web or in a Parquet file
        raise UnitError(
            f"{shown(url)} is a TIFF stack: save it in a folder or a bucket, where gwm reads it as a video"
        )
    return decode_downscaled(url, encoded)


def decode_downscaled(name: str, encoded: bytes, *, is_single: bool = False) -> tuple[bytes, tuple[int, int]]:
    """Decodes a file's bytes to the downscaled image as a JPEG, and the original height and width."""
    small = _downscaled_large_jpeg(name, encoded)
    if small is not None:
        return small
    image = decode_photograph(name, encoded, is_single=is_single)
    return encode_downscaled(image), (image.shape[0], image.shape[1])


def read_image_and_downscaled(url: str) -> tuple[Image, bytes]:
    """A single image at full size and downscaled, from one reading of its file."""
    return decode_image_and_downscaled(url, _bytes_of(url))


def decode_image_and_downscaled(name: str, encoded: bytes) -> tuple[Image, bytes]:
    """Decodes a single image to its full size, and downscaled exactly as `decode_downscaled` does."""
    image = decode_photograph(name, encoded, is_single=True)
    small = _downscaled_large_jpeg(name, encoded)
    return image, encode_downscaled(image) if small is None else small[0]


def _downscaled_large_jpeg(name: str, encoded: bytes) -> tuple[bytes, tuple[int, int]] | None:
    """Decodes a large JPEG at a half, a quarter or an eighth of its size, in a third of the time; None for others."""
    if encoded.startswith(JPEG_MARK):
        with suppress(Exception):  # of a header that cannot be read; the image itself may well be
            (height_px, width_px), _ = _stated(encoded[:HEADER_BYTES])
            factors = [
                factor for factor in REDUCED if max(height_px, width_px) >= factor * DOWNSCALED_SIDE_PX
            ]
            if factors and height_px * width_px <= _most_pixels():
                small = swapped(_decoded(name, encoded, REDUCED[factors[-1]]))
                if small.shape[:2] == (-(-height_px // factors[-1]), -(-width_px // factors[-1])):
                    downscaled = resize_image(small, *downscaled_size(height_px, width_px))
                    return encode_image(downscaled), (height_px, width_px)
    return None


def read_downscaled_and_resized(
    url: str, height_px: int, width_px: int
) -> tuple[bytes, tuple[int, int], Image]:
    """Like `read_downscaled`, and the image [3, height_px, width_px] from the same reading of the file."""
    image = read_image(url)
    resized, size = _resized(image, height_px, width_px)
    return encode_downscaled(image), size, resized


def _resized(image: Image, height_px: int, width_px: int) -> tuple[Image, tuple[int, int]]:
    resized = resize_image(image, height_px, width_px).transpose(2, 0, 1)
    return np.ascontiguousarray(resized), (image.shape[0], image.shape[1])


def read_jpeg(url: str) -> tuple[bytes, tuple[int, int]]:
    """The image as an upright JPEG, and its height and width; UnitError if it cannot be read.

    An upright JPEG keeps its own bytes, but for its location; any other is encoded anew (quality 95, full chroma).
    """
    encoded = _bytes_of(url)
    image = _decoded(url, encoded, IN_COLOUR)
    size = image.shape[0], image.shape[1]
    header = open_header(encoded) if encoded.startswith(JPEG_MARK) else None
    if header is not None and header.getexif().get(Base.Orientation, 1) == 1:
        return _without_location(encoded), size
    return encode_image(swapped(image)), size


def _without_location(jpeg: bytes) -> bytes:
    """A JPEG without those of its EXIF and XMP segments that say where it was taken."""
    parts, start = [jpeg[:2]], 2
    while jpeg[start : start + 1] == b"\xff" and 0xE0 <= jpeg[start + 1] <= 0xFE:
        segment = jpeg[start : start + 2 + int.from_bytes(jpeg[start + 2 : start + 4])]
        parts += [] if segment[1] == 0xE1 and HAS_LOCATION.search(segment) else [segment]
        start += len(segment)
    return b"".join([*parts, jpeg[start:]])


def decode_images(
    urls: Sequence[str], *, height_px: int, width_px: int, skip_broken: bool = False, channels: int = 3
) -> npt.NDArray[np.uint8]:
    """The images, resized: [T, channels, height_px, width_px]; with `skip_broken` without those that cannot be read.

    A fourth channel is their opacity.
    """
    frames = np.full((len(urls), channels, height_px, width_px), 255, dtype=np.uint8)
    num_read = 0
    for url in urls:
        with suppress(UnitError) if skip_broken else nullcontext():
            if channels == 3:
                frames[num_read], _ = read_image_at(url, height_px, width_px)
            else:
                own = read_original(url)
                frames[num_read, :3], _ = _resized(in_srgb(own.pixels, own.profile), height_px, width_px)
                frames[num_read, 3] = (
                    255 if own.alpha is None else resize_image(own.alpha, height_px, width_px)
                )
            num_read += 1
    return frames[:num_read]


def are_unlike(urls: Sequence[str]) -> bool:
    """Whether each of these pictures shows something else than the one before, as if there were a cut."""
    for pair in pairwise(urls):
        frames = decode_images(pair, height_px=HEIGHT_PX, width_px=WIDTH_PX, skip_broken=True)
        if not find_cuts(frames.transpose(0, 2, 3, 1)).any():
            return False
    return True


def look_at_image(url: str) -> tuple[tuple[int, int], bool]:
    """Height and width, and whether the file names the camera that took it; UnitError if it cannot be read.

    The first bytes of a JPEG or PNG usually tell; otherwise the image is decoded.
    """
    with suppress(Exception):
        return _stated(_bytes_of(url) if member_at(url) else storage.read_bytes(url, 0, HEADER_BYTES))
    height_px, width_px = _decoded(url, _bytes_of(url), cv2.IMREAD_GRAYSCALE).shape
    return (height_px, width_px), False


def _stated(start: bytes) -> tuple[tuple[int, int], bool]:
    """Size and camera by the first bytes of a JPEG or PNG; any error where these do not tell."""
    with PIL.Image.open(io.BytesIO(start), formats=("JPEG", "PNG")) as picture:
        exif = picture.getexif() if "exif" in picture.info else {}
        size = picture.size if exif.get(Base.Orientation) in TURNED else picture.size[::-1]
        return size, bool(exif.get(Base.Make) or exif.get(Base.Model))


def _bytes_of(url: str, skip_noai: bool = False) -> bytes:
    timeout_s = float(os.environ.get(URL_TIMEOUT_VARIABLE, DecodeLimits().url_timeout_s))
    return read_input(url, max_bytes=_most_pixels(), timeout_s=timeout_s, skip_noai=skip_noai)


def _decoded(name: str, encoded: bytes, flags: int, *, is_single: bool = False) -> Image:
    """Decodes within the sandbox's limits. An image that `is_single` has its own value range by default."""
    try:
        return decode_file(shown(name), encoded, flags, value_range_here(is_single), _most_pixels())
    except UnreadableImageError as error:
        raise UnitError(str(error)) from error


def _original(name: str, encoded: bytes, *, is_single: bool = False) -> Original:
    try:
        return decode_original(shown(name), encoded, value_range_here(is_single), _most_pixels())
    except UnreadableImageError as error:
        raise UnitError(str(error)) from error


def value_range_here(is_single: bool = False) -> tuple[float, ...] | None:
    """What the sandbox was told is black and white; None where an image is to be measured by itself."""
    given = os.environ.get(VALUES_VARIABLE)
    return None if given is None or (is_single and not given) else tuple(map(float, given.split()))


def _most_pixels() -> int:
    """The sandbox's limit on the pixels of an image."""
    return int(os.environ.get("OPENCV_IO_MAX_IMAGE_PIXELS", MAX_PIXELS))


def values_in_video(url: str) -> list[Values]:
    """The values of some frames of a video or a stack with more than 8 bits; UnitError if it cannot be read."""
    from gwm.media.ffmpeg.streams import errors_of, open_stream, sampled_values  # FFmpeg; help needs none

    with errors_of(url), open_input(url) as file:
        if not is_tiff(file):
            with open_stream(url, file) as opened:
                return [*map(values_of, sampled_values(*opened, FRAMES_MEASURED))]
        stack = Tiff(file)
        pages, _ = stack.readable_frames()
        files = (stack.alone(pages[n], n) for n in anchor_positions(len(pages), FRAMES_MEASURED))
        return [values for encoded in files for values in _deep_values(encoded)]


def _deep_values(encoded: bytes) -> list[Values]:
    with suppress(cv2.error):
        image = cv2.imdecode(np.frombuffer(encoded, np.uint8), AS_STORED)
        return [values_of(image)] if image is not None and image.dtype != np.uint8 else []
    return []


def used_values(urls: Sequence[str], of_videos: Sequence[Values] = ()) -> tuple[float, float] | None:
    """Black and white of images with more than 8 bits; None where they use all values, or differ in kind."""
    found = [*of_videos]
    for url in urls:
        with suppress(GwmError, UnitError):  # a stage reports what cannot be read
            whole = _bytes_of(url) if is_web(url) or member_at(url) else None
            start = storage.read_bytes(url, 0, 25) if whole is None else whole
            if not start.startswith(PNG_MARK) or start[24:25] > b"\x08":  # bits of a PNG
                found += _deep_values(whole or _bytes_of(url))
    return common_range(found)
