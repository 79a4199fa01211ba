"""Photographs with annotations in COCO's and LabelMe's files."""

import base64
import json
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import PIL.Image

from gwm.adaptation.examples.files import read_example_masks
from gwm.adaptation.examples.images import ExampleSearch, read_example
from gwm.config import DecodeLimits
from gwm.inputs.sources import find_images
from gwm.media.images import Mask
from gwm.media.pictures import encode_mask_png
from gwm_model.images import Image

LIMITS = DecodeLimits()
CORNERS = np.array([(16, 8), (72, 8), (72, 48), (16, 48)])
HASH = "0123456789abcdef" * 2


def photograph(seed: int = 0) -> Image:
    coarse = np.random.default_rng(seed).integers(0, 256, (6, 8, 3), np.uint8)
    return cv2.resize(coarse, (128, 96), interpolation=cv2.INTER_CUBIC)


def write(root: Path, files: dict[str, Any]) -> Path:
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        if isinstance(content, np.ndarray):
            PIL.Image.fromarray(content).save(root / name)
        else:
            (root / name).write_text(content if isinstance(content, str) else json.dumps(content))
    return root


def coco_file(outlines: dict[str, Any], height: int | None = 96, width: int | None = 128) -> dict[str, Any]:
    images = [
        {"id": n, "file_name": name, "height": height, "width": width} for n, name in enumerate(outlines)
    ]
    drawn = [
        {"image_id": n, "segmentation": [np.ravel(points).tolist()]}
        for n, points in enumerate(outlines.values())
        if points is not None
    ]
    return {"images": images, "annotations": drawn}


def labelme_file(*shapes: dict[str, Any], name: str = "a.jpg") -> dict[str, Any]:
    return {"shapes": shapes, "imagePath": name, "imageData": None, "imageHeight": 96, "imageWidth": 128}


def assert_examples(examples: Path, images: Path, expected: dict[str, Mask], at_least: float = 0.92) -> None:
    search = ExampleSearch(read_example_masks(str(examples), LIMITS), LIMITS)
    list(search.watch(find_images(str(images))))
    found = {each.title: read_example(each, mask, LIMITS)[1] for each, mask in search.pictures("in").items()}
    assert found.keys() == expected.keys()
    for name, true in expected.items():
        assert (found[name] & true).sum() >= at_least * (found[name] | true).sum(), name


POLYGON = {"label": "box", "points": CORNERS.tolist()}
PATCH = base64.b64encode(encode_mask_png(np.tri(40, 56, dtype=np.bool_))).decode()
