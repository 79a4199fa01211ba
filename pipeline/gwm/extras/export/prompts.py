"""Writes prompts for SAM 2 and similar models, which draw a sharp mask of an object at a given place.

Each object of each image or frame is a line of JSON, with the arguments of `SAM2VideoPredictor.add_new_points_or_box`:

    {"source": "a.jpg", "frame_index": null, "height_px": 480, "width_px": 640, "object_id": 1, "area_px": 5210,
     "box": [12, 40, 90, 171], "points": [[50, 101], [31, 160], [77, 52]], "labels": [1, 1, 1]}

Points are x and y, a box is left, top, right and bottom. The right column and the bottom row belong to the box, as in
the boxes with which SAM 2 was trained. The objects of an instance head also have their `confidence`. In a video, those
that belong to no track have the `object_id` 0. Without separate objects, the components of each mask are numbered from
the largest. A model with classes adds `class` and `class_id`.
"""

import json
from collections import Counter
from collections.abc import Sequence
from typing import Any

import numpy as np

from gwm.config import ExportConfig
from gwm.extras.export.objects import converted_images, cropped_mask
from gwm.extras.export.single_file import open_single_file
from gwm.formats.masks import MaskRow
from gwm.formats.objects import ObjectRecord
from gwm_model.postprocessing.components import GRID, NUM_POINTS, inner_points

__all__ = ["GRID", "NUM_POINTS", "write_prompts"]

FOREGROUND = 1
"""SAM 2's label for a point that lies on the object."""


def write_prompts(config: ExportConfig) -> Counter[str]:
    """Writes one file with a line for each object of all images, and returns the counts for the summary."""
    counts: Counter[str] = Counter()
    with open_single_file(config.output) as file:
        for _, _, prompts in converted_images(config, _empty_names, counts, _image_prompts):
            file.writelines(json.dumps(prompt).encode() + b"\n" for prompt in prompts)
            counts["prompts"] += len(prompts)
    return +counts  # without zeros


def _empty_names(rows: Sequence[MaskRow]) -> list[str]:
    """Returns an empty file name for each row, since prompts name their image by `source` and `frame_index`."""
    return [""] * len(rows)


def _image_prompts(row: MaskRow, objects: Sequence[ObjectRecord]) -> list[dict[str, Any]]:
    """Returns a prompt for each object of an image or frame."""
    image_fields = {name: getattr(row, name) for name in ("source", "frame_index", "height_px", "width_px")}
    return [image_fields | _object_fields(record) for record in objects]


def _object_fields(record: ObjectRecord) -> dict[str, Any]:
    """Returns the fields of a prompt that describe the object, among them its box and points well inside its mask."""
    mask, origin = cropped_mask(record)
    fields: dict[str, Any] = {
        "object_id": record.id,
        "area_px": record.area_px,
        "box": record.box.as_inclusive(),
        "points": np.add(inner_points(mask), origin).tolist(),
        "labels": [FOREGROUND] * NUM_POINTS,
    }
    if record.confidence is not None:
        fields["confidence"] = record.confidence
    if record.category:
        fields["class"] = record.category.name
        fields["class_id"] = record.category.id
    return fields
