"""Writes objects for tools that train on labels or edit them: Ultralytics YOLO, Label Studio and CVAT.

| format       | files                                     | an object                         |
|--------------|-------------------------------------------|-----------------------------------|
| yolo         | images/KEY.jpg, labels/KEY.txt, data.yaml | a line: its class and its outline |
| yolo_boxes   | the same                                  | a line: its class and its box     |
| label_studio | JSON with a task for each image           | a polygon                         |
| cvat         | XML of "CVAT for images 1.1"              | a mask, or a polygon              |

YOLO's images lie in one folder, as supervision needs. FiftyOne skips the masks in CVAT's format, but reads COCO's.

Label Studio and CVAT also get each object's confidence, if it has one. Each `write_` function returns the counts for
the export's summary.
"""

import hashlib
import json
import posixpath
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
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
from gwm.extras.export.model_name import NAME_KEY, SHA256_KEY, metadata_of_masks
from gwm.extras.export.objects import (
    converted_images,
    cropped_mask,
    file_names,
    find_objects,
    joined,
    min_component_area,
    object_columns,
    object_outlines,
)
from gwm.extras.export.shards import (
    each_image,
    export_classes,
    mask_dataset,
    original_inputs,
    safe_stem,
    single_class_name,
    why_left_out,
)
from gwm.extras.export.single_file import open_single_file
from gwm.extras.export.validation_split import ExportedImage, split_images
from gwm.extras.export.written import ExportFolder
from gwm.formats.input_index import Manifest
from gwm.formats.masks import MaskRow, readable_mask
from gwm.formats.names import DIGEST_MARK, MAX_NAME_BYTES, file_url, safe_key
from gwm.formats.objects import ObjectRecord
from gwm.formats.originals import Inputs
from gwm.formats.plain_names import PlainNames, plain_names
from gwm.inputs.sandbox import sandboxed
from gwm.inputs.search import input_root
from gwm.inputs.web import public_url
from gwm.io import storage
from gwm_model.detector.objects import Category

MAX_YOLO_INDEX = 999
"""YOLO needs a class for every index up to the highest, so classes with higher IDs are renumbered."""
CVAT_BEGIN = """\
<?xml version="1.0" encoding="utf-8"?>
<annotations>
<version>1.1</version>
<meta><task><labels>{}</labels></task>{}</meta>
"""
"""The start of a CVAT file, with places for its labels and for the elements that name the model."""
CVAT_LABEL = "<label><name>{}</name><attributes>{}</attributes></label>"
"""The declaration of one label, with places for its name and its attributes."""
CVAT_CONFIDENCE = (
    "<attribute><name>confidence</name><mutable>False</mutable><input_type>number</input_type>"
    "<default_value>1</default_value><values>0\n1\n0.0001</values></attribute>"
)
"""The declaration of a label's attribute `confidence`; `values` are its minimum, maximum and step."""
NOT_IN_XML = re.compile(r"[^\t\n\r\x20-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")
"""Matches the characters that XML cannot hold, not even escaped."""


def write_yolo(config: ExportConfig) -> Counter[str]:
    """Writes a dataset for Ultralytics' segmenters or detectors. An image without objects gets an empty label file.

    All images lie in one folder, unless the export's folder `images` is the input folder, whose subfolders then stay.
    train.txt and val.txt list the images of the two splits.
    """
    dataset = mask_dataset(config)
    folder = ExportFolder(config.output)
    manifest = Manifest(rows=dataset.rows())
    images_folder = storage.absolute(storage.join(config.output, "images"))
    keeps_subfolders = input_root(str(config.images)) == images_folder
    class_indices = _yolo_class_indices(export_classes(config, single_class_id=0))
    polygons = config.format == "yolo"
    min_area = min_component_area(dataset)
    names = plain_names(dataset)
    images = list[ExportedImage]()

    def write_image(row: MaskRow, name: str, jpeg: bytes) -> None:
        with readable_mask(row.source):
            labels = sandboxed(
                config.decode, _yolo_label_file, row, min_area, class_indices, polygons=polygons
            )
        path = _path_without_suffix(row, name, names)
        key = _rename_images_folders(path) if keeps_subfolders else _flatten_path(path, manifest)
        folder.write(f"images/{key}.jpg", jpeg)
        folder.write(f"labels/{key}.txt", labels.encode())
        images.append(ExportedImage.of(row, f"images/{key}.jpg", jpeg))

    counts = each_image(config, write_image, object_columns(dataset))
    splits = split_images(images, dataset.video_contents())
    for split, paths in splits.items():
        # Ultralytics takes only the paths that begin with `./` as relative to their list.
        folder.write(f"{split}.txt", "".join(f"./{path}\n" for path in paths).encode())
    folder.write("data.yaml", _yolo_data_yaml(splits, class_indices, metadata_of_masks(config)))
    return folder.finish(counts)


def _yolo_class_indices(classes: Sequence[Category]) -> dict[str, int]:
    """Returns YOLO's index of each class by its name: its ID, or its position if any ID is too high."""
    if any(category.id > MAX_YOLO_INDEX for category in classes):
        return {category.name: position for position, category in enumerate(classes)}
    return {category.name: category.id for category in classes}


def _yolo_data_yaml(
    splits: Iterable[str], class_indices: Mapping[str, int], model: Mapping[str, str]
) -> bytes:
    """Returns the content of data.yaml. Each index below the highest that no class has gets a placeholder name."""
    names = {index: f"unused-{index}" for index in range(max(class_indices.values()))}
    names |= {index: name for name, index in class_indices.items()}
    content = {split: f"{split}.txt" for split in splits} | {"names": dict(sorted(names.items()))}
    text: str = yaml.safe_dump({**content, **model}, sort_keys=False)
    return text.encode()


def _path_without_suffix(row: MaskRow, name: str, names: PlainNames) -> str:
    """Returns the path of an image, or VIDEO/FRAME for a frame of this file name, made safe for file systems."""
    if row.frame_index is None:
        return file_url(names.path_of(row.source), "", ".png").removesuffix(".png").strip("/")
    return f"{safe_key(row.source)}/{safe_stem(name)}"


def _rename_images_folders(path: str) -> str:
    """Appends an underscore to each folder of a path that is called `images`, or `images_` and so on.

    Ultralytics finds an image's labels by replacing the last `images` in its path, which must be the export's own.
    """
    return re.sub(r"(?<![^/])(images_*)/", r"\1_/", path)


def _flatten_path(path: str, manifest: Manifest) -> str:
    """Joins a path's parts with `__`, since supervision and RF-DETR list only one folder.

    If the result is too long, or if another image could get or have that name, it begins with a hash of the path.
    `manifest` knows the names of all inputs.
    """
    flat = path.removeprefix(f"{DIGEST_MARK}files/").replace("/", "__")
    if flat == path:
        return flat
    is_ambiguous = re.search(r"__|_/|/_", path)
    may_clash = is_ambiguous or manifest.knows(flat) or manifest.knows(f"{flat}.jpg")
    if not may_clash and len(flat.encode()) <= MAX_NAME_BYTES:
        return flat
    prefix = f"{hashlib.sha256(path.encode()).hexdigest()[:8]}-"
    max_tail_bytes = MAX_NAME_BYTES - len(prefix)
    return prefix + flat.encode()[-max_tail_bytes:].decode(errors="ignore")


def _yolo_label_file(
    row: MaskRow, min_area: float, class_indices: Mapping[str, int], *, polygons: bool
) -> str:
    """Returns the text of an image's label file: a line for each object, with its class index and coordinates."""
    single_index = next(iter(class_indices.values()))
    lines = []
    for record in find_objects(row, min_area):
        class_index = class_indices[record.category.name] if record.category else single_index
        lines.append(f"{class_index} {_yolo_coordinates(row, record, polygons=polygons)}\n")
    return "".join(lines)


def _yolo_coordinates(row: MaskRow, record: ObjectRecord, *, polygons: bool) -> str:
    """Formats an object's outline, or else its box's centre and size, as fractions of the image's width and height."""
    if polygons:
        pairs = joined(object_outlines(record))
    else:
        left, top, width, height = record.box.as_xywh()
        pairs = [(left + width / 2, top + height / 2), (width, height)]
    width_px = row.width_px or 1
    height_px = row.height_px or 1
    return " ".join(f"{x / width_px:.6g} {y / height_px:.6g}" for x, y in pairs)


def write_label_studio(config: ExportConfig) -> Counter[str]:
    """Writes a JSON list with a task for each image, whose objects Label Studio shows as predictions.

    Local images get the addresses under which Label Studio serves them, if it serves the input folder's parent.
    """
    counts: Counter[str] = Counter()
    inputs = original_inputs(config)
    served_folder = posixpath.dirname(input_root(str(config.images)))
    addresses_of = partial(_label_studio_addresses, inputs, served_folder)
    convert = partial(_label_studio_regions, default_label=single_class_name(config))
    model = metadata_of_masks(config)
    model_version = " ".join(["gwm", *(model[key] for key in (NAME_KEY, SHA256_KEY) if key in model)])
    with open_single_file(config.output) as file:
        file.write(b"[")
        separator = b"\n"
        for row, address, regions in converted_images(config, addresses_of, counts, convert):
            prediction = {"model_version": model_version, "score": row.quality, "result": regions}
            task = {"data": {"image": address}, "predictions": [prediction]}
            file.write(separator + json.dumps(task).encode())
            separator = b",\n"
        file.write(b"\n]\n")
    return counts


def _label_studio_addresses(inputs: Inputs, served_folder: str, rows: Sequence[MaskRow]) -> list[str]:
    """Returns the address of each row's image. Raises GwmError for video files and archives, which it cannot show."""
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
    return [_label_studio_address(url, served_folder) for url in images.urls]


def _label_studio_address(marked_url: str, served_folder: str) -> str:
    """Returns where Label Studio finds an image: in its local files, or at its URL without passwords or signatures."""
    _, url = split_mark(marked_url)  # the mark only says which hosts gwm may reach
    if storage.is_local(url):
        path = storage.path_from(url, served_folder)
        return f"/data/local-files/?d={quote(path, errors='surrogateescape')}"
    may_hold_secrets = public_url(url) != url
    return without_secrets(url) if may_hold_secrets else url


def _label_studio_regions(
    row: MaskRow, objects: Sequence[ObjectRecord], *, default_label: str
) -> list[dict[str, Any]]:
    """Returns a polygon region for each object of an image, with IDs that count from 1."""
    return [
        _label_studio_region(row, record, str(position), _label_of(record, default_label))
        for position, record in enumerate(objects, 1)
    ]


def _label_studio_region(row: MaskRow, record: ObjectRecord, region_id: str, label: str) -> dict[str, Any]:
    """Returns an object as a polygon region, whose corners are percentages of the image's width and height."""
    width_px = row.width_px or 1
    height_px = row.height_px or 1
    outline = joined(object_outlines(record))
    points = [[round(100 * x / width_px, 4), round(100 * y / height_px, 4)] for x, y in outline]
    region = {
        "id": region_id,
        "type": "polygonlabels",
        "from_name": "label",
        "to_name": "image",
        "original_width": width_px,
        "original_height": height_px,
        "image_rotation": 0,
        "value": {"points": points, "closed": True, "polygonlabels": [label]},
    }
    if record.confidence is not None:
        region["score"] = record.confidence
    return region


def _label_of(record: ObjectRecord, default_label: str) -> str:
    """Returns the name of an object's class, or the default for a model without classes."""
    return record.category.name if record.category else default_label


class _CvatImage(NamedTuple):
    """An image of a CVAT export, whose shapes wait in a temporary file until all images are known and sorted."""

    name: str
    frame_index: int | None
    """Its index in its video, if the export has only that video."""
    width_px: int | None
    height_px: int | None
    offset: int
    """Where its shapes begin in the temporary file."""
    num_bytes: int


def write_cvat(config: ExportConfig) -> Counter[str]:
    """Writes an XML file of "CVAT for images 1.1", whose images are named as in a COCO export.

    If CVAT finds no image of a name, it takes the ID as the image's position in the task. So IDs follow the sorted
    names, as CVAT's positions do. If the export has a single video, the IDs are the indices of its frames.
    """
    counts: Counter[str] = Counter()
    entries = mask_dataset(config).table()
    sources = {entry.source for entry in entries if not why_left_out(config, entry.unit, entry.source)}
    convert = partial(_cvat_shapes, default_label=single_class_name(config), polygons=config.polygons)
    images = []
    has_confidences = False
    with open_single_file(config.output) as file, TemporaryFile() as shapes_file:
        for row, name, shapes in converted_images(config, file_names(config), counts, convert):
            frame_index = row.frame_index if sources == {row.source} else None
            offset = shapes_file.tell()
            num_bytes = shapes_file.write(shapes.encode())
            images.append(_CvatImage(name, frame_index, row.width_px, row.height_px, offset, num_bytes))
            has_confidences |= row.has_confidences
        file.write(_cvat_header(config, has_confidences=has_confidences).encode())
        for position, image in enumerate(sorted(images, key=lambda image: image.name)):
            image_id = position if image.frame_index is None else image.frame_index
            attributes = _xml_attributes(
                id=image_id, name=image.name, width=image.width_px, height=image.height_px
            )
            shapes_file.seek(image.offset)
            file.write(f"<image {attributes}>\n".encode() + shapes_file.read(image.num_bytes) + b"</image>\n")
        file.write(b"</annotations>\n")
    return counts


def _cvat_header(config: ExportConfig, *, has_confidences: bool) -> str:
    """Returns the start of a CVAT file, which declares a label for each class, and any attribute `confidence`."""
    attributes = CVAT_CONFIDENCE if has_confidences else ""
    names = [escape(NOT_IN_XML.sub("?", category.name)) for category in export_classes(config)]
    model = "".join(f"<{key}>{escape(value)}</{key}>" for key, value in metadata_of_masks(config).items())
    return CVAT_BEGIN.format("".join(CVAT_LABEL.format(name, attributes) for name in names), model)


def _cvat_shapes(
    _row: MaskRow, objects: Sequence[ObjectRecord], *, default_label: str, polygons: bool
) -> str:
    """Returns a line of XML for each object of an image: a `polygon` element, or else a `mask` element."""
    tag = "polygon" if polygons else "mask"
    elements = []
    for record in objects:
        geometry = _cvat_polygon(record) if polygons else _cvat_mask(record)
        label = _label_of(record, default_label)
        attributes = _xml_attributes(label=label, source="auto", occluded=0, **geometry, z_order=0)
        content = ""
        if record.confidence is not None:
            content = f'<attribute name="confidence">{record.confidence:.4f}</attribute>'
        elements.append(f"<{tag} {attributes}>{content}</{tag}>\n")
    return "".join(elements)


def _cvat_polygon(record: ObjectRecord) -> dict[str, object]:
    """Returns the attribute of a `polygon` element: the corners of one outline around all parts of the object."""
    outline = joined(object_outlines(record))
    return {"points": ";".join(f"{x:.2f},{y:.2f}" for x, y in outline)}


def _cvat_mask(record: ObjectRecord) -> dict[str, object]:
    """Returns the attributes of a `mask` element: the mask's bounding box, and its run lengths within that box.

    Runs are counted row after row. The first is of background, and may have the length 0.
    """
    mask, (left, top) = cropped_mask(record)
    height, width = mask.shape
    # A background pixel before the first, and an opposite one after the last, make every run end at a change.
    run_ends = np.flatnonzero(np.diff(mask.ravel(), prepend=False, append=not mask[-1, -1]))
    run_lengths = np.diff(run_ends, prepend=0)
    return {
        "rle": ", ".join(map(str, run_lengths)),
        "left": left,
        "top": top,
        "width": width,
        "height": height,
    }


def _xml_attributes(**values: object) -> str:
    """Formats the attributes of an XML element. Characters that XML cannot hold become question marks."""
    return " ".join(f"{name}={quoteattr(NOT_IN_XML.sub('?', str(value)))}" for name, value in values.items())
