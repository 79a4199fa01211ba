"""Walks the pages of a TIFF without keeping them, and notices where a file is cut off."""

import io
import math
import re
import struct
from collections import Counter
from collections.abc import Hashable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import count, islice
from typing import TypeVar, cast

from tifffile import TiffFile, TiffFileError, TiffFrame, TiffPage

Kind = TypeVar("Kind", bound=Hashable)

PAGES_COMPARED = 6
"""The main image is among so many first pages. Slide scanners put a label and a few overviews before it."""
MIN_MAIN_GAIN = 1.25
"""The first image is the main one, unless another has so many times its pixels."""
OVERVIEW_NAME = re.compile(r"(label|macro|overview|probability|thumbnail)([ _]image)?", re.IGNORECASE)
"""Matches what slide scanners call the images that accompany a scan."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Pictures:
    """The pages of a TIFF that have the size of its main image, and are no thumbnails or masks."""

    directories: list[int]
    """The offset of each page's tags in the file."""
    num_before: int
    """The number of other images before the main one, such as a slide's label."""
    num_other_sizes: int
    """The number of later pages that are left out only because of their size."""
    is_cut_off: bool


def find_pictures(tiff: TiffFile, max_pages: int | None = None, max_pictures: int | None = None) -> Pictures:
    """Lists the pictures before any damage, up to `max_pictures` among the first `max_pages` pages."""
    directories: list[int] = []
    num_before = 0
    num_other_sizes = 0
    is_cut_off = False
    main = _main_kind_of_page(tiff, max_pages)
    try:
        for page in _full_pages(tiff, max_pages):
            if _kind_of(page) == main and has_all_pixels(page):
                directories.append(page.offset)
            elif _kind_of(page) == main:
                is_cut_off = True
            elif directories:
                num_other_sizes += 1
            else:
                num_before += 1
            if is_cut_off or len(directories) == max_pictures:
                break
    except TiffFileError:
        is_cut_off = True
    return Pictures(
        directories=directories, num_before=num_before, num_other_sizes=num_other_sizes, is_cut_off=is_cut_off
    )


def main_kind(images: Iterable[tuple[Kind, str, int]]) -> Kind | None:
    """Chooses a file's main kind of image, from the kind, name and number of pixels of each; None if there are none.

    It is the kind with the most pixels. A slide's label and overviews count only if there is nothing else.
    """
    of_scans = Counter[Kind]()
    of_overviews = Counter[Kind]()
    for kind, name, num_pixels in images:
        (of_overviews if is_overview(name) else of_scans)[kind] += num_pixels
    totals = of_scans or of_overviews
    if not totals:
        return None
    first = next(iter(totals))
    ((largest, num_pixels),) = totals.most_common(1)
    return largest if num_pixels > MIN_MAIN_GAIN * totals[first] else first


def is_overview(name: str) -> bool:
    """Whether a page's description or a series' name calls it the label or an overview of a slide."""
    return OVERVIEW_NAME.fullmatch(name.strip()) is not None


def second_page(tiff: TiffFile) -> TiffPage | None:
    """Returns the file's second page; None if it has none, or is cut off before it."""
    with suppress(TiffFileError):
        return next(islice(_pages(tiff), 1, None), None)
    return None


def page_at(tiff: TiffFile, directory: int) -> TiffPage:
    """Parses the page whose tags begin at this offset, without reading the pages before it."""
    if directory == tiff.pages.first.offset:
        return tiff.pages.first
    tiff.filehandle.seek(directory)
    return TiffPage(tiff, index=0)


def size_of(page: TiffPage) -> tuple[int, int]:
    """Returns a page's height and width as they are stored."""
    return page.imagelength, page.imagewidth


def has_all_pixels(page: TiffPage | TiffFrame) -> bool:
    """Whether all strips or tiles of a page lie within the file."""
    tags = cast("TiffPage", page.keyframe)
    file_bytes = page.parent.filehandle.size
    if not page.dataoffsets or not tags.shape:
        return False
    if tags.is_contiguous:
        return page.dataoffsets[0] + tags.nbytes <= file_bytes
    ends = [offset + length for offset, length in zip(page.dataoffsets, page.databytecounts, strict=False)]
    return len(ends) >= math.prod(tags.chunked) and max(ends, default=0) <= file_bytes


def num_repeats_in_file(page: TiffPage) -> int:
    """Returns how many images of this page's size fit between its first pixel and the end of the file.

    ImageJ and others store a stack's images one behind the other, and may describe only the first.
    """
    if not page.is_final or not page.nbytes:
        return 0
    return max(0, page.parent.filehandle.size - page.dataoffsets[0]) // page.nbytes


def num_imagej_frames(tiff: TiffFile) -> int:
    """Returns the time points that an ImageJ stack states and has room for, without listing them; else 0."""
    return min(int((tiff.imagej_metadata or {}).get("frames", 0)), num_repeats_in_file(tiff.pages.first))


def is_followed_by_its_stack(first: TiffPage, num_images: int) -> bool:
    """Whether the pixels of the other images lie right behind those of the first page, with nothing between them."""
    start = first.dataoffsets[0]
    end = start + num_images * first.nbytes
    if start < first.offset < end or 0 < _next_directory(first) < end:
        return False
    second = second_page(first.parent)
    return second is None or second.shape != first.shape or second.dataoffsets[:1] == (start + first.nbytes,)


def _next_directory(page: TiffPage) -> int:
    """Returns the offset at which a page says that the next one begins; 0 if it is the last."""
    file = page.parent.filehandle
    form = page.parent.tiff
    file.seek(page.offset)
    (num_tags,) = struct.unpack(form.tagnoformat, file.read(form.tagnosize))
    file.seek(num_tags * form.tagsize, io.SEEK_CUR)
    return _read_offset(page.parent)


def ends_early(tiff: TiffFile) -> bool:
    """Whether the last page that can be found points to a further one."""
    tiff.filehandle.seek(tiff.pages.next_page_offset or 0)
    return _read_offset(tiff) != 0


def _read_offset(tiff: TiffFile) -> int:
    """Reads an offset. If the file ends within it, the result is the file's size, at which no page can begin."""
    field = tiff.filehandle.read(tiff.tiff.offsetsize)
    if len(field) < tiff.tiff.offsetsize:
        return tiff.filehandle.size
    return int(struct.unpack(tiff.tiff.offsetformat, field)[0])


def _pages(tiff: TiffFile) -> Iterator[TiffPage]:
    """Yields each page once, even if they form a circle. Raises TiffFileError where further pages are missing."""
    seen = set[int]()
    for number in count():
        try:
            page = cast("TiffPage", tiff.pages.get(number))
        except IndexError:
            break
        if page.offset in seen:
            return
        seen.add(page.offset)
        yield page
    if ends_early(tiff):
        raise TiffFileError("a page is missing")


def _full_pages(tiff: TiffFile, max_pages: int | None) -> Iterator[TiffPage]:
    """Yields the first pages, without those that are marked as thumbnails, smaller levels of pyramids, or masks."""
    return (page for page in islice(_pages(tiff), max_pages) if not page.is_reduced and not page.is_mask)


def _kind_of(page: TiffPage) -> tuple[tuple[int, int], bool]:
    return size_of(page), is_overview(page.description)


def _main_kind_of_page(tiff: TiffFile, max_pages: int | None) -> tuple[tuple[int, int], bool] | None:
    images = []
    with suppress(TiffFileError):
        for page in islice(_full_pages(tiff, max_pages), PAGES_COMPARED):
            images.append((_kind_of(page), page.description, math.prod(size_of(page))))  # noqa: PERF401
    return main_kind(images)
