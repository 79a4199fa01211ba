"""Decodes image files of any format and bit depth to upright 8-bit pixels, for commands, servers and the API."""

import io
import logging
import re
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from typing import Any

import cv2
import numpy as np
import numpy.typing as npt
import PIL.Image
from PIL.ExifTags import Base
from PIL.ImageOps import exif_transpose

from gwm_model.image_io.estimated_range import is_given
from gwm_model.image_io.originals import (
    Original,
    described,
    looks_as_stored,
    open_header,
    turned_upright,
    with_metadata,
    with_profile,
)
from gwm_model.image_io.tiff.pixels import TiffFrame, TooLargeError
from gwm_model.image_io.tiff.reader import TiffReader
from gwm_model.image_io.tiff.stream import TiffError
from gwm_model.image_io.value_range import (
    WHOLE_RANGE,
    between,
    bulk_range,
    common_range,
    is_flat,
    levels_of,
    range_for,
    thinned,
    values_of,
)
from gwm_model.images import Image

NOTES = logging.getLogger(__name__)
"""Gets a clause for the user wherever reading a file took a decision, such as which of its bands are colours."""
FIRST_FRAME_NOTE = "of a TIFF stack that is given as one image, only the first frame is read"
CUT_OFF_NOTE = "a TIFF is cut off behind its first image, which is read as a still image"

TIFF_MARK = re.compile(rb"II[*+]\0|MM\0[*+]")
"""The magic bytes of TIFF and BigTIFF, in both byte orders."""
JPEG_MARK, PNG_MARK = b"\xff\xd8\xff", b"\x89PNG"
MARKS = {JPEG_MARK: b"\xff\xd9", PNG_MARK: b"IEND"}
"""The end marker of JPEG and PNG files, by their start marker; used to recognise truncated files."""
LAST_BYTES = 64
HEIF_MARK = re.compile(rb"....ftyp(?:avi[fs]|hei[cxms]|hev[cxms]|mif1|msf1)", re.DOTALL)
"""Matches the first bytes of HEIC files, as phones write them, and of AVIF files."""
IN_COLOUR = cv2.IMREAD_COLOR | cv2.IMREAD_ANYDEPTH
AS_STORED = cv2.IMREAD_ANYCOLOR | cv2.IMREAD_ANYDEPTH
MAX_PIXELS = 2**30
"""The default limit on an image's pixels, which is OpenCV's own."""


class UnreadableImageError(ValueError):
    """A file cannot be decoded; the message names it and says why."""


def decode_file(
    name: str,
    encoded: bytes,
    flags: int = IN_COLOUR,
    value_range: Sequence[float] | None = None,
    max_pixels: int = MAX_PIXELS,
    tiff_axes: str | None = None,
    header: PIL.Image.Image | None = None,
) -> Image:
    """Decodes a file's bytes by OpenCV's flags, in its channel order (BGR); raises UnreadableImageError.

    `value_range` is black and white of an image with more than 8 bits: as in `range_for`, or None to measure them in
    this image. Colours are those that a viewer shows (`Original.shown`). `tiff_axes`, such as CYX, names the axes of a
    TIFF in place of the file's own names. `header` is the result of `open_header`, if the caller has it.
    """
    if TIFF_MARK.match(encoded) and flags == cv2.IMREAD_GRAYSCALE:
        pixels = _decode_tiff(name, encoded, None, max_pixels, tiff_axes).pixels
        return np.asarray(cv2.cvtColor(pixels, cv2.COLOR_RGB2GRAY), np.uint8)
    if TIFF_MARK.match(encoded):
        return swapped(_decode_tiff(name, encoded, value_range, max_pixels, tiff_axes).shown())
    image = _as_stored(name, encoded, flags, value_range, max_pixels)
    picture = None if flags == cv2.IMREAD_GRAYSCALE else header or open_header(encoded)
    if picture is None or looks_as_stored(picture):
        return image
    deep = _with_16_bits(encoded, picture) if picture.has_transparency_data else None
    return swapped(described(swapped(image), picture, deep).shown())


def decode_original(
    name: str,
    encoded: bytes,
    value_range: Sequence[float] | None = None,
    max_pixels: int = MAX_PIXELS,
    tiff_axes: str | None = None,
) -> Original:
    """Decodes a file to its stored colour values, with alpha, profile and metadata; otherwise like `decode_file`."""
    picture = open_header(encoded)
    if TIFF_MARK.match(encoded):
        original = _decode_tiff(name, encoded, value_range, max_pixels, tiff_axes, with_16_bits=True)
        return original if picture is None else with_metadata(original, picture)
    pixels = swapped(_as_stored(name, encoded, IN_COLOUR, value_range, max_pixels))
    deep = _with_16_bits(encoded, picture)
    deep = deep if deep is not None and deep.shape[:2] == pixels.shape[:2] else None
    return Original(pixels=pixels, deep=deep) if picture is None else described(pixels, picture, deep)


def swapped(image: Image) -> Image:
    """Swaps RGB and BGR channel order, ten times as fast as NumPy."""
    return np.asarray(cv2.cvtColor(image, cv2.COLOR_BGR2RGB), np.uint8)


@contextmanager
def tiff_errors(name: str) -> Iterator[None]:
    """Turns a TiffError into an UnreadableImageError that names the file."""
    try:
        yield
    except TooLargeError as error:
        raise UnreadableImageError(f"{name} has more pixels than decode.max_bytes allows") from error
    except TiffError as error:
        raise UnreadableImageError(f"{name} is not an image that can be read: {error}") from error


def tiff_original(
    picture: TiffFrame, value_range: Sequence[float] | None, *, with_16_bits: bool = False
) -> Original:
    """Scales a frame of a TIFF to 8-bit RGB; `value_range` is as in `decode_file`. `with_16_bits` also fills `deep`."""
    for note in picture.notes:
        NOTES.warning(note)
    values = picture.values
    is_grey = values.ndim == 2
    if picture.is_void is not None and picture.is_void.all():
        pixels: Image | None = np.zeros(values.shape, np.uint8)
    else:
        pixels = values if values.dtype == np.uint8 else _scaled(values, value_range, picture.is_void)
    if pixels is None:  # these are libtiff's two ways of rounding
        pixels = (values >> 8 if is_grey else (values.astype(np.uint32) + 128) // 257).astype(np.uint8)
    pixels = _as_shown(pixels, picture)
    deep = None
    if with_16_bits and values.dtype == np.uint16:
        deep = _as_shown(values, picture)
        deep = deep if picture.alpha is None else np.dstack([deep, picture.alpha])
    alpha = None if picture.alpha is None else (picture.alpha >> 8).astype(np.uint8)
    if alpha is not None and alpha.min() == 255:
        alpha = None
    return with_profile(Original(pixels=pixels, alpha=alpha, deep=deep), picture.profile, is_grey=is_grey)


def _as_shown(values: npt.NDArray[Any], picture: TiffFrame) -> npt.NDArray[Any]:
    """Returns a frame's unsigned values as RGB, inverted if the file says so, and black where it has no data."""
    rgb = _with_three_channels(~values if picture.is_inverted else values)
    return rgb if picture.is_void is None else rgb * ~picture.is_void[..., None]


def first_tiff_picture(name: str, encoded: bytes, max_pixels: int, tiff_axes: str | None = None) -> TiffFrame:
    """Decodes the first frame of a TIFF to the values that it stores; raises UnreadableImageError."""
    with tiff_errors(name), closing(TiffReader(io.BytesIO(encoded), max_pixels)) as reader:
        layout = reader.layout(tiff_axes)
        picture = reader.read(layout.frames[0])
    notes = [*layout.notes, *picture.notes]
    if len(layout.frames) > 1:
        notes.append(FIRST_FRAME_NOTE)
    elif layout.is_cut_off:
        notes.append(CUT_OFF_NOTE)
    return replace(picture, notes=notes)


def _decode_tiff(
    name: str,
    encoded: bytes,
    value_range: Sequence[float] | None,
    max_pixels: int,
    tiff_axes: str | None,
    *,
    with_16_bits: bool = False,
) -> Original:
    picture = first_tiff_picture(name, encoded, max_pixels, tiff_axes)
    return tiff_original(picture, value_range, with_16_bits=with_16_bits)


def _with_three_channels(image: npt.NDArray[Any]) -> npt.NDArray[Any]:
    return image if image.ndim == 3 else np.asarray(cv2.cvtColor(image, cv2.COLOR_GRAY2BGR))


def _with_16_bits(encoded: bytes, picture: PIL.Image.Image | None) -> npt.NDArray[np.uint16] | None:
    """Returns the upright 16-bit RGB or RGBA pixels of an integer image with more than 8 bits; otherwise None."""
    if picture is not None and picture.format == "HEIF" and picture.info.get("bit_depth", 8) > 8:
        from pillow_heif import open_heif

        found = np.array(open_heif(io.BytesIO(encoded), convert_hdr_to_8bit=False), np.uint16)
        return found if found.ndim == 3 else np.dstack([found] * 3)
    kind = None if picture is None else picture.format
    if kind not in (None, "PNG", "JPEG2000") or (kind == "PNG" and encoded[24] <= 8):
        return None
    stored = cv2.imdecode(np.frombuffer(encoded, np.uint8), cv2.IMREAD_UNCHANGED)
    if stored is None or stored.dtype != np.uint16:
        return None
    channels = [0, 0, 0] if stored.ndim == 2 else [2, 1, 0, 3][: stored.shape[2]]
    found = np.atleast_3d(stored)[..., channels]
    orientation = picture.getexif().get(Base.Orientation, 1) if picture and kind == "PNG" else 1
    return turned_upright(found, orientation)


def _as_stored(
    name: str, encoded: bytes, flags: int, value_range: Sequence[float] | None, max_pixels: int
) -> Image:
    data = np.frombuffer(encoded, np.uint8)
    try:
        if HEIF_MARK.match(encoded):
            image = _read_heif(name, encoded, flags, max_pixels)
        else:
            image = cv2.imdecode(data, flags) if data.size else None
            if flags == IN_COLOUR and data.size and (image is None or image.dtype != np.uint8):
                image = _in_8_bits(data, value_range)
    except cv2.error as error:
        if error.code == cv2.Error.StsNoMem:
            raise MemoryError(error.err) from error
        if "MAX_IMAGE" in error.err:
            raise UnreadableImageError(f"{name} has more pixels than decode.max_bytes allows") from error
        raise UnreadableImageError(f"{name} is not an image that can be read ({error.err})") from error
    if image is None:
        raise UnreadableImageError(f"{name} is not an image that can be read{_problem(encoded)}")
    return np.asarray(image, np.uint8)


def _problem(encoded: bytes) -> str:
    """Returns a suffix for the error message that says why a file is not a readable image, if its bytes tell."""
    if not encoded:
        return ": it is empty"
    if encoded.startswith(b"version https://git-lfs"):
        return ": it is a Git LFS pointer, and git lfs pull fetches the image"
    if re.match(rb"\s*<(!doctype|html)", encoded, re.IGNORECASE):
        return ": it is a web page"
    for mark, end in MARKS.items():
        if encoded.startswith(mark):
            return ": it is damaged" if end in encoded[-LAST_BYTES:] else ": it is cut off"
    return ""


def _read_heif(name: str, encoded: bytes, flags: int, max_pixels: int) -> Image | None:
    """Decodes a HEIC or AVIF file, which OpenCV cannot read or does not rotate; returns None if it is damaged."""
    import pillow_heif  # noqa: F401  if it is missing, that is not the file's fault

    if (picture := open_header(encoded)) is None:
        return None
    if picture.width * picture.height > max_pixels:
        raise UnreadableImageError(f"{name} has more pixels than decode.max_bytes allows")
    try:
        with picture:
            upright = exif_transpose(picture)  # of HEIC, libheif has turned it, and the plugin says so
            if flags == cv2.IMREAD_GRAYSCALE:
                return np.asarray(upright.convert("L"))
            return np.asarray(upright.convert("RGB"))[..., ::-1]
    except (OSError, SyntaxError, ValueError, RuntimeError, EOFError):
        return None


def _in_8_bits(data: npt.NDArray[np.uint8], value_range: Sequence[float] | None) -> Image | None:
    """Decodes an image with more than 8 bits, and scales it to 8-bit BGR; returns None if it cannot be read."""
    image = cv2.imdecode(data, AS_STORED)
    if image is None or image.dtype == np.uint8:
        return None
    scaled = _scaled(image, value_range)
    if scaled is None:
        return np.asarray(cv2.imdecode(data, cv2.IMREAD_COLOR), np.uint8)
    return _with_three_channels(scaled)


def _scaled(
    image: npt.NDArray[Any],
    value_range: Sequence[float] | None,
    is_void: npt.NDArray[np.bool_] | None = None,
) -> Image | None:
    """Scales an image with more than 8 bits to the range that fits it; None if that is the whole range of 16 bits."""
    if value_range is None:
        chosen: Sequence[float] = common_range([values_of(image, is_void)]) or ()
    elif is_given(value_range):
        chosen = value_range
    elif (
        not value_range
        and image.dtype == np.uint16
        and not is_flat(*bulk_range(thinned(image)), *WHOLE_RANGE)
    ):
        return None  # most are such, and need no closer look
    else:
        chosen = range_for([levels_of(image, is_void)], value_range)
    return between(image, *chosen) if chosen else None
