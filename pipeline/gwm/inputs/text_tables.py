"""Reads the rows of a text file: plain lines, JSON lines, or a table as people and spreadsheets save it."""

import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain, count, islice, takewhile
from typing import BinaryIO

from gwm.common.console import printable, say_once
from gwm.common.errors import UnitError
from gwm.common.limits import MAX_LIST_COLUMNS, MAX_ROW_CHARACTERS, MAX_ROW_DEPTH
from gwm.common.text import NOT_TEXT, open_text
from gwm.inputs.clip_lists import COLUMNS as CLIP_COLUMNS
from gwm.inputs.clip_lists import RowWithDecimalCommas, check_clip_column
from gwm.inputs.delimited import Shape
from gwm.inputs.file_column import LIST_COLUMNS, chosen_column, likeliest_column, names_a_file
from gwm.inputs.headings import cells_named, headings_for

DELIMITERS = ",;\t"
"""The characters that may separate cells. In a .tsv file the last is the likeliest, and else the first."""
DECLARED_DELIMITER = re.compile(r'"?sep=([^\w\s"]|\t)"?\n', re.IGNORECASE)
"""Matches the first line by which a table tells Excel its delimiter."""
LIKE_A_HEADER = re.compile(r"[\w ]*(url|uri|link|path|file|name|image|photo|video|source)s?", re.IGNORECASE)
"""Matches a heading of the first column, where any other word may be the name of a folder of frames."""
ROWS_ABOVE = 10
"""The number of leading rows that are searched for the header, since a table may start with a title."""
ROWS_COMPARED = 1000
"""The number of leading lines that determine a list's format."""

Row = tuple[object, Mapping[str, object]]
"""The entry that names a file, and the row's columns."""
Cells = Sequence[Sequence[str]]
"""The first rows of a table that are not empty."""


def text_rows(
    file: BinaryIO, name: str, suffix: str, wanted: str | None, clip_column: str | None = None
) -> Iterator[Row]:
    """Yields the rows of a file that messages call `name`.

    Raises UnitError if it is no text, or is past a limit, and GwmError if it lacks `clip_column`.
    """
    lines = _lines(file)
    first = [*islice(lines, ROWS_COMPARED)]
    if suffix == ".jsonl":
        return _json_rows(first, lines, wanted, clip_column)
    return _table_rows(name, suffix, first, lines, wanted, clip_column)


def _lines(file: BinaryIO) -> Iterator[str]:
    """Yields the lines of a text file, with any line ending as a newline."""
    text = open_text(file)
    for number in count(1):
        line = text.readline(MAX_ROW_CHARACTERS + 1)
        if number == 1 and "\0" in line:  # such as a workbook that was only renamed
            raise UnitError(f"line 1 {NOT_TEXT}")
        if len(line) > MAX_ROW_CHARACTERS:
            raise UnitError(f"line {number} has over {MAX_ROW_CHARACTERS:,} characters")
        if not line:
            return
        yield line


def check_width(num_columns: int) -> None:
    """Raises UnitError if a list has over MAX_LIST_COLUMNS."""
    if num_columns > MAX_LIST_COLUMNS:
        raise UnitError(f"it has over {MAX_LIST_COLUMNS:,} columns")


def _json_rows(
    first: Sequence[str], others: Iterable[str], wanted: str | None, clip_column: str | None
) -> Iterator[Row]:
    """Yields the rows of a JSONL list. A line that is not a JSON object is taken as the path."""
    if first and first[0].lstrip().startswith("["):
        raise UnitError("it holds a JSON array. Save one object on each line")
    objects = [each for each in map(_parsed, first, count(1)) if isinstance(each, dict)]
    names = [*dict.fromkeys(chain.from_iterable(objects))]
    check_width(len(names))
    check_clip_column(clip_column, names)
    rows = [[each.get(name) for name in names] for each in objects]
    name = names[chosen_column(names, rows, wanted)] if names else ""
    no_clip = _empty_clip_cells(names)
    for each in map(_parsed, chain(first, others), count(1)):
        yield (cells_named([name], each).get(name), no_clip | each) if isinstance(each, dict) else (each, {})


def _empty_clip_cells(names: Sequence[str]) -> dict[str, object]:
    """Returns a list's clip columns without values. A row that omits such a cell means the same as an empty one."""
    return dict.fromkeys(headings_for(CLIP_COLUMNS, names))


def _parsed(line: str, number: int) -> object:
    """Returns a line's JSON value, or else the line. A damaged or too deep object becomes an entry that says so."""
    with suppress(RecursionError):
        try:
            value = json.loads(line)
        except ValueError:
            return f"line {number} (not valid JSON)" if line.lstrip().startswith("{") else line
        if line.count("[") + line.count("{") <= MAX_ROW_DEPTH or not _is_deeper(value, MAX_ROW_DEPTH):
            return value
    return f"line {number} (nested over {MAX_ROW_DEPTH} deep)"


def _is_deeper(value: object, levels: int) -> bool:
    if not isinstance(value, dict | list):
        return False
    parts = value.values() if isinstance(value, dict) else value
    return not levels or any(_is_deeper(part, levels - 1) for part in parts)


def _table_rows(
    name: str,
    suffix: str,
    first: list[str],
    others: Iterable[str],
    wanted: str | None,
    clip_column: str | None,
) -> Iterator[Row]:
    """Yields the rows of a CSV or TSV table, or the plain lines of a .txt file that has no header."""
    delimiters = DELIMITERS[::-1] if suffix == ".tsv" else DELIMITERS
    if first and (declared := DECLARED_DELIMITER.fullmatch(first[0])):
        delimiters, first = declared[1], first[1:]
    samples = {each: _sample(first, each) for each in delimiters}
    if (layout := _layout(samples, suffix, wanted)) is None:
        check_clip_column(clip_column, ())
        yield from ((line, {}) for line in chain(first, others))
        return
    delimiter, num_above = layout
    names = samples[delimiter][num_above - 1] if num_above else []
    sample = samples[delimiter][num_above:]
    width = len(names) or _usual_width(sample)[0]
    check_width(len(names) or max(map(len, sample), default=0))
    check_clip_column(clip_column, names)
    column = chosen_column(names, sample, wanted if names else None)
    shape = Shape(delimiter, width, column if column < width and _has_files(sample, column) else None)
    no_clip = _empty_clip_cells(names)
    for row in islice(_filled(shape.rows(chain(first, others))), num_above, None):
        if names and any(row[width:]):
            say_once(
                f"gwm: cells of {printable(name)} that have no heading are left out; a text with "
                f"{delimiter!r} in it needs quotation marks."
            )
        if row != names:  # tables that were joined repeat their header
            cells = no_clip | dict(zip(names, row, strict=False))
            yield (
                row[column] if column < len(row) else None,
                RowWithDecimalCommas(cells) if delimiter == ";" else cells,
            )


def _layout(samples: Mapping[str, Cells], suffix: str, wanted: str | None) -> tuple[str, int] | None:
    """Returns a table's delimiter, and the 1-based number of its header or 0. Returns None for plain lines."""
    known = [wanted, *LIST_COLUMNS] if wanted else LIST_COLUMNS
    if found := _known_header(samples, known, fewest_cells=2 if suffix == ".txt" else 1):
        return found
    delimiter = next(iter(samples)) if suffix == ".tsv" else _even_delimiter(samples)
    if suffix == ".txt":
        return None
    has_header = wanted is not None and bool(samples[delimiter])  # only a header can name a wanted column
    return delimiter, _other_header(samples[delimiter]) or int(has_header)


def _sample(lines: Sequence[str], delimiter: str) -> Cells:
    """Splits a table's first lines at a delimiter. Of too wide a row, just enough is kept to refuse it."""
    return [*_filled(row[: MAX_LIST_COLUMNS + 1] for row in Shape(delimiter).rows(lines))]


def _filled(rows: Iterable[list[str]]) -> Iterator[list[str]]:
    """Yields the rows that are not empty, without the spaces around their cells."""
    return filter(any, ([*map(str.strip, row)] for row in rows))


def _has_files(sample: Cells, column: int) -> bool:
    return any(names_a_file(row[column]) for row in sample if len(row) > column)


def _num_filled(row: Sequence[str]) -> int:
    return len(row) - row.count("")


def _known_header(
    samples: Mapping[str, Cells], known: Sequence[str], fewest_cells: int
) -> tuple[str, int] | None:
    """Returns the delimiter and the 1-based number of the likeliest row that has one of the `known` headings."""
    merits = {}
    for delimiter, sample in samples.items():
        for number, row in enumerate(sample[:ROWS_ABOVE], 1):
            headings = headings_for(known, row)
            if not headings or _num_filled(row) < fewest_cells:
                continue
            has_files = _has_files(sample[number:], row.index(headings[0]))
            if has_files or not any(map(names_a_file, row)):  # `a.jpg,image` is no header
                merits[delimiter, number] = has_files, _num_filled(row)
    return max(merits, key=merits.__getitem__, default=None)


def _other_header(sample: Cells) -> int:
    """Returns the 1-based number of a header without any known heading, such as `id,image_url`; 0 if there is none."""
    above = [*takewhile(lambda row: not any(map(names_a_file, row)), sample[:ROWS_ABOVE])]
    if not 0 < len(above) < len(sample):
        return 0
    header, column = max(above, key=_num_filled), likeliest_column([], sample)
    heading = header[column] if column < len(header) else ""
    is_heading = re.fullmatch(r"[\w ()-]+", heading) if column else LIKE_A_HEADER.fullmatch(heading)
    return above.index(header) + 1 if is_heading and _has_files(sample, column) else 0


def _usual_width(sample: Cells) -> tuple[int, int]:
    """Returns the most frequent number of cells in a row, and how many rows have it."""
    return next(iter(Counter(map(len, sample)).most_common(1)), (0, 0))


def _even_delimiter(samples: Mapping[str, Cells]) -> str:
    """Returns the delimiter that splits most rows into equally many cells, and leaves file names by themselves."""

    def merit(delimiter: str) -> tuple[int, int]:
        sample = samples[delimiter]
        width, num_rows = _usual_width(sample)
        if width < 2 or 2 * num_rows <= len(sample):
            return 0, 0
        files = filter(names_a_file, chain.from_iterable(sample[:ROWS_ABOVE]))
        return num_rows, sum(not {*DELIMITERS} & {*cell} for cell in files)

    return max(samples, key=merit)
