"""Reads an image file's metadata: transparency, colour profile, resolution and copyright.

The network gets an image as a viewer shows it (`Original.shown`). Cut-outs keep the stored values and this metadata.
"""

import html
import io
import re
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

import cv2
import numpy as np
import numpy.typing as npt
import PIL.Image
from PIL import ImageCms
from PIL.ExifTags import Base
from PIL.ImageOps import exif_transpose

from gwm_model.images import Image

TURNED = (5, 6, 7, 8)
"""Values of EXIF's orientation that exchange height and width."""
UPSIDE_DOWN = (3, 4, 7, 8)
"""Orientations whose rows run from bottom to top, once height and width are exchanged."""
MIRRORED = (2, 3, 6, 7)
"""Orientations whose columns run from right to left, once height and width are exchanged."""
NEARLY_WHITE = 225
"""A transparent image whose visible pixels are mostly brighter than this is composited on black, any other on white."""
XMP_RIGHTS = re.compile(rb"<dc:rights>.*?<rdf:li[^>]*>([^<]+)<", re.DOTALL)
MODES = {"RGB": "RGB", "GRAY": "L", "CMYK": "CMYK"}
"""Pillow's image mode for each colour space of an ICC profile."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Original:
    """An upright image with its stored colour values, transparency, colour profile and metadata."""

    pixels: Image
    """The RGB pixels in the colour space of `profile`, not composited on any background."""
    alpha: npt.NDArray[np.uint8] | None = None
    """The opacity [H, W]; None if all is opaque."""
    deep: npt.NDArray[np.uint16] | None = None
    """The pixels in 16 bits, as RGB [H, W, 3] or RGBA [H, W, 4]; None unless the file has more than 8 bits."""
    profile: bytes | None = None
    """An ICC profile of RGB colours; None for sRGB."""
    dpi: tuple[float, float] | None = None
    copyright: str = ""
    artist: str = ""

    @staticmethod
    def of(pixels: npt.NDArray[np.uint8]) -> "Original":
        """Builds an `Original` from sRGB pixels, either RGB [H, W, 3] or RGBA [H, W, 4]."""
        has_alpha = pixels.shape[2] == 4 and pixels[..., 3].min() < 255
        alpha = np.ascontiguousarray(pixels[..., 3]) if has_alpha else None
        return Original(pixels=np.ascontiguousarray(pixels[..., :3]), alpha=alpha)

    def shown(self) -> Image:
        """Returns the image as a viewer shows it: in sRGB, composited on a plain background."""
        return self.on_background(in_srgb(self.pixels, self.profile))

    def on_background(self, pixels: Image) -> Image:
        """Composites `pixels` with this image's alpha on white, or on black if they are mostly white."""
        if self.alpha is None:
            return pixels
        visible = pixels[::4, ::4][self.alpha[::4, ::4] > 127]
        is_white = len(visible) > 0 and np.median(visible.min(1)) > NEARLY_WHITE
        opacity = self.alpha.astype(np.float32) / 255
        behind = np.full_like(pixels, 0 if is_white else 255)
        return np.asarray(cv2.blendLinear(pixels, behind, opacity, 1 - opacity), np.uint8)


def open_header(encoded: bytes) -> PIL.Image.Image | None:
    """Opens a file in Pillow without decoding its pixels; returns None if its header cannot be read."""
    from PIL import AvifImagePlugin, Jpeg2KImagePlugin, TiffImagePlugin, WebPImagePlugin  # noqa: F401

    PIL.Image.preinit()
    with suppress(Exception):  # of many kinds; the pixels may well be readable
        if encoded[4:8] == b"ftyp":
            from pillow_heif import HeifImageFile

            reader: Any = AvifImagePlugin.AvifImageFile if encoded[8:11] == b"avi" else HeifImageFile
            return reader(io.BytesIO(encoded))  # type: ignore[no-any-return]
        for name in ("JPEG", "PNG", "WEBP", "TIFF", "GIF", "BMP", "JPEG2000"):
            factory, accepts = PIL.Image.OPEN[name]  # `open` has a limit of its own on the pixels
            if accepts and accepts(encoded[:16]) is True:
                return factory(io.BytesIO(encoded), "")
    return None


def looks_as_stored(picture: PIL.Image.Image) -> bool:
    """Returns whether a viewer shows the stored values unchanged: no transparency, and no profile other than sRGB."""
    profile = picture.info.get("icc_profile")
    return not picture.has_transparency_data and (not profile or _transform(profile) is None)


def described(
    pixels: Image, picture: PIL.Image.Image, deep: npt.NDArray[np.uint16] | None = None
) -> Original:
    """Combines a file's upright pixels with the alpha, profile and metadata that Pillow reads; skips damaged ones."""
    found = with_metadata(Original(pixels=pixels, deep=deep), picture)
    if deep is not None and deep.shape[2] == 4:
        found = replace(found, alpha=(deep[..., 3] >> 8).astype(np.uint8))
    elif picture.has_transparency_data and picture.mode[0] not in "IF":
        with suppress(OSError, ValueError, SyntaxError):
            own = Original.of(np.asarray(exif_transpose(picture).convert("RGBA")))
            if own.alpha is not None and own.pixels.shape == pixels.shape:
                found = replace(found, pixels=own.pixels, alpha=own.alpha)
    return _with_profile(found, picture)


def with_metadata(found: Original, picture: PIL.Image.Image) -> Original:
    """Adds the resolution, copyright and artist that Pillow reads, unless they are damaged."""
    with suppress(Exception):
        return _with_notes(found, picture)
    return found


def turned_upright(pixels: npt.NDArray[Any], orientation: int) -> npt.NDArray[Any]:
    """Turns and mirrors stored pixels [H, W, ...] as the orientation of EXIF and TIFF says."""
    if orientation in TURNED:
        pixels = pixels.swapaxes(0, 1)
    if orientation in UPSIDE_DOWN:
        pixels = pixels[::-1]
    if orientation in MIRRORED:
        pixels = pixels[:, ::-1]
    return np.ascontiguousarray(pixels)


def _with_notes(found: Original, picture: PIL.Image.Image) -> Original:
    exif, info = picture.getexif(), picture.info
    dpi = info.get("dpi")
    if dpi is None and Base.XResolution in exif and exif.get(Base.ResolutionUnit, 2) in (2, 3):
        per_inch = 2.54 if exif.get(Base.ResolutionUnit) == 3 else 1
        dpi = [
            per_inch * exif.get(tag, exif[Base.XResolution]) for tag in (Base.XResolution, Base.YResolution)
        ]
    across, down = map(float, (dpi or (0, 0))[:: -1 if exif.get(Base.Orientation) in TURNED else 1])
    in_xmp = XMP_RIGHTS.search(info.get("xmp") or b"")
    rights = (
        _text(exif.get(Base.Copyright))
        or info.get("Copyright")
        or (in_xmp and html.unescape(in_xmp[1].decode()))
    )
    return replace(
        found,
        dpi=(across, down) if 1 < min(across, down) <= max(across, down) < 10**6 else None,
        copyright=str(rights or ""),
        artist=_text(exif.get(Base.Artist)) or str(info.get("Author", "")),
    )


def _text(value: object) -> str:
    """Decodes an EXIF string, which Pillow reads as Latin-1 although most programs write UTF-8."""
    text = value.strip("\0 ") if isinstance(value, str) else ""
    with suppress(UnicodeError):
        return text.encode("latin-1").decode()
    return text


def _with_profile(found: Original, picture: PIL.Image.Image) -> Original:
    profile = picture.info.get("icc_profile")
    if picture.mode != "CMYK":
        return with_profile(found, profile, is_grey=picture.mode[0] in "1LI")
    with suppress(OSError, ValueError, SyntaxError):
        if profile and (pixels := cmyk_in_srgb(np.asarray(exif_transpose(picture)), profile)) is not None:
            return replace(found, pixels=pixels, deep=None)
    return found


def with_profile(found: Original, profile: bytes | None, *, is_grey: bool) -> Original:
    """Attaches an RGB colour profile, or converts a grey one to sRGB, because cut-outs are always RGB."""
    mode = _mode_of(profile)
    if mode == "RGB":
        return replace(found, profile=profile)
    transform = _transform(profile) if mode == "L" and is_grey else None
    if transform is None:
        return found
    ramp = PIL.Image.fromarray(np.arange(256, dtype=np.uint8)[None])
    levels = np.asarray(transform.apply(ramp))[0, :, 1]
    deep = None if found.deep is None else found.deep.copy()
    if deep is not None:
        deep[..., :3] = np.interp(deep[..., :3], 257 * np.arange(256), 257.0 * levels)
    return replace(found, pixels=levels[found.pixels], deep=deep)


def cmyk_in_srgb(inks: npt.NDArray[np.uint8], profile: bytes) -> Image | None:
    """Converts CMYK pixels [H, W, 4] to sRGB; returns None if the profile is damaged or not one of CMYK."""
    transform = _transform(profile) if _mode_of(profile) == "CMYK" else None
    if transform is None:
        return None
    height_px, width_px = inks.shape[:2]
    return np.array(transform.apply(PIL.Image.frombytes("CMYK", (width_px, height_px), inks.tobytes())))


def _mode_of(profile: object) -> str | None:
    return MODES.get(profile[16:20].decode("latin-1").strip()) if isinstance(profile, bytes) else None


def in_srgb(pixels: Image, profile: bytes | None, *, backwards: bool = False) -> Image:
    """Converts pixels from an RGB profile to sRGB, or with `backwards`, from sRGB to that profile."""
    transform = profile and _transform(profile, backwards=backwards)
    return np.array(transform.apply(PIL.Image.fromarray(pixels))) if transform else pixels


@lru_cache(maxsize=16)
def _transform(profile: bytes, *, backwards: bool = False) -> ImageCms.ImageCmsTransform | None:
    """Returns the transform from an ICC profile to sRGB; None if the profile is damaged or is sRGB itself."""
    with suppress(OSError, KeyError, TypeError, ImageCms.PyCMSError):
        own, srgb = ImageCms.ImageCmsProfile(io.BytesIO(profile)), ImageCms.createProfile("sRGB")
        mode = MODES[own.profile.xcolor_space.strip()]
        transform = ImageCms.buildTransform(
            srgb if backwards else own, own if backwards else srgb, mode, "RGB"
        )
        colours = np.random.default_rng(0).integers(0, 256, (16, 16, 3), np.uint8)
        is_same = (
            mode == "RGB"
            and cv2.absdiff(np.asarray(transform.apply(PIL.Image.fromarray(colours))), colours).max() <= 1
        )
        return None if is_same else transform
    return None
