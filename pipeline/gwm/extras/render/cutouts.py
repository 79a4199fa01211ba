"""Cuts the object out of a photograph, and keeps its bit depth, transparency, ICC profile, resolution and copyright.

The author is kept too. No other metadata is copied, so the location is not either.
"""

import io
import struct
import zlib
from dataclasses import replace
from typing import Any

import cv2
import numpy as np
import PIL.Image
from jaxtyping import Bool, UInt, UInt8
from PIL import ImageColor
from PIL.ExifTags import Base
from PIL.PngImagePlugin import PngInfo

from gwm.common.errors import GwmError, UnitError, as_gwm_error
from gwm.config import DecodeLimits
from gwm.extras.render.soft_cutout import cut_out
from gwm.formats.masks import MaskRow
from gwm.formats.rle import decode_mask
from gwm.inputs.sandbox import sandboxed
from gwm.io import storage
from gwm.media.images import Mask, read_image, read_original
from gwm.media.pictures import text_chunk, with_chunks
from gwm_model.image_io.originals import Original, in_srgb
from gwm_model.images import Image, encode_pixels, resize_image

WEBP_SIDE_PX = 16383
INCHES_PER_METRE = 1 / 0.0254


def cut_out_pixels(original: Original, mask: Mask) -> Any:
    """Returns the masked object as RGBA [H, W, 4], in 16 bits if the original has them.

    It is nowhere more opaque than the original.
    """
    flat = original.on_background(original.pixels)
    found = cut_out(flat, mask)
    if original.alpha is not None:
        is_mixed = original.alpha < 255
        found[is_mixed, :3] = original.pixels[is_mixed] * (original.alpha[is_mixed, None] > 0)
        found[..., 3] = found[..., 3].astype(np.uint16) * original.alpha // 255
    if original.deep is None:
        return found
    colours, is_kept = original.deep[..., :3], np.asarray(found.any(2))
    deep = np.dstack([colours * is_kept[..., None], found[..., 3] * np.uint16(257)])
    is_edge = is_kept & (found[..., 3] < 255)
    step = int(np.ptp(colours)) / max(1, int(np.ptp(original.pixels)))
    change = found[is_edge, :3].astype(np.float32) - original.pixels[is_edge]
    deep[is_edge, :3] = (colours[is_edge] + step * change).clip(0, 65535)
    if original.deep.shape[2] == 4:
        deep[..., 3] = np.minimum(deep[..., 3], original.deep[..., 3])
    return deep


def finished(original: Original, mask: Mask, *, crop: bool = False, background: Image | None = None) -> Any:
    """Returns the pixels of a cut-out, cropped to its visible part if `crop`, and composited on `background` if given.

    `background` is in sRGB, and is converted to the original's colour profile.
    """
    found = cut_out_pixels(original, mask)
    left, top, width, height = cv2.boundingRect((found[..., 3] > 0).view(np.uint8)) if crop else (0, 0, 0, 0)
    found = found[top : top + height, left : left + width] if width else found
    return (
        found
        if background is None
        else put_before(found, in_srgb(background, original.profile, backwards=True))
    )


def cutout_file(original: Original, mask: Mask, suffix: str = ".png", **options: Any) -> bytes:
    """Returns a cut-out as the bytes of a PNG or WebP file. Raises UnitError if it is too large for WebP.

    `options` are passed to `finished`.
    """
    if suffix == ".png":
        return with_chunks(encode_cutout(finished(original, mask, **options), suffix), _png_chunks(original))
    picture, encoded = cutout_picture(original, mask, **options), io.BytesIO()
    if max(picture.size) > WEBP_SIDE_PX:
        raise UnitError(
            f"WebP allows no side above {WEBP_SIDE_PX:,} pixels; format=cutouts writes a PNG instead"
        )
    picture.save(encoded, "WEBP", quality=90)
    return encoded.getvalue()


def cutout_picture(original: Original, mask: Mask, **options: Any) -> PIL.Image.Image:
    """Returns a cut-out as an 8-bit Pillow image, whose `save` writes the metadata into every format that holds it.

    `options` are passed to `finished`.
    """
    picture = PIL.Image.fromarray(finished(replace(original, deep=None), mask, **options))
    notes = {"icc_profile": original.profile, "dpi": original.dpi, "exif": _exif(original)}
    picture.info = {name: value for name, value in notes.items() if value}
    if picture.info:
        texts = PngInfo()
        for keyword, text in _texts(original):
            texts.add_itxt(keyword, text)
        picture.encoderinfo = {**picture.info, "pnginfo": texts}
    return picture


def _texts(original: Original) -> list[tuple[str, str]]:
    return [each for each in (("Copyright", original.copyright), ("Author", original.artist)) if each[1]]


def _exif(original: Original) -> bytes:
    exif = PIL.Image.Exif()
    for tag, text in ((Base.Copyright, original.copyright), (Base.Artist, original.artist)):
        if text:
            exif[tag] = text.encode(errors="replace")
    if original.dpi:
        exif[Base.XResolution], exif[Base.YResolution], exif[Base.ResolutionUnit] = *original.dpi, 2
    return exif.tobytes() if exif else b""


def _png_chunks(original: Original) -> list[bytes]:
    chunks = [text_chunk(*each) for each in _texts(original)]
    if chunks:
        chunks.append(b"eXIf" + _exif(original).removeprefix(b"Exif\0\0"))
    if original.profile:
        chunks.append(b"iCCPICC profile\0\0" + zlib.compress(original.profile))
    if original.dpi:
        chunks.append(
            b"pHYs" + struct.pack(">IIB", *(round(dots * INCHES_PER_METRE) for dots in original.dpi), 1)
        )
    return chunks


def read_with_mask(mask: MaskRow, url: str, limits: DecodeLimits) -> tuple[Original, Mask]:
    """Reads a photograph and decodes its mask. Raises UnitError if their sizes differ."""
    original = sandboxed(limits, read_original, url)
    height_px, width_px = original.pixels.shape[:2]
    if (height_px, width_px) != (mask.height_px, mask.width_px):
        raise UnitError("it is no longer the size of its mask")
    return original, decode_mask(mask.mask_rle or b"", height_px, width_px)


def put_before(
    found: UInt[np.ndarray, "H W 4"], background: UInt8[np.ndarray, "h w 3"]
) -> UInt[np.ndarray, "H W 3"]:
    """Composites a cut-out on a background picture, which is scaled to fill the frame and cropped to its centre.

    A background of one pixel gives a plain colour.
    """
    height, width = found.shape[:2]
    scale = max(height / background.shape[0], width / background.shape[1])
    size = (
        max(side, round(length * scale))
        for side, length in zip((height, width), background.shape, strict=False)
    )
    filled = resize_image(background, *size)
    top, left = (filled.shape[0] - height) // 2, (filled.shape[1] - width) // 2
    behind = np.ascontiguousarray(filled[top : top + height, left : left + width])
    opacity = found[..., 3].astype(np.float32) / np.iinfo(found.dtype).max
    if found.dtype.itemsize > 1:
        mixed = opacity[..., None] * found[..., :3] + (1 - opacity[..., None]) * behind * np.float32(257)
        return np.asarray(np.rint(mixed), found.dtype)
    return np.asarray(
        cv2.blendLinear(np.ascontiguousarray(found[..., :3]), behind, opacity, 1 - opacity), np.uint8
    )


def read_background(named: str, limits: DecodeLimits) -> UInt8[np.ndarray, "H W 3"]:
    """Returns the background that `named` gives: one pixel of a named colour, or the pixels of an image file."""
    try:
        return np.array([[ImageColor.getrgb(named)[:3]]], np.uint8)
    except ValueError:
        if not storage.exists(named):
            raise GwmError(
                f"background={named} is neither a colour, such as white or #ffd700, nor an image file."
            ) from None
    with as_gwm_error(UnitError, f"background={named} cannot be read"):
        return sandboxed(limits, read_image, storage.absolute(named))


def encode_cutout(found: UInt[np.ndarray, "H W C"], suffix: str) -> bytes:
    """Encodes a cut-out, with or without a background, as PNG or WebP."""
    return encode_pixels(suffix, found, [cv2.IMWRITE_WEBP_QUALITY, 90] if suffix == ".webp" else [])


def opaque_part(png: bytes) -> Bool[np.ndarray, "H W"]:
    """Returns the mask of the pixels that are more than half opaque. Raises UnitError unless the image has alpha."""
    pixels = cv2.imdecode(np.frombuffer(png, np.uint8), cv2.IMREAD_UNCHANGED) if png else None
    if pixels is None or pixels.ndim != 3 or pixels.shape[2] != 4:
        raise UnitError("A mask is sent as a PNG with transparency.")
    return np.asarray(pixels[..., 3] > 127)
