"""Finds the frames of a TIFF by the file's own axes: channels make one image, and time makes frames.

The slices of a time point are projected. Any other axis makes frames, as do the pages of a file without named axes.
"""

import json
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import IntEnum, auto
from typing import NamedTuple, cast

import numpy as np
import numpy.typing as npt
from tifffile import TIFF, TiffFile, TiffFileError, TiffPage, TiffPageSeries

from gwm_model.tiff.pages import (
    ends_early,
    find_pictures,
    has_all_pixels,
    next_directory,
    num_repeats_in_file,
)
from gwm_model.tiff.stream import CUT_OFF, TiffError

FORMATS_WITH_AXES = ("ome", "shaped", "stk", "fluoview", "scanimage", "qpi", "scn", "sis")
"""tifffile's names of the formats whose axes it finds. ImageJ's are read here, also in files that are cut off."""
CHANNEL_AXES = "CSE"
"""tifffile's codes for channels, the samples of a pixel, and wavelengths."""
UNNAMED_AXES = "IQ"
TIME_AXIS = "T"
DEPTH_AXIS = "Z"
MAX_IMAGEJ_CHANNELS = 7
"""ImageJ blends no more. A longer axis is taken for frames if it is the only one: tifffile calls the axis of any
stack channels, unless it is told otherwise."""

OTHER_SIZES_NOTE = "of a TIFF with images of several sizes or kinds, only those like its main image are read"
SERIES_NOTE = (
    "the series of a TIFF, such as stage positions, are read one after another as the frames of one video"
)
MISLABELLED_NOTE = (
    f"an ImageJ stack of more than {MAX_IMAGEJ_CHANNELS} grey channels and no other axis is read as a video, with a "
    "frame for each channel; save it as a composite to have it read as one image"
)
MISSING_PLANES_NOTE = (
    "a TIFF describes more planes than it has, as in a set of several files; each file is read by itself, and "
    "incomplete frames are left out"
)


class Plane(NamedTuple):
    """Where the pixels of one channel and slice of a frame lie."""

    directory: int
    """The offset of the page's tags in the file."""
    repeat: int = 0
    """How many images of the page's size lie between the page's own pixels and these."""
    part: int | None = None
    """The index of a grey plane in a page that holds several slices or time points; None for the whole page."""


Frame = tuple[tuple[Plane, ...], ...]
"""For each channel of a frame, the planes whose maximum it is."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """The frames of a TIFF. A still image has one."""

    frames: Sequence[Frame]
    is_cut_off: bool = False
    num_lost_pages: int = 0
    """The number of pages, in a file without named axes, that are no frames because they have another size."""
    notes: Sequence[str] = ()
    """Clauses for the user that say how the axes were read. They name no file, so each is shown once."""
    is_page_by_page: bool = True
    """Whether frame n is simply the file's n-th image, so that no axis made a difference."""


class _Axis(NamedTuple):
    code: str
    length: int


class _Role(IntEnum):
    """What an axis makes. Planes are sorted in this order, so frames of one position follow each other in time."""

    FRAMES = auto()
    TIME = auto()
    CHANNELS = auto()
    PROJECTED = auto()


def read_layout(tiff: TiffFile) -> Layout:
    """Finds the frames of a TIFF without decoding any. Raises TiffError if it has none."""
    layout = _of_series(tiff) if _has_series(tiff) else None
    if layout is None and tiff.pages.first.is_imagej:
        layout = _of_imagej(tiff)
    layout = layout or _of_pages(tiff)
    if not layout.frames:
        raise TiffError(CUT_OFF)
    return layout


def names_axes(tiff: TiffFile) -> bool:
    """Whether the first page has metadata that may say what the pages are. If not, each page is a frame."""
    return tiff.pages.first.is_imagej or _has_series(tiff)


def _has_series(tiff: TiffFile) -> bool:
    first = tiff.pages.first
    if _describes_only_itself(first) and tiff.pages.is_multipage:  # a stack that was written page by page
        return False
    return first.imagedepth > 1 or any(getattr(first, f"is_{name}") for name in FORMATS_WITH_AXES)


def _describes_only_itself(page: TiffPage) -> bool:
    try:
        return bool(math.prod(json.loads(page.shaped_description or "")["shape"]) == page.size)
    except (ValueError, KeyError, TypeError):
        return False


def _of_pages(tiff: TiffFile) -> Layout:
    pictures = find_pictures(tiff)
    directories = pictures.directories
    if not directories and not pictures.is_cut_off:  # a level that was taken out of a pyramid keeps its mark
        directories = [tiff.pages.first.offset]
    return Layout(
        frames=[((Plane(directory),),) for directory in directories],
        is_cut_off=pictures.is_cut_off,
        num_lost_pages=pictures.num_other_sizes,
        notes=[OTHER_SIZES_NOTE] if pictures.num_other_sizes else [],
    )


def _of_imagej(tiff: TiffFile) -> Layout | None:
    """Returns the frames of an ImageJ stack or hyperstack; None if its description names no further images."""
    first = tiff.pages.first
    stated = tiff.imagej_metadata or {}
    lengths = {
        TIME_AXIS: max(1, int(stated.get("frames", 1))),
        DEPTH_AXIS: max(1, int(stated.get("slices", 1))),
        "C": max(1, int(stated.get("channels", 1))),
    }
    num_images = int(stated.get("images", 1))
    has_page_per_channel = num_images == math.prod(lengths.values()) and first.shaped[0] == 1
    if lengths["C"] == first.samplesperpixel and not has_page_per_channel:
        lengths["C"] = 1
    num_images = max(num_images, math.prod(lengths.values()))
    if num_images == 1:
        return None
    is_mislabelled = MAX_IMAGEJ_CHANNELS < lengths["C"] == num_images and stated.get("mode") == "grayscale"
    if is_mislabelled:
        lengths["C"] = 1
    order = str(stated.get("order", "")).upper()[::-1]
    codes = order if sorted(order) == sorted(lengths) else "".join(lengths)
    planes, is_cut_off = _imagej_planes(tiff, num_images)
    num_hyperstacks = math.ceil(len(planes) / math.prod(lengths.values()))
    axes = [_Axis(UNNAMED_AXES[0], num_hyperstacks), *(_Axis(code, lengths[code]) for code in codes)]
    layout = _arranged(planes, axes, is_coloured=first.samplesperpixel > 1, is_cut_off=is_cut_off)
    return replace(layout, notes=[*layout.notes, MISLABELLED_NOTE]) if is_mislabelled else layout


def _imagej_planes(tiff: TiffFile, num_images: int) -> tuple[list[Plane], bool]:
    """Returns the planes that an ImageJ file has, and whether it is cut off."""
    first = tiff.pages.first
    num_repeats = min(num_repeats_in_file(first), num_images)
    if num_repeats > 1 and not 0 < next_directory(first) < first.dataoffsets[0] + num_images * first.nbytes:
        return [Plane(first.offset, repeat) for repeat in range(num_repeats)], num_repeats < num_images
    pictures = find_pictures(tiff)
    return [Plane(directory) for directory in pictures.directories], pictures.is_cut_off


def _of_series(tiff: TiffFile) -> Layout | None:
    """Returns the frames of the series that tifffile finds; None if the metadata is damaged or tells nothing."""
    # The file was opened without this flag, which costs nothing from here on.
    tiff.is_scanimage = tiff.pages.first.is_scanimage  # type: ignore[attr-defined]
    try:
        all_series = [series for series in tiff.series if not series.keyframe.is_reduced]
    except (ValueError, KeyError, IndexError, RuntimeError):
        return None
    if not all_series:
        return None
    main = all_series[0]
    if main.kind not in FORMATS_WITH_AXES and main.keyframe.imagedepth == 1:
        return None
    layouts = [_of_one_series(series) for series in all_series if _are_alike(series, main)]
    frames = [frame for layout in layouts for frame in layout.frames]
    notes = [note for layout in layouts for note in layout.notes]
    is_cut_off = any(layout.is_cut_off for layout in layouts)
    if len(layouts) > 1:
        notes.append(SERIES_NOTE)
    if len(layouts) < len(all_series):
        notes.append(OTHER_SIZES_NOTE)
    if frames == [((Plane(tiff.pages.first.offset),),)] and not notes and not is_cut_off:
        return None  # the description may have been copied from a single image into a stack
    places = [(frame[0][0].directory, frame[0][0].repeat) for frame in frames]
    is_page_by_page = all(layout.is_page_by_page for layout in layouts) and places == sorted(places)
    return Layout(frames=frames, is_cut_off=is_cut_off, notes=notes, is_page_by_page=is_page_by_page)


def _are_alike(series: TiffPageSeries, main: TiffPageSeries) -> bool:
    return series.keyframe.shape == main.keyframe.shape and series.dtype == main.dtype


def _of_one_series(series: TiffPageSeries) -> Layout:
    page = series.keyframe
    axes = [_Axis(*axis) for axis in zip(series.axes, series.shape, strict=True) if axis[1] > 1]
    page_lengths = [length for length in page.shape if length > 1]
    outer_axes = axes[: len(axes) - len(page_lengths)]
    page_axes = axes[len(outer_axes) :]
    if any(axis.code in "YX" for axis in outer_axes):
        raise TiffError(f"its pages are not the images of its axes {series.axes}; save it with Y and X last")
    planes, is_cut_off = _series_planes(series, math.prod(axis.length for axis in outer_axes))
    inner_axes = [axis for axis in page_axes if axis.code not in "YX"]
    if all(axis.code not in (TIME_AXIS, DEPTH_AXIS) for axis in inner_axes) and page.imagedepth == 1:
        return _arranged(planes, outer_axes, is_coloured=page.samplesperpixel > 1, is_cut_off=is_cut_off)
    parts = range(page.imagedepth * page.samplesperpixel)
    grey_planes = [plane and plane._replace(part=part) for plane in planes for part in parts]
    return _arranged(grey_planes, [*outer_axes, *inner_axes], is_coloured=False, is_cut_off=is_cut_off)


def _series_planes(series: TiffPageSeries, num_pages: int) -> tuple[list[Plane | None], bool]:
    """Returns the planes of a series, with None for those that the file lacks, and whether the file is cut off."""
    first = series[0]
    if first is not None and series.dataoffset is not None:
        num_repeats = min(num_repeats_in_file(first.aspage()), num_pages)
        if num_repeats > 1:
            return [Plane(first.offset, repeat) for repeat in range(num_repeats)], num_repeats < num_pages
    planes: list[Plane | None] = []
    for number in range(num_pages):
        try:
            page = series[number]
        except (IndexError, TiffFileError, RuntimeError):
            break
        if page is not None and not has_all_pixels(page):
            return planes, True
        planes.append(None if page is None else Plane(page.offset))
    is_complete = len(planes) == num_pages and None not in planes
    return planes, not is_complete and ends_early(series.keyframe.parent)


def _arranged(
    planes: Sequence[Plane | None], axes: Sequence[_Axis], *, is_coloured: bool, is_cut_off: bool
) -> Layout:
    """Groups planes into frames. `axes` are in the order of the file; `is_coloured` if each plane has several bands."""
    axes = [axis for axis in axes if axis.length > 1]
    has_time = any(axis.code == TIME_AXIS for axis in axes)
    roles = [_role_of(axis, has_time=has_time, is_coloured=is_coloured) for axis in axes]
    table = _plane_numbers([axis.length for axis in axes], roles, len(planes))
    is_present = np.isin(table, [number for number, plane in enumerate(planes) if plane is not None])
    notes = _axis_notes(axes, roles)
    num_described = math.prod(axis.length for axis in axes)
    if not is_cut_off and 0 < is_present.sum() < num_described:
        kept = np.ix_(is_present.any((1, 2)), is_present.any((0, 2)), is_present.any((0, 1)))
        table = table[kept]
        is_present = is_present[kept]
        notes = [*notes, MISSING_PLANES_NOTE] if is_present.sum() > 1 else [MISSING_PLANES_NOTE]
    table = table[is_present.all((1, 2))]
    frames = [
        tuple(tuple(cast("Plane", planes[number]) for number in channel) for channel in frame)
        for frame in table.tolist()
    ]
    has_whole_pages = all(plane is None or plane.part is None for plane in planes)
    is_page_by_page = has_whole_pages and np.array_equal(table, np.arange(len(table)).reshape(-1, 1, 1))
    return Layout(frames=frames, is_cut_off=is_cut_off, notes=notes, is_page_by_page=is_page_by_page)


def _role_of(axis: _Axis, *, has_time: bool, is_coloured: bool) -> _Role:
    if axis.code in CHANNEL_AXES:
        return _Role.PROJECTED if is_coloured else _Role.CHANNELS
    if axis.code == DEPTH_AXIS and has_time:
        return _Role.PROJECTED
    return _Role.TIME if axis.code == TIME_AXIS else _Role.FRAMES


def _plane_numbers(lengths: Sequence[int], roles: Sequence[_Role], num_planes: int) -> npt.NDArray[np.int64]:
    """Returns the position of each plane in the file, as an array [frames, channels, projected planes]."""
    shape = np.array(lengths, np.int64)
    if lengths:  # a damaged description may claim billions of frames
        shape[0] = min(lengths[0], num_planes // math.prod(lengths[1:]) + 1)
    num_channels = shape[np.equal(roles, _Role.CHANNELS)].prod()
    num_projected = shape[np.equal(roles, _Role.PROJECTED)].prod()
    numbers = np.arange(shape.prod(), dtype=np.int64).reshape(shape)
    return numbers.transpose(np.argsort(roles, stable=True)).reshape(-1, num_channels, num_projected)


def _axis_notes(axes: Sequence[_Axis], roles: Sequence[_Role]) -> list[str]:
    is_plain_stack = roles.count(_Role.FRAMES) == 1 and _Role.TIME not in roles
    notes = []
    for axis, role in zip(axes, roles, strict=True):
        if role == _Role.PROJECTED:
            notes.append(f"the {_axis_name(axis)} of a TIFF make one image, by their maximum at each pixel")
        elif role == _Role.FRAMES and not (is_plain_stack and axis.code in UNNAMED_AXES):
            notes.append(f"the {_axis_name(axis)} of a TIFF are read as the frames of a video")
    return notes


def _axis_name(axis: _Axis) -> str:
    if axis.code == DEPTH_AXIS:
        return "slices (axis Z)"
    if axis.code in UNNAMED_AXES:
        return "planes along unnamed axes"
    return f"planes along the {TIFF.AXES_NAMES.get(axis.code, 'further')} axis ({axis.code})"
