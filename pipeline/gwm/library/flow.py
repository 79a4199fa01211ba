"""Opens the output of `gwm prepare` for programs: as a Ray dataset of decoded frames and their flow, or by frame."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from gwm.cli.unfinished import wait_for_output
from gwm.formats import flow_reader
from gwm.formats.dataset import Dataset
from gwm.formats.flow_reader import Size, check_size
from gwm.formats.flow_record import decode_flow, flow_column, flow_schema, resize_flow, stored_integers
from gwm.library.shards import BLOCK_BYTES, chosen_columns, lazy_dataset, tensor_column
from gwm_model.images import decode_image, resize_image

if TYPE_CHECKING:
    import ray.data


def open_flow_dataset(
    url: str | Path, *, compact: bool = False, allow_unfinished: bool = False
) -> flow_reader.FlowDataset:
    """Opens an output of `gwm prepare` for a `FrameReader`. `compact` saves memory if it has very many shards.

    Raises GwmError if the flow is missing, or if it is unfinished and that is not allowed.
    """
    wait_for_output(str(url), allow_unfinished=allow_unfinished)
    return flow_reader.open_flow_dataset(str(url), compact=compact)


def read_flow(
    flow: str | Path,
    *,
    size: Size | None = None,
    columns: Sequence[str] | None = None,
    allow_unfinished: bool = False,
) -> "ray.data.Dataset":
    """Returns a lazy dataset with a row for each frame of an output of `gwm prepare`.

    The columns are those of the shards, without the context frames. `image` is RGB, uint8 [H, W, 3]. `flow_p1` and the
    flow of each other gap are float32 [2, H, W], in pixels of that image, and zero where `has_flow_p1` is false.

    Args:
        flow: the output's folder or URL.
        size: the height and width to which all images and flow are resized; by default, each keeps its own.
        columns: the columns to read; by default, all.
        allow_unfinished: whether to read what exists of an output whose job was interrupted or lacks a part.

    Raises:
        GwmError: if the flow is missing or unfinished, or has no such column.
    """
    check_size(size)
    found = open_flow_dataset(flow, compact=True, allow_unfinished=allow_unfinished)
    names = chosen_columns(str(flow), columns, flow_schema(found.gaps, 0, 0, {}).names)
    reader = _FlowShards(output=found.dataset, gaps=found.gaps, columns=names, size=size)
    with found.dataset.open_shard(found.index[0].unit) as first:
        row_bytes = reader.row_bytes(size or _stored_size(first))
    return lazy_dataset("Flow", found.index, reader.read, row_bytes)


@dataclass(frozen=True, slots=True, kw_only=True)
class _FlowShards:
    """Reads and decodes some columns of an output's flow shards."""

    output: Dataset
    gaps: Sequence[int]
    columns: Sequence[str]
    size: Size | None

    def read(self, units: Sequence[str]) -> Iterator[pa.Table]:
        for unit in units:
            with self.output.open_shard(unit) as file:
                stored_size = _stored_size(file)
                stored = [name for name in self.columns if name in file.schema_arrow.names]
                at_once = max(1, BLOCK_BYTES // self.row_bytes(max(stored_size, self.size or stored_size)))
                groups = range(file.num_row_groups)  # each row is a row group
                for start in groups[::at_once]:
                    rows = file.read_row_groups(groups[start : start + at_once], stored, use_threads=False)
                    yield pa.table({name: self._column(name, rows, stored_size) for name in self.columns})

    def row_bytes(self, size: Size) -> int:
        """Returns about how much memory a decoded row of this size takes."""
        num_flows = sum(flow_column(gap) in self.columns for gap in self.gaps)
        pixel_bytes = 3 * ("image" in self.columns) + 2 * 4 * num_flows
        return size[0] * size[1] * pixel_bytes + 8 * len(self.columns)

    def _column(self, name: str, rows: pa.Table, stored_size: Size) -> pa.Array:
        """Returns a decoded column, also one that shards of the first format lack."""
        size = self.size or stored_size
        gap_by_column = {flow_column(gap): gap for gap in self.gaps}
        side_by_column = {"flow_height_px": size[0], "flow_width_px": size[1]}
        if name == "image":
            images = (decode_image(jpeg) for jpeg in rows[name].to_pylist())
            return tensor_column(np.stack([resize_image(image, *size) for image in images]))
        if name in gap_by_column:
            flows = decode_flow(stored_integers(rows, gap_by_column[name]))
            if size != stored_size:
                flows = np.stack([resize_flow(flow, *size) for flow in flows])
            return tensor_column(flows)
        if name in side_by_column:
            return pa.array([side_by_column[name]] * len(rows), pa.int32())
        return rows[name] if name in rows.column_names else pa.nulls(len(rows), pa.int32())


def _stored_size(shard: pq.ParquetFile) -> Size:
    metadata = shard.schema_arrow.metadata
    return int(metadata[b"height_px"]), int(metadata[b"width_px"])
