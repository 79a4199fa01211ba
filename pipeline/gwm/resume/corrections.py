"""Carries corrected keys and `keep_columns` into finished mask shards. No mask is computed again."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from gwm.common.errors import GwmError
from gwm.formats.dataset import Dataset
from gwm.formats.input_index import Manifest
from gwm.formats.manifest import READERS, ShardEntry, shard_entry, write_part
from gwm.formats.masks import ROW_FIELDS
from gwm.inputs.columns import KEY, column_of, misfit
from gwm.inputs.kinds import Source
from gwm.io import storage
from gwm.io.listing import in_order


def correct_rows(
    output: Dataset, shards: Sequence[tuple[ShardEntry, Sequence[Source]]], manifest: Manifest
) -> None:
    """Corrects the rows of these inputs in their shards, and then records in the manifest that they are up to date."""
    entries = in_order(lambda shard: corrected_shard(output, *shard), shards, READERS)
    write_part(output.url, [manifest.stamped(entry) for entry in entries if entry])


def corrected_shard(output: Dataset, entry: ShardEntry, inputs: Sequence[Source]) -> ShardEntry | None:
    """Rewrites a shard if its inputs' keys or columns have changed. Returns its manifest row, or None if it is gone."""
    if not entry.num_rows:
        return entry
    url = output.shard_url(entry.unit)
    data = storage.read_if_present(url)
    if data is None:
        return None
    try:
        table = pq.ParquetFile(pa.BufferReader(data), page_checksum_verification=True).read(use_threads=False)
    except (pa.ArrowException, OSError) as error:
        raise GwmError(f"{url} is damaged: gwm verify --repair removes it.") from error
    _refuse_misfits(table, inputs, output.record.kept_types)
    corrected = with_values(table, inputs, output.record.kept_types)
    is_same = corrected is table
    new_entry = shard_entry(entry.unit, data) if is_same else output.write_shard(entry.unit, corrected)
    return replace(new_entry, versions=entry.versions or new_entry.versions)


def _refuse_misfits(table: pa.Table, inputs: Sequence[Source], types: Sequence[tuple[str, str]]) -> None:
    """Raises GwmError if an input that has a mask in the table now has a kept value that its column cannot hold."""
    with_masks = {*table.filter(table["error"].is_null())["source"].to_pylist()}
    for source in inputs:
        if source.name in with_masks and (reason := misfit(source, types)):
            raise GwmError(f"keep_columns: {reason}.")


def has_correction(output: Dataset, entries: Sequence[ShardEntry], source: Source) -> bool:
    """Whether a video's or an image's rows in these shards have another key or other columns than it has now."""
    written = next((entry for entry in entries if entry.num_rows), None)
    if written is None:
        return False
    table = output.read_shard(written.unit)
    return with_values(table, [source], output.record.kept_types) is not table


def with_values(table: pa.Table, inputs: Sequence[Source], types: Sequence[tuple[str, str]]) -> pa.Table:
    """Returns the table with the keys and columns of `inputs` in their rows; the very same one if it has them."""
    values_by_source = {source.name: _column_values(source) for source in inputs}
    row_sources = table["source"].to_pylist()
    column_types = dict(types)
    column_types[KEY] = "string"
    for name, type_name in column_types.items():
        stored_name = _stored_name(name, table.schema)
        old_values = table[stored_name].to_pylist()
        new_values = list(old_values)
        for row, source_name in enumerate(row_sources):
            if source_name in values_by_source:
                new_values[row] = values_by_source[source_name].get(name)
        column = column_of(new_values, type_name)
        if repr(column.to_pylist()) != repr(old_values):  # NaN does not equal itself
            index = table.schema.get_field_index(stored_name)
            table = table.set_column(index, table.schema.field(index), column)
    return table


def _column_values(source: Source) -> dict[str, Any]:
    """Returns an input's kept columns and its key, by column name. Without a key, its name serves as one."""
    key = source.name if source.key is None else source.key
    return {**dict(source.columns), KEY: key}


def _stored_name(name: str, schema: pa.Schema) -> str:
    """Returns a kept column's name in a shard, where it has a prefix if one of gwm's columns took that name."""
    prefixed = f"input_{name}"
    is_taken = name != KEY and name in ROW_FIELDS and prefixed in schema.names
    return prefixed if is_taken else name
