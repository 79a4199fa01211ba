"""Turns videos with true tracks into sets like those of the fields: a video, some of its frames, and their boxes."""

import json
import os
import shutil
from pathlib import Path
from typing import Any

import cv2
import numpy as np
from common import DATA, frames_of

CROSSING = Path(os.environ.get("GWM_CROSSING", "crossing")) / "crossing.mp4"
"""Ten seconds of UA-DETRAC's MVI_40852, which are too large for the test data."""
TRACKED = {
    "crossing": CROSSING,
    "pets09-s2l1": DATA / "tracks/tune/pets09-s2l1.mp4",
    "flies-three": DATA / "tracks/tune/flies-three.mp4",
}
SCORED_STRIDE = 25


def ignored_rectangles(video: Path) -> np.ndarray:
    """Returns x, y, width and height of the places in which a video has no truth."""
    file = video.with_name(f"{video.stem}-ignored.csv")
    return np.loadtxt(file, delimiter=",", skiprows=1, ndmin=2) if file.exists() else np.zeros((0, 4))


def outside(rows: np.ndarray, rectangles: np.ndarray) -> np.ndarray:
    """Returns those rows of a MOTChallenge file whose centres lie in none of the rectangles."""
    centres = rows[:, None, 2:4] + rows[:, None, 4:6] / 2
    is_inside = (centres >= rectangles[:, :2]) & (centres <= rectangles[:, :2] + rectangles[:, 2:])
    return np.asarray(rows[~is_inside.all(2).any(1)])


def as_set(name: str, folder: Path) -> Path:
    """Writes `videos`, `images` and `boxes.json` of one video into a folder, unless they are there."""
    video = TRACKED[name]
    if (folder / "boxes.json").exists():
        return folder
    for part in ("videos", "images"):
        (folder / part).mkdir(parents=True, exist_ok=True)
    shutil.copyfile(video, folder / "videos" / video.name)
    rectangles = ignored_rectangles(video)
    rows = outside(np.loadtxt(video.with_suffix(".txt"), delimiter=","), rectangles)
    images = []
    boxes: list[dict[str, Any]] = []
    for index, frame in enumerate(frames_of(video)):
        if index % SCORED_STRIDE:
            continue
        file_name = f"{index:05d}.png"
        cv2.imwrite(str(folder / "images" / file_name), frame[..., ::-1])
        height, width = frame.shape[:2]
        images.append({"id": index, "file_name": file_name, "height": height, "width": width})
        true = rows[rows[:, 0] == index + 1, 2:6] - (1, 1, 0, 0)
        boxes += [{"image_id": index, "bbox": box, "iscrowd": 0} for box in true.tolist()]
        boxes += [{"image_id": index, "bbox": box, "iscrowd": 1} for box in rectangles.tolist()]
    annotations = [
        box | {"id": number, "category_id": 1, "area": box["bbox"][2] * box["bbox"][3]}
        for number, box in enumerate(boxes, 1)
    ]
    coco = {"images": images, "annotations": annotations, "categories": [{"id": 1, "name": "object"}]}
    (folder / "boxes.json").write_text(json.dumps(coco))
    return folder
