"""Opens inputs in folders, buckets, archives and on the web, so that a bad input fails alone and not the job."""

import json
import os
import posixpath
import re
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import lru_cache
from io import BytesIO
from typing import BinaryIO, NamedTuple, cast

import pyarrow as pa

from gwm.common.console import split_mark, without_secrets
from gwm.common.errors import BadUrlError, GwmError, ProxyError, UnitError, as_reason
from gwm.common.limits import MAX_FOLDER_DEPTH
from gwm.config import DecodeLimits
from gwm.inputs.animations import AnimationSearch, is_animation
from gwm.inputs.archives import (
    ALL_FIELDS,
    BROKEN,
    ArchiveEntry,
    Index,
    PositionsReader,
    TarReader,
    ZipReader,
    split_field,
)
from gwm.inputs.columns import partition_columns
from gwm.inputs.kinds import (
    OFTEN_ANIMATED,
    PARQUET,
    RARELY_ANIMATED,
    TIFF_SUFFIXES,
    Member,
    Source,
    is_web,
    member_at,
    suffix_of,
)
from gwm.inputs.layouts import FRAMES_SUFFIX, annotation_members, frames_by_video, video_of_member
from gwm.inputs.parquet import ElsewhereError, ParquetReader
from gwm.inputs.positions import position_name
from gwm.inputs.reach import TRUST_VARIABLE, Reach, located
from gwm.inputs.recordings import repeated_sequences
from gwm.inputs.repeats import without_row
from gwm.inputs.tiff import is_stack, num_positions
from gwm.inputs.web import fetch_all, too_large
from gwm.io import storage
from gwm.io.storage_errors import is_about_one_file, is_away, was_replaced
from gwm_model.errors import first_line

Reader = TarReader | ZipReader | ParquetReader | PositionsReader

BUCKETS = (*storage.S3, *storage.GCS, *storage.AZURE)
STORAGES = (*BUCKETS, "hf")
"""The URL schemes for which an error ends the job, unless it concerns only one file."""
SMALL_BYTES = 2**25
"""Workers hold several files below this size at once. Larger ones are read in the sandbox, within decode.max_bytes."""
TRUSTED_FOR_S = 1.0
"""How long an open remote archive is assumed to be unchanged before its version is checked again."""


class InputAwayError(UnitError):
    """An input's file is not there, perhaps only for a moment."""


@contextmanager
def present(url: str) -> Iterator[None]:
    """Turns the errors of a missing or unreadable file into UnitError, so that they do not end the job.

    Every error from a server outside STORAGES is treated so, because a list may name files on many servers.
    """
    if "\0" in url:
        raise UnitError(f"{without_secrets(url)} is not a valid file name")
    if url.partition("?")[0].count("/") > MAX_FOLDER_DEPTH + 1:
        raise UnitError(f"its path has more than the {MAX_FOLDER_DEPTH} folders that gwm takes")
    is_foreign = not storage.is_local(url) and url.partition("://")[0] not in STORAGES
    try:
        yield
    except GwmError as error:
        cause = error.__cause__
        is_own = isinstance(error, BadUrlError) or is_about_one_file(cause) or was_replaced(cause)
        lacks_package = isinstance(cause, ImportError)
        if lacks_package:  # one row may name a storage that the job has nothing else to do with
            is_own = not is_web(url) and url.partition("://")[0] not in storage.S3
        if not (is_own or (is_foreign and not lacks_package)) or isinstance(error, ProxyError):
            raise
        of_unit = (InputAwayError if is_away(cause) and not is_web(url) else UnitError)(as_reason(error))
        of_unit.is_passing = was_replaced(cause) or lacks_package
        raise of_unit from error
    except (UnitError, MemoryError, ElsewhereError):
        raise
    except Exception as error:
        if not is_foreign:
            raise
        raise UnitError(f"{shown(url)} cannot be read from its server ({type(error).__name__})") from None


def _with_stacks(reader: Reader, index: Index, tiff_axes: str | None) -> Iterator[ArchiveEntry]:
    """Yields an archive's entries, with each animation and TIFF stack as a video, or one for each stage position."""
    animations = AnimationSearch()
    for entry in index.entries:
        videos = []
        suffix = suffix_of(entry.name)
        is_tiff = isinstance(reader, PositionsReader) or suffix in TIFF_SUFFIXES
        is_tried = suffix in RARELY_ANIMATED and animations.take(1, is_local=False)
        if (is_tiff or is_tried or suffix in OFTEN_ANIMATED) and not isinstance(reader, ParquetReader):
            with suppress(UnitError, *BROKEN):  # the stage that reads it says so
                file, size_bytes = reader.open(entry.position, entry.name)
                is_read = index.seek_cost > 1 and size_bytes < SMALL_BYTES  # gzip goes back only to its start
                image = BytesIO(file.read()) if is_read else cast("BinaryIO", file)
                if not is_tiff and is_animation(image):
                    videos = [entry.name]
                    animations.has_found |= suffix in RARELY_ANIMATED
                elif is_tiff and is_stack(image, tiff_axes):
                    positions = range(num_positions(image, tiff_axes))
                    videos = [position_name(entry.name, each) for each in positions] or [entry.name]
        yield from [entry._replace(name=name, kind="video") for name in videos] or [entry]


def with_size(source: Source) -> Source:
    """Returns an input from a list file with its size in bytes filled in, unless it is missing or in an archive."""
    if source.size_bytes is not None or member_at(source.url):
        return source
    with suppress(UnitError), present(source.url):
        if source.kind == "frames":
            sizes = [size for _, size in storage.list_file_sizes(source.url, is_deep=False)]
            return replace(source, size_bytes=sum(sizes))
        return replace(source, size_bytes=storage.size_bytes(source.url))
    return source


def read_input(url: str, *, max_bytes: int, timeout_s: float, skip_noai: bool = False) -> bytes:
    """Returns an image's bytes, or raises UnitError. The limits apply only to archive members and web URLs."""
    member = member_at(url)
    if member is None and is_web(url):
        (content,) = fetch_all([url], timeout_s=timeout_s, max_bytes=max_bytes, skip_noai=skip_noai)
        if isinstance(content, UnitError):
            raise content
        return content
    if member is None:
        with present(url):
            return storage.read_bytes(url)
    try:
        with _errors_of(url):
            file, size_bytes = held_reader(member.archive).open(member.position, member.name)
            content = file.read(size_bytes) if size_bytes <= max_bytes else b""
    except ElsewhereError as error:
        with _named_by_row():
            elsewhere = _beside(member, str(error))
            return read_input(elsewhere, max_bytes=max_bytes, timeout_s=timeout_s, skip_noai=skip_noai)
    if size_bytes > max_bytes:
        raise UnitError(too_large(shown(url), max_bytes))
    return content


def is_bucket_object(url: str) -> bool:
    """Whether an input is a standalone object in a bucket, rather than an archive member."""
    return url.partition("://")[0] in BUCKETS and member_at(url) is None


def read_if_small(url: str) -> bytes | None:
    """Returns a file's bytes, or None if it is too large to read outside the sandbox. UnitError if unreadable."""
    with present(url):
        content = storage.read_bytes(url, 0, SMALL_BYTES)
    return content if len(content) < SMALL_BYTES else None


@contextmanager
def open_input(url: str) -> Iterator[BinaryIO]:
    """Opens a video, which may be an archive member, as a seekable file."""
    member = member_at(url)
    with ExitStack() as opened:
        file = opened.enter_context(storage.open_read(member.archive if member else url))
        if member is None:
            yield file
            return
        try:
            with _errors_of(url):
                file = cast("BinaryIO", _reader(member.archive, file).open(member.position, member.name)[0])
        except ElsewhereError as error:
            with _named_by_row(), present(elsewhere := _beside(member, str(error))):
                file = opened.enter_context(storage.open_read(elsewhere))
        try:
            yield file
        except BROKEN as error:
            raise UnitError(f"{shown(url)} cannot be read: {first_line(error)}") from error


def shown(url: str) -> str:
    """Returns an input's URL for messages: without secrets, and with an archive member written as a path."""
    member = member_at(url := split_mark(url)[1])
    return without_secrets(url) if member is None else f"{without_secrets(member.archive)}/{member.name}"


class Contents(NamedTuple):
    """An archive's images and videos, with a description of any damage and the cost of seeking in it."""

    members: list[Source]
    damage: str
    seek_cost: int
    notes: Sequence[str] = ()
    """Messages for the user, each to be shown once even if many archives produce it."""
    metadata: Sequence[str] = ()
    """The URLs of the metadata files in the archive."""


def read_contents(
    archive: Source,
    keep_columns: Sequence[str] = (),
    at_most: int | None = None,
    limits: DecodeLimits = DecodeLimits(),  # noqa: B008  it is frozen
    frames: bool | None = False,
) -> Contents:
    """Lists an archive's members, or at least the first `at_most`. Raises UnitError if it cannot be opened.

    A member is named ARCHIVE/PATH, and a duplicate path gets a folder named after its position. With `frames=True`,
    numbered images become videos; with None, only if they clearly are frames and the archive has no video.
    """
    with _errors_of(archive.url), storage.open_read(archive.url) as file:
        reader = _reader(archive.url, file)
        wanted = limits.url_column if isinstance(reader, ParquetReader) else limits.tar_field
        index = reader.index(keep_columns, at_most, wanted)
        has_videos = any(each.kind != "image" for each in index.entries)
        joins = bool(index.images) and (frames or (frames is None and not has_videos))
        if joins and at_most is not None:
            index = reader.index(keep_columns, None, wanted)
        _keep_one_resolution(index)
        index.notes += index.field_notes(_join_frames(index, frames) if joins else ())
        index.entries = [*_with_stacks(reader, index, limits.tiff_axes)]
        of_partitions = (
            partition_columns(archive.url, keep_columns) if isinstance(reader, ParquetReader) else ()
        )
    members: dict[str, Source] = {}
    for entry in index.entries:
        name = f"~{entry.position}/{entry.name}" if entry.name in members else entry.name
        members[name] = Source(
            url=Member(archive.url, entry.position, name).url,
            name=f"{archive.name}/{name}",
            kind=entry.kind,
            key=entry.key,
            columns=(*of_partitions, *entry.columns),
            fault=entry.fault,
        )
    notes = [*index.notes]
    if frames is None and len({each.kind == "image" for each in index.entries}) > 1:
        notes.append("gwm: still images in archives get no flow; frames=true treats numbered ones as videos.")
    metadata = [Member(archive.url, position, name).url for name, position in index.metadata.items()]
    damage = index.damage and f"{archive.name} {index.damage}"
    return Contents([*members.values()], damage, index.seek_cost, notes, metadata)


def _keep_one_resolution(index: Index) -> None:
    """Takes the sequences out of an archive's listing that it has in a lower resolution too."""
    left_out: dict[str, str] = {}
    if repeated := repeated_sequences((each.name for each in index.images), left_out):
        index.entries, index.images = (
            [each for each in own if posixpath.dirname(each.name) not in repeated]
            for own in (index.entries, index.images)
        )
        index.notes += [
            f"gwm: in an archive, {other} is left out, as {lowest} has the same sequences in another resolution; to "
            "have it read, unpack the archive and name that folder."
            for other, lowest in left_out.items()
        ]


def _videos_among(index: Index, *, is_told: bool) -> tuple[dict[str, list[ArchiveEntry]], set[str]]:
    """The frames of each video in an archive, and the names of its annotations."""
    by_name = {entry.name: entry for entry in index.images}
    annotations = annotation_members(by_name)
    videos = frames_by_video((name for name in by_name if name not in annotations), is_told=is_told)
    return {video: [by_name[name] for name in names] for video, names in videos.items()}, annotations


def _join_frames(index: Index, is_told: bool | None) -> set[str]:
    """Replaces each sequence of frames in an archive's listing by one video; returns the images that this settles."""
    videos, annotations = _videos_among(index, is_told=bool(is_told))
    if not videos:
        return set()
    beside = {each.name for each in index.images if video_of_member(each.name) in videos} - annotations
    joined = (
        own[0]._replace(name=name, kind="frames", key=name.removesuffix(FRAMES_SUFFIX))
        for name, own in videos.items()
    )
    settled = beside | annotations
    index.entries = [*(each for each in index.entries if each.name not in settled), *joined]
    if not is_told:
        index.notes.append(
            "gwm: numbered images in archives are treated as videos; frames=false reads them as still images."
        )
    if annotations:
        index.notes.append("gwm: the annotations (masks) beside the frames in archives are left out.")
    if others := beside.difference(each.name for own in videos.values() for each in own):
        # Without its sample's name and its number, the note is the same for every shard of a corpus.
        like = re.sub(r"\d", "0", split_field(first := min(others))[1])
        like = f"*.{like}" if "." in like else re.sub(r"\d", "0", posixpath.basename(first))
        index.notes.append(
            f"gwm: in archives, images named like {like} are left out, as they lie among the frames of another "
            "sequence; to have them read, give each sequence a folder of its own."
        )
    return settled


def frames_in_archive(url: str) -> list[str]:
    """Returns the frame URLs of a video that `read_contents` found. Raises UnitError if the archive has changed."""
    member = cast("Member", member_at(url))
    with _errors_of(url):
        reader = held_reader(member.archive)
        if not (frames := _frames_in(reader).get(without_row(member.name))):
            raise UnitError("its archive has changed")
    return [Member(member.archive, entry.position, entry.name).url for entry in frames]


@lru_cache(maxsize=1)  # an archive may hold a thousand videos
def _frames_in(reader: Reader) -> dict[str, list[ArchiveEntry]]:
    return _videos_among(reader.index((), None, ALL_FIELDS), is_told=True)[0]


class _Held(NamedTuple):
    url: str
    version: str
    checked_s: float
    file: BinaryIO
    reader: Reader


_held: _Held | None = None


def held_reader(url: str) -> Reader:
    """Returns an archive's reader, which this process keeps open so that further members need no reopening."""
    global _held
    if (
        _held
        and _held.url == url
        and not storage.is_local(url)
        and time.monotonic() < _held.checked_s + TRUSTED_FOR_S
    ):
        return _held.reader
    with ExitStack() as opened:
        file = opened.enter_context(storage.open_read(url))
        version = storage.version_of(file)
        if _held and (_held.url, _held.version) == (url, version):
            _held = _held._replace(checked_s=time.monotonic())
            return _held.reader
        before, _held = _held, _Held(url, version, time.monotonic(), file, _reader(url, file))
        opened.pop_all()
    if before:
        before.file.close()
    return _held.reader


def _reader(url: str, file: BinaryIO) -> Reader:
    if suffix_of(url) == PARQUET:
        return ParquetReader(file)
    if suffix_of(url) in TIFF_SUFFIXES:
        return PositionsReader(file)
    return ZipReader(file) if suffix_of(url) == ".zip" else TarReader(file)


def _beside(member: Member, path: str) -> str:
    """Resolves a path in a Parquet row to a URL, marked with the access allowed. Raises UnitError if it names a row."""
    folder = _folder_of(member.archive)
    url, is_relative = located(path, folder)
    if (other := member_at(url)) and suffix_of(other.archive) == PARQUET:
        raise UnitError(f"{shown(member.url)} cannot be read: its path names a row, not a file")
    return Reach(folder, json.loads(os.environ.get(TRUST_VARIABLE, "null"))).marked(url, is_relative)


@contextmanager
def _named_by_row() -> Iterator[None]:
    """Makes a missing file that a Parquet row names an ordinary failure, since no listing has ever shown that file."""
    try:
        yield
    except InputAwayError as error:
        raise UnitError(str(error)) from error


def _folder_of(archive: str) -> str:
    return posixpath.dirname(archive.partition("?")[0] if is_web(archive) else archive)


@contextmanager
def parser_errors() -> Iterator[None]:
    """Converts the errors that tarfile, zipfile and Arrow raise for a damaged file into UnitError."""
    try:
        yield
    except pa.ArrowMemoryError as error:
        raise MemoryError(str(error)) from error
    except (*BROKEN, pa.ArrowException, OSError, KeyError, ValueError, NotImplementedError) as error:
        raise UnitError(first_line(error)) from error


@contextmanager
def _errors_of(url: str) -> Iterator[None]:
    with present(url):
        try:
            with parser_errors():
                yield
        except UnitError as error:
            raise UnitError(f"{shown(url)} cannot be read: {error}") from error


def is_there(url: str) -> bool:
    """Whether a file or folder exists, and may be looked at."""
    with suppress(UnitError), present(url):
        return storage.exists(url)
    return False
