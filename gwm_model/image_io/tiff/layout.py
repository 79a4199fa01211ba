"""Finds the frames of a TIFF by the file's own axes: channels make one image, and time makes frames.

The slices of a time point are projected. Any other axis makes frames, as do the pages of a file without named axes.
"""

import json
import math
import re
from collections import defaultdict
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum, auto
from typing import NamedTuple, cast

import numpy as np
import numpy.typing as npt
from tifffile import TIFF, TiffFile, TiffFileError, TiffPage, TiffPageSeries

from gwm_model.image_io.tiff.axes import (
    CHANNELS,
    COLUMNS,
    DEPTH,
    ROWS,
    TIME,
    UNNAMED,
    Axis,
    axes_of_page,
    codes_of,
    may_be_row,
    read_axes,
)
from gwm_model.image_io.tiff.pages import (
    ends_early,
    find_pictures,
    has_all_pixels,
    is_followed_by_its_stack,
    is_overview,
    main_kind,
    num_repeats_in_file,
    page_at,
    second_page,
    size_of,
)
from gwm_model.image_io.tiff.stream import CUT_OFF, TiffError

FORMATS_WITH_AXES = ("ome", "shaped", "stk", "fluoview", "scanimage", "qpi", "scn", "sis")
"""tifffile's names of the formats whose axes it finds. ImageJ's are read here, also in files that are cut off."""
CHANNEL_AXES = "CSE"
"""tifffile's codes for channels, the samples of a pixel, and wavelengths."""
POSITION_AXES = "PRM"
"""The codes that writers give to stage positions, regions and the tiles of a mosaic."""
SEQUENCE_AXIS = "I"
"""tifffile's second code for an axis without a name."""
DESCRIBED_CHANNEL = re.compile(r"<(\w+:)?Channel\s[^>]*\b(Name|Fluor|Color|\w+Wavelength)=")
"""Matches a channel in OME's XML of which more is known than its number."""
OTHER_CREATOR = re.compile(r"""\sCreator=["'](?!tifffile)""")
"""Matches OME's XML if it names a writer that, unlike tifffile, always knows its axes."""
BANDS_LAST = re.compile(r'"axes": "\w*YX\w"')
"""Matches tifffile's description of an array that has an axis behind its rows and columns."""
WITH_POSITIONS = re.compile(rf'"axes": "[A-Z]*[{POSITION_AXES}]')
"""Matches tifffile's description of an array that has one of POSITION_AXES."""
OME_IMAGE = re.compile(r"<(?:\w+:)?Image\s")

OTHER_SIZES_NOTE = (
    "of a TIFF with images of several sizes or kinds, such as a slide with its label, only those like its main "
    "image are read: the one with the most pixels, or the first of about equal ones"
)
SERIES_NOTE = "the series of a TIFF are read one after another as the frames of one video"
MISSING_PLANES_NOTE = (
    "a TIFF describes more planes than it has, as in a set of several files; each file is read by itself, and "
    "incomplete frames are left out"
)
PLANES_AS_COLOURS_NOTE = (
    "the planes of a TIFF without named axes are read as the colours of one image; decode.tiff_axes=TYX reads them "
    "as the frames of a video"
)


class Plane(NamedTuple):
    """Where the pixels of one channel and slice of a frame lie."""

    directory: int
    """The offset of the page's tags in the file."""
    repeat: int = 0
    """How many images of the page's size lie between the page's own pixels and these."""
    part: int | None = None
    """The index of a grey plane in a page that holds several slices or time points; None for the whole page."""
    rows: tuple["Plane", ...] = ()
    """The pages of an image that was stored with one page for each row. Their columns are its parts."""
    has_opacity: bool = True
    """Whether a band that is marked as opacity is read so. `TiffReader.layout` decides that for the whole file."""


Frame = tuple[tuple[Plane, ...], ...]
"""For each channel of a frame, the planes whose maximum it is."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TiffLayout:
    """The frames of a TIFF. A still image has one."""

    frames: Sequence[Frame]
    axes: str = ""
    """The axes as they are read, such as TYX."""
    are_axes_given: bool = False
    """Whether the user has named the axes."""
    is_cut_off: bool = False
    num_lost_pages: int = 0
    """The number of pages, in a file without named axes, that are no frames because they have another size."""
    notes: Sequence[str] = ()
    """Clauses for the user that say how the axes were read. They name no file, so each is shown once."""
    is_page_by_page: bool = True
    """Whether frame n is simply the file's n-th image, so that no axis made a difference."""
    positions: Sequence["TiffLayout"] = ()
    """The same frames by stage position, if there are several."""
    series: int = 0
    """The index of the series whose times apply."""


class _Role(IntEnum):
    """What an axis makes. Planes are sorted in this order, so frames of one position follow each other in time."""

    FRAMES = auto()
    TIME = auto()
    CHANNELS = auto()
    PROJECTED = auto()


def read_layout(tiff: TiffFile, given_axes: str | None = None) -> TiffLayout:
    """Finds the frames of a TIFF without decoding any. Raises TiffError if it has none.

    `given_axes`, such as TYX, replace the file's own names for its axes if they fit.
    """
    layout = _of_series(tiff, given_axes) if _has_series(tiff) else None
    if layout is None and tiff.pages.first.is_imagej:
        layout = _of_imagej(tiff, given_axes)
    layout = layout or _of_pages(tiff, given_axes)
    if not layout.frames:
        raise TiffError(CUT_OFF)
    return layout


def names_axes(tiff: TiffFile) -> bool:
    """Whether the first page has metadata that may say what the pages are."""
    return tiff.pages.first.is_imagej or _has_series(tiff)


def may_have_rows_as_pages(tiff: TiffFile) -> bool:
    """Whether the first page suggests that the pages, however many they are, make only one image."""
    first = tiff.pages.first
    return may_be_row(first) or BANDS_LAST.search(first.shaped_description or "") is not None


def may_have_positions(tiff: TiffFile) -> bool:
    """Whether the first page describes several stage positions. Only then may the layout have `positions`."""
    has_axis = WITH_POSITIONS.search(tiff.pages.first.shaped_description or "") is not None
    return has_axis or len(OME_IMAGE.findall(tiff.ome_metadata or "")) > 1


def _has_series(tiff: TiffFile) -> bool:
    first = tiff.pages.first
    if _describes_only_itself(first) and tiff.pages.is_multipage:
        second = second_page(tiff)
        if second is None or not second.is_shaped or _describes_only_itself(second):
            return False  # a stack that was written page by page
    return first.imagedepth > 1 or any(getattr(first, f"is_{name}") for name in FORMATS_WITH_AXES)


def _describes_only_itself(page: TiffPage) -> bool:
    try:
        return bool(math.prod(json.loads(page.shaped_description or "")["shape"]) == page.size)
    except (ValueError, KeyError, TypeError):
        return False


def _of_pages(tiff: TiffFile, given_axes: str | None) -> TiffLayout:
    pictures = find_pictures(tiff)
    directories = pictures.directories
    if not directories and pictures.is_cut_off:
        return TiffLayout(frames=[], is_cut_off=True)
    if not directories:  # a level that was taken out of a pyramid keeps its mark
        directories = [tiff.pages.first.offset]
    page = page_at(tiff, directories[0])
    axes = [Axis(UNNAMED, len(directories)), *axes_of_page(page)]
    planes = [Plane(directory) for directory in directories]
    layout = _of_array(page, planes, axes, given_axes, is_cut_off=pictures.is_cut_off)
    notes = [*layout.notes]
    if layout.axes == "SYX" and not layout.are_axes_given and _is_unnamed_array(page):
        notes.append(PLANES_AS_COLOURS_NOTE)
    if pictures.num_before or pictures.num_other_sizes:
        notes.append(OTHER_SIZES_NOTE)
    return replace(layout, num_lost_pages=pictures.num_other_sizes, notes=notes)


def _is_unnamed_array(page: TiffPage) -> bool:
    return page.is_shaped and '"axes"' not in (page.shaped_description or "")


def _of_imagej(tiff: TiffFile, given_axes: str | None) -> TiffLayout | None:
    """Returns the frames of an ImageJ stack or hyperstack; None if its description names no further images."""
    first = tiff.pages.first
    stated = tiff.imagej_metadata or {}
    lengths = {
        TIME: max(1, int(stated.get("frames", 1))),
        DEPTH: max(1, int(stated.get("slices", 1))),
        CHANNELS: max(1, int(stated.get("channels", 1))),
    }
    num_images = int(stated.get("images", 1))
    has_page_per_channel = num_images == math.prod(lengths.values()) and first.shaped[0] == 1
    if lengths[CHANNELS] == first.samplesperpixel and not has_page_per_channel:
        lengths[CHANNELS] = 1
    num_images = max(num_images, math.prod(lengths.values()))
    if num_images == 1:
        return None
    has_default_mode = stated.get("mode", "grayscale") == "grayscale"
    order = str(stated.get("order", "")).upper()[::-1]
    codes = order if sorted(order) == sorted(lengths) else "".join(lengths)
    planes, is_cut_off = _imagej_planes(tiff, num_images)
    num_hyperstacks = math.ceil(len(planes) / math.prod(lengths.values()))
    named = [Axis(code, lengths[code], is_doubtful=code == CHANNELS and has_default_mode) for code in codes]
    axes = [Axis(UNNAMED, num_hyperstacks), *named, *axes_of_page(first)]
    return _of_array(first, planes, axes, given_axes, is_cut_off=is_cut_off)


def _imagej_planes(tiff: TiffFile, num_images: int) -> tuple[list[Plane], bool]:
    """Returns the planes that an ImageJ file has, and whether it is cut off."""
    first = tiff.pages.first
    num_repeats = min(num_repeats_in_file(first), num_images)
    if num_repeats > 1 and is_followed_by_its_stack(first, num_images):
        return [Plane(first.offset, repeat) for repeat in range(num_repeats)], num_repeats < num_images
    pictures = find_pictures(tiff)
    return [Plane(directory) for directory in pictures.directories], pictures.is_cut_off


def _of_series(tiff: TiffFile, given_axes: str | None) -> TiffLayout | None:
    """Returns the frames of the series that tifffile finds; None if the metadata is damaged or tells nothing."""
    # The file was opened without this flag, which costs nothing from here on.
    tiff.is_scanimage = tiff.pages.first.is_scanimage  # type: ignore[attr-defined]
    try:
        all_series = [series for series in tiff.series if not series.keyframe.is_reduced]
    except (ValueError, KeyError, IndexError, RuntimeError):
        return None
    kind = main_kind((_kind_of(series), series.name, _num_pixels(series)) for series in all_series)
    main = [series for series in all_series if _kind_of(series) == kind]
    if not main or (main[0].kind not in FORMATS_WITH_AXES and main[0].keyframe.imagedepth == 1):
        return None
    has_doubtful_channels = _has_doubtful_channels(tiff)
    layouts = [
        replace(_of_one_series(series, given_axes, has_doubtful_channels), series=number)
        for number, series in enumerate(tiff.series)
        if not series.keyframe.is_reduced and _kind_of(series) == kind
    ]
    frames = [frame for layout in layouts for frame in layout.frames]
    notes = [*dict.fromkeys(note for layout in layouts for note in layout.notes)]
    is_cut_off = any(layout.is_cut_off for layout in layouts)
    if len(layouts) > 1:
        notes.append(SERIES_NOTE)
    if len(layouts) < len(all_series):
        notes.append(OTHER_SIZES_NOTE)
    if frames == [((Plane(tiff.pages.first.offset),),)] and not notes and not is_cut_off:
        return None  # the description may have been copied from a single image into a stack
    places = [(frame[0][0].directory, frame[0][0].repeat) for frame in frames]
    is_page_by_page = all(layout.is_page_by_page for layout in layouts) and places == sorted(places)
    stacks = [layout for layout in layouts if layout.frames]
    are_positions = main[0].kind == "ome" and len(stacks) > 1 and len(frames) > len(stacks)
    return replace(
        layouts[0],
        frames=frames,
        is_cut_off=is_cut_off,
        notes=notes,
        is_page_by_page=is_page_by_page,
        positions=stacks if are_positions else [each for layout in layouts for each in layout.positions],
    )


def _kind_of(series: TiffPageSeries) -> Hashable:
    return series.keyframe.shape, series.dtype, is_overview(series.name)


def _num_pixels(series: TiffPageSeries) -> int:
    page = series.keyframe
    return math.prod(size_of(page)) * (series.size // max(1, page.size))


def _has_doubtful_channels(tiff: TiffFile) -> bool:
    """Whether the channels of an OME file may be any axis, to which tifffile gave its default name."""
    xml = tiff.ome_metadata
    return xml is not None and not DESCRIBED_CHANNEL.search(xml) and not OTHER_CREATOR.search(xml)


def _of_one_series(series: TiffPageSeries, given_axes: str | None, has_doubtful_channels: bool) -> TiffLayout:
    page = series.keyframe
    codes = series.axes.replace(SEQUENCE_AXIS, UNNAMED)
    axes = [
        Axis(code, length, is_doubtful=code == CHANNELS and has_doubtful_channels)
        for code, length in zip(codes, series.shape, strict=True)
    ]
    planes, is_cut_off = _series_planes(series, series.size // max(1, page.size))
    return _of_array(page, planes, axes, given_axes, is_cut_off=is_cut_off)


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


def _of_array(
    page: TiffPage,
    planes: Sequence[Plane | None],
    stored: Sequence[Axis],
    given_axes: str | None,
    *,
    is_cut_off: bool,
) -> TiffLayout:
    """Finds the frames of one array, whose `planes` are pages like `page`, and whose last axes are those of `page`."""
    stored = [axis for axis in stored if axis.length > 1]
    reading = read_axes(stored, page, given_axes)
    codes = codes_of(reading.axes)
    num_outer = len(codes) - len(axes_of_page(page))
    part_codes = (TIME, DEPTH, CHANNELS, UNNAMED) if reading.is_given else (TIME, DEPTH)
    axes = [axis for axis in reading.axes if axis.code not in (ROWS, COLUMNS)]
    is_coloured = False
    if codes[:num_outer].endswith(ROWS) and codes[num_outer:].startswith(COLUMNS) and page.axes == "YX":
        planes = _planes_of_rows(planes, reading.axes[num_outer - 1].length, page.imagewidth)
    elif ROWS in codes[:num_outer] or COLUMNS in codes[:num_outer]:
        raise TiffError(f"its pages are not the images of its axes {codes}; save it with Y and X last")
    elif page.imagedepth > 1 or any(code in part_codes for code in codes[num_outer:]):
        parts = range(page.imagedepth * page.samplesperpixel)
        planes = [plane and plane._replace(part=part) for plane in planes for part in parts]
    else:
        axes = axes[:num_outer]
        is_coloured = page.samplesperpixel > 1
    layout = _arranged(planes, axes, is_coloured=is_coloured, is_cut_off=is_cut_off)
    return replace(
        layout,
        axes=codes,
        are_axes_given=reading.is_given,
        notes=[*reading.notes, *layout.notes],
    )


def _planes_of_rows(pages: Sequence[Plane | None], num_rows: int, num_parts: int) -> list[Plane | None]:
    """Returns the grey planes of images that were stored with one page for each row, and one column for each plane."""
    planes: list[Plane | None] = []
    for start in range(0, len(pages), num_rows):
        rows = tuple(page for page in pages[start : start + num_rows] if page is not None)
        is_whole = len(rows) == num_rows
        planes += [rows[0]._replace(part=part, rows=rows) if is_whole else None for part in range(num_parts)]
    return planes


def _arranged(
    planes: Sequence[Plane | None], axes: Sequence[Axis], *, is_coloured: bool, is_cut_off: bool
) -> TiffLayout:
    """Groups planes into frames. `axes` are in the order of the file; `is_coloured` if each plane has several bands."""
    has_time = any(axis.code == TIME for axis in axes)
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
    layout = TiffLayout(frames=frames, is_cut_off=is_cut_off, notes=notes, is_page_by_page=is_page_by_page)
    return replace(layout, positions=_positions(layout, axes, roles, table[:, 0, 0])) if has_time else layout


def _positions(
    layout: TiffLayout, axes: Sequence[Axis], roles: Sequence[_Role], first_planes: npt.NDArray[np.int64]
) -> list[TiffLayout]:
    """Divides the frames of an array by its POSITION_AXES. `first_planes` has the number of each one's first plane."""
    along = [at for at, axis in enumerate(axes) if axis.code in POSITION_AXES]
    if not along:
        return []
    steps = [math.prod(axis.length for axis in axes[at + 1 :]) for at in range(len(axes))]
    by_position = defaultdict[tuple[int, ...], list[Frame]](list)
    for frame, plane in zip(layout.frames, first_planes.tolist(), strict=True):
        by_position[tuple(plane // steps[at] % axes[at].length for at in along)].append(frame)
    untrue = _axis_notes([axes[at] for at in along], [roles[at] for at in along])
    notes = [note for note in layout.notes if note not in untrue]
    return [replace(layout, frames=frames, notes=notes) for frames in by_position.values()]


def _role_of(axis: Axis, *, has_time: bool, is_coloured: bool) -> _Role:
    if axis.code in CHANNEL_AXES:
        return _Role.PROJECTED if is_coloured else _Role.CHANNELS
    if axis.code == DEPTH and has_time:
        return _Role.PROJECTED
    return _Role.TIME if axis.code == TIME else _Role.FRAMES


def _plane_numbers(lengths: Sequence[int], roles: Sequence[_Role], num_planes: int) -> npt.NDArray[np.int64]:
    """Returns the position of each plane in the file, as an array [frames, channels, projected planes]."""
    shape = np.array(lengths, np.int64)
    if lengths:  # a damaged description may claim billions of frames
        shape[0] = min(lengths[0], num_planes // math.prod(lengths[1:]) + 1)
    num_channels = shape[np.equal(roles, _Role.CHANNELS)].prod()
    num_projected = shape[np.equal(roles, _Role.PROJECTED)].prod()
    numbers = np.arange(shape.prod(), dtype=np.int64).reshape(shape)
    return numbers.transpose(np.argsort(roles, stable=True)).reshape(-1, num_channels, num_projected)


def _axis_notes(axes: Sequence[Axis], roles: Sequence[_Role]) -> list[str]:
    is_plain_stack = all(axis.code == UNNAMED for axis in axes)
    notes = []
    for axis, role in zip(axes, roles, strict=True):
        if role == _Role.PROJECTED:
            notes.append(f"the {_axis_name(axis)} of a TIFF make one image, by their maximum at each pixel")
        elif role == _Role.FRAMES and not is_plain_stack:
            notes.append(f"the {_axis_name(axis)} of a TIFF are read as the frames of a video")
    return notes


def _axis_name(axis: Axis) -> str:
    if axis.code == DEPTH:
        return "slices (axis Z)"
    if axis.code == UNNAMED:
        return "planes along unnamed axes"
    return f"planes along the {TIFF.AXES_NAMES.get(axis.code, 'further')} axis ({axis.code})"
