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
from tifffile import COMPRESSION, PHOTOMETRIC, PLANARCONFIG, TIFF, TiffFile, TiffPage

from gwm_model.image_io.originals import cmyk_in_srgb, turned_upright
from gwm_model.image_io.tiff.layout import Frame, Plane
from gwm_model.image_io.tiff.no_data import Filled, Mask, filled, stated_no_data
from gwm_model.image_io.tiff.opacity import OpacityBand, as_opacity, marked_band
from gwm_model.image_io.tiff.pages import page_at
from gwm_model.image_io.tiff.stream import TiffError

Samples = npt.NDArray[Any]

BYTES_PER_PIXEL = 8
"""A page may take so many bytes for each pixel of the limit on an image's size."""
GREY_MODELS = (PHOTOMETRIC.MINISBLACK, PHOTOMETRIC.MINISWHITE)
JPEG_COMPRESSIONS = (COMPRESSION.JPEG, COMPRESSION.ALT_JPEG, COMPRESSION.JPEG_LOSSY)
CHANNEL_COLOURS = np.array(
    [(1, 0, 0), (0, 1, 0), (0, 0, 1), (1, 1, 1), (0, 1, 1), (1, 0, 1), (1, 1, 0)], np.float32
)
"""The colours that ImageJ gives to channels: red, green, blue, grey, cyan, magenta and yellow."""

TWO_BANDS_NOTE = "the two channels or bands of a TIFF are read as magenta and green"
THREE_BANDS_NOTE = "the three channels or bands of a TIFF are read as red, green and blue"
FURTHER_BANDS_NOTE = (
    "the further bands of a TIFF are left out: only its colours or its first three bands are read, unless "
    "decode.tiff_axes names them as channels (C)"
)
COMPOSITE_NOTE = (
    "the channels of a TIFF are blended in red, green, blue, grey, cyan, magenta and yellow, in turn"
)
NO_DATA_NOTE = (
    "pixels of a TIFF whose value lies far from all others and usually stands for no data, such as 0, -9999 or "
    "-3.4e38, are read as black, and do not count for the value range"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class TiffFrame:
    """A decoded frame, before its values are scaled to 8 bits."""

    values: Samples
    """Grey values [H, W] or RGB values [H, W, 3], of any type of number."""
    alpha: npt.NDArray[np.uint16] | None = None
    """The opacity [H, W], where 65535 is opaque."""
    is_void: Mask | None = None
    """The pixels [H, W] without data, which are shown in black and have a dark value of the image; None if all have."""
    is_inverted: bool = False
    """Whether the lowest value is white."""
    profile: bytes | None = None
    """The ICC profile of the values."""
    notes: Sequence[str] = ()
    """Clauses for the user that say how the bands were read."""


class TooLargeError(TiffError):
    """A page has more pixels than the limit allows."""


class TiffFrameReader:
    """Decodes frames of an open TIFF in any order. It reads only their own pages."""

    def __init__(self, tiff: TiffFile, max_pixels: int) -> None:
        self._tiff = tiff
        self._max_pixels = max_pixels
        self._page = tiff.pages.first
        self._kept: tuple[Plane, Samples] | None = None
        """The last page that was decoded, which is often needed again, as for its next part."""

    def read(self, frame: Frame) -> TiffFrame:
        """Decodes a frame. Call it within `TiffStream.parsing`, like the other methods."""
        first = frame[0][0]
        page = self._page_of(first)
        channels = (reduce(np.fmax, map(self.samples, planes)) for planes in frame)
        if len(frame) == 1 and first.part is None:
            picture = _in_colours(page, next(channels), has_opacity=first.has_opacity)
        else:
            no_data = stated_no_data(page)
            picture = _of_channels((filled(channel[..., :1], no_data) for channel in channels), len(frame))
            picture = replace(picture, is_inverted=page.photometric == PHOTOMETRIC.MINISWHITE)
        orientation = page.tags.valueof(Base.Orientation, 1)
        return replace(
            picture,
            values=turned_upright(picture.values, orientation),
            alpha=None if picture.alpha is None else turned_upright(picture.alpha, orientation),
            is_void=None if picture.is_void is None else turned_upright(picture.is_void, orientation),
        )

    def opacity_band(self, frame: Frame) -> tuple[TiffPage, OpacityBand] | None:
        """Returns a frame's page and the band that it marks as opacity, if it has one. It decodes nothing."""
        first = frame[0][0]
        if len(frame) > 1 or first.part is not None:
            return None
        page = self._page_of(first)
        band = None if _needs_libtiff(page) else marked_band(page)
        return None if band is None else (page, band)

    def samples(self, plane: Plane) -> Samples:
        """Decodes a plane to [H, W, bands]."""
        whole = Plane(plane.directory, plane.repeat, rows=plane.rows)
        if self._kept is None or self._kept[0] != whole:
            self._kept = None  # so that two pages are not in memory together
            self._kept = whole, self._joined(whole.rows) if whole.rows else self._decoded(whole)
        volume = self._kept[1]
        if plane.part is None:
            return volume[:, 0].transpose(1, 2, 0, 3).reshape(*volume.shape[2:4], -1)
        band, depth, sample = np.unravel_index(plane.part, (*volume.shape[:2], volume.shape[4]))
        return volume[band, depth, :, :, sample, None]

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

    def _joined(self, rows: Sequence[Plane]) -> Samples:
        """Returns pages [W, bands] as the rows of one page, in the shape of `_decoded`."""
        page = self._page_of(rows[0])
        num_pixels = len(rows) * page.imagelength
        if num_pixels > self._max_pixels or len(rows) * page.nbytes > self._max_pixels * BYTES_PER_PIXEL:
            raise TooLargeError
        return np.stack([self._decoded(row)[..., 0] for row in rows], axis=2)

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


def _in_colours(page: TiffPage, samples: Samples, *, has_opacity: bool) -> TiffFrame:
    """Interprets the bands [H, W, bands] of one page by its colour model."""
    if _needs_libtiff(page):
        return TiffFrame(values=samples, profile=page.iccprofile)
    bands, alpha = _split_alpha(page, samples) if has_opacity else (samples, None)
    num_bands = bands.shape[2]
    no_data = stated_no_data(page)
    if page.photometric == PHOTOMETRIC.PALETTE and page.colormap is not None:
        colours = _from_palette(bands[..., 0], page.colormap)
        is_void = None if no_data is None else bands[..., 0] == no_data
        picture = TiffFrame(values=colours, is_void=is_void, profile=page.iccprofile)
        num_read = 1
    elif page.photometric == PHOTOMETRIC.SEPARATED and num_bands >= 4:
        picture = TiffFrame(values=_from_cmyk(bands[..., :4], page.iccprofile))
        num_read = 4
    else:
        num_read = min(num_bands, 3)
        picture = _of_bands(page, filled(bands[..., :num_read], no_data))
    notes = picture.notes
    if num_bands > num_read:
        notes = [FURTHER_BANDS_NOTE, *(note for note in notes if note != THREE_BANDS_NOTE)]
    return replace(picture, alpha=alpha, notes=notes)


def _of_bands(page: TiffPage, found: Filled) -> TiffFrame:
    """Makes an image of up to three bands of a page, which are its colours or else grey channels."""
    num_bands = found.bands.shape[2]
    if page.photometric not in GREY_MODELS and num_bands == 3:
        picture = TiffFrame(values=found.bands)
    else:
        picture = _composite(np.moveaxis(found.bands, 2, 0), num_bands)
    return replace(
        picture,
        is_void=found.is_void,
        is_inverted=page.photometric == PHOTOMETRIC.MINISWHITE
        and Base.PhotometricInterpretation in page.tags,
        profile=page.iccprofile,
        notes=[*picture.notes, NO_DATA_NOTE] if found.is_guessed else picture.notes,
    )


def _of_channels(channels: Iterable[Filled], num_channels: int) -> TiffFrame:
    """Makes an image of grey channels [H, W, 1]. A pixel has no data if it has none in any of them."""
    voids: list[Mask | None] = []
    guesses: list[bool] = []

    def values_of(channel: Filled) -> Samples:
        voids.append(channel.is_void)
        guesses.append(channel.is_guessed)
        return channel.bands[..., 0]

    picture = _composite(map(values_of, channels), num_channels)
    masks = [void for void in voids if void is not None]
    return replace(
        picture,
        is_void=reduce(np.logical_and, masks) if len(masks) == num_channels else None,
        notes=[*picture.notes, NO_DATA_NOTE] if any(guesses) else picture.notes,
    )


def _split_alpha(page: TiffPage, samples: Samples) -> tuple[Samples, npt.NDArray[np.uint16] | None]:
    """Returns a page's other bands, not multiplied by their opacity, and that opacity if it has one."""
    band = marked_band(page)
    if band is None:
        return samples, None
    alpha = as_opacity(samples[..., band.position])
    bands = np.delete(samples, band.position, axis=2)
    if band.is_premultiplied:
        divided = bands * (np.float32(65535) / np.maximum(alpha, 1)[..., None])
        if bands.dtype.kind == "u":
            divided = divided.clip(0, np.iinfo(bands.dtype).max)
        bands = divided.astype(bands.dtype)
    return bands, alpha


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


def _composite(channels: Iterable[Samples], num_channels: int) -> TiffFrame:
    """Makes one image of grey channels [H, W]. Each of them contributes, and many are never in memory together."""
    if num_channels == 1:
        (grey,) = channels
        return TiffFrame(values=grey)
    if num_channels == 2:
        magenta, green = channels
        return TiffFrame(values=np.dstack([magenta, green, magenta]), notes=[TWO_BANDS_NOTE])
    if num_channels == 3:
        return TiffFrame(values=np.dstack([*channels]), notes=[THREE_BANDS_NOTE])
    colours = np.resize(CHANNEL_COLOURS, (num_channels, 3))
    weights = colours / colours.sum(0)
    blend: Any = 0
    for channel, weight in zip(channels, weights, strict=True):
        blend += channel[..., None] * weight
    rounded = blend if channel.dtype.kind == "f" else np.rint(blend)
    return TiffFrame(values=rounded.astype(channel.dtype), notes=[COMPOSITE_NOTE])
