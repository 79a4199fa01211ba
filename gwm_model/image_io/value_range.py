"""Chooses black and white for images with more than 8 bits, and scales them to 8 bits."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import cv2
import numpy as np
import numpy.typing as npt

from gwm_model.image_io.estimated_range import is_given
from gwm_model.images import Image

ENDS = (0.1, 99.9)
"""Percentiles that map to black and white, unless objects lie beyond them; other values there may be broken pixels."""
MIN_VALUES_WITH_OUTLIERS = 100
"""Of so many values or more, the lowest and the highest never set the range."""
MAX_THINNED = 2**16
"""So many values are enough for a rough range."""
OBJECT_MARGIN = 0.25
"""An object lies beyond a range if it exceeds it by this share of the range. Less is just the tail of a histogram."""
OBJECT_SIDE_PX = 5
"""An object fills most of a square of this side, unlike hot pixels and broken rows or columns."""
OBJECT_PERCENTILE = 99
"""The percentile of the objects' values that becomes white, if they are brighter than all else."""
FAR_BEYOND = 8
"""Values that span this many times a range would come out white in it."""
FULL_RANGE = 2**14
"""A 16-bit image that reaches this value is taken to use its whole range, unlike 12-bit or 14-bit data."""
NARROW_RANGE = 2**12
"""Values that span less, such as a thermal camera's, would keep under 16 grey levels of the whole 16-bit range."""
MIN_DIGITS = 4
"""Black and white are rounded to so many significant digits, or to more if they are close together."""
MAX_ROUNDING_SHARE = 0.01
WHOLE_RANGE = (0, 2**16 - 1)
"""Black and white of 16-bit images in an output that has no range of its own."""
MIN_GREY_LEVELS = 16
"""A range is too wide for values that span fewer of the 256 grey levels, as 12 bits do in the range of 16."""
DETAIL_SIDE_PX, SHADING_PX = 512, 31
"""Detail is sought on a grid of at most this side. What varies over more than so many of its pixels is shading."""
MIN_DETAIL = 4
"""Detail stands out by so many times the usual difference of neighbouring pixels, which measures noise."""

Values = tuple[str, float, float]
"""An image's dtype name, with its lowest and highest value apart from outliers."""


class Levels(NamedTuple):
    """What decides whether a range fits an image."""

    values: Values
    has_detail: bool
    """Whether it shows more than noise and shading."""


def levels_of(image: npt.NDArray[Any], is_void: npt.NDArray[np.bool_] | None = None) -> Levels:
    """Measures an image without its void pixels [H, W], and without zeros, with which images are often padded."""
    is_zero = np.asarray(~np.atleast_3d(image).any(2))
    values = values_of(image, is_zero if is_void is None else is_zero | is_void)
    step = -(-max(image.shape[:2]) // DETAIL_SIDE_PX)
    grey = np.nan_to_num(np.atleast_3d(image)[::step, ::step].astype(np.float32)).clip(*values[1:]).mean(2)
    noise = np.median(np.abs(np.diff(grey.ravel(), append=0)))
    detail = cv2.medianBlur(grey, OBJECT_SIDE_PX) - cv2.blur(grey, (SHADING_PX, SHADING_PX))
    return Levels(values, bool(np.abs(detail).max() > MIN_DETAIL * noise))


def range_for(found: Sequence[Levels], shared: Sequence[float]) -> Sequence[float]:
    """Returns black and white for one input, of whose frames these were measured; empty for the range of 16 bits.

    That is the range that it shares with others if a user has given that, or if it fits. Otherwise, it is its own.
    Dim frames without detail fit, or the noise of an empty scene would fill the whole range.
    """
    if is_given(shared) or not found:
        return shared
    ends = shared or WHOLE_RANGE
    filled = [each.values for each in found if each.values[1] < each.values[2]]  # unlike a dropped frame
    is_clipped = any(exceeds(values, *ends) for values in filled)
    is_dim = all(is_flat(lowest, highest, *ends) for _, lowest, highest in filled)
    lacks_range = not shared and found[0].values[0] != "uint16"
    if is_clipped or lacks_range or (is_dim and any(each.has_detail for each in found)):
        return common_range(filled or [found[0].values]) or ()
    return shared


def is_flat(lowest: float, highest: float, black: float, white: float) -> bool:
    """Whether a range leaves hardly any grey levels to the values between two ends."""
    return (highest - lowest) * 255 < MIN_GREY_LEVELS * (white - black)


def between(image: npt.NDArray[Any], black: float, white: float) -> Image:
    """Scales values linearly to 8 bits, so that `black` is 0 and `white` is 255; values beyond are clipped."""
    clipped = image.astype(np.result_type(image.dtype, np.float32)).clip(black, white)
    scaled = (np.nan_to_num(clipped, nan=black) - black) * (255 / ((white - black) or 1))
    return np.asarray(np.rint(scaled.clip(0, 255)), np.uint8)


def values_of(image: npt.NDArray[Any], is_void: npt.NDArray[np.bool_] | None = None) -> Values:
    """Returns the dtype of an image and the range of its values, with sparse objects but without outliers.

    The pixels [H, W] that are void do not count.
    """
    lowest, highest = with_objects(image, *bulk_range(image if is_void is None else image[~is_void]))
    span = highest - lowest
    return str(image.dtype), _rounded(lowest, span), _rounded(highest, span)


def bulk_range(image: npt.NDArray[Any]) -> tuple[float, float]:
    """Returns the range in which nearly all of an image's values lie.

    The top of an integer type does not count if it lies far above the rest: it is saturated, or stands for no data.
    """
    finite = image[np.isfinite(image)]
    if not finite.size:
        return 0.0, 0.0
    lowest, highest = _ends(finite)
    if finite.dtype.kind != "f" and lowest < highest and finite.max() == (top := np.iinfo(finite.dtype).max):
        lowest_other, highest_other = _ends(finite[finite < top])
        if top - highest_other > highest_other - lowest_other > 0:
            return lowest_other, highest_other
    return lowest, highest


def thinned(image: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Returns an even sample of an image's values."""
    step = image.size // MAX_THINNED | 1  # an odd step does not keep to the same columns of most images
    return image.ravel()[::step]


def with_objects(image: npt.NDArray[Any], black: float, white: float) -> tuple[float, float]:
    """Widens a range to the objects of an image that are far darker or brighter, however few pixels they cover.

    The ends of an integer type do not count: they are saturated or stand for no data, and have no detail to keep.
    """
    margin = OBJECT_MARGIN * (white - black)
    limits = np.finfo(image.dtype) if image.dtype.kind == "f" else np.iinfo(image.dtype)
    dark = _in_patches(image, (image < black - margin) & (image > limits.min))
    bright = _in_patches(image, (image > white + margin) & (image < limits.max))
    if dark.size:
        black = float(np.percentile(dark, 100 - OBJECT_PERCENTILE))
    if bright.size:
        white = float(np.percentile(bright, OBJECT_PERCENTILE))
    return black, white


def exceeds(values: Values, black: float, white: float) -> bool:
    """Whether measured values reach so far beyond a range that it would clip an object."""
    _, lowest, highest = values
    margin = OBJECT_MARGIN * (white - black)
    return lowest < black - margin or highest > white + margin


def common_range(found: Sequence[Values]) -> tuple[float, float] | None:
    """Returns common black and white levels for images; None if they use their full range or differ in dtype."""
    dtypes = {dtype for dtype, _, _ in found}
    if len(dtypes) != 1:
        return None
    black = min(lowest for _, lowest, _ in found)
    white = max(highest for _, _, highest in found)
    is_narrow = 0 < white - black < NARROW_RANGE
    if dtypes == {"uint16"} and white >= FULL_RANGE and not is_narrow:
        return None
    return black, white if white > black else black + max(1.0, abs(black))


def _ends(values: npt.NDArray[Any]) -> tuple[float, float]:
    """Returns the percentiles `ENDS` of finite values."""
    if values.dtype.kind == "i":  # differences would overflow
        values = values.astype(np.result_type(values.dtype, np.float32))
    if MIN_VALUES_WITH_OUTLIERS <= values.size <= 100 / ENDS[0]:  # the percentiles would lean on the extremes
        lowest, highest = np.sort(values)[[1, -2]]
    else:
        lowest, highest = np.percentile(values, ENDS)
    return float(lowest), float(highest)


def _in_patches(image: npt.NDArray[Any], is_chosen: npt.NDArray[np.bool_]) -> npt.NDArray[np.float64]:
    """Returns those of the chosen values that lie together in patches."""
    if is_chosen.any():
        is_crowded = cv2.medianBlur(np.ascontiguousarray(is_chosen, np.uint8), OBJECT_SIDE_PX)
        is_chosen = is_chosen & (is_crowded.reshape(image.shape) > 0)
    return image[is_chosen].astype(np.float64)


def _rounded(value: float, span: float) -> float:
    for digits in range(MIN_DIGITS, np.finfo(np.float64).precision):
        rounded = float(f"{value:.{digits}g}")
        if abs(rounded - value) <= MAX_ROUNDING_SHARE * span:
            return rounded
    return value
