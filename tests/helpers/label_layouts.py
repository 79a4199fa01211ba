"""The same boxes in the files and folders of COCO, YOLO, Pascal VOC and LabelMe."""

import json
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import cv2

from gwm.labels.truth.datasets import read_object_truth
from gwm.labels.truth.objects import ObjectTruth
from tests.helpers.annotated_images import HASH, photograph
from tests.helpers.scored_objects import HEIGHT, WIDTH, Box

Objects = Mapping[Box, str]
CLASSES = ["pig", "Kälber"]
BOX = 10, 10, 20, 30
LABELS: dict[str, Objects] = {
    "a.png": {BOX: "pig", (50, 40, 6, 8): "Kälber"},
    "cam1/a.png": {(40, 20, 30, 20): "pig"},
    "cam2/a.png": {(60, 50, 30, 24): "pig"},
    "cam2/none.png": {},
}
IMAGES = {name: photograph(seed)[:HEIGHT, :WIDTH] for seed, name in enumerate(LABELS)}


def coco(labels: Mapping[str, Objects] = LABELS, size: tuple[int, int] = (HEIGHT, WIDTH)) -> dict[str, Any]:
    return {
        "images": [
            {"id": n, "file_name": name, "height": size[0], "width": size[1]} for n, name in enumerate(labels)
        ],
        "categories": [{"id": n, "name": name} for n, name in enumerate(CLASSES)],
        "annotations": [
            {"image_id": n, "category_id": CLASSES.index(own[box]), "bbox": box}
            for n, own in enumerate(labels.values())
            for box in own
        ],
    }


def yolo(objects: Objects, end: str = "") -> str:
    return "".join(
        f"{CLASSES.index(name)} {(x + w / 2) / WIDTH} {(y + h / 2) / HEIGHT} {w / WIDTH} {h / HEIGHT}{end}\n"
        for (x, y, w, h), name in objects.items()
    )


def voc(objects: Objects) -> str:
    boxes = "".join(
        f"<object><name>{name}</name><bndbox><xmin>{x}</xmin><ymin>{y}</ymin><xmax>{x + w}</xmax>"
        f"<ymax>{y + h}</ymax></bndbox></object>\n"
        for (x, y, w, h), name in objects.items()
    )
    return f'<?xml version="1.0" encoding="utf-8"?>\n<annotation><filename>old.jpg</filename>{boxes}</annotation>'


def labelme(objects: Objects) -> dict[str, Any]:
    shapes = [
        {"label": name, "shape_type": "rectangle", "points": [[x + w, y + h], [x, y]]}
        for (x, y, w, h), name in objects.items()
    ]
    return {"shapes": shapes, "imageHeight": HEIGHT, "imageWidth": WIDTH}


def images_in(folder: str) -> dict[str, Any]:
    return {f"{folder}/{name}": image for name, image in IMAGES.items()}


def files(pattern: str, content: Callable[[Objects], Any] = yolo) -> dict[str, Any]:
    return {pattern.format(name[:-4]): content(own) for name, own in LABELS.items()}


def renamed(pattern: str, folder: str, file: str, zoom: int = 1) -> dict[str, Any]:
    """A COCO file with copies of the images, whose names have lost their folders."""
    names = {name: pattern.format(n=n, stem=Path(name).stem) for n, name in enumerate(LABELS)}
    labels: Any = {
        names[name]: {(zoom * x, y, zoom * w, h): kind for (x, y, w, h), kind in own.items()}
        for name, own in LABELS.items()
    }
    copies = {
        f"{folder}/{names[name]}": cv2.resize(image, None, fx=zoom, fy=1) for name, image in IMAGES.items()
    }
    return copies | {f"{folder}/{file}": coco(labels, (HEIGHT, zoom * WIDTH))}


NAMES = "names: [pig, Kälber]\n"
PLAIN = images_in("images") | {"data.yaml": NAMES}
TRAIN = {"images/train/a.png": photograph(9), "labels/train/a.txt": "0 .5 .5 .1 .1"}
LAYOUTS: dict[str, dict[str, Any]] = {
    "coco": images_in("images") | {"boxes.json": json.dumps(coco(), ensure_ascii=False, indent=1)},
    "coco without images": {
        "annotations/instances_val.json": coco(),
        "annotations/instances_train.json": coco({"a.png": {}}),
    },
    "label studio": renamed("images/0a1b2c3{n}-{stem}.png", ".", "result.json"),
    "roboflow": renamed("{stem}_png.rf.{n}" + HASH + ".jpg", "valid", "_annotations.coco.json", 2)
    | {"train/_annotations.coco.json": coco()},
    "flat export": {
        "boxes.json": coco({f"{name.replace('/', '__')}.jpg": own for name, own in LABELS.items()})
    },
    "yolo": PLAIN | files("labels/{}.txt"),
    "yolo with doubled rows": PLAIN | files("labels/{}.txt", lambda own: 2 * yolo(own)),
    "yolo with visible keypoints": PLAIN | files("labels/{}.txt", lambda own: yolo(own, " .4 .4 2 0 0 0")),
    "yolo with kpt_shape": PLAIN
    | files("labels/{}.txt", lambda own: yolo(own, " .4 .4 .5 .6"))
    | {"data.yaml": f"{NAMES}kpt_shape: [2, 2]"},
    "yolo without images": files("labels/{}.txt") | {"classes.txt": "\n".join(CLASSES)},
    "yolo beside images": images_in(".") | files("{}.txt") | {"classes.txt": "\n".join(CLASSES)},
    "ultralytics": TRAIN
    | images_in("images/val")
    | files("labels/val/{}.txt")
    | {"data.yaml": f"{NAMES}train: images/train\nvalidation: C:\\sets\\pigs\\images\\val"},
    "cvat yolo": TRAIN
    | images_in("images/Validation")
    | files("labels/Validation/{}.txt")
    | {"data.yaml": f"{NAMES}Train: Train.txt\nValidation: Validation.txt"}
    | {"Validation.txt": "\n".join(images_in("data/images/Validation"))},
    "voc": images_in("JPEGImages") | files("Annotations/{}.xml", voc),
    "cvat voc": {name: text for name, text in files("Annotations/{}.xml", voc).items() if "none" not in name}
    | {"ImageSets/Main/default.txt": "\n".join(files("{}"))},
    "labelme": images_in(".") | files("{}.json", labelme),
}


def read(data: Path, *classes: str) -> ObjectTruth:
    truth = read_object_truth(str(data), classes)
    assert truth is not None
    return truth
