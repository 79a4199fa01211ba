"""Pairs the masks of two outputs by image, in memory that does not grow with their size.

The shards of two outputs may divide the images in any way. So all masks pass through a temporary SQLite database on the
local disk, which sorts them by name.
"""

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from itertools import groupby
from typing import NamedTuple

from gwm.common.errors import as_gwm_error
from gwm.config import DecodeLimits
from gwm.formats.dataset import Dataset
from gwm.formats.masks import MaskRow
from gwm.inputs.tables import read_columns
from gwm.io import storage
from gwm.io.listing import in_order

COLUMNS = ("source", "frame_index", "height_px", "width_px", "mask_rle", "archive", "position")
"""The fields of a `MaskRow` that are read."""
SHARD_READERS = 4
"""So many shards are read at a time, each in a process of the sandbox."""


class MaskPair(NamedTuple):
    """The rows of one image or frame in both outputs; None where an output has no mask of it."""

    new: MaskRow | None
    old: MaskRow | None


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
        database.execute(f"CREATE TABLE masks (name, is_new, {', '.join(COLUMNS)})")
        insert = f"INSERT INTO masks VALUES (?, ?{', ?' * len(COLUMNS)})"  # noqa: S608  no value is in the text
        for output, other in ((new, old), (old, new)):
            prefix = _folder_below(output, other)
            for rows in _rows_by_shard(output, limits):
                database.executemany(insert, ((prefix + row[0], output is new, *row) for row in rows))
                advance(len(rows))

        ordered = database.execute(
            "SELECT * FROM masks WHERE mask_rle IS NOT NULL ORDER BY name, frame_index"
        )
        for _, found in groupby(ordered, key=lambda row: (row[0], row[3])):
            by_is_new = {is_new: MaskRow(**dict(zip(COLUMNS, row, strict=True))) for _, is_new, *row in found}
            yield MaskPair(by_is_new.get(True), by_is_new.get(False))


def _folder_below(output: Dataset, other: Dataset) -> str:
    """Returns what an output's names lack if its inputs are a subfolder of the other's, such as `2024/`."""
    with suppress(ValueError):
        return f"{storage.relative(output.root, other.root)}/" if output.root and other.root else ""
    return ""


def _rows_by_shard(output: Dataset, limits: DecodeLimits) -> Iterator[Sequence[tuple[str, ...]]]:
    """Yields the COLUMNS of each shard's rows."""

    def read(shard: str) -> Sequence[tuple[str, ...]]:
        columns = read_columns(shard, COLUMNS, limits, optional=("archive", "position"))
        return [*zip(*columns.values(), strict=True)]

    return in_order(read, output.shards(), SHARD_READERS)
