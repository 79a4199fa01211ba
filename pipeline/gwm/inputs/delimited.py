"""Splits the lines of a CSV or TSV table into cells, and loses no row to a quotation mark.

Many tables have captions from the web that nobody has quoted. A quotation mark at the start of one would make a cell of
everything up to the next such mark, and that may be many rows.
"""

import csv
import re
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain, islice

from gwm.common.errors import UnitError
from gwm.common.limits import MAX_ROW_CHARACTERS
from gwm.inputs.file_column import names_a_file


@dataclass(frozen=True, slots=True)
class Shape:
    """What the rows of a table look like."""

    delimiter: str
    width: int = 0
    """The number of columns; 0 if it is not known."""
    file_column: int | None = None
    """The index of the column whose cells look like file names, if there is one."""

    def rows(self, lines: Iterable[str]) -> Iterator[list[str]]:
        """Yields the cells of each row. Raises UnitError for a row over MAX_ROW_CHARACTERS."""
        csv.field_size_limit(max(csv.field_size_limit(), MAX_ROW_CHARACTERS))  # there is one for the process
        lines = iter(lines)
        begun: list[str] = []
        while stray := (yield from self._until_stray_quote(chain(begun, lines))):
            if sum(map(len, stray)) > MAX_ROW_CHARACTERS and not self._are_rows(stray[:-1]):
                raise UnitError(f"a quotation in it has over {MAX_ROW_CHARACTERS:,} characters")
            begun = [stray.pop()] if stray[1:] else []  # its quotation mark may begin a proper cell
            yield from map(self._cells_of_line, stray)

    def _until_stray_quote(self, lines: Iterable[str]) -> Generator[list[str], None, list[str]]:
        """Yields rows while their quotation marks are proper, and returns the lines of the first other one."""
        taken: list[str] = []
        reader = csv.reader(
            _noted(lines, taken), delimiter=self.delimiter, skipinitialspace=True, strict=True
        )
        with suppress(csv.Error):
            for row in reader:
                lacks_tabs = self.delimiter == "\t" and len(row) < self.width == taken[0].count("\t") + 1
                if lacks_tabs or (taken[1:] and self._are_rows(taken)):
                    break
                yield row
                taken.clear()
        return taken

    def _are_rows(self, lines: Sequence[str]) -> bool:
        """Whether the lines that a quotation spans are rows of their own, and not one row with line breaks."""
        rows = (self._cells_of_line(line) for line in lines if line.strip())
        if self.file_column is None:
            return all(len(row) == self.width for row in rows)
        naming = (row for row in rows if len(row) >= self.width and names_a_file(row[self.file_column]))
        return len([*islice(naming, 2)]) == 2

    def _cells_of_line(self, line: str) -> list[str]:
        """Splits one line, in which a quotation mark is text unless a pair of them encloses a whole cell.

        If the line has too many delimiters, those behind a stray mark are text too.
        """
        line, mark = line.removesuffix("\n") + self.delimiter, re.escape(self.delimiter)
        cell = rf' *+(?:"(?P<quoted>(?:[^"\t]++|"")*+)" *+|(?P<plain>[^{mark}]*+)){mark}'
        found = [*re.finditer(cell, line)]
        cells = [
            each["plain"] if each["quoted"] is None else each["quoted"].replace('""', '"') for each in found
        ]
        first = next(
            (place for place, each in enumerate(found) if (each["plain"] or "").startswith('"')), None
        )
        if first is not None and first < self.width < len(cells):
            last = first + len(cells) - self.width
            cells[first : last + 1] = [line[found[first].start("plain") : found[last].end() - 1]]
        return cells


def _noted(lines: Iterable[str], taken: list[str]) -> Iterator[str]:
    """Yields the lines, and adds each to `taken`. Ends early once these exceed MAX_ROW_CHARACTERS."""
    num_characters = 0
    for line in lines:
        num_characters = len(line) + (num_characters if taken else 0)
        taken.append(line)
        if num_characters > MAX_ROW_CHARACTERS:
            return
        yield line
