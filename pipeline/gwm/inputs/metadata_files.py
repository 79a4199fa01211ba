"""Reads per-file columns from the metadata.jsonl, .csv or .parquet of a Hugging Face image or video folder.

Such a file describes the files in and below its folder, also those in archives there. It may itself lie in an archive.
"""

import posixpath
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import NamedTuple, cast

from gwm.common.console import say_once
from gwm.common.errors import UnitError
from gwm.config import DecodeLimits
from gwm.inputs.columns import hash_of, kept
from gwm.inputs.contents import Contents
from gwm.inputs.files import shown
from gwm.inputs.kinds import METADATA_NAMES, PARQUET, Columns, Member, Source, member_at, suffix_of
from gwm.inputs.layouts import FRAMES_SUFFIX
from gwm.inputs.positions import position_at, without_position
from gwm.inputs.repeats import as_row
from gwm.inputs.sandbox import sandboxed
from gwm.inputs.tables import BadListError, read_metadata
from gwm.io import storage
from gwm.io.listing import File

NOT_COPIED = (
    "gwm: the columns of the metadata file are not copied to the masks; "
    "keep_columns=[NAME] of gwm segment does that."
)


class _Table(NamedTuple):
    """The `keep_columns` in a metadata file, or why it cannot be read."""

    rows: Mapping[str, Sequence[Columns]]
    """The distinct rows of each path that it names."""
    fault: str = ""


class MetadataFiles:
    """Gives files their `keep_columns`, from the nearest metadata file at or above their folder."""

    def __init__(self, root: str, keep_columns: Sequence[str], limits: DecodeLimits) -> None:
        self._root, self._keep, self._limits = root, keep_columns, limits
        self._file_in = lru_cache(maxsize=32)(_file_in)
        self._rows_in = lru_cache(maxsize=32)(self._read)

    def described(self, source: Source) -> list[Source]:
        """Returns an input file with its `keep_columns`, once for each row that a metadata file has for it."""
        lacking = ""
        for folder in self._folders_above(source):
            file, rows = self._rows_in(folder)
            if own := rows.get(source.url[len(folder) + 1 :]):
                return _named_apart([replace(source, columns=row, row_hash=hash_of(row)) for row in own])
            lacking = lacking or file
        if lacking:
            say_once(_lacks_rows(lacking))
        return [source]

    def beside(self, archive: Source, listed: Mapping[str, File] | None) -> Source:
        """Returns an archive with the metadata files that may describe its members, of the `listed` ones if given."""
        found = (
            self._file_in(folder) if listed is None else _preferred(folder, listed)
            for folder in self._folders_above(archive)
        )
        if not (files := [*filter(None, found)]):
            return archive
        versions = ((file.size_bytes, file.version) for file in files)
        return replace(archive, metadata=tuple(file.url for file in files), row_hash=hash_of(*versions))

    def _folders_above(self, source: Source) -> Iterator[str]:
        folder = posixpath.dirname(source.url)
        while f"{folder}/".startswith(f"{self._root.rstrip('/')}/"):
            yield folder
            if folder == (folder := posixpath.dirname(folder)):
                return

    def _read(self, folder: str) -> tuple[str, Mapping[str, Sequence[Columns]]]:
        if (file := self._file_in(folder)) is None:
            return "", {}
        return file.url, _read_table(file.url, self._keep, self._limits).rows


def _named_apart(rows: Sequence[Source]) -> list[Source]:
    return [rows[0], *(as_row(source, number) for number, source in enumerate(rows[1:], 2))]


def _file_in(folder: str) -> File | None:
    if storage.lists_by_prefix(folder):  # one request, where each name would take two
        files = storage.list_details(folder, is_deep=False, begins_with="metadata.")
        return _preferred(folder, {file.url: file for file in files})
    urls = (url for name in METADATA_NAMES if storage.exists(url := storage.join(folder, name)))
    return _preferred(folder, {url: storage.details(url) for url in urls})


def _preferred(folder: str, listed: Mapping[str, File]) -> File | None:
    urls = [url for name in METADATA_NAMES if (url := storage.join(folder, name)) in listed]
    if urls[1:]:
        say_once(f"gwm: keep_columns are read from {urls[0]}, and not from {posixpath.basename(urls[1])}.")
    return listed[urls[0]] if urls else None


def _lacks_rows(file: str) -> str:
    return (
        f"gwm: {shown(file)} has no row for some files beside it, so their keep_columns are empty. A row names its "
        "file in the column file_name, or in decode.url_column."
    )


def _read_table(url: str, keep: Sequence[str], limits: DecodeLimits) -> _Table:
    rows: dict[str, list[Columns]] = {}
    for entry, row in read_metadata(url, limits, keep):
        rows.setdefault(posixpath.normpath(entry.replace("\\", "/")), []).append(kept(row, keep))
    return _Table({path: [*dict.fromkeys(own)] if own[1:] else own for path, own in rows.items()})


@lru_cache(maxsize=4)  # a worker opens many archives beside one metadata file
def _table_beside(url: str, _version: int, keep: tuple[str, ...], limits: DecodeLimits) -> _Table:
    return _read_table(url, keep, limits)


def _table_inside(url: str, keep: Sequence[str], limits: DecodeLimits) -> _Table:
    try:
        return sandboxed(limits, _read_table, url, keep, limits)
    except (BadListError, UnitError) as error:  # a bad archive does not end the job
        reason = str(error).rstrip(".")
        return _Table(
            {}, reason if isinstance(error, BadListError) else f"{shown(url)} cannot be read: {reason}"
        )


def described_members(
    archive: Source, contents: Contents, keep: Sequence[str], limits: DecodeLimits
) -> Contents:
    """Adds to an archive's members the `keep_columns` of its row in a list, and of metadata files in and beside it."""
    if not keep:
        return contents._replace(notes=[*contents.notes, *[NOT_COPIED] * bool(contents.metadata)])
    if suffix_of(archive.url) == PARQUET:  # there, the option names the column of pictures
        limits = replace(limits, url_column=None)
    inside = sorted(
        contents.metadata, key=lambda url: (-url.count("/"), METADATA_NAMES.index(posixpath.basename(url)))
    )
    tables = {url: _table_inside(url, keep, limits) for url in inside}
    if any({*keep} - {name for name, _ in each.columns} for each in contents.members):
        tables |= {url: _table_beside(url, archive.row_hash, (*keep,), limits) for url in archive.metadata}
    notes = dict.fromkeys(contents.notes)
    members = []
    for member in contents.members:
        if member.span_s or not member_at(member.url):  # a list names it in vain
            members.append(member)
            continue
        places = [(table, path) for url, table in tables.items() for path in _paths_of(member, url)]
        rows = next((table.rows[path] for table, path in places if path in table.rows), ())
        fault = member.fault or next((table.fault for table, _ in places if table.fault), "")
        if tables and not (rows or member.columns or fault):
            notes[_lacks_rows(next(iter(tables)))] = None
        joined = ((*archive.columns, *row, *member.columns) for row in rows or [()])
        described = _named_apart([_with_columns(member, columns, keep, fault) for columns in joined])
        members += described[:1] if archive.members else described  # then the list says which rows there are
    return contents._replace(members=members, notes=[*notes])


def _with_columns(member: Source, columns: Columns, keep: Sequence[str], fault: str) -> Source:
    """Returns a member with its columns. An unreadable file about it fails it only if one of them is lacking."""
    lacking = [name for name in keep if name not in dict(columns)] if fault else []
    reason = f"the {lacking[0]} of {member.name} is unknown, as {fault}" if lacking else ""
    return replace(member, columns=columns, fault=reason)


def _paths_of(source: Source, metadata: str) -> list[str]:
    """The paths by which a metadata file may name an archive's member, the most definite one first."""
    member = cast("Member", member_at(source.url))
    path = member.name.removeprefix(f"~{member.position}/")
    path = path.removesuffix(FRAMES_SUFFIX) if source.kind == "frames" else path
    path = path if position_at(source.url) is None else without_position(path)
    if inside := member_at(metadata):
        folder = inside.name[: inside.name.rfind("/") + 1]
        return [path.removeprefix(folder)] if path.startswith(folder) else []
    archive = member.archive[metadata.rfind("/") + 1 :]
    folders = archive, archive[: -len(suffix_of(archive))], posixpath.dirname(archive), ""
    return [posixpath.join(folder, path) for folder in folders] if path else [archive]
