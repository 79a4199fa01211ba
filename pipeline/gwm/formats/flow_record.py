"""The schema of flow shards, and how flow is encoded in them.

infra/guides/results.md explains the columns, and `flow_schema` has their types. `image` is a JPEG of quality 95 in
4:4:4, flow runs row by row, and the source's size is its upright one.

Flow is stored as lists, because a tensor type includes its shape and readers cannot combine shards of different types.
A binary column would be read four times as fast, but only lists are numbers to every reader. Training reads each frame
once and then keeps it.
Every row is a row group, so that one frame can be read alone.
`shot` is the `frame_index` of the first frame that the clip saw of this shot. A clip with a negative gap also sees
frames before its own: then `shot` equals `frame_index` exactly where a shot begins.
To number shots across shards, count the earlier rows whose `has_flow_p1` is false. Such a row's flow is zero.
Single frames of a budget also have frames without flow: `nearby` has those around the row's own, and `background`, in
a shard's first row, those of the whole video.
Gaps count kept frames (decode.stride, decode.fps). Schema metadata: schema_version, kind, source, gaps,
video_digest, flow_scale, estimator, iterations, precision, weights_sha256, height_px, width_px; precomputed flow has
estimator=files and lacks the next three keys. Shards of version 1 hold Arrow's `fixed_shape_tensor` in the place of
lists, and no flow_height_px, flow_width_px and shot.
"""

import json
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import cv2
import numpy as np
import numpy.typing as npt
import pyarrow as pa

FLOW_SCHEMA_VERSION = 2
FLOW_SCALE = 64
"""Flow in pixels is multiplied by this factor and stored as int16."""
MAX_FLOW_PX = 511.0
"""Flow components are clipped to plus or minus this many pixels."""
FLOW_TYPE = pa.list_(pa.field("element", pa.int16(), nullable=False))
NEARBY, BACKGROUND = "nearby", "background"
CONTEXT_TYPE = pa.list_(pa.struct({"frame_index": pa.int32(), "image": pa.binary()}))


class ContextFrame(NamedTuple):
    """A frame without flow, as a JPEG at the stored size."""

    frame_index: int
    image: bytes


def flow_column(gap: int) -> str:
    """Return the name of the column with the flow to the frame `gap` later: flow_p1, flow_m2."""
    return f"flow_{'p' if gap > 0 else 'm'}{abs(gap)}"


def has_flow_column(gap: int) -> str:
    """Return the name of the column that says whether the frame `gap` later exists."""
    return f"has_{flow_column(gap)}"


def encode_flow(flow_px: npt.NDArray[np.float32]) -> npt.NDArray[np.int16]:
    """Return the stored integers of finite flow in pixels: rounded to 1/64 px, saturated at 511 px."""
    return np.rint(np.clip(flow_px, -MAX_FLOW_PX, MAX_FLOW_PX) * FLOW_SCALE).astype(np.int16)


def decode_flow(stored: npt.NDArray[np.int16]) -> npt.NDArray[np.float32]:
    """Return flow in pixels of the stored size; inverse of encode_flow within 1/128 px."""
    return stored.astype(np.float32) / np.float32(FLOW_SCALE)


def resize_flow(flow_px: npt.NDArray[np.float32], height_px: int, width_px: int) -> npt.NDArray[np.float32]:
    """Resizes one flow field [2, H, W], scaling its vectors to pixels of the new size."""
    height, width = flow_px.shape[1:]
    if (height, width) == (height_px, width_px):
        return flow_px
    method = resizing_method((height, width), (height_px, width_px))
    scale = (width_px / width, height_px / height)
    resized = [
        cv2.resize(component, (width_px, height_px), interpolation=method) * np.float32(factor)
        for component, factor in zip(flow_px, scale, strict=True)
    ]
    return np.stack(resized)


def resizing_method(source_px: tuple[int, int], size_px: tuple[int, int]) -> int:
    """Returns OpenCV's interpolation for flow: by area if it shrinks, and else linear."""
    shrinks = size_px[0] <= source_px[0] and size_px[1] <= source_px[1]
    return cv2.INTER_AREA if shrinks else cv2.INTER_LINEAR


def stored_integers(rows: pa.Table, gap: int) -> npt.NDArray[np.int16]:
    """Return the int16 flow [N, 2, H, W] to the frame `gap` later, from rows of one shard of any schema version."""
    column = rows[flow_column(gap)].combine_chunks()
    values = getattr(column, "storage", column).flatten()  # a tensor of version 1 is a list with a shape
    size = (int(rows.schema.metadata[side]) for side in (b"height_px", b"width_px"))
    stored: npt.NDArray[np.int16] = values.to_numpy().reshape(-1, 2, *size)
    return stored


def flow_schema(
    gaps: Sequence[int], height_px: int, width_px: int, metadata: Mapping[str, str | int | Sequence[int]]
) -> pa.Schema:
    """Return the Arrow schema of a flow shard. Nothing is nullable: absent flow is zeros and a false flag."""
    columns: list[tuple[str, pa.DataType]] = [
        ("video", pa.string()),
        ("frame_index", pa.int32()),
        ("pts_s", pa.float64()),
        ("shot", pa.int32()),
        ("image", pa.binary()),
        *((flow_column(gap), FLOW_TYPE) for gap in gaps),
        *((has_flow_column(gap), pa.bool_()) for gap in gaps),
        ("flow_height_px", pa.int32()),
        ("flow_width_px", pa.int32()),
        ("source_height_px", pa.int32()),
        ("source_width_px", pa.int32()),
    ]
    described = {
        "kind": "flow",
        "schema_version": FLOW_SCHEMA_VERSION,
        "gaps": list(gaps),
        "flow_scale": FLOW_SCALE,
        "height_px": height_px,
        "width_px": width_px,
        **metadata,
    }
    text = {key: value if isinstance(value, str) else json.dumps(value) for key, value in described.items()}
    return pa.schema([pa.field(name, kind, nullable=False) for name, kind in columns], metadata=text)


def flow_array(flow: npt.NDArray[np.int16]) -> pa.ListArray:
    """Return stored flow [N, 2, H, W] as an Arrow column."""
    starts = np.arange(len(flow) + 1) * flow[0].size
    return pa.ListArray.from_arrays(pa.array(starts, pa.int32()), np.ravel(flow), type=FLOW_TYPE)


def flow_parquet_options(gaps: Sequence[int]) -> dict[str, Any]:
    """Return the Parquet options of a flow shard: differences of neighbours, then zstd; row groups of one row.

    BYTE_STREAM_SPLIT is a little smaller, but DuckDB before 2.0 and Spark before 4.3 cannot read integers in it.
    """
    return {
        "compression": "zstd",
        "compression_level": 2,  # level 5 saves 5 % of the bytes, and takes nearly twice as long
        "write_batch_size": 2**16,
        "row_group_size": 1,
        "use_dictionary": ["video"],
        "column_encoding": {f"{flow_column(gap)}.list.element": "DELTA_BINARY_PACKED" for gap in gaps},
        "write_statistics": ["video", "frame_index", "pts_s"],
    }
