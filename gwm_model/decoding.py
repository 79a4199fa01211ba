"""Decodes image files of any format and bit depth to upright 8-bit pixels, for commands, servers and the API."""

import io
import re
from collections.abc import Sequence
from typing import Any

import cv2
import numpy as np
import numpy.typing as npt
import PIL.Image
from PIL.ExifTags import Base
from PIL.ImageOps import exif_transpose

from gwm_model.images import Image
from gwm_model.originals import TURNED, Original, described, looks_as_stored, open_header

JPEG_MARK, PNG_MARK = b"\xff\xd8\xff", b"\x89PNG"
MARKS = {JPEG_MARK: b"\xff\xd9", PNG_MARK: b"IEND"}
"""The end marker of JPEG and PNG files, by their start marker; used to recognise truncated files."""
LAST_BYTES = 64
HEIF_MARK = re.compile(rb"....ftyp(?:avi[fs]|hei[cxms]|hev[cxms]|mif1|msf1)", re.DOTALL)
"""Matches the first bytes of HEIC files, as phones write them, and of AVIF files."""
IN_COLOUR = cv2.IMREAD_COLOR | cv2.IMREAD_ANYDEPTH
AS_STORED = cv2.IMREAD_ANYCOLOR | cv2.IMREAD_ANYDEPTH
ENDS = (0.1, 99.9)
"""Percentiles that map to black and white in high-bit-depth images; values beyond may be a camera's broken pixels."""
FAR_BEYOND = 8
"""An image whose values span this many times the expected range is rejected, because it would come out white."""
FULL_RANGE = 2**14
"""A 16-bit image that reaches this value is taken to use its whole range, unlike 12-bit or 14-bit data."""
MAX_PIXELS = 2**30
"""The default limit on an image's pixels, which is OpenCV's own."""

Values = tuple[str, float, float]
"""An image's dtype name, with its lowest and highest value apart from outliers."""


class UnreadableImageError(ValueError):
    """A file cannot be decoded; the message names it and says why."""


def decode_file(
    name: str,
    encoded: bytes,
    flags: int = IN_COLOUR,
    value_range: Sequence[float] | None = None,
    max_pixels: int = MAX_PIXELS,
) -> Image:
    """Decodes a file's bytes by OpenCV's flags, in its channel order (BGR); raises UnreadableImageError.

    `value_range` is black and white of an image with more than 8 bits: empty for the whole range of its type, and None
    to measure them in this image. Colours are those that a viewer shows (`Original.shown`).
    """
    image = _as_stored(name, encoded, flags, value_range, max_pixels)
    picture = None if flags == cv2.IMREAD_GRAYSCALE else open_header(encoded)
    if picture is None or looks_as_stored(picture):
        return image
    deep = _with_16_bits(encoded, picture) if picture.has_transparency_data else None
    return swapped(described(swapped(image), picture, deep).shown())


def decode_original(
    name: str, encoded: bytes, value_range: Sequence[float] | None = None, max_pixels: int = MAX_PIXELS
) -> Original:
    """Decodes a file to its stored colour values, with alpha, profile and metadata; otherwise like `decode_file`."""
    pixels = swapped(_as_stored(name, encoded, IN_COLOUR, value_range, max_pixels))
    picture = open_header(encoded)
    deep = _with_16_bits(encoded, picture)
    deep = deep if deep is not None and deep.shape[:2] == pixels.shape[:2] else None
    return Original(pixels=pixels, deep=deep) if picture is None else described(pixels, picture, deep)


def swapped(image: Image) -> Image:
    """Swaps RGB and BGR channel order, ten times as fast as NumPy."""
    return np.asarray(cv2.cvtColor(image, cv2.COLOR_BGR2RGB), np.uint8)


def _with_16_bits(encoded: bytes, picture: PIL.Image.Image | None) -> npt.NDArray[np.uint16] | None:
    """Returns the upright 16-bit RGB or RGBA pixels of an integer image with more than 8 bits; otherwise None."""
    if picture is not None and picture.format == "HEIF" and picture.info.get("bit_depth", 8) > 8:
        from pillow_heif import open_heif

        found = np.array(open_heif(io.BytesIO(encoded), convert_hdr_to_8bit=False), np.uint16)
        return found if found.ndim == 3 else np.dstack([found] * 3)
    kind = None if picture is None else picture.format
    if kind not in (None, "PNG", "TIFF", "JPEG2000") or (kind == "PNG" and encoded[24] <= 8):
        return None
    stored = cv2.imdecode(np.frombuffer(encoded, np.uint8), cv2.IMREAD_UNCHANGED)
    if stored is None or stored.dtype != np.uint16:
        return None
    channels = [0, 0, 0] if stored.ndim == 2 else [2, 1, 0, 3][: stored.shape[2]]
    found = np.atleast_3d(stored)[..., channels]
    # OpenCV rotates TIFFs itself.
    orientation = picture.getexif().get(Base.Orientation, 1) if picture and kind == "PNG" else 1
    found = found.swapaxes(0, 1) if orientation in TURNED else found
    found = found[:: -1 if orientation in (3, 4, 7, 8) else 1, :: -1 if orientation in (2, 3, 6, 7) else 1]
    return np.ascontiguousarray(found, np.uint16)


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
                image = _in_8_bits(name, data, value_range)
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


def _in_8_bits(name: str, data: npt.NDArray[np.uint8], value_range: Sequence[float] | None) -> Image | None:
    """Decodes an image with more than 8 bits, and scales it to 8-bit BGR; returns None if it cannot be read."""
    image = cv2.imdecode(data, AS_STORED)
    if image is None or image.dtype == np.uint8:
        return None
    kind, lowest, highest = own = values_of(image)
    ends = common_range([own]) if value_range is None else value_range
    if not ends and image.dtype == np.uint16:
        return np.asarray(cv2.imdecode(data, cv2.IMREAD_COLOR), np.uint8)
    if not ends or highest - ends[0] > FAR_BEYOND * (ends[1] - ends[0]):
        raise UnreadableImageError(
            f"{name} has another range of values than the other images ({kind}, {lowest:g} to {highest:g}): process "
            "it separately, or set black and white for all images with decode.value_range=[BLACK,WHITE] in a new "
            "output"
        )
    grey = between(image, *ends)
    return grey if grey.ndim == 3 else np.asarray(cv2.cvtColor(grey, cv2.COLOR_GRAY2BGR), np.uint8)


def between(image: npt.NDArray[Any], black: float, white: float) -> Image:
    """Scales values linearly to 8 bits, so that `black` is 0 and `white` is 255; values beyond are clipped."""
    scaled = (np.nan_to_num(image.astype(np.float32), nan=black) - black) * (255 / max(white - black, 1e-9))
    return np.asarray(np.rint(scaled.clip(0, 255)), np.uint8)


def values_of(image: npt.NDArray[Any]) -> Values:
    """Returns the dtype of an image and the range of its values, without outliers."""
    finite = image[np.isfinite(image)]
    lowest, highest = np.percentile(finite, ENDS) if finite.size else (0.0, 0.0)
    return str(image.dtype), float(f"{lowest:.4g}"), float(f"{highest:.4g}")


def common_range(found: Sequence[Values]) -> tuple[float, float] | None:
    """Returns common black and white levels for images; None if they use their full range or differ in dtype."""
    kinds, lowest, highest = ({*each} for each in zip(*found, strict=True)) if found else ((), (), ())
    if len(kinds) != 1 or (kinds == {"uint16"} and max(highest) >= FULL_RANGE):
        return None
    return min(lowest), max(highest)
