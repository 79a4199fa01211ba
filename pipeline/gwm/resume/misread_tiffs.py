"""Finds the inputs whose TIFFs an earlier version of gwm misread, so that a rerun computes their results again."""

import hashlib
from collections.abc import Sequence
from contextlib import suppress
from io import BytesIO
from typing import BinaryIO

from tifffile import COMPRESSION, PHOTOMETRIC, PLANARCONFIG, TiffPage

from gwm.common.console import say
from gwm.common.errors import UnitError
from gwm.config import DecodeLimits
from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.input_index import Ledger
from gwm.formats.manifest import FOLDER, READERS, name_digest
from gwm.inputs.files import open_input, present, read_contents
from gwm.inputs.image_files import image_bytes
from gwm.inputs.kinds import TIFF_SUFFIXES, Source, is_web, member_at, suffix_of
from gwm.inputs.layouts import FRAMES_SUFFIX
from gwm.inputs.sandbox import allow_more_time, each_sandboxed
from gwm.inputs.sources import frame_urls
from gwm.inputs.tiff import opened_tiff
from gwm.io import storage
from gwm.io.listing import in_order
from gwm.media.ffmpeg.index import SLOWEST_BYTES_PER_S
from gwm_model.images import anchor_positions
from gwm_model.tiff.layout import read_layout
from gwm_model.tiff.pages import page_at
from gwm_model.tiff.stream import TiffError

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
SHARDS_SAMPLED = 16
"""An archive is opened only if a TIFF is named in so many of its shards. Most hold none, and are slow to list."""


class MisreadTiffs:
    """Checks each input of an output once, if a version of gwm that ignored the axes and bands of TIFFs started it."""

    def __init__(self, output: Dataset, limits: DecodeLimits) -> None:
        self._output = output
        self._limits = limits
        self._checked = _checked_digests(output)
        self._is_misread: dict[str, bool] = {}
        """The inputs that this run has checked, but not yet recorded as checked."""

    def mark_outdated(self, sources: Sequence[Source], ledger: Ledger) -> None:
        """Marks the misread ones among these inputs as changed in `ledger`, so that they count as replaced files."""
        doubtful = [source for source in sources if self._is_unchecked(source)]
        new = [source for source in doubtful if source.name not in self._is_misread]
        suspects = [source for source in new if self._may_have_tiffs(source, ledger)]
        answers = each_sandboxed(self._limits, was_misread, suspects, self._limits, num_threads=NUM_SANDBOXES)
        self._is_misread |= dict.fromkeys((source.name for source in new), False)
        for source, answer in zip(suspects, answers, strict=True):
            if isinstance(answer, UnitError):  # its results stay, and the next run looks again
                del self._is_misread[source.name]
            else:
                self._is_misread[source.name] = answer
        for source in doubtful:
            if self._is_misread.get(source.name):
                ledger.mark_changed(source.name)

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
        digests = [name_digest(name) for name in names]
        content = b"".join(digests)
        url = storage.join(self._output.url, FOLDER, CHECKED_FOLDER, hashlib.sha256(content).hexdigest())
        ownership.write_bytes(url, content)
        self._checked.update(digests)

    def _is_unchecked(self, source: Source) -> bool:
        is_container = source.kind in ("frames", "archive")
        is_tiff_file = suffix_of(source.url) in TIFF_SUFFIXES and not is_web(source.url)
        return (is_container or is_tiff_file) and name_digest(source.name) not in self._checked

    def _may_have_tiffs(self, source: Source, ledger: Ledger) -> bool:
        """Whether an input has results, which may be those of TIFFs."""
        if source.kind != "archive":
            return ledger.knows(source.name)
        entries = ledger.current(source)
        names = [entry.source for entry in entries]
        of_stills = [entry for entry in entries if entry.num_rows and not entry.is_video]
        for position in anchor_positions(len(of_stills), SHARDS_SAMPLED):
            names += self._output.photographs_in(of_stills[position])
        return any(suffix_of(name) in TIFF_SUFFIXES or name.endswith(FRAMES_SUFFIX) for name in names)


def unchecked_stacks(output: Dataset) -> set[str]:
    """Returns the names of the TIFF stacks whose frames an earlier version numbered, and no rerun has checked."""
    if not output.record.has_old_tiffs:
        return set()
    checked = _checked_digests(output)
    stacks = (
        entry for entry in output.table() if entry.is_video and suffix_of(entry.source) in TIFF_SUFFIXES
    )
    return {entry.source for entry in stacks if name_digest(entry.input_name) not in checked}


def _checked_digests(output: Dataset) -> set[bytes]:
    urls = storage.list_folder(storage.join(output.url, FOLDER, CHECKED_FOLDER))
    return {
        content[start : start + DIGEST_BYTES]
        for content in in_order(storage.read_bytes, urls, READERS)
        for start in range(0, len(content), DIGEST_BYTES)
    }


def was_misread(source: Source, limits: DecodeLimits) -> bool:
    """Whether earlier versions got other frames or pixels from any TIFF of an input. Call it in the sandbox.

    The first frame of a folder stands for all.
    """
    allow_more_time((source.size_bytes or 0) / SLOWEST_BYTES_PER_S)
    if source.kind == "archive":
        members = read_contents(source, limits=limits).members
        return any(
            was_misread(member, limits) for member in members if suffix_of(member.url) in TIFF_SUFFIXES
        )
    url = next(iter(frame_urls(source)), "") if source.kind == "frames" else source.url
    if suffix_of(url) not in TIFF_SUFFIXES:
        return False
    if source.kind == "image" and member_at(url):  # this keeps the archive open for its next member
        return _was_file_misread(BytesIO(image_bytes(url)))
    with present(url), open_input(url) as file:
        return _was_file_misread(file)


def _was_file_misread(file: BinaryIO) -> bool:
    with suppress(TiffError), opened_tiff(file) as tiff:
        layout = read_layout(tiff)
        first = layout.frames[0][0][0]
        if not layout.is_page_by_page or first.directory != tiff.pages.first.offset:
            return True
        shares_tags = any(frame[0][0].repeat for frame in layout.frames)
        if shares_tags and (layout.is_cut_off or not (tiff.is_imagej or tiff.pages.is_multipage)):
            return True
        return not _was_decoded_rightly(page_at(tiff, first.directory))
    return False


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
