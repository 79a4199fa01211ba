"""Finds the inputs whose TIFFs an earlier version of gwm misread, so that a rerun computes their results again."""

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from io import BytesIO
from typing import BinaryIO

import numpy as np
from tifffile import COMPRESSION, PHOTOMETRIC, PLANARCONFIG, TiffFile, TiffPage

from gwm.common.console import say
from gwm.common.errors import UnitError
from gwm.config import DecodeLimits
from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.input_index import Manifest
from gwm.formats.manifest import FOLDER, READERS, name_digest
from gwm.formats.settings import TiffCheck
from gwm.inputs.files import open_input, present, read_contents
from gwm.inputs.image_files import image_bytes, max_pixels_here
from gwm.inputs.kinds import TIFF_SUFFIXES, Source, is_web, member_at, suffix_of
from gwm.inputs.layouts import FRAMES_SUFFIX
from gwm.inputs.sandbox import allow_more_time, each_sandboxed
from gwm.inputs.sources import frame_urls
from gwm.inputs.tiff import opened_tiff
from gwm.io import storage
from gwm.io.listing import in_order
from gwm.media.ffmpeg.index import SLOWEST_BYTES_PER_S
from gwm_model.image_io.tiff.axes import MAX_BLENDED_CHANNELS
from gwm_model.image_io.tiff.layout import Frame, TiffLayout, read_layout
from gwm_model.image_io.tiff.no_data import stated_no_data
from gwm_model.image_io.tiff.opacity import marked_band
from gwm_model.image_io.tiff.pages import page_at
from gwm_model.image_io.tiff.pixels import NO_DATA_NOTE
from gwm_model.image_io.tiff.reader import TiffReader
from gwm_model.image_io.tiff.stream import TiffError
from gwm_model.image_io.value_range import FULL_RANGE
from gwm_model.images import anchor_positions

CHECKED_FOLDER = "checked-tiffs"
"""The manifest's folder of files that list, by the digests of their names, the inputs that need no further check."""
DIGEST_BYTES = len(name_digest(""))
BLACK_IN_OPENCV = (
    COMPRESSION.PNG,
    COMPRESSION.JPEG2000,
    COMPRESSION.APERIO_JP2000_RGB,
    COMPRESSION.APERIO_JP2000_YCBC,
    COMPRESSION.JPEGXL,
    COMPRESSION.JPEGXR,
)
"""Compressions that OpenCV does not know, and for which it may return an empty image without an error."""
NUM_SANDBOXES = 4
FRAMES_SEARCHED = 5
"""The number of a stack's frames that are searched for pixels without data."""
SHARDS_SAMPLED = 16
"""An archive is opened only if a TIFF is named in so many of its shards. Most hold none, and are slow to list."""


class MisreadTiffs:
    """Checks each input of an output once, if its dataset.json says that checks of its TIFFs are due."""

    def __init__(self, output: Dataset, limits: DecodeLimits) -> None:
        self._output = output
        self._limits = limits
        self._checks = output.record.settings.due_tiff_checks
        self._checked = _checked_digests(output)
        self._is_misread: dict[str, bool] = {}
        """The inputs that this run has checked, but not yet recorded as checked."""

    def mark_outdated(self, sources: Sequence[Source], manifest: Manifest) -> None:
        """Marks the misread ones among these inputs as changed in `manifest`, so that they count as replaced files."""
        doubtful = [source for source in sources if self._is_unchecked(source)]
        new = [source for source in doubtful if source.name not in self._is_misread]
        suspects = [source for source in new if self._may_have_tiffs(source, manifest)]
        due = [(source, self._due_checks(source.name)) for source in suspects]
        answers = each_sandboxed(self._limits, _fails_a_check, due, self._limits, num_threads=NUM_SANDBOXES)
        self._is_misread |= dict.fromkeys((source.name for source in new), False)
        for source, answer in zip(suspects, answers, strict=True):
            if isinstance(answer, UnitError):  # its results stay, and the next run looks again
                del self._is_misread[source.name]
            else:
                self._is_misread[source.name] = answer
        for source in doubtful:
            if self._is_misread.get(source.name):
                manifest.mark_changed(source.name)

    def record(self, sources: Sequence[Source]) -> None:
        """Records that these inputs are checked. Call it once the results of the misread ones are removed."""
        names = [source.name for source in sources if source.name in self._is_misread]
        if not names:
            return
        misread = [name for name in names if self._is_misread.pop(name, False)]
        if misread:
            others = f" and {len(misread) - 1} more" if len(misread) > 1 else ""
            say(
                f"gwm: an earlier version misread the TIFFs of {misread[0]}{others}, so they are processed again."
            )
        digests = [_digest(name, check) for name in names for check in self._due_checks(name)]
        content = b"".join(digests)
        url = storage.join(self._output.url, FOLDER, CHECKED_FOLDER, hashlib.sha256(content).hexdigest())
        ownership.write_bytes(url, content, ownership.proven)
        self._checked.update(digests)

    def _is_unchecked(self, source: Source) -> bool:
        is_container = source.kind in ("frames", "archive")
        is_tiff_file = suffix_of(source.url) in TIFF_SUFFIXES and not is_web(source.url)
        return (is_container or is_tiff_file) and bool(self._due_checks(source.name))

    def _due_checks(self, name: str) -> list[TiffCheck]:
        return [check for check in self._checks if _digest(name, check) not in self._checked]

    def _may_have_tiffs(self, source: Source, manifest: Manifest) -> bool:
        """Whether an input has results, which may be those of TIFFs."""
        if source.kind != "archive":
            return manifest.knows(source.name)
        entries = manifest.current(source)
        names = [entry.source for entry in entries]
        of_stills = [entry for entry in entries if entry.num_rows and not entry.is_video]
        for position in anchor_positions(len(of_stills), SHARDS_SAMPLED):
            names += self._output.photographs_in(of_stills[position])
        return any(suffix_of(name) in TIFF_SUFFIXES or name.endswith(FRAMES_SUFFIX) for name in names)


def unchecked_stacks(output: Dataset, check: TiffCheck = "decoding") -> set[str]:
    """Returns the names of the TIFFs that have results as videos, and for which this check is still due."""
    if check not in output.record.settings.due_tiff_checks:
        return set()
    checked = _checked_digests(output)
    stacks = (
        entry for entry in output.table() if entry.is_video and suffix_of(entry.source) in TIFF_SUFFIXES
    )
    return {entry.source for entry in stacks if _digest(entry.input_name, check) not in checked}


def _digest(name: str, check: TiffCheck) -> bytes:
    """Returns what the manifest stores once an input has had a check. It must never change between versions."""
    return name_digest(name if check == "decoding" else f"{check}\0{name}")


def _checked_digests(output: Dataset) -> set[bytes]:
    urls = storage.list_folder(storage.join(output.url, FOLDER, CHECKED_FOLDER))
    return {
        content[start : start + DIGEST_BYTES]
        for content in in_order(storage.read_bytes, urls, READERS)
        for start in range(0, len(content), DIGEST_BYTES)
    }


def _fails_a_check(due: tuple[Source, Sequence[TiffCheck]], limits: DecodeLimits) -> bool:
    source, checks = due
    return was_misread(source, limits, checks)


def was_misread(source: Source, limits: DecodeLimits, checks: Sequence[TiffCheck]) -> bool:
    """Whether these checks find a TIFF in an input that now gives other frames or pixels. Call it in the sandbox.

    The first frame of a folder stands for all, unless their values decide how they are read.
    """
    allow_more_time((source.size_bytes or 0) / SLOWEST_BYTES_PER_S)
    if source.kind == "archive":
        members = read_contents(source, limits=limits).members
        tiffs = (member for member in members if suffix_of(member.url) in TIFF_SUFFIXES)
        return any(was_misread(member, limits, checks) for member in tiffs)
    for url in frame_urls(source) if source.kind == "frames" else [source.url]:
        if suffix_of(url) not in TIFF_SUFFIXES:
            return False
        with suppress(TiffError), _opened(url, source) as file, opened_tiff(file) as tiff:
            layout = read_layout(tiff)
            page = page_at(tiff, layout.frames[0][0][0].directory)
            if "decoding" in checks and _were_axes_or_bands_ignored(tiff, layout, page):
                return True
            if "assumptions" in checks and _were_frames_misjudged(tiff, layout, page):
                return True
            if "assumptions" not in checks or not _do_values_decide(page):
                return False
            if _were_values_misjudged(file, page):
                return True
    return False


@contextmanager
def _opened(url: str, source: Source) -> Iterator[BinaryIO]:
    if source.kind == "image" and member_at(url):  # this keeps the archive open for its next member
        yield BytesIO(image_bytes(url))
        return
    with present(url), open_input(url) as file:
        yield file


def _were_frames_misjudged(tiff: TiffFile, layout: TiffLayout, page: TiffPage) -> bool:
    """Whether a file has other frames if its axes are believed, its first image is its main one, and so on."""
    first = tiff.pages.first
    planes = [plane for frame in layout.frames for channel in frame for plane in channel]
    if planes[0].rows or (page.offset != first.offset and not first.is_reduced):
        return True
    if layout.axes != layout.stored_axes:  # only a long grey stack of ImageJ was recognised as mislabelled
        is_grey = (tiff.imagej_metadata or {}).get("mode") == "grayscale"
        return not (is_grey and len(planes) > MAX_BLENDED_CHANNELS)
    # The second of two pages was looked for right behind the first.
    return first.is_imagej and first.is_final and len(planes) == 2 and planes[1].directory != first.offset


def _do_values_decide(page: TiffPage) -> bool:
    """Whether a page may have pixels without data, or a band that is only marked as opacity."""
    return page.bitspersample != 8 or stated_no_data(page) is not None or marked_band(page) is not None


def _were_values_misjudged(file: BinaryIO, page: TiffPage) -> bool:
    """Whether a file has pixels without data, or a marked band that was taken for something else than it is now."""
    stated = stated_no_data(page)
    shows_stated = stated is not None and not (stated == 0 and page.bitspersample == 8)
    with closing(TiffReader(file, max_pixels_here())) as reader:
        frames = reader.layout().frames
        for number in anchor_positions(len(frames), FRAMES_SEARCHED):
            picture = reader.read(frames[number])
            if NO_DATA_NOTE in picture.notes or (shows_stated and picture.is_void is not None):
                return True
        return marked_band(page) is not None and _was_opacity_misjudged(reader, frames)


def _was_opacity_misjudged(reader: TiffReader, frames: Iterable[Frame]) -> bool:
    """Whether the extremes of any frame's marked band, by which it was judged, speak against today's reading."""
    for frame in frames:
        band = reader.marked_band(frame)
        if band is None:
            continue
        if band.dtype.kind == "f":
            was_opacity = band.min() >= 0 and band.max() == 1
        else:
            was_opacity = band.dtype == np.uint8 or (
                band.dtype == np.uint16 and not 0 < band.max() < FULL_RANGE
            )
        if was_opacity != frame[0][0].has_opacity:
            return True
    return False


def _were_axes_or_bands_ignored(tiff: TiffFile, layout: TiffLayout, page: TiffPage) -> bool:
    """Whether a file has other frames or pixels if OpenCV decodes each of its pages as a frame."""
    if not layout.is_page_by_page or page.offset != tiff.pages.first.offset:
        return True
    shares_tags = any(frame[0][0].repeat for frame in layout.frames)
    if shares_tags and (layout.is_cut_off or not (tiff.is_imagej or tiff.pages.is_multipage)):
        return True
    return not _was_decoded_rightly(page)


def _was_decoded_rightly(page: TiffPage) -> bool:
    """Whether OpenCV, with which earlier versions decoded TIFFs, gives the pixels that gwm reads today."""
    is_deep = page.dtype is not None and (page.dtype.itemsize > 1 or page.dtype.kind == "i")
    is_grey = page.photometric in (PHOTOMETRIC.MINISBLACK, PHOTOMETRIC.MINISWHITE)
    is_planar = page.planarconfig == PLANARCONFIG.SEPARATE and page.samplesperpixel > 1
    if page.compression in BLACK_IN_OPENCV or (is_grey and page.samplesperpixel > 1):
        return False
    if not is_deep:
        return not (is_planar and page.extrasamples)
    if is_planar or page.nodata or (is_grey and page.is_tiled):
        return False
    return page.photometric in (PHOTOMETRIC.MINISBLACK, PHOTOMETRIC.RGB) and page.samplesperpixel <= 3
