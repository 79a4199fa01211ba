"""`gwm.read_masks`: the output of `gwm segment` as a Ray dataset, on request with decoded masks and their images."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from gwm.cli.unfinished import wait_for_output
from gwm.common.errors import GwmError
from gwm.formats.dataset import Dataset, own_column
from gwm.formats.flow_reader import Size, check_size
from gwm.formats.input_index import Manifest
from gwm.formats.masks import MaskRow, mask_rows, readable_mask
from gwm.formats.migrate import with_untracked_objects
from gwm.formats.objects import OBJECT_COLUMNS
from gwm.formats.repeats import repeated_images, surplus_shards
from gwm.formats.rle import decode_in_box, decode_mask
from gwm.formats.shard_index import ShardIndex
from gwm.io.listing import in_order
from gwm.library.shards import BLOCK_BYTES, chosen_columns, lazy_dataset, tensor_column
from gwm.library.source_images import NO_IMAGE, SourceImages
from gwm_model.images import Image, resize_image

if TYPE_CHECKING:
    import ray.data

READ_AHEAD = 8
"""So many shards are fetched at once, as they are small. As many are sampled to learn an output's columns."""
SIZE_COLUMNS = ("source", "height_px", "width_px", "mask_rle")
PLACE_COLUMNS = ("frame_index", "archive", "position", "error")
"""With SIZE_COLUMNS, these say which image a row belongs to."""
BYTES_OF_A_PIXEL = {"mask": 1, "object_map": 2, "image": 3}


def read_masks(
    masks: str | Path,
    *,
    columns: Sequence[str] | None = None,
    arrays: bool = False,
    images: bool | str | Path = False,
    size: Size | None = None,
    decode: Mapping[str, Any] | None = None,
    allow_unfinished: bool = False,
) -> "ray.data.Dataset":
    """Returns a lazy dataset with a row for each image or frame of an output of `gwm segment`.

    In a row without a mask, the arrays are empty, and `error` says why. So is the image of an input that has changed
    since, or that cannot be read. With a `size`, such arrays are zeros.

    Args:
        masks: the output's folder or URL.
        columns: the shards' columns to read; by default, all.
        arrays: whether to add `mask`, bool [H, W]. An output with objects also gets `object_map`, uint16 [H, W], which
            is n on the n-th object of the row's lists, counted from 1, and 0 elsewhere.
        images: whether to add the image or frame as `image`, RGB uint8 [H, W, 3]; or the inputs' path, if they have
            moved. As an export does, this first lists the inputs, to find those that have changed.
        size: the height and width to which these arrays are resized. The shards' columns stay as they are.
        decode: options for reading those images, such as `{"trust_lists": True}`.
        allow_unfinished: whether to read what exists of an output whose job was interrupted or lacks a part.

    Raises:
        GwmError: if the masks are missing or unfinished, or if there is no such column, or none of the images.
    """
    wait_for_output(str(masks), allow_unfinished=allow_unfinished)
    shards, reader, row_bytes = open_masks(
        str(masks), columns, arrays=arrays, images=images, size=size, decode=decode
    )
    return lazy_dataset("Masks", shards, reader.read, row_bytes)


def open_masks(
    masks: str,
    columns: Sequence[str] | None,
    *,
    arrays: bool,
    images: bool | str | Path,
    size: Size | None,
    decode: Mapping[str, Any] | None,
) -> tuple[ShardIndex, "MaskShards", int]:
    """Returns an output's shards, their reader, and about how many bytes a row takes. See `read_masks`."""
    check_size(size)
    output = Dataset.read(masks, kind="masks")
    shards, repeated = _each_image_once(output)
    if not len(shards):
        raise GwmError(f"{masks} has no masks yet: rerun its gwm segment command.")
    units = [shard.unit for shard in shards[:: math.ceil(len(shards) / READ_AHEAD)]]
    sample = pa.concat_tables(in_order(output.read_shard, units), promote_options="default")
    chosen = sample.select(chosen_columns(masks, columns, sample.column_names))
    added = []
    if arrays:
        added += ["mask", "object_map"] if OBJECT_COLUMNS[0] in sample.column_names else ["mask"]
    sources = None
    if images:
        added.append("image")
        sources = SourceImages.of(output, None if images is True else str(images), decode or {})
    schema = chosen.schema.remove_metadata()
    reader = MaskShards(
        output=output, schema=schema, added=added, sources=sources, repeated=repeated, size=size
    )
    row_bytes = chosen.nbytes // len(chosen) + max(map(reader.decoded_bytes, mask_rows(sample)))
    return shards, reader, row_bytes


def _each_image_once(output: Dataset) -> tuple[ShardIndex, dict[str, set[str]]]:
    """Returns the shards to read, and for some of them the images that another shard has too."""
    manifest = Manifest(rows=output.rows())
    repeated = repeated_images(output, manifest)
    left_out = {entry.unit: entry.num_rows for entry in surplus_shards(output, manifest)}
    left_out |= {unit: len(names) for unit, names in repeated.items()}
    return output.index().without_rows(left_out), repeated


@dataclass(frozen=True, slots=True, kw_only=True)
class MaskShards:
    """Reads some columns of an output's mask shards, and adds decoded ones."""

    output: Dataset
    schema: pa.Schema
    """The chosen columns. A shard that an earlier version wrote into the same output may lack some."""
    added: Sequence[str]
    """Those of BYTES_OF_A_PIXEL that are decoded."""
    sources: SourceImages | None
    repeated: Mapping[str, set[str]]
    """The images that are left out of a shard, by its unit ID."""
    size: Size | None

    def read(self, units: Sequence[str]) -> Iterator[pa.Table]:
        """Yields the rows of the shards with these unit IDs."""
        for unit, table in zip(units, in_order(self.stored, units, READ_AHEAD), strict=True):
            if self.added:
                yield from self._decoded(unit, table)
            else:
                yield self.chosen(table)

    def decoded_bytes(self, row: MaskRow) -> int:
        """Returns how much memory the arrays of a row take."""
        num_pixels = math.prod(self.size or (row.height_px or 0, row.width_px or 0))
        return num_pixels * sum(BYTES_OF_A_PIXEL[name] for name in self.added)

    def stored(self, unit: str) -> pa.Table:
        """Reads the chosen columns of a shard, and those from which the added ones are made."""
        needed = ["frame_index", *SIZE_COLUMNS] if self.added else ["frame_index", "source"]
        needed += OBJECT_COLUMNS if "object_map" in self.added else ()
        needed += PLACE_COLUMNS if "image" in self.added else ()
        with self.output.open_shard(unit) as file:
            present = [name for name in file.schema_arrow.names if name in {*self.schema.names, *needed}]
            table = with_untracked_objects(file.read(present, use_threads=False))
        if repeated := self.repeated.get(unit):
            return table.filter([name not in repeated for name in table["source"].to_pylist()])
        return table

    def chosen(self, table: pa.Table) -> pa.Table:
        """Returns the chosen columns of a shard's table, with nulls for those that it lacks."""
        columns = [
            table[field.name] if field.name in table.column_names else pa.nulls(len(table), field.type)
            for field in self.schema
        ]
        return pa.table(columns, names=self.schema.names)

    def _decoded(self, unit: str, table: pa.Table) -> Iterator[pa.Table]:
        """Yields a shard's rows with their arrays, a few at a time."""
        rows = mask_rows(table)
        at_once = max(1, BLOCK_BYTES // max(1, *map(self.decoded_bytes, rows)))
        images = self.sources.read(unit, rows) if self.sources else iter(())
        for start in range(0, len(rows), at_once):
            arrays, errors = [], []
            for row in rows[start : start + at_once]:
                image, error = next(images, (NO_IMAGE, row.error))
                arrays.append(self.arrays_of(row, image))
                errors.append(error)
            part = self.chosen(table.slice(start, at_once))
            for name in arrays[0]:
                column = [each[name] for each in arrays]
                part = part.append_column(name, tensor_column(np.stack(column) if self.size else column))
            yield _with_errors(part, errors) if self.sources else part

    def arrays_of(self, row: MaskRow, image: Image) -> dict[str, npt.NDArray[Any]]:
        """Returns the added arrays of a row, by the names of their columns."""
        decoders = {"mask": _mask_of, "object_map": _object_map_of}
        arrays = {name: decoders[name](row) if name in decoders else image for name in self.added}
        return {own_column(self.output, name): _resized(array, self.size) for name, array in arrays.items()}


def _resized(array: npt.NDArray[Any], size: Size | None) -> npt.NDArray[Any]:
    """Resizes an image, or a map of labels by the nearest pixel. An empty array becomes zeros."""
    if size is None:
        return array
    if not array.size:
        return np.zeros((*size, *array.shape[2:]), array.dtype)
    if array.ndim == 3:
        return resize_image(array, *size)
    rows, columns = (
        (2 * np.arange(new) + 1) * old // (2 * new) for old, new in zip(array.shape, size, strict=True)
    )
    return array[np.ix_(rows, columns)]


def _with_errors(table: pa.Table, errors: Sequence[str | None]) -> pa.Table:
    if "error" not in table.column_names:
        return table
    return table.set_column(table.column_names.index("error"), "error", pa.array(errors, pa.string()))


def _mask_of(row: MaskRow) -> npt.NDArray[np.bool_]:
    if row.mask_rle is None:
        return np.zeros((0, 0), np.bool_)
    with readable_mask(row.source):
        return decode_mask(row.mask_rle, *row.size_px)


def _object_map_of(row: MaskRow) -> npt.NDArray[np.uint16]:
    numbers = np.zeros(row.size_px if row.mask_rle else (0, 0), np.uint16)
    with readable_mask(row.source):
        for number, found in enumerate(row.objects, 1):
            mask, box = decode_in_box(found.rle, row.size_px)
            numbers[box.top : box.bottom, box.left : box.right][mask] = number
    return numbers
