"""Decides what the axes of a TIFF mean: as the user names them, as the file does, or else by their lengths."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from tifffile import TiffPage

TIME = "T"
DEPTH = "Z"
CHANNELS = "C"
SAMPLES = "S"
"""The colours or bands of one pixel."""
UNNAMED = "Q"
ROWS = "Y"
COLUMNS = "X"
MAX_BLENDED_CHANNELS = 7
"""ImageJ blends no more. A longer axis that only tifffile calls channels is taken for frames."""
MAX_BANDS = 31
"""Pages that are at most this many pixels wide may be the rows of an image with so many bands."""

BANDS_AS_PAGES_NOTE = (
    "the many narrow pages of a TIFF are read as the rows of one image, whose channels were stored last; "
    "decode.tiff_axes={} reads them as the frames of a video"
)
MISLABELLED_NOTE = (
    "a TIFF whose only axis has many unnamed channels, or channels in colour, is read as a video with a frame for "
    "each channel, because tifffile labels plain stacks so; decode.tiff_axes={} reads it as one image"
)
DOUBTFUL_CHANNELS_NOTE = (
    "the planes of a TIFF are read as the channels of an image, although its writer may have labelled them so by "
    "default; decode.tiff_axes={} reads them as the frames of a video"
)
UNNAMED_NOTE = (
    "the pages of a TIFF without named axes are read as the frames of a video; decode.tiff_axes=CYX reads them as "
    "the channels of one image, and decode.tiff_axes=YXC as its rows"
)
SEVERAL_UNNAMED_NOTE = (
    "the planes along unnamed axes of a TIFF are all read as the frames of a video; decode.tiff_axes names the "
    "axes, as in decode.tiff_axes={}"
)
MISFIT_NOTE = "decode.tiff_axes={} does not fit a TIFF with the axes {}, which is read without that option"


class Axis(NamedTuple):
    """An axis of the array that a TIFF stores."""

    code: str
    """tifffile's letter for its meaning."""
    length: int
    is_doubtful: bool = False
    """Whether the writer may have given this code by default, to an axis that the user had not named."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Reading:
    """The meaning that the axes of a file are given."""

    axes: Sequence[Axis]
    notes: Sequence[str] = ()
    """Clauses for the user that say what was assumed, and how to get another reading."""
    is_given: bool = False
    """Whether the user has named the axes."""


def axes_of_page(page: TiffPage) -> list[Axis]:
    """Returns the axes within one page, without those of length 1."""
    return [Axis(code, length) for code, length in zip(page.axes, page.shape, strict=True) if length > 1]


def codes_of(axes: Sequence[Axis]) -> str:
    """Spells axes as tifffile does, such as TYX."""
    return "".join(axis.code for axis in axes)


def as_option(codes: str) -> str:
    """Spells axes as a value of decode.tiff_axes that reads them the same way."""
    codes = re.sub(r"[^TZCSYX]", UNNAMED, codes)
    return codes.replace(UNNAMED, TIME) if codes.count(UNNAMED) == 1 and TIME not in codes else codes


def read_axes(stored: Sequence[Axis], page: TiffPage, given: str | None) -> Reading:
    """Names the axes of a file, which end with those of `page`. The `given` names apply if they fit."""
    if given and _fits(given, stored, page):
        return Reading(axes=_renamed(stored, given), is_given=True)
    guess = _guessed(stored, page)
    is_plain_image = codes_of(stored) in ("YX", "YXS")
    if not given or is_plain_image:
        return guess
    misfit = MISFIT_NOTE.format(given, as_option(codes_of(guess.axes)))
    return Reading(axes=guess.axes, notes=[misfit, *guess.notes])


def may_be_row(page: TiffPage) -> bool:
    """Whether a page may be one row of an image. tifffile stores an array [H, W, bands] as H pages of [W, bands]."""
    return page.axes == "YX" and 1 < page.imagewidth <= min(MAX_BANDS, page.imagelength // 2)


def _fits(given: str, stored: Sequence[Axis], page: TiffPage) -> bool:
    """Whether names are as many as the axes, and put the rows where the file can have them."""
    if len(given) != len(stored):
        return False
    page_codes = codes_of(axes_of_page(page))
    if given.endswith(COLUMNS):
        return page_codes.endswith("YX")
    return page_codes in ("YX", "YXS")


def _guessed(stored: Sequence[Axis], page: TiffPage) -> Reading:
    """Keeps the axes that a file names, unless their lengths show that its writer did not know them."""
    page_codes = codes_of(axes_of_page(page))
    outer = stored[: len(stored) - len(page_codes)]
    if not outer:
        return Reading(axes=stored)
    last = outer[-1]
    before = codes_of(outer[:-1])
    if (last.is_doubtful or last.code == UNNAMED) and may_be_row(page) and last.length >= 2 * page.imagewidth:
        note = BANDS_AS_PAGES_NOTE.format(as_option(f"{before}{UNNAMED}YX"))
        return Reading(axes=_renamed(stored, f"{before}YX{CHANNELS}"), notes=[note])
    is_coloured = page.samplesperpixel > 1
    if last.is_doubtful and not before and (is_coloured or last.length > MAX_BLENDED_CHANNELS):
        note = MISLABELLED_NOTE.format(CHANNELS + page_codes)
        return Reading(axes=_renamed(stored, TIME + page_codes), notes=[note])
    return Reading(axes=stored, notes=_doubts(outer, page_codes))


def _doubts(outer: Sequence[Axis], page_codes: str) -> list[str]:
    """Returns the notes for axes that are read as they are stored, although they may mean something else."""
    codes = codes_of(outer)
    if codes + page_codes == f"{UNNAMED}YX":
        return [UNNAMED_NOTE]
    if codes.count(UNNAMED) > 1:
        example = (DEPTH * len(codes) + CHANNELS)[2:]
        return [SEVERAL_UNNAMED_NOTE.format(TIME + example + page_codes)]
    if outer[-1].is_doubtful and TIME not in codes:
        return [DOUBTFUL_CHANNELS_NOTE.format(as_option(codes[:-1] + TIME + page_codes))]
    return []


def _renamed(axes: Sequence[Axis], codes: str) -> list[Axis]:
    return [Axis(code, axis.length) for code, axis in zip(codes, axes, strict=True)]
