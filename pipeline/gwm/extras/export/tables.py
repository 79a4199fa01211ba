"""Rows become CSV, CSV for spreadsheets, Parquet or Arrow."""

import csv
import io
import re
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.parquet as pq

from gwm.config import ExportConfig
from gwm.io import storage

Row = Mapping[str, Any]

TEXT, WHOLE, REAL = pa.string(), pa.int64(), pa.float64()
ROWS_OF_A_GROUP = 2**16
FORMULA = re.compile(
    r"""^(?=[\t\r\n])|(?:^|(?<=[;,\t\r\n]))(?=[\s"\x00\ufeff]*[-=+@\uff0d\uff1d\uff0b\uff20])"""
)
"""Where a formula would begin, whichever delimiter a spreadsheet takes; some compute full-width signs too."""
TIMES = ("start", "end", "length", "clock_start", "clock_end")


class Table(NamedTuple):
    """Rows that are made while they are read. Only the keys in the schema count, and missing ones are empty."""

    schema: pa.Schema
    rows: Iterable[Row]

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Some rows at a time."""
        remaining = iter(self.rows)
        while some := [*islice(remaining, ROWS_OF_A_GROUP)]:
            yield pa.RecordBatch.from_pylist(some, self.schema)

    def write(self, config: ExportConfig) -> None:
        """Writes Parquet if the output's name ends so, and else CSV."""
        with storage.open_write(config.output) as file:
            if config.output.lower().endswith(".parquet"):
                with pq.ParquetWriter(file, self.schema, compression="zstd") as writer:
                    for batch in self.batches():
                        writer.write_batch(batch)
                return
            text = io.TextIOWrapper(file, "utf-8-sig" if config.spreadsheet else "utf-8", newline="")
            lines, names = csv.writer(text, delimiter=";" if config.decimal_comma else ","), self.schema.names
            try:
                lines.writerow(FORMULA.sub("'", name) for name in names)
                lines.writerows([_cell(name, row.get(name), config) for name in names] for row in self.rows)
            finally:
                text.detach()


def count_column(class_name: str, zone: str | None = None) -> str:
    """Returns the name of the column that counts the objects of a class, everywhere or in a zone."""
    return f"objects_{class_name}" if zone is None else f"in_{zone}_{class_name}"


def _cell(column: str, value: object, config: ExportConfig) -> object:
    if isinstance(value, float) and config.decimal_comma:
        return str(value).replace(".", ",")
    if not isinstance(value, str):
        return value
    # With a fraction, spreadsheets hide the hours; with an offset, they take the time for text.
    if config.spreadsheet and column in TIMES:
        value = re.sub(r"(:\d\d:\d\d).*", r"\1", value).replace("T", " ")
    return FORMULA.sub("'", value)
