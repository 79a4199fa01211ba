"""Lists the images and videos in tar and zip files, and opens them by position. Nothing is unpacked to disk."""

import gzip
import json
import lzma
import os
import posixpath
import re
import tarfile
import zipfile
import zlib
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from io import BytesIO
from typing import IO, BinaryIO, NamedTuple, cast

from gwm.common.console import printable
from gwm.common.errors import UnitError
from gwm.common.limits import MAX_SIDECAR_BYTES, size_in_words
from gwm.common.text import NOT_TEXT, text_of
from gwm.inputs.columns import is_unreadable, kept
from gwm.inputs.headings import cells_named
from gwm.inputs.kinds import ARCHIVE_SUFFIXES, KINDS, METADATA_NAMES, SIDE_FILES, Columns, Kind, suffix_of
from gwm.inputs.positions import without_position
from gwm.inputs.repeats import without_row

BROKEN = (tarfile.TarError, zipfile.BadZipFile, gzip.BadGzipFile, zlib.error, lzma.LZMAError, EOFError)
"""The exceptions that the standard library raises for a damaged archive."""
GZIP_MARK = b"\x1f\x8b"
ALL_FIELDS = "all"
"""The value of decode.tar_field that reads every image and video of a sample, as earlier versions did."""
ANNOTATION = re.compile(
    r"mask|depth|disparity|normal|label|annot|semantic|instance|panoptic|segmentation|matte|trimap|alpha|flow|thumb"
    r"|(?<![a-z])(seg|segm|gt|disp|edges?|canny|cls|ann)(?![a-z])"
)
"""Matches the names of sample fields that hold annotations of an image, such as masks or depth maps."""
PHOTOGRAPH = re.compile(r"rgb|image|img|photo|colou?r|input|orig|video")
NUMBERED = re.compile(r"[\d\s].*\.")
"""Matches a field name that is probably part of the file's name, such as `1.jpg` in `cat.1.jpg`."""
FIELDS_NAMED = 4
SAMPLES_COMPARED = 32
"""The number of extra samples that a partial listing reads, to see which fields a tar's samples have."""


class ArchiveEntry(NamedTuple):
    """An image or a video in an archive."""

    position: int
    name: str
    """The member's sanitised path, which cannot point outside the archive."""
    kind: Kind
    key: str | None
    columns: Columns = ()
    fault: str = ""
    """Why one of its sidecar files cannot be read."""


@dataclass(slots=True, kw_only=True)
class Index:
    """The listing of an archive's images and videos."""

    entries: list[ArchiveEntry] = field(default_factory=list)
    damage: str = ""
    """A description of the damage that kept part of the archive from being listed; empty if there is none."""
    seek_cost: int = 1
    """The most entries that must be read to reach one."""
    notes: list[str] = field(default_factory=list)
    """Messages for the user, such as which column was chosen."""
    field_notes: Callable[[Collection[str]], list[str]] = lambda _: []
    """Returns messages on the fields of a tar's samples that are left out, apart from the members with these names."""
    metadata: Mapping[str, int] = field(default_factory=dict)
    """The positions of the metadata files among the members, by their names."""
    images: Sequence[ArchiveEntry] = ()
    """All images of a tar or zip, in any field, because they may be video frames."""


def clean_name(name: str) -> str:
    """Sanitises a member's name into a path that stays inside its archive: `../a.jpg` becomes `__/a.jpg`."""
    parts = (part for part in name.replace("\\", "/").split("/") if part not in ("", "."))
    return printable("/".join("__" if part == ".." else part for part in parts), keep="")


def _is_named(name: str, member: str) -> bool:
    """Whether an input of this name was made from the archive's member of that name."""
    spellings = name, without_row(name), without_position(without_row(name))
    return any(each.endswith(clean_name(member)) for each in spellings)


def split_field(name: str) -> tuple[str, str]:
    """Splits a path into WebDataset's sample key and field: `7.depth.png` gives `7` and `depth.png`."""
    folder, base = posixpath.split(name)
    stem, _, ending = base.partition(".")
    return posixpath.join(folder, stem), ending


def one_of_each_sample(
    entries: Sequence[ArchiveEntry], tar_field: str | None, described: Collection[str] = ()
) -> tuple[list[ArchiveEntry], list[str]]:
    """Picks one image or video per WebDataset sample of a tar, by decode.tar_field. Returns them, and user notes.

    `described` has the stems of the JSON files. Images that each have their own JSON file count as separate samples.
    """
    if tar_field == ALL_FIELDS:
        return [*entries], []
    named, samples = [(entry, *split_field(entry.name)) for entry in entries], defaultdict[str, set[str]](set)
    for _, sample, ending in named:
        samples[sample].add(ending)
    if tar_field is not None:
        lacking = [own for own in samples.values() if not any(_is_wanted(each, tar_field) for each in own)]
        chosen = [entry for entry, _, ending in named if _is_wanted(ending, tar_field)]
        others = _in_words(set().union(*lacking))
        note = (
            f"gwm: samples without the field {tar_field} are left out (decode.tar_field); they have {others}."
        )
        return chosen, [note] if lacking else []
    stems = {
        (sample, posixpath.splitext(entry.name)[0]) for entry, sample, ending in named if _is_wanted(ending)
    }
    num_described = Counter(sample for sample, stem in stems if stem in described)
    apart = _only_alike(samples) | {sample for sample, count in num_described.items() if count > 1}
    best = {sample: min(own, key=_rank) for sample, own in samples.items() if sample not in apart}
    passed = {ending for sample in best for ending in samples[sample] - {best[sample]}}
    taken = {best[sample] for sample in best if len(samples[sample]) > 1}
    chosen = [
        entry._replace(key=posixpath.splitext(entry.name)[0]) if sample in apart else entry
        for entry, sample, ending in named
        # What other samples have beside their photograph, as a mask, does not stand in for a missing one.
        if sample in apart
        or (ending == best[sample] and (ending in taken or _is_wanted(ending) or ending not in passed))
    ]
    note = (
        f"gwm: of each sample in a tar, the field {_in_words(taken)} is read, and not {_in_words(passed)}: "
        "decode.tar_field chooses another, or all."
    )
    return chosen, [note] if passed else []


def _is_wanted(ending: str, tar_field: str | None = None) -> bool:
    """Whether a WebDataset field, such as `jpg` or `depth.png`, matches `tar_field`; if unset, is no annotation."""
    if tar_field is None:
        return not ANNOTATION.search(ending.lower())
    return tar_field.lower().lstrip(".") in (ALL_FIELDS, ending.lower())


def _only_alike(samples: Mapping[str, set[str]]) -> set[str]:
    """Returns WebDataset keys that merely group unrelated images, such as `cat` for `cat.0.jpg` and `cat.1.jpg`.

    Numbered views of real samples have similar names, but there a few numbers recur across many samples.
    """
    numbered = {
        sample: {each for each in own if NUMBERED.search(each) and _is_wanted(each)}
        for sample, own in samples.items()
    }
    several = {sample: own for sample, own in numbered.items() if len(own) > 1}
    return {*several} if len(set().union(*several.values())) > len(several) else set()


def _rank(ending: str) -> tuple[bool, bool, bool, bool, str]:
    """Returns a sort key that is smallest for the file most likely to be a WebDataset sample's main image or video."""
    label, _, suffix = ending.lower().rpartition(".")
    is_plain = not label or PHOTOGRAPH.search(label) is not None
    is_video, is_lossy = KINDS.get(f".{suffix}") == "video", suffix in ("jpg", "jpeg", "webp")
    return not _is_wanted(ending), not is_video, not is_plain, not is_lossy, ending


def _in_words(endings: Collection[str]) -> str:
    return " or ".join(sorted(endings)[:FIELDS_NAMED]) + " or others" * (len(endings) > FIELDS_NAMED)


class _Sidecar(NamedTuple):
    """The `keep_columns` in a file beside an image, or why they cannot be read."""

    values: Mapping[str, object]
    fault: str = ""


class _Samples:
    """Collects an archive's images and videos, and the `keep_columns` values in their sidecar files, such as JSON."""

    def __init__(self, keep: Sequence[str], *, keys_are_stems: bool) -> None:
        self._keep, self._keys_are_stems = keep, keys_are_stems
        self._fields: dict[str, dict[str, list[_Sidecar]]] = {}
        """The values by the sample or stem that they describe, then by sidecar file, of which a name may recur."""
        self.metadata: dict[str, int] = {}
        self.found: list[tuple[ArchiveEntry, str]] = []
        self.described = set[str]()
        """The stems of the JSON files."""
        self.notes: dict[str, None] = {}

    @property
    def lacks_columns(self) -> bool:
        """Whether `keep_columns` are wanted, and no file so far has any."""
        values = (each.values for files in self._fields.values() for own in files.values() for each in own)
        return bool(self._keep) and not self.metadata and not any(values)

    def add(
        self, position: int, given: str, size_bytes: int, opened: Callable[[], IO[bytes]]
    ) -> ArchiveEntry | None:
        """Adds an archive member; returns it if it is an image or video. Other files are read for `keep_columns`."""
        name = clean_name(given)
        sample, ending = split_field(name)
        if SIDE_FILES.search(name):
            return None
        if kind := KINDS.get(suffix_of(name)):
            key = given[: len(given) - len(ending) - 1] if self._keys_are_stems else given
            self.found.append((ArchiveEntry(position, name, kind, printable(key, keep="")), sample))
            return self.found[-1][0]
        stem, suffix = posixpath.splitext(name)
        if posixpath.basename(name) in METADATA_NAMES:
            self.metadata[name] = position
        elif suffix_of(name) in ARCHIVE_SUFFIXES:
            self.notes[
                f"gwm: {suffix_of(name)} files inside archives are left out; unpack them to have them read."
            ] = None
        if suffix == ".json":
            self.described.add(stem)
        field_name = ending if ending in self._keep else suffix[1:]
        if self._keep and (suffix == ".json" or field_name in self._keep):
            owner = sample if field_name == ending else stem
            try:
                sidecar = _Sidecar(self._read(opened, size_bytes, field_name, is_json=suffix == ".json"))
            except UnitError as error:
                sidecar = _Sidecar({}, f"{name} cannot be read: {error}")
            except (ValueError, RecursionError, *BROKEN):
                sidecar = _Sidecar({}, f"{name} cannot be read: it is damaged")
            self._fields.setdefault(owner, {}).setdefault(name, []).append(sidecar)
        return None

    def _read(
        self, opened: Callable[[], IO[bytes]], size_bytes: int, name: str, *, is_json: bool
    ) -> dict[str, object]:
        if size_bytes > MAX_SIDECAR_BYTES:
            raise UnitError(f"it is larger than {size_in_words(MAX_SIDECAR_BYTES)}")
        text = text_of(opened().read(size_bytes))
        fields = json.loads(text) if is_json else {}
        values = cells_named(self._keep, {**(fields if isinstance(fields, dict) else {}), name: text})
        if any(map(is_unreadable, values.values())):
            raise UnitError(f"it {NOT_TEXT}")
        return values

    def entries(self) -> list[ArchiveEntry]:
        """Returns the images and videos, with metadata from their own sidecar files or their WebDataset sample.

        `ball.json` describes `ball.jpg` and `ball.depth.png`, but not a `ball.1.jpg` next to them. Where names recur,
        as in joined shards, the n-th image gets the n-th sidecar, and the last one gets the last.
        """
        plain = {sample for entry, sample in self.found if posixpath.splitext(entry.name)[0] == sample}
        in_all, seen = Counter(entry.name for entry, _ in self.found), Counter[str]()

        def described(entry: ArchiveEntry, sample: str) -> ArchiveEntry:
            stem = posixpath.splitext(entry.name)[0]
            is_other = sample in plain and (
                stem in self.described or NUMBERED.search(split_field(entry.name)[1])
            )
            owners = (stem, entry.name) if is_other else (sample, stem, entry.name)
            seen[entry.name] += 1
            number, is_last = seen[entry.name], seen[entry.name] == in_all[entry.name]
            sidecars = (own for each in owners for own in self._fields.get(each, {}).values())
            chosen = [own[-1] if is_last else own[:number][-1] for own in sidecars]
            values = {name: value for each in chosen for name, value in each.values.items()}
            fault = next((each.fault for each in chosen if each.fault), "")
            return entry._replace(columns=kept(values, self._keep), fault=fault)

        return [described(entry, sample) for entry, sample in self.found]


class TarReader:
    """Reads a plain or gzipped tar file. Seeking backwards in a gzipped one rereads it from the start."""

    def __init__(self, file: BinaryIO) -> None:
        self._is_gzipped = file.read(len(GZIP_MARK)) == GZIP_MARK
        file.seek(0)
        self._file = cast("BinaryIO", gzip.GzipFile(fileobj=file, mode="rb")) if self._is_gzipped else file
        self._files: dict[str, list[tarfile.TarInfo]] = {}
        """The members seen so far, by name. A hard link refers to the last earlier member with its target's name."""
        self._wanted: Collection[str] = ()
        self._room_bytes = 0
        self._kept: dict[int, bytes] = {}
        """The images that `index` has kept, by position."""

    def keep_in_passing(self, names: Collection[str], most_bytes: int) -> None:
        """Makes `index` keep the images with these names, as far as they fit, so that `open` need not go back."""
        self._wanted, self._room_bytes = names, most_bytes

    def index(self, keep: Sequence[str], at_most: int | None, tar_field: str | None) -> Index:
        """Lists one image or video per WebDataset sample. After a damaged header, it goes on at the next intact one."""
        samples, found, begun = _Samples(keep, keys_are_stems=True), Index(), set[str]()
        try:
            for tar, member in self._members(found):
                if member.isdir():
                    continue
                file = self._linked(member)
                entry = samples.add(member.offset, member.name, file.size, partial(_open_in_tar, tar, file))
                if entry and entry.kind == "image" and entry.name in self._wanted and member.isreg():
                    self._keep(tar, member)
                if at_most is not None and entry and _is_wanted(split_field(entry.name)[1], tar_field):
                    begun.add(split_field(entry.name)[0])
                    # A metadata file may be the last member.
                    if len(begun) > at_most + SAMPLES_COMPARED and not samples.lacks_columns:
                        break
        except (*BROKEN, ValueError, RecursionError):
            found.damage = "is cut off or damaged"
        entries, notes = one_of_each_sample(every := samples.entries(), tar_field, samples.described)

        def field_notes(but: Collection[str]) -> list[str]:
            others = [entry for entry in every if entry.name not in but]
            return one_of_each_sample(others, tar_field, samples.described)[1] if but else notes

        found.notes, found.field_notes, found.metadata = [*samples.notes], field_notes, samples.metadata
        found.images = [entry for entry in every if entry.kind == "image"]
        if samples.found and not entries:
            found.damage = found.damage or f"has no sample with the field {tar_field} (decode.tar_field)"
        found.entries = entries[:at_most]
        found.seek_cost = len(found.entries) if self._is_gzipped else 1
        return found

    def _keep(self, tar: tarfile.TarFile, member: tarfile.TarInfo) -> None:
        if member.size <= self._room_bytes:
            self._room_bytes -= member.size
            self._kept[member.offset] = _open_in_tar(tar, member).read()

    def _members(self, found: Index) -> Iterator[tuple[tarfile.TarFile, tarfile.TarInfo]]:
        """Yields the members, and records in `found` any damaged headers between or after them."""
        has_ended = False

        class Header(tarfile.TarInfo):
            @classmethod
            def fromtarfile(cls, tar: tarfile.TarFile) -> "Header":
                nonlocal has_ended
                try:
                    return super().fromtarfile(tar)
                except tarfile.HeaderError as error:
                    fault = type(error).__name__
                    has_ended |= fault == "EOFHeaderError"
                    if fault not in ("InvalidHeaderError", "SubsequentHeaderError"):
                        raise
                    found.damage = "has a damaged header, so a member may be missing"
                    # After this error alone, tarfile goes on with the next block.
                    raise tarfile.InvalidHeaderError from error  # type: ignore[attr-defined]

        self._file.seek(0)
        self._files = {}
        tar = tarfile.TarFile(fileobj=self._file, tarinfo=Header, ignore_zeros=True)
        while (member := tar.next()) is not None:
            has_ended = False
            self._files.setdefault(clean_name(member.name), []).append(member)
            yield tar, member
        if not has_ended:
            raise EOFError

    def open(self, position: int, name: str) -> tuple[IO[bytes], int]:
        """Opens the member at an offset, and returns it with its size. Raises UnitError if it has another name."""
        if (content := self._kept.get(position)) is not None:
            return BytesIO(content), len(content)
        self._file.seek(position)
        tar = tarfile.TarFile(fileobj=self._file)
        member = tar.next()
        if member is None or not _is_named(name, member.name):
            raise UnitError("its archive has changed")
        if member.islnk() and not self._files:
            with suppress(*BROKEN):  # what lies before the damage will do
                deque(self._members(Index()), maxlen=0)
        member = self._linked(member)
        return _open_in_tar(tar, member), member.size

    def _linked(self, member: tarfile.TarInfo) -> tarfile.TarInfo:
        """Returns the target of a hard link, or the member itself if it is not one."""
        while member.islnk():
            before = [
                each
                for each in self._files.get(clean_name(member.linkname), ())
                if each.offset < member.offset
            ]
            if not before:
                break
            member = before[-1]
        return member


def _open_in_tar(tar: tarfile.TarFile, member: tarfile.TarInfo) -> IO[bytes]:
    if not member.isreg():
        raise UnitError("it is a link or a device, not a file")
    return cast("IO[bytes]", tar.extractfile(member))


class PositionsReader:
    """Opens a TIFF with several stage positions as an archive whose only member is that file, without a name."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file

    def index(self, keep: Sequence[str], at_most: int | None, tar_field: str | None) -> Index:  # noqa: ARG002
        """Lists the file, which `read_contents` divides like any TIFF in an archive."""
        return Index(entries=[ArchiveEntry(0, "", "video", None)])

    def open(self, position: int, name: str) -> tuple[IO[bytes], int]:  # noqa: ARG002
        """Returns the file and its size, for any of its positions."""
        size_bytes = self._file.seek(0, os.SEEK_END)
        self._file.seek(0)
        return self._file, size_bytes


class ZipReader:
    """Lists and opens the members of a zip file."""

    def __init__(self, file: BinaryIO) -> None:
        self._zip = zipfile.ZipFile(file)

    def index(self, keep: Sequence[str], at_most: int | None, tar_field: str | None) -> Index:  # noqa: ARG002
        """Lists all images and videos in the zip, regardless of `at_most`, as its directory is read as a whole."""
        samples = _Samples(keep, keys_are_stems=False)
        for number, member in enumerate(self._zip.infolist()):
            if not member.filename.endswith("/"):
                samples.add(number, member.filename, member.file_size, partial(self._open, member))
        entries = samples.entries()
        images = [each for each in entries if each.kind == "image"]
        return Index(entries=entries, notes=[*samples.notes], images=images, metadata=samples.metadata)

    def open(self, position: int, name: str) -> tuple[IO[bytes], int]:
        """Returns an open member and its size, which bounds decompression. Raises UnitError if it has another name."""
        members = self._zip.infolist()
        if position >= len(members) or not _is_named(name, members[position].filename):
            raise UnitError("its archive has changed")
        return self._open(members[position]), members[position].file_size

    def _open(self, member: zipfile.ZipInfo) -> IO[bytes]:
        try:
            return self._zip.open(member)
        except RuntimeError as error:  # also NotImplementedError
            raise UnitError("it is encrypted, or compressed in an unknown way") from error
