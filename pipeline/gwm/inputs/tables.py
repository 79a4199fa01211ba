"""Reads list files row by row, and columns of Parquet files. Both may come from untrusted sources."""

import codecs
import csv
import io
import json
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from itertools import chain, count, islice
from typing import Any, BinaryIO, cast

import pyarrow.parquet as pq

from gwm.common.console import printable, say_once
from gwm.common.errors import GwmError, UnitError
from gwm.common.limits import MAX_LINE_CHARACTERS
from gwm.config import DecodeLimits
from gwm.inputs.files import held_reader, open_input, parser_errors, shown
from gwm.inputs.kinds import ARCHIVE_SUFFIXES, KINDS, PARQUET, member_at, suffix_of
from gwm.inputs.parquet import ParquetReader
from gwm.inputs.sandbox import sandboxed
from gwm.io import storage

LIST_SUFFIXES = frozenset((".txt", ".csv", ".tsv", ".jsonl", PARQUET))
LIST_COLUMNS = (
    *("url", "path", "file", "video", "image"),
    *("filename", "file_name", "filepath", "file_path", "image_path", "video_path"),
)
"""The names of columns that hold file paths, in order of preference. Case is ignored."""
FILE_NAMES = re.compile(r"(?:\w*_)?file_names?", re.IGNORECASE)
"""Matches the columns by which the rows of a Hugging Face metadata file name their files."""
LIKE_PICTURES = re.compile(r"image|img|photo|picture|video|thumb|frame|camera", re.IGNORECASE)
LIKE_A_HEADER = re.compile(r"[\w ]*(url|uri|link|path|file|name|image|photo|video)s?", re.IGNORECASE)
ROWS_ABOVE = 5
"""The number of leading rows that are searched for the header, since a table may start with a title."""
ROWS_COMPARED = 1000
"""The number of leading rows that determine a list's format. An error there rejects the list; later, only its row."""
ENCODINGS = {
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF32_LE: "utf-32",  # begins like the next one
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
"""Text encodings by byte-order mark. PowerShell and Excel write UTF-16."""
NO_TEXT = re.compile("[\0\ud800-\udfff]")
"""Matches the signs of a wrong encoding: NULs from UTF-16 without a byte-order mark, and invalid UTF-8 bytes."""

Row = tuple[object, Mapping[str, object]]
"""The entry that names a file, and the row's columns."""
ListedRow = tuple[str, Mapping[str, object]]
"""A row whose entry is a path or a URL."""


class BadListError(GwmError):
    """A list or Parquet file is damaged or of the wrong format, as opposed to a storage failure."""


def read_rows(url: str, limits: DecodeLimits, columns: Sequence[str] = ()) -> Iterator[ListedRow]:
    """Yields each file path of a text file or table, with at least these `columns` of its row.

    Paths come from one of LIST_COLUMNS, else the first column with file names, else the first. May raise BadListError.
    """
    rows = (
        _parquet_rows(url, limits, columns)
        if suffix_of(url) == PARQUET
        else _text_rows(url, limits.url_column)
    )
    for entry, row in rows:
        line = "" if entry is None else str(entry).strip()
        if len(line) > 2 and line[0] == line[-1] in "\"'":
            line = line[1:-1]
        if line and not line.startswith(("#", "```")):  # comments, and the fences of a block from a page
            yield line, row
        elif not line and any(value not in (None, "") for value in row.values()):
            say_once(
                f"gwm: rows of {printable(url)} that name no file are left out; decode.url_column chooses the column."
            )


def read_metadata(url: str, limits: DecodeLimits, columns: Sequence[str]) -> Iterator[ListedRow]:
    """Yields each file that a metadata file names, with at least these `columns` of its row. May raise BadListError.

    Files are named by decode.url_column, or else by all FILE_NAMES. A metadata file inside an archive is parsed in this
    process, which should then be the sandbox.
    """
    wanted = limits.url_column or FILE_NAMES.pattern
    if suffix_of(url) != PARQUET:
        rows = _text_rows(url, wanted)
    else:
        rows = _member_rows(url, wanted) if member_at(url) else _parquet_rows(url, limits, columns, wanted)
    is_naming = cache(lambda name: not limits.url_column and FILE_NAMES.fullmatch(folded(name)) is not None)
    for entry, row in rows:
        for cell in [value for name, value in row.items() if is_naming(name)] or [entry]:
            paths = cell if isinstance(cell, list) else [cell]
            yield from ((path.strip(), row) for path in paths if isinstance(path, str) and path.strip())


def _member_rows(url: str, wanted: str) -> Iterator[Row]:
    with _errors_of(shown(url)), open_input(url) as file, parser_errors():
        table = pq.ParquetFile(io.BytesIO(file.read())).read(use_threads=False)
        rows = table.to_pylist()
    if rows:
        name = table.column_names[_said_column(table.column_names, [[*rows[0].values()]], wanted)]
        yield from ((row[name], row) for row in rows)


def _text_rows(url: str, wanted: str | None) -> Iterator[Row]:
    with open_input(url) as file:
        url = shown(url) if member_at(url) else url
        lines = _lines(file)
        with _errors_of(url, "list"):
            first = [*islice(lines, ROWS_COMPARED)]
            if bad := next((number for number, line in enumerate(first, 1) if NO_TEXT.search(line)), None):
                raise UnitError(f"line {bad} is not UTF-8. Save it as UTF-8")
            yield from (
                _json_rows(first, lines, wanted)
                if suffix_of(url) == ".jsonl"
                else _table_rows(url, first, lines, wanted)
            )


def _lines(file: BinaryIO) -> Iterator[str]:
    """Yields the decoded lines of a text file, with any line ending normalised to a newline."""
    data = file.read(2**20)
    encoding = next((name for mark, name in ENCODINGS.items() if data.startswith(mark)), "utf-8")
    errors = "surrogateescape" if encoding.startswith("utf-8") else "replace"
    decoder = io.IncrementalNewlineDecoder(codecs.getincrementaldecoder(encoding)(errors), translate=True)
    begun = ""
    while data:
        *whole, begun = (begun + decoder.decode(data)).split("\n")
        yield from (f"{line}\n" for line in whole)
        if len(begun) > MAX_LINE_CHARACTERS:
            raise UnitError(f"a line has over {MAX_LINE_CHARACTERS:,} characters")
        data = file.read(2**20)
    if last := begun + decoder.decode(b"", final=True):
        yield last


def _json_rows(first: Sequence[str], others: Iterable[str], wanted: str | None) -> Iterator[Row]:
    """Yields (file path, row) for each line of a JSONL list. A line that is not a JSON object is taken as the path."""

    def parsed(line: str) -> Any:
        with suppress(ValueError, RecursionError):
            return json.loads(line)
        return line

    objects = [each for each in map(parsed, first) if isinstance(each, dict)]
    names = [*dict.fromkeys(chain.from_iterable(objects))]
    rows = [[each.get(name) for name in names] for each in objects]
    name = names[_said_column(names, rows, wanted)] if names else ""
    for each in map(parsed, chain(first, others)):
        yield (each.get(name), each) if isinstance(each, dict) else (each, {})


def _table_rows(url: str, first: list[str], others: Iterable[str], wanted: str | None) -> Iterator[Row]:
    """Yields the rows of a CSV or TSV table, or the plain lines of a .txt file that has no header."""
    suffix = suffix_of(url)
    declared = re.fullmatch(r'"?sep=(.)"?\n', first[0], re.IGNORECASE) if first else None  # Excel's own line
    first = first[1:] if declared else first
    mark = declared[1] if declared else "\t" if suffix == ".tsv" else None
    header = _header(first, mark, is_table=suffix != ".txt")
    if header is None and suffix == ".txt":
        yield from ((line, {}) for line in chain(first, others))
        return
    mark, num_above = header or (mark or _usual_mark(first), 0)
    # Captions between tabs have quotes that are never closed, as in Conceptual Captions.
    quoting: Any = csv.QUOTE_NONE if suffix == ".tsv" and header is None else csv.QUOTE_MINIMAL
    sample = [*csv.reader(first, delimiter=mark, quoting=quoting)]
    names = sample[num_above - 1] if header else []
    column = _file_column(names, sample[num_above:])
    if (header is None and _is_header(sample, column)) or (wanted and not names and sample):
        names, num_above = sample[0], 1
    if names:
        column = _said_column(names, sample[num_above:], wanted)
    elif others_with_files := _other_pictures([""] * max(map(len, sample), default=0), sample, column):
        say_once(
            f"gwm: the inputs are read from the list's column {column + 1}, and not from column "
            f"{others_with_files[0] + 1}; if the list has a header, decode.url_column chooses another column."
        )
    rows = csv.reader(chain(first, others), delimiter=mark, quoting=quoting)
    for number in count():
        try:
            row = next(rows, None)
        except csv.Error:
            yield f"unreadable line {rows.line_num} of {url.rpartition('/')[2]}", {}
            continue
        if row is None:
            return
        if number >= num_above and len(row) > column:
            yield row[column], dict(zip(names, row, strict=False))


def _header(lines: Sequence[str], mark: str | None, *, is_table: bool) -> tuple[str, int] | None:
    """Returns the delimiter and the 1-based number of the header row, which has one of LIST_COLUMNS; else None."""
    for delimiter in mark or ",;\t":
        for number, row in enumerate(csv.reader(lines[:ROWS_ABOVE], delimiter=delimiter)):
            names = [*map(folded, row)]
            if (sum(map(bool, names)) > 1 or (is_table and number == 0)) and _first_named(names):
                return delimiter, number + 1
    return None


def _usual_mark(lines: Sequence[str]) -> str:
    has_commas = any("," in line for line in lines)
    others = (
        mark for mark in ";\t" if not has_commas and all(mark in line for line in lines if line.strip())
    )
    return next(others, ",")


def _is_header(rows: Sequence[Sequence[str]], column: int) -> bool:
    """Whether the first row is a header that has none of LIST_COLUMNS, such as `id,image_url`."""
    if len(rows) < 2 or len(rows[0]) <= column or not re.fullmatch(r"[\w ]+", rows[0][column]):
        return False
    has_files = any(_names_a_file(row[column]) for row in rows[1:] if len(row) > column)
    return has_files and (column > 0 or LIKE_A_HEADER.fullmatch(rows[0][column]) is not None)


def _said_column(names: Sequence[str], rows: Sequence[Sequence[object]], wanted: str | None) -> int:
    """Returns the index of decode.url_column, or else detects the file column and warns if there is a second one."""
    if wanted == FILE_NAMES.pattern:
        naming = (place for place, name in enumerate(names) if FILE_NAMES.fullmatch(folded(name)))
        return next(naming, _file_column(names, rows))
    if wanted is not None:
        if folded(wanted) not in (plain := [*map(folded, names)]):
            raise BadListError(
                f"decode.url_column={wanted}, but the list's columns are {printable(', '.join(names))}."
            )
        return plain.index(folded(wanted))
    column = _file_column(names, rows)
    if others := _other_pictures(names, rows, column):
        say_once(
            f"gwm: the inputs are read from the list's column {names[column]}, and not from "
            f"{' or '.join(names[other] for other in others)}; decode.url_column chooses another column."
        )
    return column


def _other_pictures(names: Sequence[str], rows: Sequence[Sequence[object]], column: int) -> list[int]:
    """Returns the columns besides `column` in which most cells that are not empty name images or videos."""

    def has_pictures(other: int) -> bool:
        texts = [text.strip() for row in rows if len(row) > other and (text := _first_text(row[other]))]
        is_picture = (
            _names_a_file if LIKE_PICTURES.search(names[other]) else lambda text: suffix_of(text) in KINDS
        )
        return 2 * sum(map(is_picture, texts)) > len(texts)

    return [other for other in range(len(names)) if other != column and has_pictures(other)]


def _first_text(cell: object) -> str | None:
    cell = cell[0] if isinstance(cell, list) and cell else cell
    return cell if isinstance(cell, str) else None


def _file_column(names: Sequence[str], rows: Sequence[Sequence[object]]) -> int:
    plain = [*map(folded, names)]
    if named := _first_named(plain):
        return plain.index(named)
    width = max(map(len, rows), default=0)
    counts = [sum(_names_a_file(row[column]) for row in rows if len(row) > column) for column in range(width)]
    return next((column for column, each in enumerate(counts) if 2 * each > max(counts)), 0)


def _names_a_file(value: object) -> bool:
    if not isinstance(value, str):
        return False
    suffix = suffix_of(value.strip())
    return suffix in KINDS or suffix in ARCHIVE_SUFFIXES or re.match(r"\s*\w+://", value) is not None


def _first_named(names: Sequence[str]) -> str | None:
    return next((name for name in LIST_COLUMNS if name in names), None)


def folded(name: str) -> str:
    """Returns a column's name as it is compared: `File name` becomes `file_name`."""
    return name.strip().lower().replace(" ", "_")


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
        name, number = names[_said_column(names, first, wanted)], 0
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


def _head_of_parquet(url: str, wanted: str | None) -> tuple[list[str], list[list[object]]]:
    """The names of the columns that may name files, and their first rows."""
    with parser_errors():
        reader = cast("ParquetReader", held_reader(url))
        if not reader.names:
            raise UnitError("it has no columns")
        is_named = wanted or _first_named([*map(folded, reader.names)])
        names = [
            name
            for name in reader.names
            if wanted or not is_named or folded(name) in LIST_COLUMNS or reader.holds_text(name)
        ]
        first = None if wanted or (is_named and not names[1:]) else reader.rows_from(0, names, ROWS_ABOVE)
        rows = [] if first is None else [[*row.values()] for row in first.to_pylist()]
        if not is_named and not any(map(_names_a_file, chain(*rows))) and (why := reader.why_no_files()):
            raise UnitError(why)
        return names, [[*map(_first_text, row)] for row in rows]


def _rows_of_parquet(url: str, first: int, columns: Sequence[str]) -> list[dict[str, Any]]:
    with parser_errors():
        reader = cast("ParquetReader", held_reader(url))
        rows = reader.rows_from(first, [name for name in columns if name in reader.names])
        return [] if rows is None else cast("list[dict[str, Any]]", rows.to_pylist())


def read_columns(
    url: str, names: Sequence[str], limits: DecodeLimits, *, optional: Collection[str] = ()
) -> dict[str, list[Any]]:
    """Reads Parquet columns as lists in the sandbox, or raises GwmError. Missing `optional` ones are all None."""
    with _errors_of(url):
        return sandboxed(limits, _columns, url, names, optional)


@contextmanager
def _errors_of(url: str, what: str = "Parquet file") -> Iterator[None]:
    try:
        yield
    except (UnitError, csv.Error) as error:
        raise BadListError(f"{url} is not a {what} that can be read: {error}.") from error


def _columns(url: str, names: Sequence[str], optional: Collection[str]) -> dict[str, list[Any]]:
    with storage.open_read(url) as file, parser_errors():
        shard = pq.ParquetFile(file, pre_buffer=True)
        lacking = {*optional} - {*shard.schema_arrow.names}
        table = shard.read([name for name in names if name not in lacking])
        return {
            name: [None] * table.num_rows if name in lacking else table.column(name).to_pylist()
            for name in names
        }
