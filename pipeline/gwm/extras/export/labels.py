"""Writes objects for tools that train on labels or edit them: Ultralytics YOLO, Label Studio and CVAT.

| format       | files                                     | an object                         |
|--------------|-------------------------------------------|-----------------------------------|
| yolo         | images/KEY.jpg, labels/KEY.txt, data.yaml | a line: its class and its outline |
| yolo_boxes   | the same                                  | a line: its class and its box     |
| label_studio | JSON with a task for each image           | a polygon                         |
| cvat         | XML of "CVAT for images 1.1"              | a mask, or a polygon              |

Label Studio and CVAT also get each object's confidence, if it has one.
"""

import hashlib
import json
import posixpath
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from tempfile import TemporaryFile
from typing import Any, NamedTuple
from urllib.parse import quote
from xml.sax.saxutils import escape, quoteattr

import numpy as np
import yaml

from gwm.common.console import split_mark, without_secrets
from gwm.common.errors import GwmError
from gwm.config import ExportConfig
from gwm.extras.export.objects import (
    converted_images,
    cropped_mask,
    file_names,
    find_objects,
    joined,
    object_columns,
    object_outlines,
)
from gwm.extras.export.shards import (
    class_name,
    each_image,
    export_classes,
    inputs_of,
    mask_dataset,
    stem_of,
    why_left_out,
)
from gwm.extras.export.written import ExportFolder
from gwm.formats.input_index import Ledger
from gwm.formats.masks import Inputs, MaskRow, readable_mask
from gwm.formats.names import DIGEST_MARK, MAX_NAME_BYTES, file_url, safe_key
from gwm.formats.objects import ObjectRecord
from gwm.inputs.sandbox import sandboxed
from gwm.inputs.search import input_root
from gwm.inputs.web import public_url
from gwm.io import storage
from gwm_model.detector.objects import Category

DATA_YAML = b"""\
# Images to validate with: name a folder of others in `val`.
train: images
val: images
names:
  0: object
"""
MAX_YOLO_INDEX = 999
"""YOLO needs a class for every index up to the highest, so classes with higher numbers are numbered anew."""
CVAT_BEGIN = """\
<?xml version="1.0" encoding="utf-8"?>
<annotations>
<version>1.1</version>
<meta><task><labels>{}</labels></task></meta>
"""
CVAT_LABEL = "<label><name>{}</name><attributes>{}</attributes></label>"
CVAT_CONFIDENCE = (
    "<attribute><name>confidence</name><mutable>False</mutable><input_type>number</input_type>"
    "<default_value>1</default_value><values>0\n1\n0.0001</values></attribute>"
)
"""Declares the label's attribute; `values` are its minimum, maximum and step."""
NOT_IN_XML = re.compile(r"[^\t\n\r\x20-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")


def write_yolo(config: ExportConfig) -> Counter[str]:
    """Folders for training Ultralytics' segmenters or detectors; an image without an object has an empty label."""
    dataset = mask_dataset(config)
    folder, known = ExportFolder(config.output), Ledger(rows=dataset.rows())
    is_beside_inputs = input_root(str(config.images)) == storage.absolute(
        storage.join(config.output, "images")
    )
    indices = _yolo_indices(export_classes(config, only_id=0))

    def write(row: MaskRow, name: str, jpeg: bytes) -> None:
        with readable_mask(row.source):
            lines = sandboxed(config.decode, _yolo_lines, row, indices, polygons=config.format == "yolo")
        key = _nested(_yolo_key(row, name)) if is_beside_inputs else _flat(_yolo_key(row, name), known)
        folder.write(f"images/{key}.jpg", jpeg)
        folder.write(f"labels/{key}.txt", lines.encode())

    counts = each_image(config, write, object_columns(dataset))
    names = {index: f"unused-{index}" for index in range(max(indices.values()))}
    names |= {index: name for name, index in indices.items()}
    classes = yaml.safe_dump({"names": names})
    folder.write("data.yaml", DATA_YAML.partition(b"names:")[0] + classes.encode())
    return folder.finish(counts)


def _yolo_indices(classes: Sequence[Category]) -> dict[str, int]:
    """Returns the index of each class by its name: its number, or its position if any number is too high."""
    if any(category.id > MAX_YOLO_INDEX for category in classes):
        return {category.name: position for position, category in enumerate(classes)}
    return {category.name: category.id for category in classes}


def _yolo_key(row: MaskRow, name: str) -> str:
    """An image's path, made safe for file systems, without the suffix."""
    if row.frame_index is None:
        return file_url(row.source, "", ".png").removesuffix(".png").strip("/")
    return f"{safe_key(row.source)}/{stem_of(name)}"


def _nested(key: str) -> str:
    """Renames a path's folders that are called `images`, since Ultralytics puts `labels` in place of the last one."""
    return re.sub(r"(?<![^/])(images_*)/", r"\1_/", key)


def _flat(key: str, inputs: Ledger) -> str:
    """Joins a path's parts by `__`, since supervision and RF-DETR list only one folder.

    A name that is too long, or that another image could have, begins with a hash of the path.
    """
    flat = key.removeprefix(f"{DIGEST_MARK}files/").replace("/", "__")
    may_clash = re.search(r"__|_/|/_", key) or inputs.knows(flat) or inputs.knows(f"{flat}.jpg")
    if flat == key or (not may_clash and len(flat.encode()) <= MAX_NAME_BYTES):
        return flat
    prefix = f"{hashlib.sha256(key.encode()).hexdigest()[:8]}-"
    return prefix + flat.encode()[len(prefix) - MAX_NAME_BYTES :].decode(errors="ignore")


def _yolo_lines(row: MaskRow, indices: Mapping[str, int], *, polygons: bool) -> str:
    """The label file of an image."""
    lines = []
    for found in find_objects(row):
        index = indices[found.category.name] if found.category else 0
        lines.append(f"{index} {_shares(row, found, polygons=polygons)}\n")
    return "".join(lines)


def _shares(row: MaskRow, found: ObjectRecord, *, polygons: bool) -> str:
    """An object's outline, or else its box's centre and size, as shares of the image's width and height."""
    if polygons:
        pairs = joined(object_outlines(found))
    else:
        left, top, width, height = found.box.as_xywh()
        pairs = [(left + width / 2, top + height / 2), (width, height)]
    size = row.width_px or 1, row.height_px or 1
    return " ".join(f"{value / side:.6g}" for pair in pairs for value, side in zip(pair, size, strict=True))


def write_label_studio(config: ExportConfig) -> Counter[str]:
    """A JSON list of tasks, whose objects Label Studio shows as predictions.

    Images on a disk are named as Label Studio serves them, from the folder in which that of the images lies.
    """
    counts: Counter[str] = Counter()
    inputs, label = inputs_of(config), class_name(config)
    addresses_of = partial(_addresses, inputs, posixpath.dirname(input_root(str(config.images))))
    with storage.open_write(config.output) as file:
        file.write(b"[")
        found = converted_images(config, addresses_of, counts, partial(_polygons, label=label))
        for number, (row, address, polygons) in enumerate(found):
            prediction = {"model_version": "gwm", "score": row.quality, "result": polygons}
            task = {"data": {"image": address}, "predictions": [prediction]}
            file.write((b",\n" if number else b"\n") + json.dumps(task).encode())
        file.write(b"\n]\n")
    return counts


def _addresses(inputs: Inputs, folder: str, rows: Sequence[MaskRow]) -> list[str]:
    """Where Label Studio finds the rows' images."""
    images = inputs.frame_list(rows)
    if images.kind == "video":
        raise GwmError(
            f"format=label_studio has images only, and {rows[0].source} is a video: write its frames with "
            "format=images, and give them to gwm segment."
        )
    if rows[0].archive is not None:
        raise GwmError(
            f"format=label_studio needs images that are files of their own, and {rows[0].archive} is an archive: "
            "format=yolo writes them out, with their labels."
        )
    return [
        f"/data/local-files/?d={quote(storage.path_from(url, folder), errors='surrogateescape')}"
        if storage.is_local(url)
        else without_secrets(url)
        if public_url(url) != url
        else url
        for _, url in map(split_mark, images.urls)
    ]


def _polygons(row: MaskRow, *, label: str) -> list[dict[str, Any]]:
    """The regions of an image's objects."""
    return [_polygon(row, found, str(position), label) for position, found in enumerate(find_objects(row), 1)]


def _polygon(row: MaskRow, found: ObjectRecord, name: str, label: str) -> dict[str, Any]:
    """A region of Label Studio, whose corners are percentages of the image's width and height."""
    width, height = row.width_px or 1, row.height_px or 1
    outline = joined(object_outlines(found))
    points = [[round(100 * x / width, 4), round(100 * y / height, 4)] for x, y in outline]
    return {
        "id": name,
        "type": "polygonlabels",
        "from_name": "label",
        "to_name": "image",
        "original_width": width,
        "original_height": height,
        "image_rotation": 0,
        "value": {"points": points, "closed": True, "polygonlabels": [_label_of(found, label)]},
        **({} if found.confidence is None else {"score": found.confidence}),
    }


def _label_of(found: ObjectRecord, only_class: str) -> str:
    return found.category.name if found.category else only_class


class _CvatImage(NamedTuple):
    """An image of a CVAT export, whose shapes wait in a temporary file."""

    name: str
    frame_index: int | None
    """Its number if the export has a single video."""
    width_px: int | None
    height_px: int | None
    offset: int
    num_bytes: int


def write_cvat(config: ExportConfig) -> Counter[str]:
    """An XML file of "CVAT for images 1.1", whose images are named as in COCO's.

    If CVAT finds no image of a name, it takes the id as the image's position in the task. So ids follow the sorted
    names, as CVAT's positions do, and the frames of a single video have their numbers.
    """
    counts: Counter[str] = Counter()
    label, has_confidences = class_name(config), False
    sources = {e.source for e in mask_dataset(config).table() if not why_left_out(config, e.unit, e.source)}
    convert = partial(_cvat_shapes, label=label, polygons=config.polygons)
    images = []
    with storage.open_write(config.output) as file, TemporaryFile() as waiting:
        for row, name, shapes in converted_images(config, file_names(config), counts, convert):
            frame_index = row.frame_index if sources == {row.source} else None
            offset = waiting.tell()
            num_bytes = waiting.write(shapes.encode())
            images.append(_CvatImage(name, frame_index, row.width_px, row.height_px, offset, num_bytes))
            has_confidences |= row.has_confidences
        file.write(_cvat_header(export_classes(config), has_confidences=has_confidences).encode())
        for position, image in enumerate(sorted(images, key=lambda image: image.name)):
            image_id = position if image.frame_index is None else image.frame_index
            attributes = _attributes(
                id=image_id, name=image.name, width=image.width_px, height=image.height_px
            )
            waiting.seek(image.offset)
            file.write(f"<image {attributes}>\n".encode() + waiting.read(image.num_bytes) + b"</image>\n")
        file.write(b"</annotations>\n")
    return counts


def _cvat_header(classes: Sequence[Category], *, has_confidences: bool) -> str:
    attributes = CVAT_CONFIDENCE if has_confidences else ""
    names = (escape(NOT_IN_XML.sub("?", category.name)) for category in classes)
    return CVAT_BEGIN.format("".join(CVAT_LABEL.format(name, attributes) for name in names))


def _cvat_shapes(row: MaskRow, *, label: str, polygons: bool) -> str:
    """The XML elements of an image's objects."""
    tag, shapes = "polygon" if polygons else "mask", []
    for found in find_objects(row):
        place: dict[str, object]
        if polygons:
            place = {"points": ";".join(f"{x:.2f},{y:.2f}" for x, y in joined(object_outlines(found)))}
        else:
            place = _cvat_mask(found)
        shape = _attributes(label=_label_of(found, label), source="auto", occluded=0, **place, z_order=0)
        inner = (
            ""
            if found.confidence is None
            else f'<attribute name="confidence">{found.confidence:.4f}</attribute>'
        )
        shapes.append(f"<{tag} {shape}>{inner}</{tag}>\n")
    return "".join(shapes)


def _cvat_mask(found: ObjectRecord) -> dict[str, object]:
    """A mask's box, and its lengths of runs there, row after row; the first is of background, and may be 0."""
    mask, (left, top) = cropped_mask(found)
    ends = np.flatnonzero(np.diff(mask.ravel(), prepend=False, append=not mask[-1, -1]))
    runs = ", ".join(map(str, np.diff(ends, prepend=0)))
    return {"rle": runs, "left": left, "top": top, "width": mask.shape[1], "height": len(mask)}


def _attributes(**values: object) -> str:
    """Attributes of an XML element; characters that XML cannot hold become question marks."""
    return " ".join(f"{name}={quoteattr(NOT_IN_XML.sub('?', str(value)))}" for name, value in values.items())
