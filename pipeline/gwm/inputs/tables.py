"""Reads list files row by row, and columns of Parquet files. Both may come from untrusted sources."""

import io
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache, lru_cache
from itertools import chain
from typing import Any, cast

import pyarrow as pa
import pyarrow.parquet as pq

from gwm.common.console import printable, say_once
from gwm.common.errors import GwmError, UnitError
from gwm.common.limits import MAX_ENTRY_CHARACTERS
from gwm.common.text import NOT_TEXT
from gwm.config import DecodeLimits
from gwm.inputs.clip_lists import check_clip_column
from gwm.inputs.columns import is_unreadable, partition_columns
from gwm.inputs.file_column import (
    FILE_NAMES,
    chosen_column,
    first_text,
    is_table_of_masks,
    names_a_file,
    naming_columns,
)
from gwm.inputs.files import held_reader, open_input, parser_errors, shown
from gwm.inputs.headings import cells_named, heading_for, headings_for
from gwm.inputs.kinds import PARQUET, is_web, member_at, suffix_of
from gwm.inputs.parquet import ParquetReader
from gwm.inputs.sandbox import sandboxed
from gwm.inputs.text_tables import Row, check_width, text_rows
from gwm.io import storage
from gwm.io.listing import File

LIST_SUFFIXES = frozenset((".txt", ".csv", ".tsv", ".jsonl", PARQUET))
PARQUET_ROWS_COMPARED = 5
"""The number of leading rows that show which columns of a Parquet file name files."""

ListedRow = tuple[str, Mapping[str, object]]
"""A row whose entry is a path or a URL."""


class BadListError(GwmError):
    """A list or Parquet file is damaged or of the wrong format, as opposed to a storage failure."""


def read_rows(
    url: str, limits: DecodeLimits, columns: Sequence[str] = (), clip_column: str | None = None
) -> Iterator[ListedRow]:
    """Yields each file path of a text file or table, with at least these `columns` of its row.

    Paths come from one of LIST_COLUMNS, else the first column with file names, else the first. May raise BadListError,
    and GwmError if the list lacks `clip_column`.
    """
    with _errors_of(url, "list"):
        of_partitions = dict(partition_columns(url, columns))
    if suffix_of(url) == PARQUET:
        if clip_column:
            with _errors_of(url):
                check_clip_column(clip_column, sandboxed(limits, _column_names, url))
        rows = _parquet_rows(url, limits, columns)
    else:
        rows = _text_rows(url, columns, limits.url_column, clip_column)
    for number, (cell, row) in enumerate(rows, 1):
        entry = "" if cell is None else str(cell).strip()
        if len(entry) > 2 and entry[0] == entry[-1] in "\"'":
            entry = entry[1:-1]
        if entry.startswith(("#", "```")):  # comments, and the fences of a block from a page
            continue
        if len(entry) > MAX_ENTRY_CHARACTERS:  # no such file exists, so the row fails by itself
            entry = f"entry {number} (over {MAX_ENTRY_CHARACTERS:,} characters)"
        if entry:
            yield entry, {**of_partitions, **row} if of_partitions else row
        elif any(value not in (None, "") for value in row.values()):
            say_once(
                f"gwm: rows of {printable(url)} that name no file are left out; decode.url_column chooses the column."
            )


def has_web_addresses(url: str, limits: DecodeLimits) -> bool:
    """Whether any entry of a list is a web address. May raise BadListError."""
    return _has_web_addresses(storage.details(url), limits)


@lru_cache(maxsize=2**12)  # a command begins to read its lists several times
def _has_web_addresses(file: File, limits: DecodeLimits) -> bool:
    return any(is_web(entry) for entry, _ in read_rows(file.url, limits))


def read_metadata(url: str, limits: DecodeLimits, columns: Sequence[str]) -> Iterator[ListedRow]:
    """Yields each file that a metadata file names, with at least these `columns` of its row. May raise BadListError.

    Files are named by decode.url_column, or else by all FILE_NAMES. A metadata file inside an archive is parsed in this
    process, which should then be the sandbox.
    """
    wanted = limits.url_column or FILE_NAMES.pattern
    if suffix_of(url) != PARQUET:
        rows = _text_rows(url, columns, wanted)
    else:
        rows = _member_rows(url, wanted) if member_at(url) else _parquet_rows(url, limits, columns, wanted)
    is_naming = cache(lambda name: not limits.url_column and FILE_NAMES.fullmatch(name) is not None)
    for entry, row in rows:
        for cell in [value for name, value in row.items() if is_naming(name)] or [entry]:
            paths = cell if isinstance(cell, list) else [cell]
            yield from ((path.strip(), row) for path in paths if isinstance(path, str) and path.strip())


def _member_rows(url: str, wanted: str) -> Iterator[Row]:
    with _errors_of(shown(url)), open_input(url) as file, parser_errors():
        table = pq.ParquetFile(io.BytesIO(file.read())).read(use_threads=False)
        rows = table.to_pylist()
    if rows:
        name = table.column_names[chosen_column(table.column_names, [[*rows[0].values()]], wanted)]
        yield from ((row[name], row) for row in rows)


def _text_rows(
    url: str, columns: Sequence[str], wanted: str | None, clip_column: str | None = None
) -> Iterator[Row]:
    """Yields the rows of a text file. Its encoding must be clear only in the entries and in these `columns`."""
    with open_input(url) as file, _errors_of(shown(url), "list"):
        for number, (entry, row) in enumerate(
            text_rows(file, shown(url), suffix_of(url), wanted, clip_column), 1
        ):
            if number == 1 and not "".join(columns).isascii() and any(map(is_unreadable, row)):
                raise UnitError(f"its header {NOT_TEXT}")
            for name, cell in (("file name", entry), *cells_named(columns, row).items()):
                if is_unreadable(cell):
                    raise UnitError(f"the {name} in its row {number} {NOT_TEXT}")
            yield entry, row


def has_bytes(url: str, limits: DecodeLimits) -> bool:
    """Whether a Parquet file embeds images or videos, rather than listing them. Raises GwmError if unreadable."""
    with _errors_of(url):
        return sandboxed(limits, _bytes_column, url) is not None


def _parquet_rows(
    url: str, limits: DecodeLimits, columns: Sequence[str], wanted: str | None = None
) -> Iterator[Row]:
    with _errors_of(url):
        wanted = wanted or limits.url_column
        names, first = sandboxed(limits, _head_of_parquet, url, wanted)
        name, number = names[chosen_column(names, first, wanted)], 0
        is_metadata = wanted == FILE_NAMES.pattern
        columns = [*columns, *filter(FILE_NAMES.fullmatch, names if is_metadata else ())]
        while rows := sandboxed(limits, _rows_of_parquet, url, number, [*dict.fromkeys((name, *columns))]):
            if any(isinstance(row[name], dict | bytes) for row in rows):
                raise UnitError(f"its column {name} holds images, not file names")
            if not is_metadata and any(isinstance(row[name], list) for row in rows):
                raise UnitError(f"its column {name} has a list in each row: give each image a row of its own")
            yield from ((row[name], row) for row in rows)
            number += len(rows)


def _bytes_column(url: str) -> str | None:
    with parser_errors():
        return cast("ParquetReader", held_reader(url)).bytes_column


def _column_names(url: str) -> list[str]:
    with parser_errors():
        names = cast("ParquetReader", held_reader(url)).names
        check_width(len(names))
        return [*names]


def _head_of_parquet(url: str, wanted: str | None) -> tuple[list[str], list[list[object]]]:
    """The names of the columns that may name files, and their first rows."""
    with parser_errors():
        reader = cast("ParquetReader", held_reader(url))
        if not reader.names:
            raise UnitError("it has no columns")
        check_width(len(reader.names))
        usable = [name for name in reader.names if name not in reader.pixel_columns]
        if not usable or (wanted and heading_for(wanted, reader.pixel_columns)):
            raise UnitError(reader.why_no_files())
        known = naming_columns(usable)
        is_named = wanted or known
        names = [
            name
            for name in usable
            if wanted
            or not is_named
            or name in known
            or (reader.holds_text(name) and not is_table_of_masks(usable))
        ]
        first = (
            None
            if wanted or (is_named and not names[1:])
            else reader.rows_from(0, names, PARQUET_ROWS_COMPARED)
        )
        rows = [] if first is None else [[*row.values()] for row in first.to_pylist()]
        if not is_named and not any(map(names_a_file, chain(*rows))) and (why := reader.why_no_files()):
            raise UnitError(why)
        return names, [[*map(first_text, row)] for row in rows]


def _rows_of_parquet(url: str, first: int, columns: Sequence[str]) -> list[dict[str, Any]]:
    with parser_errors():
        reader = cast("ParquetReader", held_reader(url))
        rows = reader.rows_from(first, headings_for(columns, reader.names))
        return [] if rows is None else cast("list[dict[str, Any]]", rows.to_pylist())


def read_columns(
    url: str,
    names: Sequence[str],
    limits: DecodeLimits,
    *,
    optional: Collection[str] = (),
    convert: Callable[[pa.Table], pa.Table] | None = None,
) -> dict[str, list[Any]]:
    """Reads Parquet columns as lists in the sandbox, or raises GwmError. Missing `optional` ones are all None.

    `convert` is applied to the table of the columns that the file has.
    """
    with _errors_of(url):
        return sandboxed(limits, _columns, url, names, optional, convert)


def read_table(url: str, limits: DecodeLimits, *, convert: Callable[[pa.Table], pa.Table]) -> pa.Table:
    """Reads a whole Parquet file in the sandbox, and applies `convert` to it there; or raises GwmError."""
    with _errors_of(url):
        return sandboxed(limits, _table, url, convert)


def read_schema(url: str, limits: DecodeLimits) -> pa.Schema:
    """Reads the schema of a Parquet file in the sandbox, or raises GwmError."""
    with _errors_of(url):
        return sandboxed(limits, _schema, url)


def _table(url: str, convert: Callable[[pa.Table], pa.Table]) -> pa.Table:
    with storage.open_read(url) as file, parser_errors():
        return convert(pq.ParquetFile(file, pre_buffer=True).read(use_threads=False))


def _schema(url: str) -> pa.Schema:
    with storage.open_read(url) as file, parser_errors():
        return pq.read_schema(file)


@contextmanager
def _errors_of(url: str, what: str = "Parquet file") -> Iterator[None]:
    try:
        yield
    except UnitError as error:
        raise BadListError(f"{url} is not a {what} that can be read: {error}.") from error


def _columns(
    url: str, names: Sequence[str], optional: Collection[str], convert: Callable[[pa.Table], pa.Table] | None
) -> dict[str, list[Any]]:
    with storage.open_read(url) as file, parser_errors():
        shard = pq.ParquetFile(file, pre_buffer=True)
        lacking = {*optional} - {*shard.schema_arrow.names}
        table = shard.read([name for name in names if name not in lacking])
        if convert:
            table = convert(table)
        return {
            name: [None] * table.num_rows if name in lacking else table.column(name).to_pylist()
            for name in names
        }
