"""Classes with awkward names, and outputs whose objects have them."""

import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from gwm.formats.masks import MaskRow
from gwm_model.detector.objects import Category
from tests.helpers.written_masks import Masks, drawn, row_of

CLASSES = (Category(1, '=Käfer,+1 & <b>"赤"'), Category(2, "no"), Category(5, "../{0}: #007"))
FoundBox = tuple[tuple[int, int, int, int], Category, float]
"""An object's left, top, width and height, its class, and its confidence."""


def row_with_classes(source: str, objects: Sequence[FoundBox]) -> MaskRow:
    """Returns the row of a still image with these objects."""
    return replace(
        row_of(source, {number: drawn(box) for number, (box, _, _) in enumerate(objects, 1)}),
        object_confidences=[confidence for _, _, confidence in objects],
        object_classes=[category.name for _, category, _ in objects],
        object_class_ids=[category.id for _, category, _ in objects],
    )


def masks_with_classes(folder: Path, rows: Sequence[MaskRow], classes: Sequence[Category] = CLASSES) -> Masks:
    """Writes these rows as the output of a model with classes, and their photographs."""
    return Masks(folder, rows, model_classes=json.dumps(classes), min_confidence=0.0)
