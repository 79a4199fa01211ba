"""Images of shapes with their boxes, and runs of `gwm distill` on them."""

from pathlib import Path
from typing import Any

import cv2

from gwm.cli.main import main
from gwm.io import storage
from tests.helpers.discs import Discs, discs_and_squares

CATEGORIES = {4: "disc", 9: "square"}


def shapes(seed: int) -> Discs:
    return discs_and_squares(seed, side_px=144, radius_px=14, num_discs=3 + seed % 4)


def write_shapes(folder: Path, seeds: range) -> dict[str, Any]:
    """Writes images, and returns their boxes in COCO's format."""
    folder.mkdir(exist_ok=True)
    categories = [{"id": number, "name": name} for number, name in CATEGORIES.items()]
    coco: dict[str, list[Any]] = {"images": [], "annotations": [], "categories": categories}
    for seed in seeds:
        image, *by_class = shapes(seed)
        name = f"{chr(ord('a') + seed)}.png"
        cv2.imwrite(str(folder / name), image[..., ::-1])
        coco["images"].append({"id": seed, "file_name": name})
        for number, boxes in zip(CATEGORIES, by_class, strict=True):
            for left, top, right, bottom in boxes.tolist():
                bbox = [left, top, right - left, bottom - top]
                coco["annotations"].append({"image_id": seed, "category_id": number, "bbox": bbox})
    return coco


def run(*words: object) -> int:
    return main([*map(str, words)])


def summary_of(output: Path | str) -> dict[str, Any]:
    return storage.read_json(f"{output}/summary.json")
