"""Pairs the masks of two outputs by image, in memory that does not grow with their size.

The shards of two outputs may divide the images in any way. So all masks pass through a temporary SQLite database on the
local disk, which sorts them by name.
"""

import pickle
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from itertools import chain, groupby
from typing import NamedTuple

import numpy as np

from gwm.common.errors import as_gwm_error
from gwm.config import DecodeLimits
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import ANY_SIZE, HAS_ERROR, KEY, VERSION, ShardEntry, entries_of, name_hash
from gwm.formats.masks import MaskRow
from gwm.formats.objects import columns_to_read, field_name
from gwm.inputs.checksums import UNKNOWN
from gwm.inputs.tables import read_columns
from gwm.io import storage
from gwm.io.listing import in_order

COLUMNS = ("source", "frame_index", "height_px", "width_px", "mask_rle", "archive", "position")
"""The fields of a `MaskRow` that are read, besides its objects."""
SHARD_READERS = 4
"""So many shards are read at a time, each in a process of the sandbox."""


class MaskPair(NamedTuple):
    """The rows of one image or frame in both outputs; None where an output has no mask of it."""

    new: MaskRow | None
    old: MaskRow | None
    is_of_other_input: bool = False
    """Whether the two were made from different files of the same name."""


class _Found(NamedTuple):
    """A row, with what the manifest has recorded of its image, video or archive."""

    row: MaskRow
    size_bytes: int
    checksum: int

    def is_of_other_input(self, other: "_Found") -> bool:
        """Compares the checksums of two inputs, or else their sizes. Without either, the name must do."""
        if UNKNOWN not in (self.checksum, other.checksum):
            return self.checksum != other.checksum
        return ANY_SIZE not in (self.size_bytes, other.size_bytes) and self.size_bytes != other.size_bytes


def paired_masks(
    new: Dataset, old: Dataset, limits: DecodeLimits, advance: Callable[[int], None]
) -> Iterator[MaskPair]:
    """Yields each image and frame that has a mask in either output, sorted by name. `advance` counts the rows read."""
    with (
        as_gwm_error(
            sqlite3.OperationalError, "The masks cannot be sorted in the folder for temporary files (TMPDIR)"
        ),
        closing(sqlite3.connect("")) as database,
    ):
        database.execute("CREATE TABLE masks (name, frame_index, is_new, found)")
        for output, other in ((new, old), (old, new)):
            prefix = _folder_below(output, other)
            for rows in _rows_by_shard(output, limits):
                values = (
                    (prefix + each.row.source, each.row.frame_index, output is new, pickle.dumps(each))
                    for each in rows
                    if each.row.mask_rle is not None
                )
                database.executemany("INSERT INTO masks VALUES (?, ?, ?, ?)", values)
                advance(len(rows))

        ordered = database.execute("SELECT * FROM masks ORDER BY name, frame_index")
        for _, stored in groupby(ordered, key=lambda row: row[:2]):
            by_is_new = {is_new: pickle.loads(found) for *_, is_new, found in stored}  # noqa: S301  written above
            after, before = by_is_new.get(True), by_is_new.get(False)
            yield MaskPair(
                after and after.row,
                before and before.row,
                bool(after and before and after.is_of_other_input(before)),
            )


def _folder_below(output: Dataset, other: Dataset) -> str:
    """Returns what an output's names lack if its inputs are a subfolder of the other's, such as `2024/`."""
    with suppress(ValueError):
        return f"{storage.relative(output.root, other.root)}/" if output.root and other.root else ""
    return ""


def _rows_by_shard(output: Dataset, limits: DecodeLimits) -> Iterator[list[_Found]]:
    """Yields the rows of each shard."""
    object_columns = columns_to_read(output) if output.record.number("write_objects") else []
    names = [*COLUMNS, *object_columns]

    def read(entry: ShardEntry) -> list[_Found]:
        optional = "archive", "position", *object_columns
        columns = read_columns(output.shard_url(entry.unit), names, limits, optional=optional)
        fields = [*map(field_name, columns)]
        rows = (MaskRow(**dict(zip(fields, row, strict=True))) for row in zip(*columns.values(), strict=True))
        keys = np.frombuffer(entry.keys, KEY).tolist()
        checksums = np.frombuffer(entry.versions, VERSION)["checksum"].tolist() or [UNKNOWN] * len(keys)
        inputs = {
            name: (size % HAS_ERROR, found) for (name, size), found in zip(keys, checksums, strict=True)
        }
        whole = entry.input_name if entry.video_units else None
        return [_Found(row, *inputs.get(name_hash(whole or row.source), (ANY_SIZE, UNKNOWN))) for row in rows]

    return in_order(read, chain.from_iterable(map(entries_of, output.rows())), SHARD_READERS)
