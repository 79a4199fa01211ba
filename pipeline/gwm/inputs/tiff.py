"""Tells TIFF stacks, which are videos, from TIFFs that hold one image."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import BinaryIO

from tifffile import TiffFile

from gwm.common.limits import MAX_VIDEO_FRAMES
from gwm_model.image_io.decoding import TIFF_MARK
from gwm_model.image_io.tiff.layout import may_have_positions, may_have_rows_as_pages, names_axes, read_layout
from gwm_model.image_io.tiff.pages import find_pictures, num_imagej_frames, num_repeats_in_file
from gwm_model.image_io.tiff.stream import TiffError, TiffStream

MAX_TAG_BYTES = 2**23
"""The longest tag that is read outside the sandbox."""
MAX_CHANNELS = 128
"""A file with more pages counts as a stack without a look at its axes, for which all pages would have to be read."""


def is_tiff(file: BinaryIO) -> bool:
    """Whether an open file begins like a TIFF."""
    file.seek(0)
    return TIFF_MARK.match(file.read(4)) is not None


def is_stack(file: BinaryIO, axes: str | None = None) -> bool:
    """Whether an open file is a TIFF with at least two frames, by its own axes or these. Call it in the sandbox."""
    if (answer := is_stack_at_a_glance(file, axes)) is not None:
        return answer
    with suppress(TiffError), opened_tiff(file) as tiff:
        is_long = not axes and num_imagej_frames(tiff) > MAX_VIDEO_FRAMES  # its layout would fill the memory
        return is_long or len(read_layout(tiff, axes).frames) > 1
    return False


def is_stack_at_a_glance(file: BinaryIO, axes: str | None = None) -> bool | None:
    """Answers `is_stack` within fixed time and memory. Returns None if the answer depends on the file's metadata."""
    if not is_tiff(file):
        return False
    with suppress(TiffError), opened_tiff(file, MAX_TAG_BYTES) as tiff:
        if axes or may_have_rows_as_pages(tiff):
            return None
        if not names_axes(tiff):
            return len(find_pictures(tiff, max_pages=MAX_CHANNELS, max_pictures=2).directories) > 1
        first = tiff.pages.first
        num_repeats = num_repeats_in_file(first)
        has_planes = first.imagedepth > 1 or first.shaped[0] > 1
        if not tiff.pages.is_multipage and num_repeats <= 1 and not has_planes:
            return False
        if len(find_pictures(tiff, max_pages=MAX_CHANNELS + 1).directories) > MAX_CHANNELS:
            return True
    return None


def describes_positions(file: BinaryIO) -> bool:
    """Whether an open TIFF may have several stage positions. It answers within fixed time and memory."""
    with suppress(TiffError), opened_tiff(file, MAX_TAG_BYTES) as tiff:
        return may_have_positions(tiff)
    return False


def num_positions(file: BinaryIO, axes: str | None = None) -> int:
    """Returns the number of an open TIFF's stage positions, or 0 if it is one video. Call it in the sandbox."""
    if describes_positions(file):
        with suppress(TiffError), opened_tiff(file) as tiff:
            return len(read_layout(tiff, axes).positions)
    return 0


@contextmanager
def opened_tiff(file: BinaryIO, max_read_bytes: int | None = None) -> Iterator[TiffFile]:
    """Yields tifffile's view of an open file, and raises TiffError if the file turns out to be damaged."""
    with TiffStream(file, max_read_bytes) as stream, stream.parsing():
        yield stream.open_tiff()
