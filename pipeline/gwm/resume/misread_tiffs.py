"""Makes a rerun compute the TIFFs of an older output once more, because earlier versions misread some kinds of them.

An input is *checked* once it has no such results: they were removed, or it is a folder or archive without a
readable TIFF. The manifest's folder lists the checked inputs, so that no later run removes their results.
"""

import hashlib
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from io import BytesIO
from typing import BinaryIO

from gwm.common.console import say_once
from gwm.common.errors import UnitError
from gwm.config import DecodeLimits
from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.input_index import Manifest
from gwm.formats.manifest import FOLDER, READERS, name_digest
from gwm.inputs.files import open_input, present, read_contents
from gwm.inputs.image_files import image_bytes, max_pixels_here
from gwm.inputs.kinds import TIFF_SUFFIXES, Source, is_web, member_at, suffix_of
from gwm.inputs.layouts import FRAMES_SUFFIX
from gwm.inputs.sandbox import allow_more_time, each_sandboxed
from gwm.inputs.sources import frame_urls
from gwm.io import storage
from gwm.io.listing import in_order
from gwm.media.ffmpeg.index import SLOWEST_BYTES_PER_S
from gwm_model.image_io.tiff.reader import TiffReader
from gwm_model.image_io.tiff.stream import TiffError
from gwm_model.images import anchor_positions

CHECKED_FOLDER = "checked-tiffs"
"""The manifest's folder of files that list, by the digests of their names, the inputs that need no further check."""
DIGEST_BYTES = len(name_digest(""))
NUM_SANDBOXES = 4
SHARDS_SAMPLED = 16
"""An archive is opened only if a TIFF is named in so many of its shards. Most hold none, and are slow to list."""


class MisreadTiffs:
    """Finds the inputs of an older output whose results may be those of misread TIFFs."""

    def __init__(self, output: Dataset, limits: DecodeLimits) -> None:
        self._output = output
        self._limits = limits
        self._checked = _checked_digests(output)
        self._is_outdated: dict[str, bool] = {}
        """The inputs that this run has examined, but not yet recorded as checked."""
        self._unavailable: set[str] = set()
        """The inputs that this run could not open or decode. Their results stay, and the next run looks again."""

    def mark_outdated(self, sources: Sequence[Source], manifest: Manifest) -> None:
        """Marks the inputs with older results of TIFFs as changed in `manifest`, so that they count as replaced."""
        unchecked = [source for source in sources if self._needs_check(source)]
        self._examine([source for source in unchecked if source.name not in self._is_outdated], manifest)
        for source in unchecked:
            if self._is_outdated[source.name]:
                manifest.mark_changed(source.name)

    def record_unaffected(self, sources: Sequence[Source]) -> None:
        """Records those inputs that have no outdated results. One file for all saves a write for each unit of work."""
        self.record([source for source in sources if not self._is_outdated.get(source.name)])

    def record(self, sources: Sequence[Source]) -> None:
        """Records that these inputs are checked. Call it once their outdated results are removed."""
        names = [source.name for source in sources if self._needs_check(source)]
        if not names:
            return
        if any(self._is_outdated.get(name) for name in names):
            say_once(
                "gwm: an earlier version may have misread the TIFFs of this output, so they are processed once more."
            )
        digests = [_digest(name) for name in names]
        content = b"".join(digests)
        url = storage.join(self._output.url, FOLDER, CHECKED_FOLDER, hashlib.sha256(content).hexdigest())
        ownership.write_bytes(url, content, ownership.proven)
        self._checked.update(digests)
        for name in names:
            self._is_outdated.pop(name, None)

    def _needs_check(self, source: Source) -> bool:
        """Whether an input is a TIFF or may hold some, and is neither checked nor unavailable."""
        is_container = source.kind in ("frames", "archive")
        is_tiff_file = suffix_of(source.url) in TIFF_SUFFIXES and not is_web(source.url)
        if not (is_container or is_tiff_file):
            return False
        return source.name not in self._unavailable and _digest(source.name) not in self._checked

    def _examine(self, sources: Sequence[Source], manifest: Manifest) -> None:
        """Notes which inputs are outdated. Results that could not be computed again are not."""
        self._is_outdated |= {source.name: False for source in sources}
        suspects = [source for source in sources if self._may_have_tiffs(source, manifest)]
        limits = self._limits
        answers = each_sandboxed(limits, _has_decodable_tiff, suspects, limits, num_threads=NUM_SANDBOXES)
        for source, answer in zip(suspects, answers, strict=True):
            is_undecodable = not answer and suffix_of(source.url) in TIFF_SUFFIXES
            if isinstance(answer, UnitError) or is_undecodable:
                self._unavailable.add(source.name)
            else:
                self._is_outdated[source.name] = answer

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


def unchecked_stacks(output: Dataset) -> set[str]:
    """Returns the names of the TIFFs that have results as videos, and that no rerun has checked."""
    if not output.record.settings.recomputes_tiffs:
        return set()
    checked = _checked_digests(output)
    stacks = (
        entry for entry in output.table() if entry.is_video and suffix_of(entry.source) in TIFF_SUFFIXES
    )
    return {entry.source for entry in stacks if _digest(entry.input_name) not in checked}


def _digest(name: str) -> bytes:
    """Returns what the manifest stores once an input is checked. It must never change between versions."""
    return name_digest(f"assumptions\0{name}")


def _checked_digests(output: Dataset) -> set[bytes]:
    urls = storage.list_folder(storage.join(output.url, FOLDER, CHECKED_FOLDER))
    return {
        content[start : start + DIGEST_BYTES]
        for content in in_order(storage.read_bytes, urls, READERS)
        for start in range(0, len(content), DIGEST_BYTES)
    }


def _has_decodable_tiff(source: Source, limits: DecodeLimits) -> bool:
    """Whether an input is or holds a TIFF whose first frame can be decoded. Call it in the sandbox."""
    allow_more_time((source.size_bytes or 0) / SLOWEST_BYTES_PER_S)
    if source.kind == "archive":
        members = read_contents(source, limits=limits).members
        tiffs = (member for member in members if suffix_of(member.url) in TIFF_SUFFIXES)
        return any(_has_decodable_tiff(member, limits) for member in tiffs)
    urls = frame_urls(source) if source.kind == "frames" else [source.url]
    for url in urls:
        if suffix_of(url) not in TIFF_SUFFIXES:
            return False
        with (
            suppress(TiffError),
            _opened(url, source) as file,
            closing(TiffReader(file, max_pixels_here())) as reader,
        ):
            reader.read(reader.layout().frames[0])
            return True
    return False


@contextmanager
def _opened(url: str, source: Source) -> Iterator[BinaryIO]:
    if source.kind == "image" and member_at(url):  # this keeps the archive open for its next member
        yield BytesIO(image_bytes(url))
        return
    with present(url), open_input(url) as file:
        yield file
