"""Mask rows with objects of known boxes, and their scores by `gwm evaluate`."""

from pathlib import Path
from typing import Any

import numpy as np

from gwm.config import EvaluateConfig, ReportConfig
from gwm.extras.evaluate.evaluate import evaluate
from gwm.formats.masks import MaskRow
from gwm.formats.rle import encode_mask

Box = tuple[int, int, int, int]
SIZE = HEIGHT, WIDTH = 80, 100


def drawn(*boxes: Box) -> np.ndarray:
    mask = np.zeros(SIZE, bool)
    for x, y, width, height in boxes:
        mask[y : y + height, x : x + width] = True
    return mask


def row_of(source: str, objects: dict[Box, float]) -> MaskRow:
    """Only the first image has a foreground mask."""
    mask = drawn(*objects) if source == "a.png" else drawn()
    return MaskRow(
        source=source,
        height_px=HEIGHT,
        width_px=WIDTH,
        mask_rle=encode_mask(mask),
        area_fraction=float(mask.mean()),
        quality=0.25 if mask.any() else 0.0,
        object_ids=[*range(1, len(objects) + 1)],
        objects_rle=[encode_mask(drawn(box)) for box in objects],
        object_confidences=[*objects.values()],
    )


def corners(box: Box) -> list[int]:
    x, y, width, height = box
    return [x, y, x + width, y, x + width, y + height, x, y + height]


def scored(masks: str, data: Path, num_samples: int = 0, **options: Any) -> dict[str, Any]:
    report = ReportConfig(num_samples=num_samples)
    return evaluate(
        EvaluateConfig(masks=masks, data=str(data), output=f"{masks}-scores", report=report, **options)
    )
