"""Tar and zip files: their images and videos, and each of these by its position. Nothing is unpacked to disk."""

import gzip
import json
import lzma
import posixpath
import tarfile
import zipfile
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import IO, BinaryIO, NamedTuple, cast

from gwm.common.console import printable
from gwm.common.errors import UnitError
from gwm.inputs.columns import kept
from gwm.inputs.kinds import KINDS, SIDE_FILES, Columns, Kind, suffix_of

BROKEN = (tarfile.TarError, zipfile.BadZipFile, gzip.BadGzipFile, zlib.error, lzma.LZMAError, EOFError)
"""What the libraries raise for a damaged archive."""
GZIP_MARK = b"\x1f\x8b"
SIDECAR_BYTES = 2**20
"""A larger file beside an image is not read for its columns."""


class Entry(NamedTuple):
    """An image or a video in an archive."""

    position: int
    name: str
    """A path that leads nowhere else."""
    kind: Kind
    key: str | None
    columns: Columns = ()


@dataclass(slots=True, kw_only=True)
class Index:
    """What an archive holds."""

    entries: list[Entry] = field(default_factory=list)
    damage: str = ""
    """What is wrong with the part that could not be listed."""
    seek_cost: int = 1
    """The most entries that must be read to reach one."""


def clean_name(name: str) -> str:
    """A member's name as a path below its archive, whatever it says: `../a.jpg` becomes `__/a.jpg`."""
    parts = (part for part in name.replace("\\", "/").split("/") if part not in ("", "."))
    return printable("/".join("__" if part == ".." else part for part in parts))


class _Samples:
    """Gathers the files of an archive. Those whose names agree up to the first dot are a sample, as in WebDataset."""

    def __init__(self, keep: Sequence[str], *, keys_are_stems: bool) -> None:
        self._keep, self._keys_are_stems = keep, keys_are_stems
        self._fields = defaultdict[str, dict[str, object]](dict)
        self.found: list[tuple[Entry, str]] = []

    def add(self, position: int, given: str, size_bytes: int, read: Callable[[], bytes]) -> None:
        """Takes an image or a video; another file is read if it may have columns to keep."""
        name = clean_name(given)
        folder, base = posixpath.split(name)
        stem, _, ending = base.partition(".")
        sample = posixpath.join(folder, stem)
        if SIDE_FILES.search(name):
            return
        if kind := KINDS.get(suffix_of(name)):
            key = given[: len(given) - len(ending) - 1] if self._keys_are_stems else given
            self.found.append((Entry(position, name, kind, printable(key)), sample))
        elif self._keep and size_bytes <= SIDECAR_BYTES and (ending == "json" or ending in self._keep):
            with suppress(UnitError, ValueError, RecursionError, *BROKEN):
                text = read().decode(errors="replace")
                fields = json.loads(text) if ending == "json" else {}
                fields = {**(fields if isinstance(fields, dict) else {}), ending: text}
                self._fields[sample] |= {each: fields[each] for each in self._keep if each in fields}

    def entries(self) -> list[Entry]:
        """The images and videos, each with the columns of its sample."""
        return [
            entry._replace(columns=kept(self._fields.get(sample, {}), self._keep))
            for entry, sample in self.found
        ]


class TarReader:
    """A tar file, plain or gzipped; the latter is read from its start whenever a position lies behind."""

    def __init__(self, file: BinaryIO) -> None:
        self._is_gzipped = file.read(len(GZIP_MARK)) == GZIP_MARK
        file.seek(0)
        self._file = cast("BinaryIO", gzip.GzipFile(fileobj=file, mode="rb")) if self._is_gzipped else file

    def index(self, keep: Sequence[str], at_most: int | None) -> Index:
        """The entries; after a damaged header, the search goes on at the next intact one."""
        samples, found = _Samples(keep, keys_are_stems=True), Index()
        try:
            for tar, member in self._members(found):
                if not member.isdir():
                    samples.add(member.offset, member.name, member.size, partial(_read_from_tar, tar, member))
                if at_most is not None and len(samples.found) > at_most:
                    break
        except (*BROKEN, ValueError, RecursionError):
            found.damage = "is cut off or damaged"
        found.entries = samples.entries()[:at_most]
        found.seek_cost = len(found.entries) if self._is_gzipped else 1
        return found

    def _members(self, found: Index) -> Iterator[tuple[tarfile.TarFile, tarfile.TarInfo]]:
        """The members; what lies between them or at the end, and is no padding, is noted as damage."""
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
        tar = tarfile.TarFile(fileobj=self._file, tarinfo=Header, ignore_zeros=True)
        while (member := tar.next()) is not None:
            has_ended = False
            yield tar, member
        if not has_ended:
            raise EOFError

    def open(self, position: int, name: str) -> tuple[IO[bytes], int]:
        """A member and its size; UnitError if another one is there."""
        self._file.seek(position)
        tar = tarfile.TarFile(fileobj=self._file)
        member = tar.next()
        if member is None or not name.endswith(clean_name(member.name)):
            raise UnitError("its archive has changed")
        return _open_in_tar(tar, member), member.size


def _open_in_tar(tar: tarfile.TarFile, member: tarfile.TarInfo) -> IO[bytes]:
    if not member.isreg():
        raise UnitError("it is a link or a device, and no file")
    return cast("IO[bytes]", tar.extractfile(member))


def _read_from_tar(tar: tarfile.TarFile, member: tarfile.TarInfo) -> bytes:
    return _open_in_tar(tar, member).read()


class ZipReader:
    """A zip file."""

    def __init__(self, file: BinaryIO) -> None:
        self._zip = zipfile.ZipFile(file)

    def index(self, keep: Sequence[str], at_most: int | None) -> Index:  # noqa: ARG002
        """All entries: the directory is read as a whole."""
        samples = _Samples(keep, keys_are_stems=False)
        for number, member in enumerate(self._zip.infolist()):
            if not member.filename.endswith("/"):
                samples.add(number, member.filename, member.file_size, partial(self._read, member))
        return Index(entries=samples.entries())

    def open(self, position: int, name: str) -> tuple[IO[bytes], int]:
        """A member and its size, beyond which nothing is unpacked; UnitError if another one is there."""
        members = self._zip.infolist()
        if position >= len(members) or not name.endswith(clean_name(members[position].filename)):
            raise UnitError("its archive has changed")
        return self._open(members[position]), members[position].file_size

    def _open(self, member: zipfile.ZipInfo) -> IO[bytes]:
        try:
            return self._zip.open(member)
        except RuntimeError as error:  # also NotImplementedError
            raise UnitError("it is encrypted, or compressed in an unknown way") from error

    def _read(self, member: zipfile.ZipInfo) -> bytes:
        return self._open(member).read(member.file_size)
