"""Parses single label files of COCO, LabelMe, Pascal VOC and YOLO into objects, as their writers mean them."""

import base64
import json
import math
import re
from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import Any
from xml.etree import ElementTree

import cv2
import numpy as np
from pycocotools import mask as coco

from gwm.common.console import counted, say_once
from gwm.formats.annotations import (
    YOLO_LINE,
    check_finite,
    coco_name,
    errors_of,
    label_name,
    older_entries,
    text_of,
)
from gwm.formats.rle import run_lengths
from gwm.formats.truth.classes import ids_by_name
from gwm.formats.truth.objects import (
    IGNORE_LABEL,
    ImageObjects,
    ObjectTruth,
    TrueObject,
    box_around,
    corners_of,
)
from gwm.io import storage
from gwm.media.images import Size

COCO, YOLO, VOC, LABELME = FORMATS = "coco", "yolo", "voc", "labelme"
UNNAMED = "object"
NO_AREA = 0.0, 0.0, 0.0, 0.0
"""The box of a point or a line."""
BOX_SHAPES = ("rectangle", "oriented_rectangle", "rotation", "cuboid")
"""The shapes of LabelMe and X-AnyLabeling that enclose an object, and do not outline it."""


def read_label_file(url: str) -> ObjectTruth:
    """Reads a JSON or XML file, with the images' paths as it states them. UnitError if it cannot be read."""
    content = storage.read_bytes(url)
    with errors_of(url, "COCO, LabelMe or Pascal VOC"):
        if url.lower().endswith(".xml"):
            return _from_xml(text_of(content))
        parsed = json.loads(text_of(content))
        if isinstance(parsed, list):
            raise TypeError("it is a list, as of Label Studio's tasks or of detections; export COCO instead")
        return ObjectTruth(LABELME, [_from_labelme(parsed)]) if "shapes" in parsed else _from_coco(parsed)


def checked_runs(rle: bytes, size: Size) -> dict[str, Any]:
    """Returns an RLE as pycocotools takes it, which may never return for runs that do not fill the image."""
    runs = run_lengths(rle)
    if runs.sum() != size[0] * size[1] or runs.min() < 0:
        raise ValueError(f"a mask does not fit {size[1]} x {size[0]} pixels")
    return {"size": [*size], "counts": rle}


def _from_coco(content: Mapping[str, Any]) -> ObjectTruth:
    names = {
        str(each["id"]): label_name(each.get("name", each["id"])) for each in content.get("categories") or ()
    }
    by_image, are_single, num_single = defaultdict[str, list[TrueObject]](list), _has_false_crowds(content), 0
    for annotation in content["annotations"]:
        found = _coco_object(annotation, names)
        if are_single and found.is_crowd and isinstance(found.shape, Mapping):
            found, num_single = found._replace(is_crowd=False), num_single + 1
        by_image[str(annotation["image_id"])].append(found)
    if num_single:
        say_once(
            "gwm: CVAT and supervision set iscrowd for the masks of single objects, so that flag is ignored for "
            f"{counted(num_single, 'mask')}."
        )
    images = dict[str, ImageObjects]()
    older = older_entries(content)
    for image in content["images"]:
        (path, fit), key = coco_name(image, content), str(image["id"])
        if key in older:
            by_image.pop(key, None)
            continue
        own = ImageObjects(path, by_image.pop(key, []), _size(image.get("height"), image.get("width")), fit)
        if images.setdefault(key, own).path != path:
            raise ValueError(f"{images[key].path} and {path} have the same id")
    ignored = {
        "objects of unlisted images": sum(map(len, by_image.values())),
        "older annotations of an image in Label Studio": len(older),
    }
    # Roboflow also declares a category without objects, which may have the name of another.
    used = sorted({label_name(annotation.get("category_id")) for annotation in content["annotations"]})
    ids = ids_by_name((number, names.get(number, number) or UNNAMED) for number in used)
    return ObjectTruth(
        COCO, [*images.values()], categories=[*names.values()], ignored=ignored, category_ids=ids
    )


def _has_false_crowds(content: Mapping[str, Any]) -> bool:
    """Whether a COCO file's writer sets `iscrowd` merely to say that a mask is stored as run lengths."""
    annotations, categories = content["annotations"], content.get("categories") or ()
    by_datumaro = content.get("licenses") == [{"name": "", "id": 0, "url": ""}]
    by_cvat = all("occluded" in _attributes(each) for each in annotations)
    by_supervision = any(each.get("supercategory") == "common-objects" for each in categories)
    return (
        by_datumaro or by_cvat or by_supervision or all(_is_set(each.get("iscrowd")) for each in annotations)
    )


def _attributes(annotation: Mapping[str, Any]) -> Mapping[str, Any]:
    return found if isinstance(found := annotation.get("attributes"), Mapping) else {}


def _coco_object(annotation: Mapping[str, Any], names: Mapping[str, str]) -> TrueObject:
    shape, box = annotation.get("segmentation") or None, annotation.get("bbox")
    if isinstance(shape, list):
        parts = shape if isinstance(shape[0], list) else [shape]
        shape = [[*map(float, part)] for part in parts if len(part) >= 6] or None
        box = box or (box_around(np.concatenate(shape)) if shape else NO_AREA)
    elif shape:
        size, counts = (int(shape["size"][0]), int(shape["size"][1])), shape["counts"]
        counts = coco.frPyObjects(shape, *size)["counts"] if isinstance(counts, list) else counts.encode()
        shape = {"size": [*size], "counts": counts}
        box = box or coco.toBbox(checked_runs(counts, size)).tolist()
    if not box:  # X-AnyLabeling writes an empty list for a point or a line
        box = NO_AREA if "keypoints" in annotation or annotation["bbox"] == [] else annotation["bbox"]
    category = label_name(annotation.get("category_id"))
    is_crowd = _is_set(annotation.get("iscrowd")) or _is_set(annotation.get("ignore"))
    degrees = None if shape else _attributes(annotation).get("rotation")
    return _object(box, shape, is_crowd, names.get(category, category), degrees)


def _object(box: Any, shape: Any, is_crowd: bool, name: object, degrees: Any = None) -> TrueObject:
    """Checks an object's numbers. CVAT stores a rotated box as it was before, with its `degrees`."""
    left, top, width, height = box = tuple(map(float, box))
    check_finite(np.concatenate([box, *(shape if isinstance(shape, list) else ())]))
    if float(degrees or 0):
        box = box_around(
            cv2.boxPoints(((left + width / 2, top + height / 2), (width, height), float(degrees)))
        )
    elif min(width, height) < 0:
        box = box_around(corners_of(box))
    return TrueObject(box, shape, is_crowd, label_name(name) or UNNAMED)


def _is_set(flag: object) -> bool:
    return str(flag).strip().lower() in ("1", "1.0", "true")


def _size(height: Any, width: Any) -> Size | None:
    size = int(float(height or 0)), int(float(width or 0))
    return size if min(size) > 0 else None


def _from_labelme(content: Mapping[str, Any]) -> ImageObjects:
    """Polygons with the same label and `group_id` are the parts of one object."""
    objects = dict[object, TrueObject]()
    for number, drawn in enumerate(content["shapes"]):
        label, (box, shape) = drawn.get("label"), _labelme_shape(drawn)
        is_part = isinstance(shape, list) and drawn.get("group_id") is not None
        key = (label, drawn["group_id"]) if is_part else number
        if key in objects:
            shape = [*objects[key].shape, *shape]
            box = box_around(np.concatenate(shape))
        if label != "_background_":
            objects[key] = _object(
                box, shape, label == IGNORE_LABEL or _is_set(drawn.get("difficult")), label
            )
    size = _size(content.get("imageHeight"), content.get("imageWidth"))
    return ImageObjects(str(content.get("imagePath") or ""), [*objects.values()], size)


def _labelme_shape(drawn: Mapping[str, Any]) -> tuple[tuple[float, ...], Any]:
    points, kind = np.array(drawn["points"], np.float64), drawn.get("shape_type") or "polygon"
    if kind in BOX_SHAPES:
        return box_around(points), None
    if kind == "mask":  # its second point is its last pixel
        return box_around([points.min(0), points.max(0) + 1]), base64.b64decode(drawn["mask"])
    if kind == "circle":
        angles = np.linspace(0, 2 * math.pi, 32, endpoint=False)
        points = points[0] + math.dist(*points) * np.c_[np.cos(angles), np.sin(angles)]
    if kind in ("linestrip", "points") or len(points) < 3:
        return NO_AREA, None
    return box_around(points), [points.ravel().tolist()]


def _from_xml(text: str) -> ObjectTruth:
    """Parses a file of Pascal VOC, or of the LabelMe 3.0 that CVAT exports, which is much like it."""
    if "<!ENTITY" in text:
        raise ValueError("it defines XML entities")
    root = ElementTree.fromstring(text.lstrip())  # noqa: S314  it has no entities
    if root.tag != "annotation":
        raise ValueError(f"it begins with <{root.tag}>, and not with <annotation>; export COCO instead")
    # The original datasets, Roboflow and supervision count pixels from 1, but CVAT and most other tools from 0.
    first = int(bool(re.search("voc|roboflow", root.findtext("source/database", "").lower())))
    objects = [
        _xml_object(each, first) for each in root.iterfind("object") if not _is_set(each.findtext("deleted"))
    ]
    size = _size(root.findtext("size/height"), root.findtext("size/width"))
    of_labelme = _size(root.findtext("imagesize/nrows"), root.findtext("imagesize/ncols"))
    image = ImageObjects(root.findtext("filename", "").strip(), objects, size or of_labelme)
    return ObjectTruth(LABELME if of_labelme else VOC, [image])


def _xml_object(element: ElementTree.Element, first: int) -> TrueObject:
    polygons = [
        [float(each.text or "") - first for each in polygon.iter() if re.fullmatch(r"[xy]\d*", each.tag)]
        for polygon in element.iterfind("polygon")
    ]
    edges = {
        each.tag: each.text or "" for path in ("bndbox/*", "segm/box/*") for each in element.iterfind(path)
    }
    if edges:
        left, top, right, bottom = (float(edges[name]) for name in ("xmin", "ymin", "xmax", "ymax"))
        box = box_around([left - first, top - first, right, bottom])
    elif polygons:
        box = box_around(np.concatenate(polygons))
    else:  # X-AnyLabeling writes only the name of a point, a circle or a rotated box
        box = NO_AREA
    shape = [each for each in polygons if len(each) >= 6 and element.findtext("type") != "bounding_box"]
    degrees = None if shape else _xml_rotation(element)
    return _object(
        box, shape or None, _is_set(element.findtext("difficult")), element.findtext("name"), degrees
    )


def _xml_rotation(element: ElementTree.Element) -> str | None:
    """Returns a box's degrees, which CVAT writes as an element in Pascal VOC, and as `rotation=30.0` in LabelMe."""
    if in_text := re.search(r"(?:^|,)\s*rotation=([-+.\deE]+)", element.findtext("attributes", "")):
        return in_text[1]
    return element.findtext("attributes/attribute[name='rotation']/value")


def read_yolo_file(url: str, names: Mapping[int, str], *, has_keypoints: bool) -> list[TrueObject]:
    """Reads the boxes or polygons of a YOLO label file, as fractions. UnitError if it cannot be read."""
    content, rows = storage.read_bytes(url), []
    with errors_of(url, "YOLO"):
        for number, line in enumerate(map(str.strip, text_of(content).splitlines()), 1):
            if line and not YOLO_LINE.fullmatch(line):
                commas = ", as it has commas" * ("," in line)
                raise ValueError(f"line {number} is not a class with a box or a polygon{commas}")
            rows += [np.array(line.split(), np.float64)] if line else []
        flags = Counter(flag for row in rows for flag in row[7::3].tolist())  # a visible keypoint has a 2
        has_keypoints |= 2 in flags and flags.keys() <= {0, 1, 2} and all(len(row) % 3 == 2 for row in rows)
        return [
            _yolo_object(row[1:5] if has_keypoints else row[1:], names.get(int(row[0]), int(row[0])))
            for row in rows
        ]


def _yolo_object(values: np.ndarray, name: object) -> TrueObject:
    points = values[: len(values) // 2 * 2].reshape(-1, 2)  # an odd last number is a confidence or a track
    if np.abs(points - 0.5).max() >= 1.5:
        raise ValueError(
            "its corners are not fractions of the image's sides; keypoints need kpt_shape in data.yaml"
        )
    if len(points) == 2:
        return _object((*(points[0] - points[1] / 2), *points[1]), None, False, name)
    return _object(box_around(points), [points.ravel().tolist()], False, name)
