"""The instance head's objects in a shard of video frames, before and after they are tracked.

Objects that get no track leave the columns for the shard's metadata, so that other `tracks.*` options find them again.
"""

import json
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from gwm.extras.render.mask_runs import MaskRuns
from gwm.formats.dataset import Dataset
from gwm.formats.masks import own_column, with_columns
from gwm_model.extras.tracks.detection import DETECTION, looks_of

UNTRACKED = b"untracked_objects"
LOOK_PIXELS = 1024
"""So many of an object's pixels give its colours."""


class HeadObject(NamedTuple):
    """One object of a frame, as the columns of a shard hold it."""

    confidence: float
    rle: str
    box: list[int]


def head_objects(table: pa.Table, output: Dataset) -> dict[int, list[HeadObject]]:
    """Returns all objects of each readable frame, the most confident first, however the shard was tracked."""
    untracked, frames = json.loads(table.schema.metadata.get(UNTRACKED, "{}")), {}
    for frame, confidences, rles, boxes in map(
        dict.values, table.select(["frame_index", *_columns(output)]).to_pylist()
    ):
        if rles is not None:
            own = [
                *zip(confidences, map(bytes.decode, rles), boxes, strict=True),
                *untracked.get(str(frame), ()),
            ]
            frames[frame] = sorted(map(HeadObject._make, own), reverse=True)
    return frames


def described(objects: Sequence[HeadObject], pixels: np.ndarray, size_px: tuple[int, int]) -> np.ndarray:
    """Returns a DETECTION for each object of a frame of this size, which `pixels` may show smaller."""
    points, areas = zip(
        *(MaskRuns(each.rle.encode(), *size_px).sample(LOOK_PIXELS) for each in objects), strict=True
    )
    found, boxes = np.zeros(len(objects), DETECTION), np.add([each.box for each in objects], [0, 0, 1, 1])
    found["box"], found["area"], found["component"] = boxes, areas, range(len(objects))
    found["score"] = [each.confidence for each in objects]
    found["at_border"] = np.c_[boxes[:, :2], size_px[::-1] - boxes[:, 2:]].min(1) <= 1
    (x, y), owners = np.hstack(points), found["component"].repeat([each.shape[1] for each in points])
    colours = pixels[y * len(pixels) // size_px[0], x * pixels.shape[1] // size_px[1]]
    found["look"] = looks_of(colours, y, owners, boxes)
    return found


def with_track_ids(table: pa.Table, numbers: Iterator[list[int]], output: Dataset) -> pa.Table:
    """Numbers a shard's objects. `numbers` yields those of each frame's `head_objects`, with 0 for no track."""
    tracked, untracked = {}, dict[int, list[HeadObject]]()
    for frame, objects in head_objects(table, output).items():
        pairs = sorted(zip(next(numbers), objects, strict=True))
        tracked[frame] = [(number, *each) for number, each in pairs if number]
        untracked[frame] = [each for number, each in pairs if not number]
    rows = [*map(tracked.get, table["frame_index"].to_pylist())]
    names = enumerate(["object_ids", *_columns(output)])
    table = with_columns(
        table, {name: [row and [each[at] for each in row] for row in rows] for at, name in names}
    )
    return table.replace_schema_metadata({**table.schema.metadata, UNTRACKED: json.dumps(untracked)})


def _columns(output: Dataset) -> list[str]:
    return ["object_confidences", "objects_rle", own_column(output, "object_boxes")]
