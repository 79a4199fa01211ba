"""Writes prompts for SAM 2 and similar models, which draw a sharp mask of an object at a given place.

A line of JSON for each object of each image or frame, with the arguments of `SAM2VideoPredictor.add_new_points_or_box`:

    {"source": "a.jpg", "frame_index": null, "height_px": 480, "width_px": 640, "object_id": 1, "area_px": 5210,
     "box": [12, 40, 90, 171], "points": [[50, 101], [31, 160], [77, 52]], "labels": [1, 1, 1]}

Points are x and y, a box is left, top, right and bottom. The right column and the bottom row belong to the box, as in
the boxes with which SAM 2 was trained. The objects of an instance head also have their `confidence`.
"""

import json
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import Any

import cv2
import numpy as np

from gwm.common.console import Progress
from gwm.config import DecodeLimits, ExportConfig
from gwm.extras.export.objects import object_columns
from gwm.extras.export.shards import WRITERS, mask_dataset, mask_of, rows_to_export
from gwm.formats.masks import MaskRow
from gwm.io import storage
from gwm.media.images import Mask
from gwm_model.postprocessing.components import (
    GRID,
    NUM_POINTS,
    inner_points,
    separate_objects,
    split_components,
)

__all__ = ["GRID", "NUM_POINTS", "write_prompts"]


def write_prompts(config: ExportConfig) -> Counter[str]:
    """One file for all masks; an image without an object has no line."""
    dataset = mask_dataset(config)
    columns = object_columns(dataset)
    counts: Counter[str] = Counter()
    with (
        storage.open_write(config.output) as file,
        Progress("export", unit="shards") as progress,
        ThreadPoolExecutor(WRITERS) as threads,
    ):
        for shard in dataset.shards():
            rows, found = rows_to_export(shard, config, columns)
            for prompts in threads.map(partial(_prompts, limits=config.decode), rows):
                file.writelines(json.dumps(prompt).encode() + b"\n" for prompt in prompts)
                found["prompts"] += len(prompts)
            counts += found
            progress.advance(**counts)
    return counts


def _prompts(row: MaskRow, limits: DecodeLimits) -> list[dict[str, Any]]:
    """The lines of an image or frame, one for each of its objects."""
    image = {name: getattr(row, name) for name in ("source", "frame_index", "height_px", "width_px")}
    confidences = zip(row.object_ids or (), row.object_confidences or (), strict=False)
    others = {number: {"confidence": confidence} for number, confidence in confidences}
    return [
        {**image, "object_id": number, **_prompt(mask), **others.get(number, {})}
        for number, mask in _objects(row, limits)
        if mask.any()
    ]


def _objects(row: MaskRow, limits: DecodeLimits) -> Iterator[tuple[int, Mask]]:
    """Number and mask of each object that `gwm segment write_objects=true` has found.

    Without that option, each component of a photograph's mask is an object. The mask of a video's
    frame is then one object, because components of two frames cannot be matched. Specks belong to none.
    """
    if row.object_ids is not None:
        for number, rle in zip(row.object_ids, row.objects_rle or (), strict=True):
            yield number, mask_of(replace(row, mask_rle=rle), limits)
        return
    mask = mask_of(row, limits)
    if row.frame_index is not None:
        yield 1, split_components(mask) > 0
        return
    yield from enumerate(separate_objects(mask), 1)


def _prompt(mask: Mask) -> dict[str, Any]:
    """The area, box and points of an object [H, W]."""
    left, top, width, height = cv2.boundingRect(mask.astype(np.uint8))
    points = inner_points(mask[top : top + height, left : left + width])
    return {
        "area_px": int(np.count_nonzero(mask)),
        "box": [left, top, left + width - 1, top + height - 1],
        "points": [[left + x, top + y] for x, y in points],
        "labels": [1] * NUM_POINTS,
    }
