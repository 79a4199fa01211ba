"""The schema of mask shards: one row per image or video frame, with masks as COCO RLE at the source's size."""

from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from gwm.common.errors import UnitError, as_gwm_error
from gwm.formats.dataset import Dataset, own_column
from gwm.formats.objects import (
    BOX_TYPE,
    LATER_OBJECT_COLUMNS,
    OBJECT_SCHEMA,
    ObjectFields,
    ObjectList,
    columns_in,
    field_name,
    object_schema,
    stored_box,
    with_box_column,
)
from gwm.formats.record import MASK_METHOD
from gwm.formats.rle import encode_edges, encode_mask, tight_box
from gwm.inputs.columns import KEY, column_of
from gwm.inputs.kinds import Source, member_at
from gwm_model.postprocessing.mask_runs import MaskRuns

if TYPE_CHECKING:  # it imports torch
    from gwm_model.inference.postprocess import Prediction

MASK_SCHEMA_VERSION = 2
NUM_ERRORS = b"num_errors"
"""The schema metadata key for the number of a shard's rows that have no mask."""
LATER_COLUMNS = ("object_score", *LATER_OBJECT_COLUMNS)
"""In outputs without these columns, a user's column may have their names."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MaskRow(ObjectFields):
    """The result for one image or frame. If it has an `error`, only `source` and `frame_index` are set besides.

    It inherits its size and its separate `objects`.
    """

    source: str
    """Image or video, relative to the input root; stable across runs."""
    frame_index: int | None = None
    """The frame's 0-based index in presentation order; None for a still image."""
    mask_rle: bytes | None = None
    """The object: COCO compressed run lengths of height_px x width_px pixels."""
    area_fraction: float | None = None
    """Share of the pixels that belong to the object."""
    quality: float | None = None
    """The mask's confidence (sharpness) from 0 to 1; 0 if it is empty, and None in shards of schema version 1."""
    object_score: float | None = None
    """How strongly the image resembles the trained objects, 0 to 1; None if the model or output has no scores."""
    segments_rle: list[bytes] | None = None
    """Optional RLE masks of the K regions, with each pixel assigned to its most probable region."""
    alpha_png: bytes | None = None
    """An optional alpha matte with soft edges, as a greyscale PNG of at most 854 px per side."""
    error: str | None = None
    """Why this image has no mask."""
    key: str | None = None
    """The input's key in its archive or list, or else `source`; None in outputs created without this column."""
    archive: str | None = None
    """The tar, zip or Parquet file that contains the input, named in the same way as `source`."""
    position: int | None = None
    """The input's position in its archive, as in `Member.position`."""


ROW_FIELDS = tuple(MaskRow.__dataclass_fields__)


def mask_schema(
    *,
    source: str,
    segments: bool,
    objects: bool = False,
    alpha: bool = False,
    scores: bool = False,
    confidences: bool = False,
    classes: bool = False,
    appearances: bool = False,
) -> pa.Schema:
    """Returns the Arrow schema of a Parquet file of masks, with the input's name (`source`) in its metadata."""
    fields = [
        pa.field("source", pa.string(), nullable=False),
        pa.field("frame_index", pa.int32()),
        pa.field("height_px", pa.int32()),
        pa.field("width_px", pa.int32()),
        pa.field("mask_rle", pa.binary()),
        pa.field("area_fraction", pa.float64()),
        pa.field("quality", pa.float64()),
    ]
    if scores:
        fields.append(pa.field("object_score", pa.float64()))
    if segments:
        fields.append(pa.field("segments_rle", pa.list_(pa.binary())))
    fields += object_schema(
        objects=objects, confidences=confidences, classes=classes, appearances=appearances
    )
    if alpha:
        fields.append(pa.field("alpha_png", pa.binary()))
    fields.append(pa.field("error", pa.string()))
    versions = {b"schema_version": MASK_SCHEMA_VERSION, b"method": MASK_METHOD}
    metadata = {b"source": source.encode()} | {key: str(each).encode() for key, each in versions.items()}
    return pa.schema(fields, metadata=metadata)


def mask_table(rows: Sequence[MaskRow], *, source: str, segments: bool, **columns: bool) -> pa.Table:
    """Converts per-image mask results to an Arrow table, in the order given; `columns` is as in `mask_schema`."""
    schema = mask_schema(source=source, segments=segments, **columns)
    num_errors = sum(row.error is not None for row in rows)
    schema = schema.with_metadata({**schema.metadata, NUM_ERRORS: str(num_errors).encode()})
    values = {name: [getattr(row, name) for row in rows] for name in schema.names}
    return pa.table(values, schema=schema)


def with_input_columns(
    table: pa.Table, inputs: Sequence[Source], archive: str | None, output: Dataset
) -> pa.Table:
    """Adds each row's input key, archive position and `keep_columns` to a mask table, for joins with user data."""
    members = (member_at(source.url) if archive else None for source in inputs)
    columns = {
        KEY: pa.array([source.name if source.key is None else source.key for source in inputs], pa.string()),
        "archive": pa.array([archive] * len(inputs), pa.string()),
        "position": pa.array([member and member.position for member in members], pa.int64()),
    }
    rows = [dict(source.columns) for source in inputs]
    for name, type_name in output.record.kept_types:
        if name != KEY:
            is_taken = name in ROW_FIELDS and (name not in LATER_COLUMNS or name in table.schema.names)
            own_name = f"input_{name}" if is_taken else name
            columns[own_name] = column_of((row.get(name) for row in rows), type_name)
    for name, column in columns.items():
        table = table.append_column(name, column)
    return table


def with_times_and_boxes(
    table: pa.Table, pts_s: Sequence[float], output: Dataset, masks: Sequence[MaskRow] = ()
) -> pa.Table:
    """Adds columns with the frames' timestamps, if any, and the boxes of masks and of the objects in `masks`."""
    times = pa.array(pts_s, pa.float64()) if pts_s else pa.nulls(len(table), pa.float64())
    rows = masks or mask_rows(table)
    boxes = [stored_box(tight_box(row.mask_rle, row.size_px)) if row.mask_rle else None for row in rows]
    table = table.append_column(own_column(output, "pts_s"), times)
    table = table.append_column(own_column(output, "box"), pa.array(boxes, BOX_TYPE))
    return with_box_column(table, rows, output)


def mask_rows(table: pa.Table) -> list[MaskRow]:
    """Converts the Arrow table of a mask shard to one `MaskRow` per image or frame."""
    columns = [name for name in table.schema.names if name in ROW_FIELDS and name not in OBJECT_SCHEMA.names]
    columns += columns_in(table)
    renamed = table.select(columns).rename_columns([field_name(column) for column in columns])
    return [MaskRow(**row) for row in renamed.to_pylist()]


def mask_columns(prediction: "Prediction") -> dict[str, Any]:
    """Returns a predicted mask's column values: height, width, RLE, area fraction, `quality` and `object_score`."""
    mask = prediction.mask
    return {
        "height_px": mask.shape[0],
        "width_px": mask.shape[1],
        "mask_rle": encode_mask(mask),
        "area_fraction": np.count_nonzero(mask) / mask.size,
        "quality": prediction.quality,
        "object_score": prediction.object_score,
    }


def run_columns(runs: MaskRuns, object_score: float | None = None) -> dict[str, Any]:
    """Does what `mask_columns` does, for a mask that was never drawn."""
    height_px, width_px = runs.size_px
    return {
        "height_px": height_px,
        "width_px": width_px,
        "mask_rle": encode_edges(runs.edges, height_px, width_px),
        "area_fraction": runs.area_fraction,
        "quality": runs.quality,
        "object_score": object_score,
    }


def instance_columns(prediction: "Prediction", appearances: Sequence[bytes] = ()) -> dict[str, Any]:
    """Returns the object columns of an image: the instance head's objects, or else the mask's components."""
    return ObjectList.of(prediction, appearances).columns()


def readable_mask(owner: str) -> AbstractContextManager[None]:
    """Returns a context that turns errors from reading a damaged mask into a GwmError that names `owner`."""
    kinds = UnitError, ArithmeticError, TypeError, ValueError
    return as_gwm_error(kinds, f"{owner} has a mask that cannot be read")


def frame_path(row: MaskRow) -> str:
    """Returns an image's own path, or `VIDEO/00042.jpg` for a video frame."""
    return row.source if row.frame_index is None else f"{row.source}/{row.frame_index:05d}.jpg"
