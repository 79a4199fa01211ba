"""Writes prompts for SAM 2 and similar models, which draw a sharp mask of an object at a given place.

A line of JSON for each object of each image or frame, with the arguments of `SAM2VideoPredictor.add_new_points_or_box`:

    {"source": "a.jpg", "frame_index": null, "height_px": 480, "width_px": 640, "object_id": 1, "area_px": 5210,
     "box": [12, 40, 90, 171], "points": [[50, 101], [31, 160], [77, 52]], "labels": [1, 1, 1]}

Points are x and y, a box is left, top, right and bottom. The right column and the bottom row belong to the box, as in
the boxes with which SAM 2 was trained. The objects of an instance head also have their `confidence`. In a video, those
that belong to no track have the `object_id` 0. A model with classes adds `class` and `class_id`.
"""

import json
from collections import Counter
from typing import Any

import numpy as np

from gwm.config import ExportConfig
from gwm.extras.export.objects import converted_images, cropped_mask, objects_or_components
from gwm.formats.masks import MaskRow
from gwm.formats.objects import ObjectRecord
from gwm.io import storage
from gwm_model.postprocessing.components import (
    GRID,
    NUM_POINTS,
    inner_points,
)

__all__ = ["GRID", "NUM_POINTS", "write_prompts"]


def write_prompts(config: ExportConfig) -> Counter[str]:
    """One file for all masks; an image without an object has no line."""
    counts: Counter[str] = Counter()
    with storage.open_write(config.output) as file:
        for _, _, prompts in converted_images(config, lambda rows: [""] * len(rows), counts, _prompts):
            file.writelines(json.dumps(prompt).encode() + b"\n" for prompt in prompts)
            counts["prompts"] += len(prompts)
    return +counts


def _prompts(row: MaskRow) -> list[dict[str, Any]]:
    """The lines of an image or frame, one for each of its objects.

    Where none were told apart, a frame's mask is one object, because components of two frames cannot be matched.
    """
    image = {name: getattr(row, name) for name in ("source", "frame_index", "height_px", "width_px")}
    objects = objects_or_components(row, as_one=row.frame_index is not None)
    return [image | _prompt(record) for record in objects]


def _prompt(found: ObjectRecord) -> dict[str, Any]:
    mask, origin = cropped_mask(found)
    return {
        "object_id": found.id,
        "area_px": found.area_px,
        "box": found.box.as_inclusive(),
        "points": np.add(inner_points(mask), origin).tolist(),
        "labels": [1] * NUM_POINTS,
        **({} if found.confidence is None else {"confidence": found.confidence}),
        **({"class": found.category.name, "class_id": found.category.id} if found.category else {}),
    }
