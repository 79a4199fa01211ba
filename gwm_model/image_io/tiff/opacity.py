"""Tells a band of opacity from a band of data, such as a stain or near infrared, that is only marked as opacity.

tifffile and GDAL mark the fourth of four bands so by default, and OpenCV does not tell the two apart.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import cv2
import numpy as np
import numpy.typing as npt
from tifffile import EXTRASAMPLE, PHOTOMETRIC, PLANARCONFIG, TiffPage

Samples = npt.NDArray[Any]

ALPHA_MARKS = (EXTRASAMPLE.ASSOCALPHA, EXTRASAMPLE.UNASSALPHA)
MIN_OPAQUE = 0.98
"""A pixel counts as opaque from this opacity on."""
MAX_FAINT = 0.25
"""Below this opacity a pixel is hardly seen. Data of 12 or 14 bits stays below it."""
BRIGHTEST_PERCENTILE = 99
"""The percentile of the visible pixels' opacity that must be more than faint."""
MIN_CORE_SHARE = 0.1
"""In a cut-out, at least this share of the visible pixels is opaque. A stain has fewer at its peak."""
MIN_BLANK_SHARE = 0.999
"""What a band hides is blank if this share of it has one colour."""
MIN_OBJECT_SHARE = 0.02
"""A mask that shows less of an image, and hides detail, may be a saturated stain."""
MIN_PLANAR_OBJECT_SHARE = 0.1
"""The same for a band that is stored as a plane of its own, as channels usually are."""
MIN_END_SHARE = 0.01
"""A gradual opacity is clear on this share of an image, and opaque on another."""
PATCH_SIDE_PX = 3
"""A mask fills most of a square of this side somewhere, unlike hot pixels."""


class OpacityBand(NamedTuple):
    """The band of a page that is marked as opacity."""

    position: int
    is_premultiplied: bool


class Verdict(NamedTuple):
    """How the marked band of a file is read."""

    is_opacity: bool
    is_certain: bool = False


def marked_band(page: TiffPage) -> OpacityBand | None:
    """Returns the band that a page marks as opacity, if it has one."""
    marks = page.extrasamples
    if page.photometric == PHOTOMETRIC.RGB and page.samplesperpixel == 4 and not marks:
        marks = (EXTRASAMPLE.UNASSALPHA,)  # as OpenCV writes RGBA
    num_colours = page.samplesperpixel - len(marks)
    for position, mark in enumerate(marks, num_colours):
        if mark in ALPHA_MARKS and num_colours > 0:
            return OpacityBand(position, is_premultiplied=mark == EXTRASAMPLE.ASSOCALPHA)
    return None


def as_opacity(band: Samples) -> npt.NDArray[np.uint16]:
    """Scales a band of opacity to 16 bits."""
    if band.dtype == np.uint8:
        return band.astype(np.uint16) * np.uint16(257)
    if band.dtype == np.uint16:
        return band
    return np.asarray(np.rint(np.nan_to_num(band).clip(0, 1) * 65535), np.uint16)


def judge(page: TiffPage, band: OpacityBand, frames: Sequence[Samples]) -> Verdict:
    """Decides by a few frames [H, W, bands] of a file whether its marked band is opacity."""
    samples = np.concatenate(frames)
    stored = samples[..., band.position]
    if not _has_range_of_opacity(stored):
        return Verdict(is_opacity=False)
    opacity = as_opacity(stored) / np.float32(65535)
    is_clear = opacity == 0
    is_opaque = opacity >= MIN_OPAQUE
    if is_opaque.all():
        return Verdict(is_opacity=True, is_certain=True)
    if is_clear.all() or np.percentile(opacity[~is_clear], BRIGHTEST_PERCENTILE) < MAX_FAINT:
        return Verdict(is_opacity=False)
    is_mask = _is_mask(is_clear, is_opaque)
    is_default_mark = _is_marked_by_default(page, band)
    if (is_mask or not is_default_mark) and _is_blank(samples[is_clear][:, : band.position]):
        return Verdict(is_opacity=True, is_certain=True)
    if is_mask:
        return _judge_mask(page, opacity > 1 / 2, is_default_mark=is_default_mark)
    shows_most = bool(np.median(opacity) >= MAX_FAINT)
    return Verdict(is_opacity=shows_most and (not is_default_mark or _is_gradual_opacity(page, opacity)))


def _has_range_of_opacity(band: Samples) -> bool:
    if band.dtype.kind == "f":
        return bool(np.mean((band < 0) | (band > 1)) < MIN_END_SHARE)
    return band.dtype in (np.uint8, np.uint16)


def _is_mask(is_clear: npt.NDArray[np.bool_], is_opaque: npt.NDArray[np.bool_]) -> bool:
    """Whether a band is clear or opaque, apart from soft edges."""
    num_clear = int(is_clear.sum())
    num_opaque = int(is_opaque.sum())
    num_visible = is_clear.size - num_clear
    return num_visible - num_opaque <= num_clear and num_opaque >= MIN_CORE_SHARE * num_visible


def _is_blank(colours: Samples) -> bool:
    """Whether there are pixels [N, bands], and nearly all of them have one colour."""
    if not len(colours):
        return False
    colours = np.nan_to_num(colours)
    return bool((colours == colours[len(colours) // 2]).all(1).mean() >= MIN_BLANK_SHARE)


def _is_marked_by_default(page: TiffPage, band: OpacityBand) -> bool:
    """Whether a page comes from a program for arrays or maps, which marks a fourth band without being asked."""
    if page.photometric != PHOTOMETRIC.RGB or page.samplesperpixel != 4:
        return False
    first = page.parent.pages.first
    is_array = first.is_shaped or first.is_ome or first.is_imagej or first.software.startswith("tifffile")
    return _is_map(page) or (is_array and not band.is_premultiplied)


def _is_map(page: TiffPage) -> bool:
    return page.is_geotiff or page.is_gdal


def _judge_mask(page: TiffPage, is_shown: npt.NDArray[np.bool_], *, is_default_mark: bool) -> Verdict:
    """Judges a mask that hides detail: it is a cut-out that kept its background, or a saturated stain."""
    is_planar = page.planarconfig == PLANARCONFIG.SEPARATE
    is_large = bool(is_shown.mean() >= (MIN_PLANAR_OBJECT_SHARE if is_planar else MIN_OBJECT_SHARE))
    if is_default_mark:
        return Verdict(is_opacity=is_large)
    has_patch = bool(cv2.medianBlur(is_shown.astype(np.uint8), PATCH_SIDE_PX).any())
    return Verdict(is_opacity=is_large or has_patch, is_certain=is_large)


def _is_gradual_opacity(page: TiffPage, opacity: Samples) -> bool:
    """Whether a band of an ordinary image runs all the way from clear to opaque."""
    if _is_map(page) or page.planarconfig == PLANARCONFIG.SEPARATE:
        return False
    ends = (opacity <= 1 - MIN_OPAQUE, opacity >= MIN_OPAQUE)
    return all(end.mean() >= MIN_END_SHARE for end in ends)
