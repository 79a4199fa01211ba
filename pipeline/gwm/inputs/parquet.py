"""Reads the user's Parquet files a few rows at a time: lists of files, and tables that embed images or videos."""

import io
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import accumulate, islice
from typing import IO, Any, BinaryIO

import pyarrow as pa
import pyarrow.parquet as pq

from gwm.common.errors import UnitError
from gwm.common.limits import MAX_PARQUET_PICTURES
from gwm.inputs.archives import ArchiveEntry, Index, clean_name
from gwm.inputs.columns import KEY, kept, plain
from gwm.inputs.file_column import is_table_of_masks
from gwm.inputs.headings import heading_for, headings_for
from gwm.inputs.kinds import FIRST_BYTES, KINDS, Kind, Value, kind_by_content, suffix_of
from gwm.inputs.web import public_url

BYTES_COLUMNS = ("image", "jpg", "jpeg", "png", "webp", "img", "image_bytes", "video", "mp4", "webm")
"""The usual names of columns with embedded files, likeliest first. Other columns are recognised by their content."""
KEY_COLUMNS = (KEY, "id", "image_id")
"""The names of columns with a row's key, in order of preference. The first also means WebDataset's `__key__`."""
PIXEL_COLUMNS = (*BYTES_COLUMNS, "pixels", "pixel_values")
"""The names under which an array of any numbers counts as a decoded image. An array of uint8 does under any name."""
BUFFER_BYTES = 2**20
FILES_AT_ONCE, ROWS_AT_ONCE = 8, 4096
"""The number of rows per batch, with and without embedded files."""


class ElsewhereError(Exception):
    """Raised with a file's path if a row has only that and no bytes, as Hugging Face writes local files."""


class ParquetReader:
    """Reads a Parquet file sequentially. Going backwards rereads from the start of the row group."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = pq.ParquetFile(file, buffer_size=BUFFER_BYTES, pre_buffer=False)
        footer = self._file.metadata
        self._sizes = [footer.row_group(number).num_rows for number in range(footer.num_row_groups)]
        self._starts = [0, *accumulate(self._sizes)]
        self._reading: tuple[Sequence[str], int, int] | None = None
        """The columns, the row group and the batch size of `_batches`."""
        self._batches: Iterator[pa.RecordBatch] = iter(())
        self._first, self._batch = 0, pa.record_batch({})
        self.names: list[str] = self._file.schema_arrow.names

    def rows_from(
        self, row: int, columns: Sequence[str], at_once: int = ROWS_AT_ONCE
    ) -> pa.RecordBatch | None:
        """Returns a batch of rows that starts at `row`, or None past the last row."""
        if row >= self._starts[-1]:
            return None
        group = bisect_right(self._starts, row) - 1
        if self._reading != (columns, group, at_once) or row < self._first:
            self._batches = self._file.iter_batches(at_once, [group], columns, use_threads=False)
            self._first, self._batch = self._starts[group], pa.record_batch({})
        self._reading = None  # until it has worked
        while row >= self._first + len(self._batch):
            self._first, self._batch = self._first + len(self._batch), next(self._batches, None)
            if self._batch is None:
                raise UnitError("it has fewer rows than its footer says")
        self._reading = columns, group, at_once
        return self._batch[row - self._first :]

    @cached_property
    def bytes_column(self) -> str | None:
        """The likeliest column with embedded images or videos; None for a list of files and for gwm's own shards."""
        return next(self._bytes_columns(), None)

    def _bytes_columns(self) -> Iterator[str]:
        if {b"source", b"inputs"} <= (self._file.schema_arrow.metadata or {}).keys() or is_table_of_masks(
            self.names
        ):
            return
        found = [field.name for field in self._file.schema_arrow if _holds_bytes(field.type)]
        yield from (name for wanted in BYTES_COLUMNS for name in found if name.lower() == wanted)
        yield from (
            name for name in found if name.lower() not in BYTES_COLUMNS and self._kind_by_content(name)
        )

    @cached_property
    def pixel_columns(self) -> list[str]:
        """The columns with decoded images, which gwm does not read."""
        return [field.name for field in self._file.schema_arrow if _holds_pixels(field)]

    def holds_text(self, column: str) -> bool:
        """Whether a column has strings, or lists of them."""
        kind = next(field.type for field in self._file.schema_arrow if field.name == column)
        kind = getattr(kind, "value_type", kind)
        return bool(
            pa.types.is_string(kind) or pa.types.is_large_string(kind) or pa.types.is_string_view(kind)
        )

    def _chosen_column(self, wanted: str | None) -> tuple[str, list[str]]:
        """Returns the column to read, and notes on the other columns with images or videos."""
        if not (columns := [*self._bytes_columns()]):
            raise UnitError(self.why_no_files() or "it has no column with the bytes of images or videos")
        chosen = heading_for(wanted, columns) if wanted else None
        notes = [f"gwm: a part of a Parquet file is left out: {why}."] if (why := self.why_no_files()) else []
        if chosen is None and columns[1:]:
            notes.append(
                f"gwm: of a Parquet file, the column {columns[0]} is read, and not {' or '.join(columns[1:])}; "
                "decode.url_column chooses another column, for another output."
            )
        return chosen or columns[0], notes

    def why_no_files(self) -> str | None:
        """Returns an error message if a column has decoded images, or several images or videos per row, else None."""
        for field in self._file.schema_arrow:
            if _holds_pixels(field):
                return f"its column {field.name} holds decoded pixels: encode each image as JPEG or PNG"
            if not _holds_bytes(field.type) and _has_bytes_below(field.type):
                return f"its column {field.name} has a list of images in each row: give each image a row of its own"
        return None

    def _kind_by_content(self, column: str) -> Kind | None:
        rows = self.rows_from(0, [column], FILES_AT_ONCE)
        for value in [] if rows is None else rows[column].to_pylist():
            content, path = _content_and_path(value)
            if (
                kind := kind_by_content(content[:FIRST_BYTES])
                if content
                else KINDS.get(suffix_of(path or ""))
            ):
                return kind
        return None

    def index(self, keep: Sequence[str], at_most: int | None, wanted: str | None) -> Index:
        """Lists each row's embedded image or video, named by its path, key or row number, without reading its bytes.

        The files of a `wanted` column other than the likeliest one lie in a folder that is named after it.
        """
        if self._starts[-1] > MAX_PARQUET_PICTURES:
            raise UnitError(f"it has over {MAX_PARQUET_PICTURES:,} rows: split it into several files")
        column, notes = self._chosen_column(wanted)
        folder = "" if column == self.bytes_column else f"{_folder_for(column)}/"
        suffix = f".{column.lower()}"
        if suffix not in KINDS:
            suffix = ".mp4" if suffix == ".video" else ".jpg"
            if column.lower() not in BYTES_COLUMNS and self._kind_by_content(column) == "video":
                suffix = ".mp4"
        key_column = next(iter(headings_for(KEY_COLUMNS, self.names)), None)
        kind = self._file.schema_arrow.field(column).type
        has_paths = pa.types.is_struct(kind) and kind.get_field_index("path") >= 0
        wanted_columns = [key_column, *keep] if key_column else keep
        columns = [name for name in headings_for(wanted_columns, self.names) if name != column]
        entries = []
        rows = self._rows([*columns, *([f"{column}.path"] if has_paths else [])])
        for number, row in enumerate(islice(rows, at_most)):
            path = _public((row.pop(column, None) or {}).get("path"))
            label = path or (key_column and _public(row[key_column])) or number
            key = plain(row[key_column]) if key_column else path
            name = clean_name(str(label).rpartition("/")[2]) or str(number)
            name += "" if suffix_of(name) in KINDS else suffix
            key = None if key is None else str(key)
            entries.append(ArchiveEntry(number, folder + name, KINDS[suffix_of(name)], key, kept(row, keep)))
        return Index(entries=entries, seek_cost=max(self._sizes, default=1), notes=notes)

    def _rows(self, columns: Sequence[str]) -> Iterator[dict[str, Any]]:
        if not columns:
            return ({} for _ in range(self._starts[-1]))
        batches = self._file.iter_batches(ROWS_AT_ONCE, columns=columns, use_threads=False)
        return (row for batch in batches for row in batch.to_pylist())

    def open(self, position: int, name: str) -> tuple[IO[bytes], int]:
        """Returns the image or video embedded in a Parquet row as an open file, and its size in bytes."""
        folder = name.removeprefix(f"~{position}/").rpartition("/")[0]
        named = (each for each in self.names if _folder_for(each) == folder)
        column = next(named, None) if folder else self.bytes_column
        rows = self.rows_from(position, [column], FILES_AT_ONCE) if column else None
        if rows is None:
            raise UnitError("its archive has changed")
        content, path = _content_and_path(rows.column(0)[0].as_py())
        if content is None:
            raise (
                ElsewhereError(path) if path and isinstance(path, str) else UnitError("its row has no bytes")
            )
        return io.BytesIO(content), len(content)


def _public(cell: object) -> Value:
    """Returns a cell as a part of a name. An address becomes its `public_url`, which is the same when signed again."""
    return plain(public_url(cell) if isinstance(cell, str) else cell)


def _folder_for(column: str) -> str:
    return clean_name(column) or "_"


def _holds_bytes(kind: pa.DataType) -> bool:
    if pa.types.is_struct(kind) and kind.get_field_index("bytes") >= 0:
        kind = kind.field("bytes").type
        if pa.types.is_null(kind):
            return True
    return bool(pa.types.is_binary(kind) or pa.types.is_large_binary(kind) or pa.types.is_binary_view(kind))


def _has_bytes_below(kind: pa.DataType) -> bool:
    below = (kind.field(number).type for number in range(kind.num_fields))
    return any(_holds_bytes(each) or _has_bytes_below(each) for each in below)


def _holds_pixels(field: pa.Field) -> bool:
    """Whether a column has decoded images, as Daft, Spark, Ray and Arrow's tensors store them."""
    kind = getattr(field.type, "storage_type", field.type)
    if _holds_bytes(kind):
        return False
    if pa.types.is_struct(kind) and kind.get_field_index("data") >= 0:
        if kind.get_field_index("height") >= 0:
            return True
        kind = kind.field("data").type
    item = kind
    while pa.types.is_nested(item) and not pa.types.is_struct(item):
        item = item.field(0).type
    is_array = item != kind and (pa.types.is_integer(item) or pa.types.is_floating(item))
    return bool(is_array and (pa.types.is_uint8(item) or field.name.lower() in PIXEL_COLUMNS))


def _content_and_path(value: Any) -> tuple[bytes | None, str | None]:
    return (value["bytes"], value.get("path")) if isinstance(value, dict) else (value, None)
