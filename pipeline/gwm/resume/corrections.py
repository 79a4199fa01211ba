"""Carries corrected keys and `keep_columns` into finished mask shards. No mask is computed again."""

from collections.abc import Sequence
from dataclasses import replace

import pyarrow as pa
import pyarrow.parquet as pq

from gwm.common.console import say_once
from gwm.common.errors import GwmError
from gwm.formats.dataset import Dataset
from gwm.formats.input_index import Manifest
from gwm.formats.manifest import READERS, ShardEntry, shard_entry, write_part
from gwm.formats.masks import ROW_FIELDS
from gwm.inputs.columns import KEY, column_of, misfit_notes
from gwm.inputs.kinds import Source
from gwm.io import storage
from gwm.io.listing import in_order


def correct_rows(
    output: Dataset, shards: Sequence[tuple[ShardEntry, Sequence[Source]]], known: Manifest
) -> None:
    """Corrects the rows of these inputs in their shards, and then records in the manifest that they are up to date."""
    entries = in_order(lambda shard: corrected_shard(output, *shard), shards, READERS)
    write_part(output.url, [known.stamped(entry) for entry in entries if entry])


def corrected_shard(output: Dataset, entry: ShardEntry, inputs: Sequence[Source]) -> ShardEntry | None:
    """Rewrites a shard if these inputs have other values by now. Returns its manifest row, or None if it is gone."""
    if not entry.num_rows:
        return entry
    if (data := storage.read_if_present(url := output.shard_url(entry.unit))) is None:
        return None
    try:
        table = pq.ParquetFile(pa.BufferReader(data), page_checksum_verification=True).read(use_threads=False)
    except (pa.ArrowException, OSError) as error:
        raise GwmError(f"{url} is damaged: gwm verify --repair removes it.") from error
    corrected = with_values(table, inputs, output.record.kept_types)
    if corrected is table:
        found = shard_entry(entry.unit, data)
    else:
        found = output.write_shard(entry.unit, corrected)
        for note in misfit_notes([each.columns for each in inputs], output.record.kept_types):
            say_once(note)
    return replace(found, versions=entry.versions or found.versions)


def with_values(table: pa.Table, inputs: Sequence[Source], types: Sequence[tuple[str, str]]) -> pa.Table:
    """Returns the table with the keys and columns of `inputs` in their rows; the very same one if it has them."""
    rows = {
        each.name: {**dict(each.columns), KEY: each.name if each.key is None else each.key} for each in inputs
    }
    names = table["source"].to_pylist()
    for name, type_name in {**dict(types), KEY: "string"}.items():
        is_taken = name != KEY and name in ROW_FIELDS and f"input_{name}" in table.schema.names
        own = f"input_{name}" if is_taken else name
        before = table[own].to_pylist()
        values = (rows[row].get(name) if row in rows else old for row, old in zip(names, before, strict=True))
        column = column_of(values, type_name)
        if repr(column.to_pylist()) != repr(before):  # NaN does not equal itself
            place = table.schema.get_field_index(own)
            table = table.set_column(place, table.schema.field(place), column)
    return table
