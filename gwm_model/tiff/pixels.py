"""Decodes a frame of a TIFF to upright grey or RGB values, which keep the depth that the file gives them."""

import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import reduce
from typing import Any

import imagecodecs
import numpy as np
import numpy.typing as npt
from PIL.ExifTags import Base
from tifffile import COMPRESSION, EXTRASAMPLE, PHOTOMETRIC, PLANARCONFIG, TIFF, TiffFile, TiffPage

from gwm_model.originals import cmyk_in_srgb, turned_upright
from gwm_model.tiff.layout import Frame, Plane
from gwm_model.tiff.pages import page_at
from gwm_model.tiff.stream import TiffError

Samples = npt.NDArray[Any]

BYTES_PER_PIXEL = 8
"""A page may take so many bytes for each pixel of the limit on an image's size."""
GREY_MODELS = (PHOTOMETRIC.MINISBLACK, PHOTOMETRIC.MINISWHITE)
JPEG_COMPRESSIONS = (COMPRESSION.JPEG, COMPRESSION.ALT_JPEG, COMPRESSION.JPEG_LOSSY)
ALPHA_MARKS = (EXTRASAMPLE.ASSOCALPHA, EXTRASAMPLE.UNASSALPHA)
CHANNEL_COLOURS = np.array(
    [(1, 0, 0), (0, 1, 0), (0, 0, 1), (1, 1, 1), (0, 1, 1), (1, 0, 1), (1, 1, 0)], np.float32
)
"""The colours that ImageJ gives to channels: red, green, blue, grey, cyan, magenta and yellow."""
LEAST_OPAQUE = 2**14
"""A 16-bit band that stays below this is a camera's data, though many programs mark every fourth band as opacity."""

TWO_BANDS_NOTE = "the two channels or bands of a TIFF are read as magenta and green"
THREE_BANDS_NOTE = "the three channels or bands of a TIFF are read as red, green and blue"
FURTHER_BANDS_NOTE = (
    "the further bands of a TIFF are left out: only its colours or its first three bands are read"
)
COMPOSITE_NOTE = (
    "the channels of a TIFF are blended in red, green, blue, grey, cyan, magenta and yellow, in turn"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Picture:
    """A decoded frame, before its values are scaled to 8 bits."""

    values: Samples
    """Grey values [H, W] or RGB values [H, W, 3], of any type of number."""
    alpha: npt.NDArray[np.uint16] | None = None
    """The opacity [H, W], where 65535 is opaque."""
    is_inverted: bool = False
    """Whether the lowest value is white."""
    profile: bytes | None = None
    """The ICC profile of the values."""
    notes: Sequence[str] = ()
    """Clauses for the user that say how the bands were read."""


class TooLargeError(TiffError):
    """A page has more pixels than the limit allows."""


class FrameReader:
    """Decodes frames of an open TIFF in any order. It reads only their own pages."""

    def __init__(self, tiff: TiffFile, max_pixels: int) -> None:
        self._tiff = tiff
        self._max_pixels = max_pixels
        self._page = tiff.pages.first
        self._volume: tuple[Plane, Samples] | None = None
        """The last page that was decoded for one of its parts."""

    def read(self, frame: Frame) -> Picture:
        """Decodes a frame. Call it within `TiffStream.parsing`."""
        first = frame[0][0]
        page = self._page_of(first)
        channels = (reduce(np.fmax, map(self._samples, planes)) for planes in frame)
        if len(frame) == 1 and first.part is None:
            picture = _in_colours(page, next(channels))
        else:
            picture = _composite((channel[..., 0] for channel in channels), len(frame))
            picture = replace(picture, is_inverted=page.photometric == PHOTOMETRIC.MINISWHITE)
        orientation = page.tags.valueof(Base.Orientation, 1)
        return replace(
            picture,
            values=turned_upright(_without_no_data(picture.values, page.nodata), orientation),
            alpha=None if picture.alpha is None else turned_upright(picture.alpha, orientation),
        )

    def _page_of(self, plane: Plane) -> TiffPage:
        if self._page.offset != plane.directory:
            self._page = page_at(self._tiff, plane.directory)
        page = self._page
        num_pixels = page.imagelength * page.imagewidth
        if num_pixels > self._max_pixels or page.nbytes > self._max_pixels * BYTES_PER_PIXEL:
            raise TooLargeError
        if not num_pixels:
            raise TiffError("it has no pixels")
        if page.dtype is None or page.dtype.kind not in "buif":
            raise TiffError("its samples are not integers or real numbers of one type")
        return page

    def _samples(self, plane: Plane) -> Samples:
        """Returns a plane as [H, W, bands]."""
        if plane.part is None:
            return self._decoded(plane)[:, 0].transpose(1, 2, 0, 3).reshape(*self._page.shaped[2:4], -1)
        whole = plane._replace(part=None)
        if self._volume is None or self._volume[0] != whole:
            self._volume = whole, self._decoded(whole)
        volume = self._volume[1]
        band, depth, sample = np.unravel_index(plane.part, (*volume.shape[:2], volume.shape[4]))
        return volume[band, depth, :, :, sample, None]

    def _decoded(self, plane: Plane) -> Samples:
        """Returns a page as [planar bands, depth, H, W, interleaved bands]."""
        page = self._page_of(plane)
        if _needs_libtiff(page):
            return _converted_by_libtiff(page)[None, None]
        if not plane.repeat:
            return _in_whole_bytes(page, page.asarray(squeeze=False, maxworkers=1))
        file = self._tiff.filehandle
        file.seek(page.dataoffsets[0] + plane.repeat * page.nbytes)
        stored_type = np.dtype(page.dtype).newbyteorder(self._tiff.byteorder)
        return _in_whole_bytes(page, file.read_array(stored_type, page.size).reshape(page.shaped))


def _needs_libtiff(page: TiffPage) -> bool:
    """Whether a page has one of the rare colour models or compressions that tifffile does not convert to RGB."""
    if page.compression == COMPRESSION.OJPEG or page.compression not in TIFF.DECOMPRESSORS:
        return True
    if page.photometric == PHOTOMETRIC.YCBCR:
        return page.compression not in JPEG_COMPRESSIONS or page.planarconfig == PLANARCONFIG.SEPARATE
    return page.photometric not in (*GREY_MODELS, PHOTOMETRIC.RGB, PHOTOMETRIC.PALETTE, PHOTOMETRIC.SEPARATED)


def _converted_by_libtiff(page: TiffPage) -> Samples:
    """Returns a page as 8-bit RGB [H, W, 3], as it is stored. libtiff needs the whole file in memory."""
    tiff = page.parent
    tiff.filehandle.seek(0)
    content = bytearray(tiff.filehandle.read())
    first_pointer = slice(tiff.tiff.offsetsize, 2 * tiff.tiff.offsetsize)
    content[first_pointer] = struct.pack(tiff.tiff.offsetformat, page.offset)
    if orientation := page.tags.get(Base.Orientation):  # libtiff would mirror the page, but not turn it
        struct.pack_into(f"{tiff.byteorder}H", content, orientation.valueoffset, 1)
    try:
        return np.asarray(imagecodecs.tiff_decode(content, index=0, asrgb=True))[..., :3]
    except (imagecodecs.TiffError, ValueError) as error:
        compression = getattr(page.compression, "name", page.compression)
        colours = getattr(page.photometric, "name", page.photometric)
        raise TiffError(
            f"gwm cannot decode its compression ({compression}) and colours ({colours})"
        ) from error


def _in_whole_bytes(page: TiffPage, samples: Samples) -> Samples:
    """Widens samples of 1 to 15 bits to the range of 8 or 16 bits, and half floats to single ones."""
    bits = page.bitspersample
    if samples.dtype == np.float16:
        return samples.astype(np.float32)
    if page.photometric == PHOTOMETRIC.PALETTE or not isinstance(bits, int):
        return samples
    if bits < 8:
        return np.asarray(samples.astype(np.uint16) * 255 // (2**bits - 1), np.uint8)
    return samples << (16 - bits) if samples.dtype == np.uint16 and bits < 16 else samples


def _in_colours(page: TiffPage, samples: Samples) -> Picture:
    """Interprets the bands [H, W, bands] of one page by its colour model."""
    if _needs_libtiff(page):
        return Picture(values=samples, profile=page.iccprofile)
    bands, alpha = _split_alpha(page, samples)
    num_bands = bands.shape[2]
    if page.photometric == PHOTOMETRIC.PALETTE and page.colormap is not None:
        picture = Picture(values=_from_palette(bands[..., 0], page.colormap), profile=page.iccprofile)
        num_read = 1
    elif page.photometric == PHOTOMETRIC.SEPARATED and num_bands >= 4:
        picture = Picture(values=_from_cmyk(bands[..., :4], page.iccprofile))
        num_read = 4
    elif page.photometric not in GREY_MODELS and num_bands >= 3:
        picture = Picture(values=bands[..., :3], profile=page.iccprofile)
        num_read = 3
    else:
        num_read = min(num_bands, 3)
        picture = _composite(np.moveaxis(bands[..., :num_read], 2, 0), num_read)
        is_inverted = (
            page.photometric == PHOTOMETRIC.MINISWHITE and Base.PhotometricInterpretation in page.tags
        )
        picture = replace(picture, is_inverted=is_inverted, profile=page.iccprofile)
    notes = [FURTHER_BANDS_NOTE] if num_bands > num_read else picture.notes
    return replace(picture, alpha=alpha, notes=notes)


def _split_alpha(page: TiffPage, samples: Samples) -> tuple[Samples, npt.NDArray[np.uint16] | None]:
    """Returns a page's other bands, not multiplied by their opacity, and that opacity if it has one."""
    marks = page.extrasamples
    if page.photometric == PHOTOMETRIC.RGB and samples.shape[2] == 4 and not marks:
        marks = (EXTRASAMPLE.UNASSALPHA,)  # as OpenCV writes RGBA
    position = next((position for position, mark in enumerate(marks) if mark in ALPHA_MARKS), None)
    if position is None or len(marks) >= samples.shape[2]:
        return samples, None
    band = samples.shape[2] - len(marks) + position
    alpha = _as_opacity(samples[..., band])
    if alpha is None:
        return samples, None
    bands = np.delete(samples, band, axis=2)
    if marks[position] == EXTRASAMPLE.ASSOCALPHA:
        divided = bands * (np.float32(65535) / np.maximum(alpha, 1)[..., None])
        if bands.dtype.kind == "u":
            divided = divided.clip(0, np.iinfo(bands.dtype).max)
        bands = divided.astype(bands.dtype)
    return bands, alpha


def _as_opacity(band: Samples) -> npt.NDArray[np.uint16] | None:
    """Scales a band that is marked as opacity to 16 bits; returns None if its values cannot be opacities."""
    if band.dtype == np.uint8:
        return band.astype(np.uint16) * np.uint16(257)
    if band.dtype == np.uint16:
        return None if 0 < band.max() < LEAST_OPAQUE else band
    if band.dtype.kind == "f" and band.min() >= 0 and band.max() == 1:
        return np.asarray(np.rint(band * 65535), np.uint16)
    return None


def _from_palette(indices: Samples, palette: Samples) -> Samples:
    has_16_bits = palette.max() > 255  # as TIFF demands, though some programs write 8
    colours = (palette >> 8 if has_16_bits else palette).astype(np.uint8).T
    return colours[indices.astype(np.intp)]


def _from_cmyk(inks: Samples, profile: bytes | None) -> Samples:
    if inks.dtype == np.uint16:
        inks = (inks >> 8).astype(np.uint8)
    if inks.dtype != np.uint8:
        raise TiffError(f"it has CMYK colours of type {inks.dtype}")
    if profile and (converted := cmyk_in_srgb(inks, profile)) is not None:
        return converted
    paper = 255 - inks.astype(np.uint16)
    return (paper[..., :3] * paper[..., 3:] // 255).astype(np.uint8)


def _composite(channels: Iterable[Samples], num_channels: int) -> Picture:
    """Makes one image of grey channels [H, W]. Each of them contributes, and many are never in memory together."""
    if num_channels == 1:
        (grey,) = channels
        return Picture(values=grey)
    if num_channels == 2:
        magenta, green = channels
        return Picture(values=np.dstack([magenta, green, magenta]), notes=[TWO_BANDS_NOTE])
    if num_channels == 3:
        return Picture(values=np.dstack([*channels]), notes=[THREE_BANDS_NOTE])
    colours = np.resize(CHANNEL_COLOURS, (num_channels, 3))
    weights = colours / colours.sum(0)
    blend: Any = 0
    for channel, weight in zip(channels, weights, strict=True):
        blend += channel[..., None] * weight
    rounded = blend if channel.dtype.kind == "f" else np.rint(blend)
    return Picture(values=rounded.astype(channel.dtype), notes=[COMPOSITE_NOTE])


def _without_no_data(values: Samples, no_data: float) -> Samples:
    """Gives the lowest value to pixels that GDAL marks as having no data, such as -9999, which would set the range."""
    if not no_data or values.dtype == np.uint8:
        return values
    has_data = (values != no_data) & np.isfinite(values)
    return np.where(has_data, values, values[has_data].min()) if has_data.any() else np.zeros_like(values)
