"""Writes the rows of mask shards, with all their columns, as one Parquet file or as a folder of large ones."""

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import chain
from typing import BinaryIO

import pyarrow as pa
import pyarrow.parquet as pq

from gwm.common.console import Progress
from gwm.common.errors import as_gwm_error
from gwm.config import ExportConfig
from gwm.extras.export.model_name import SHA256_KEY, metadata_of_masks
from gwm.extras.export.shards import COLUMNS, filter_rows, is_chosen, map_shards, mask_dataset
from gwm.extras.export.single_file import open_single_file
from gwm.extras.export.written import ExportFolder
from gwm.formats.dataset import own_column
from gwm.formats.masks import mask_rows
from gwm.formats.migrate import with_untracked_objects
from gwm.formats.objects import columns_in, field_name
from gwm.inputs.kinds import PARQUET
from gwm.inputs.tables import read_schema, read_table
from gwm.io.listing import in_order

ROW_GROUP_BYTES = 2**25
"""So many bytes of rows are gathered in memory, and then written as a row group."""
MIN_TABLE_BYTES = 2**13
"""About what the table of a shard takes in memory, however few rows it has."""
FILE_BYTES = 2**29
"""In a folder, the next file begins when one has this size."""
SCHEMA_READERS = 4
"""So many schemas are read at a time, each in a process of the sandbox."""


def write_parquet(config: ExportConfig) -> Counter[str]:
    """Writes one file if the output's name ends in .parquet, and else a folder; returns the counts for the summary."""
    counts: Counter[str] = Counter()
    shards = [shard for shard in mask_dataset(config).shards() if is_chosen(shard, config)]
    schema = _schema_of(shards, config)
    row_groups = _row_groups(map_shards(shards, partial(_rows_of, config, schema), counts), schema)
    if config.output.lower().endswith(PARQUET):
        with open_single_file(config.output) as file:
            _write_file(file, schema, row_groups, math.inf)
        return counts
    folder = ExportFolder(config.output)
    for number, first in enumerate(row_groups):
        with folder.open(f"part-{number:05d}{PARQUET}") as file:
            _write_file(file, schema, chain([first], row_groups), FILE_BYTES)
    return folder.finish(counts)


def _schema_of(shards: Sequence[str], config: ExportConfig) -> pa.Schema:
    """Returns the columns of all shards, as those of an earlier version may lack some, and one that names the model."""
    schema = pa.schema([])
    with (
        Progress("columns", unit="shards", total=len(shards)) as progress,
        as_gwm_error(pa.ArrowException, f"The shards of {config.masks} do not fit into one table"),
    ):
        for own in in_order(partial(read_schema, limits=config.decode), shards, SCHEMA_READERS):
            schema = pa.unify_schemas([schema, own])
            progress.advance()
    return schema.append(pa.field(_model_column(config), pa.string())).with_metadata(
        metadata_of_masks(config)
    )


def _model_column(config: ExportConfig) -> str:
    return own_column(mask_dataset(config), SHA256_KEY)


def _rows_of(config: ExportConfig, schema: pa.Schema, shard: str) -> tuple[pa.Table, Counter[str]]:
    """Reads the rows of a shard that are to be exported, with the export's schema; returns them with their counts."""
    table = read_table(shard, config.decode, convert=with_untracked_objects)
    object_columns = [] if config.min_confidence is None else columns_in(table)
    rows = mask_rows(
        table.select([name for name in table.column_names if name in (*COLUMNS, *object_columns)])
    )
    kept, counts = filter_rows(rows, shard, config)
    numbers = {(row.source, row.frame_index): number for number, row in enumerate(rows)}
    table = table.take(pa.array([numbers[row.source, row.frame_index] for row in kept], pa.int64()))

    columns = {field.name: pa.nulls(len(table), field.type) for field in schema}
    columns |= zip(table.column_names, table.columns, strict=True)
    for name in object_columns:  # these now lack the less confident objects
        columns[name] = pa.array([getattr(row, field_name(name)) for row in kept], table[name].type)
    columns[_model_column(config)] = pa.array(
        [metadata_of_masks(config).get(SHA256_KEY)] * len(table), pa.string()
    )
    return pa.table(columns, schema=schema), counts


def _row_groups(tables: Iterable[pa.Table], schema: pa.Schema) -> Iterator[pa.Table]:
    """Joins small tables into large ones. Without any row, it yields an empty table, so that readers find a file."""
    gathered, num_bytes = [schema.empty_table()], 0
    for table in filter(len, tables):
        if num_bytes >= ROW_GROUP_BYTES:
            yield pa.concat_tables(gathered)
            gathered, num_bytes = [], 0
        gathered.append(table)
        num_bytes += max(table.nbytes, MIN_TABLE_BYTES)
    yield pa.concat_tables(gathered)


def _write_file(file: BinaryIO, schema: pa.Schema, row_groups: Iterable[pa.Table], max_bytes: float) -> None:
    """Writes row groups until there is none left, or the file has reached `max_bytes`."""
    with pq.ParquetWriter(file, schema, compression="zstd") as writer:
        for row_group in row_groups:
            writer.write_table(row_group)
            if file.tell() >= max_bytes:
                return
