"""Turns rows into CSV, CSV for spreadsheets, Parquet or Arrow."""

import csv
import io
import re
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, BinaryIO, NamedTuple

import pyarrow as pa
import pyarrow.parquet as pq

from gwm.config import ExportConfig
from gwm.extras.export.model_name import metadata_of_masks
from gwm.extras.export.single_file import open_single_file

Row = Mapping[str, Any]
"""A row's values by the names of their columns."""

TEXT = pa.string()
INTEGER = pa.int64()
FLOAT = pa.float64()
ROWS_PER_BATCH = 2**16
"""The most rows in an Arrow batch, and so in a row group of a Parquet file."""
FORMULA_START = re.compile(
    r"""^(?=[\t\r\n])|(?:^|(?<=[;,\t\r\n]))(?=[\s"\x00\ufeff]*[-=+@\uff0d\uff1d\uff0b\uff20])"""
)
"""Matches each position in a text at which a spreadsheet could begin a formula, whichever delimiter it assumes.

Some spreadsheets also take the full-width forms of - = + @ for the start of one.
"""
TIME_COLUMNS = ("start", "end", "length", "clock_start", "clock_end")
"""The columns whose texts are timecodes or times of day."""


class Table(NamedTuple):
    """A schema, and rows that may be computed while they are read, so that no table needs to fit into memory.

    A row's keys that are not in the schema are ignored, and columns that it lacks are empty.
    """

    schema: pa.Schema
    rows: Iterable[Row]

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Yields the rows as Arrow batches."""
        remaining = iter(self.rows)
        while batch := list(islice(remaining, ROWS_PER_BATCH)):
            yield pa.RecordBatch.from_pylist(batch, self.schema)

    def write(self, config: ExportConfig) -> None:
        """Writes the table to the export's output: as Parquet if its name ends in .parquet, and else as CSV."""
        with open_single_file(config.output) as file:
            if config.output.lower().endswith(".parquet"):
                self._write_parquet(file, config)
            else:
                self._write_csv(file, config)

    def _write_parquet(self, file: BinaryIO, config: ExportConfig) -> None:
        """Writes the rows as compressed Parquet, batch by batch. Its metadata names the model."""
        with pq.ParquetWriter(
            file, self.schema.with_metadata(metadata_of_masks(config)), compression="zstd"
        ) as writer:
            for batch in self.batches():
                writer.write_batch(batch)

    def _write_csv(self, file: BinaryIO, config: ExportConfig) -> None:
        """Writes a header and the rows as CSV, in the dialect that `spreadsheet` and `decimal_comma` ask for."""
        encoding = "utf-8-sig" if config.spreadsheet else "utf-8"
        text = io.TextIOWrapper(file, encoding, newline="")
        writer = csv.writer(text, delimiter=";" if config.decimal_comma else ",")
        columns = self.schema.names
        try:
            writer.writerow(_escape_formulas(column) for column in columns)
            for row in self.rows:
                writer.writerow([_csv_cell(column, row.get(column), config) for column in columns])
        finally:
            text.detach()  # flushes the text, and leaves the file open


def count_column(class_name: str | None, zone: str | None = None) -> str:
    """Returns the name of the column that counts the objects of a class or of all, in the whole frame or in a zone."""
    of_all = "objects" if zone is None else f"in_{zone}"
    return of_all if class_name is None else f"{of_all}_{class_name}"


def _csv_cell(column: str, value: object, config: ExportConfig) -> object:
    """Formats a value for CSV: it applies `decimal_comma` and `spreadsheet`, and escapes formulas in texts."""
    if isinstance(value, float) and config.decimal_comma:
        return str(value).replace(".", ",")
    if not isinstance(value, str):
        return value
    if config.spreadsheet and column in TIME_COLUMNS:
        value = _time_for_spreadsheets(value)
    return _escape_formulas(value)


def _time_for_spreadsheets(time: str) -> str:
    """Cuts a time off after its whole seconds, and puts a space between any date and the time.

    With a fraction of a second, spreadsheets hide the hours. With a UTC offset, they take the time for text.
    """
    return re.sub(r"(:\d\d:\d\d).*", r"\1", time).replace("T", " ")


def _escape_formulas(text: str) -> str:
    """Inserts an apostrophe wherever a spreadsheet could begin a formula, so that no name is ever evaluated."""
    return FORMULA_START.sub("'", text)
