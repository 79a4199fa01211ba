"""Opens inputs in folders, buckets, archives and on the web, so that a bad input fails alone and not the job."""

import json
import os
import posixpath
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from typing import BinaryIO, NamedTuple, cast

import pyarrow as pa

from gwm.common.console import split_mark, without_secrets
from gwm.common.errors import BadUrlError, GwmError, ProxyError, UnitError, as_reason
from gwm.common.limits import MAX_FOLDER_DEPTH
from gwm.inputs.archives import (
    BROKEN,
    PositionsReader,
    TarReader,
    ZipReader,
)
from gwm.inputs.kinds import (
    PARQUET,
    TIFF_SUFFIXES,
    Member,
    Source,
    is_web,
    member_at,
    suffix_of,
)
from gwm.inputs.parquet import ElsewhereError, ParquetReader
from gwm.inputs.reach import TRUST_VARIABLE, Reach, located
from gwm.inputs.web import fetch_all, too_large
from gwm.io import storage
from gwm.io.read_ahead import read_ahead_gradually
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


def with_size(source: Source) -> Source:
    """Returns an input from a list file with its size in bytes filled in, unless it is missing or in an archive.

    An archive of which only some `members` are read gets none either. By that, a manifest tells it from a whole one.
    """
    if source.size_bytes is not None or member_at(source.url) or source.members:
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
        with archive_errors(url):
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
            with archive_errors(url):
                file = cast("BinaryIO", reader_of(member.archive, file).open(member.position, member.name)[0])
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
        read_ahead_gradually(file)
        before, _held = _held, _Held(url, version, time.monotonic(), file, reader_of(url, file))
        opened.pop_all()
    if before:
        before.file.close()
    return _held.reader


def reader_of(url: str, file: BinaryIO) -> Reader:
    """Returns the reader of an open archive, by the suffix of its URL."""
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
def archive_errors(url: str) -> Iterator[None]:
    """Turns the errors of a missing or damaged archive into a UnitError that names it."""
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
