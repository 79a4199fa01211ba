"""Walks the pages of a TIFF without keeping them, and notices where a file is cut off."""

import io
import math
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain, count, islice
from typing import cast

from tifffile import TiffFile, TiffFileError, TiffFrame, TiffPage

THUMBNAIL_SHRINKAGE = 2
"""A first page is a thumbnail, even without being marked as one, if the second has sides so many times as long."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Pictures:
    """The pages of a TIFF that have the size of its main image, and are no thumbnails or masks."""

    directories: list[int]
    """The offset of each page's tags in the file."""
    num_other_sizes: int
    """The number of pages that are left out only because of their size."""
    is_cut_off: bool


def find_pictures(tiff: TiffFile, max_pages: int | None = None, max_pictures: int | None = None) -> Pictures:
    """Lists the pictures before any damage, up to `max_pictures` among the first `max_pages` pages."""
    directories: list[int] = []
    main_size = None
    num_other_sizes = 0
    is_cut_off = False
    try:
        for page in _without_thumbnails(islice(_pages(tiff), max_pages)):
            main_size = main_size or size_of(page)
            if size_of(page) != main_size:
                num_other_sizes += 1
            elif has_all_pixels(page):
                directories.append(page.offset)
            else:
                is_cut_off = True
            if is_cut_off or len(directories) == max_pictures:
                break
    except TiffFileError:
        is_cut_off = True
    return Pictures(directories=directories, num_other_sizes=num_other_sizes, is_cut_off=is_cut_off)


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


def next_directory(page: TiffPage) -> int:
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


def _without_thumbnails(pages: Iterator[TiffPage]) -> Iterator[TiffPage]:
    """Leaves out thumbnails, the smaller levels of pyramids, and masks."""
    pictures = (page for page in pages if not page.is_reduced and not page.is_mask)
    first = next(pictures, None)
    if first is None:
        return
    try:
        second = next(pictures, None)
    except TiffFileError:
        yield first
        raise
    if second is None:
        yield first
        return
    sides = zip(size_of(first), size_of(second), strict=True)
    if not all(small * THUMBNAIL_SHRINKAGE <= large for small, large in sides):
        yield first
    yield from chain([second], pictures)
