"""Finds the pixels of a TIFF that have no data, so that they become black and do not count for its value range."""

import math
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
from tifffile import TiffPage

from gwm_model.image_io.value_range import bulk_range, thinned

Samples = npt.NDArray[Any]
Mask = npt.NDArray[np.bool_]

GDAL_NODATA = 42113
"""The tag in which GDAL states the value for no data."""
MIN_HUGE = np.float32(1e36)
"""No measurement is so large. GDAL, QGIS and netCDF mark no data with values near the ends of float32."""
USUAL_FILLS = (-999, -9999, -32767, -32768, -99999, -999999, -(2**31), -1e20, -1e30, 9999, 65535, 1e20, 1e30)
"""Values that stand for no data by convention. They count as such only far from all other values of an image."""
MIN_GAP = 1
"""Such a value is far from the others if the gap is so many times their range."""
MIN_GAP_OF_ZERO = 4
"""The same for 0, which is more often a true background."""
NEAR_SHARE = 0.1
"""Values are near such a value if they differ from it by at most this share."""


class Filled(NamedTuple):
    """Bands in which no sample stands for no data any more."""

    bands: Samples
    """The values [H, W, bands], with a dark value of the image where there was no data."""
    is_void: Mask | None = None
    """The pixels [H, W] that have no data in any band; None if there are none."""
    is_guessed: bool = False
    """Whether a number was taken for no data, although the file does not say so."""


def stated_no_data(page: TiffPage) -> float | None:
    """Returns the number that a page, or else the first page of its file, states for no data.

    tifffile's own `nodata` is 0 both where none is stated, and for the usual values of float32.
    """
    text = page.tags.valueof(GDAL_NODATA) or page.parent.pages.first.tags.valueof(GDAL_NODATA)
    with suppress(ValueError):
        value = float(str(text).replace(",", "."))
        return value if math.isfinite(value) else None
    return None


def filled(bands: Samples, stated: float | None) -> Filled:
    """Replaces the samples of bands [H, W, bands] that are stated to have no data, or that evidently have none."""
    if bands.dtype == np.uint8:  # these set no range, and a colour may have the stated value in one band
        return Filled(bands, None if stated is None else _void_pixels(bands == stated))
    is_known = ~np.isfinite(bands)
    if stated is not None:
        with np.errstate(over="ignore"):
            is_known |= bands == stated
    is_missing = is_known | _unstated_fills(bands, is_known, may_be_zero=stated is None)
    if not is_missing.any():
        return Filled(bands)
    dark, _ = bulk_range(thinned(bands[~is_missing]))
    is_guessed = bool((is_missing & ~is_known).any())
    return Filled(np.where(is_missing, bands.dtype.type(dark), bands), _void_pixels(is_missing), is_guessed)


def _void_pixels(is_missing: Mask) -> Mask | None:
    is_void = np.asarray(is_missing.all(2))
    return is_void if is_void.any() else None


def _unstated_fills(bands: Samples, is_known: Mask, *, may_be_zero: bool) -> Mask:
    """Marks the samples that are huge, or have a conventional value for no data far from all the others."""
    is_fill = np.abs(bands) >= MIN_HUGE if bands.dtype.kind == "f" else np.zeros(bands.shape, np.bool_)
    candidates = _present(bands, (*USUAL_FILLS, 0) if may_be_zero else USUAL_FILLS)
    if not candidates:
        return is_fill
    is_other = ~(is_known | is_fill)
    for value in candidates:
        is_other &= bands != value
    others = thinned(bands[is_other])
    for value in candidates:
        is_value = bands == value
        if _stands_apart(value, others) and _is_peak(value, bands, is_value):
            is_fill |= is_value
    return is_fill


def _stands_apart(value: float, others: Samples) -> bool:
    """Whether a value lies far from nearly all others."""
    lowest, highest = bulk_range(others)
    span = highest - lowest
    if span == 0 and value >= 0:  # a plain object on a plain ground
        return False
    gap = max(lowest - value, value - highest)
    return gap > (MIN_GAP_OF_ZERO if value == 0 else MIN_GAP) * span


def _is_peak(value: float, bands: Samples, is_value: Mask) -> bool:
    """Whether a value is more frequent than all that are near it, unlike one among those of a small object."""
    reach = NEAR_SHARE * abs(value)
    num_near = np.count_nonzero((bands >= value - reach) & (bands <= value + reach))
    return bool(2 * np.count_nonzero(is_value) > num_near)


def _present(bands: Samples, values: tuple[float, ...]) -> list[float]:
    """Returns those of the values that occur. The top of an integer type is left out, since it may be saturation."""
    lowest = float(np.fmin.reduce(bands, axis=None))
    highest = float(np.fmax.reduce(bands, axis=None))
    top = None if bands.dtype.kind == "f" else np.iinfo(bands.dtype).max
    stored = [float(bands.dtype.type(value)) for value in values] if top is None else values
    return [
        value for value in stored if lowest <= value <= highest and value != top and (bands == value).any()
    ]
