"""`gwm.MaskReader`: the output of `gwm segment` as a dataset for PyTorch's DataLoader, without Ray."""

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

from gwm.cli.unfinished import wait_for_output
from gwm.common.errors import GwmError
from gwm.formats.flow_reader import Size
from gwm.formats.masks import mask_rows
from gwm.io.listing import in_order
from gwm.library.masks import open_masks
from gwm.library.source_images import NO_IMAGE

FOR_NULLS = (
    (pa.types.is_string, ""),
    (pa.types.is_floating, math.nan),
    (pa.types.is_unsigned_integer, 0),
    (pa.types.is_integer, -1),
    (pa.types.is_boolean, False),
)
"""What stands for a null in a column of each type, since a DataLoader cannot put None into a batch."""


class MaskReader:
    """Reads single masks by number. It has a length, and leaves out the rows without a mask or a wanted image.

    An item is a dict with `mask`, any `object_map` and `image` as in `read_masks`, and the columns.
    """

    def __init__(
        self,
        masks: str | Path,
        *,
        columns: Sequence[str] | None = None,
        images: bool | str | Path = False,
        size: Size | None = None,
        decode: Mapping[str, Any] | None = None,
        allow_unfinished: bool = False,
    ) -> None:
        """Takes the arguments of `read_masks`. The default `columns` are all that hold a text or a number."""
        wait_for_output(str(masks), allow_unfinished=allow_unfinished)
        shards, self._reader, _ = open_masks(
            str(masks), columns, arrays=True, images=images, size=size, decode=decode
        )
        self._for_nulls = {
            field.name: next((value for fits, value in FOR_NULLS if fits(field.type)), None)
            for field in self._reader.schema
        }
        if columns is None:
            self._for_nulls = {name: value for name, value in self._for_nulls.items() if value is not None}
        left_out = {entry.unit: entry.num_errors for entry in self._reader.output.table() if entry.num_errors}
        outdated = {*self._reader.repeated}
        if sources := self._reader.sources:
            outdated |= sources.changes.by_unit.keys() | sources.misnumbered_units
        counted = [shard for shard in shards if shard.unit in outdated] if outdated else []
        for shard, rows in zip(
            counted, in_order(lambda shard: self._usable(shard.unit), counted), strict=True
        ):
            left_out[shard.unit] = shard.num_rows - len(rows)
        self._shards = shards.without_rows(left_out)
        self._starts = np.cumsum([0, *self._shards.num_rows], dtype=np.int64)
        self._latest = "", pa.table({})
        """The unit ID and the rows of the shard that was read last."""

    def __len__(self) -> int:
        return int(self._starts[-1])

    def __getitem__(self, number: int) -> dict[str, Any]:
        """Returns an item. Raises GwmError if its image cannot be read."""
        number = range(len(self))[number]
        shard = int(np.searchsorted(self._starts, number, side="right")) - 1
        unit, latest = self._shards[shard].unit, self._latest
        if latest[0] != unit:
            self._latest = latest = unit, self._usable(unit)
        table = latest[1].slice(number - int(self._starts[shard]), 1)
        (row,), (cells,) = mask_rows(table), self._reader.chosen(table).to_pylist()
        sources = self._reader.sources
        ((image, error),) = sources.read(unit, [row]) if sources else [(NO_IMAGE, None)]
        if error:
            raise GwmError(f"The image of {row.source} cannot be read: {error}.")
        values = {
            name: for_null if cells[name] is None else cells[name]
            for name, for_null in self._for_nulls.items()
        }
        return values | self._reader.arrays_of(row, image)

    def _usable(self, unit: str) -> pa.Table:
        """Reads a shard's rows that have a mask, and an image if one is wanted."""
        table, sources = self._reader.stored(unit), self._reader.sources
        table = table.filter(table["mask_rle"].is_valid())
        if sources is None:
            return table
        has_image = [sources.why_no_image(unit, name) is None for name in table["source"].to_pylist()]
        return table.filter(pa.array(has_image, pa.bool_()))
