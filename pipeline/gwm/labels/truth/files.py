"""Reads the objects of single label files of COCO, LabelMe, Pascal VOC and YOLO, as their writers mean them."""

from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import Any

import cv2
import numpy as np
from pycocotools import mask as coco

from gwm.common.console import counted, say_once
from gwm.common.limits import MAX_TEXT_LABELS_BYTES
from gwm.formats.rle import check_runs, run_lengths
from gwm.labels.label_files.coco import CocoAnnotation, CocoFile, Polygons, Runs, packed
from gwm.labels.label_files.entries import LabelError, check_num_objects, errors_of, label_name
from gwm.labels.label_files.labelme import (
    BACKGROUND_LABEL,
    BOX_SHAPES,
    IGNORE_LABEL,
    STROKE_SHAPES,
    LabelMeFile,
    LabelMeShape,
    is_labelme,
)
from gwm.labels.label_files.reading import read_json, read_text, read_within
from gwm.labels.label_files.voc import VocFile, parse_voc
from gwm.labels.label_files.yolo import YoloLine, parse_yolo
from gwm.labels.truth.classes import ids_by_name
from gwm.labels.truth.objects import ImageObjects, ObjectTruth, TrueObject, box_around, corners_of
from gwm.media.images import Size

COCO = "coco"
YOLO = "yolo"
VOC = "voc"
LABELME = "labelme"
FORMATS = (COCO, YOLO, VOC, LABELME)
UNNAMED = "object"
NO_AREA = 0.0, 0.0, 0.0, 0.0
"""The box of a point or a line."""


def read_label_file(url: str) -> ObjectTruth:
    """Reads a JSON or XML file, with the images' paths as it states them. UnitError if it cannot be read."""
    with errors_of(url, "COCO, LabelMe or Pascal VOC"):
        if url.lower().endswith(".xml"):
            return _from_voc(parse_voc(read_within(url, MAX_TEXT_LABELS_BYTES)))
        content = read_json(url, packed)
        return _from_labelme(LabelMeFile(content)) if is_labelme(content) else _from_coco(CocoFile(content))


def checked_runs(rle: bytes, size: Size) -> dict[str, Any]:
    """Returns an RLE as pycocotools takes it, which may never return for runs that do not fill the image."""
    check_runs(run_lengths(rle), *size)
    return {"size": [*size], "counts": rle}


def _from_coco(file: CocoFile) -> ObjectTruth:
    names = {str(category.id): category.name for category in file.categories}
    by_image = _coco_objects_by_image(file, names)
    images = dict[str, ImageObjects]()
    older = file.older_image_ids()
    for image in file.images:
        key = str(image.id)
        objects = by_image.pop(key, [])
        check_num_objects(len(objects), image.title)
        if key in older:
            continue
        path, fit = file.path_and_fit(image)
        if images.setdefault(key, ImageObjects(path, objects, image.size_px, fit)).path != path:
            raise LabelError(f"{images[key].path} and {path} have the same id")
    ignored = {
        "objects of unlisted images": sum(map(len, by_image.values())),
        "older annotations of an image in Label Studio": len(older),
    }
    # Roboflow also declares a category without objects, which may have the name of another.
    used = sorted({label_name(annotation.category_id) for annotation in file.annotations})
    ids = ids_by_name((number, names.get(number, number) or UNNAMED) for number in used)
    return ObjectTruth(
        COCO, [*images.values()], categories=[*names.values()], ignored=ignored, category_ids=ids
    )


def _coco_objects_by_image(file: CocoFile, names: Mapping[str, str]) -> dict[str, list[TrueObject]]:
    """Returns the objects by the IDs of their images, and says if masks that are marked as crowds are none."""
    by_image = defaultdict[str, list[TrueObject]](list)
    has_false_crowds = file.has_false_crowds()
    num_false_crowds = 0
    for annotation in file.annotations:
        found = _coco_object(annotation, names)
        if has_false_crowds and found.is_crowd and isinstance(found.shape, Mapping):
            found = found._replace(is_crowd=False)
            num_false_crowds += 1
        by_image[str(annotation.image_id)].append(found)
    if num_false_crowds:
        say_once(
            "gwm: CVAT and supervision set iscrowd for the masks of single objects, so that flag is ignored for "
            f"{counted(num_false_crowds, 'mask')}."
        )
    return by_image


def _coco_object(annotation: CocoAnnotation, names: Mapping[str, str]) -> TrueObject:
    shape = annotation.segmentation()
    box = _coco_box(annotation, shape)
    category = label_name(annotation.category_id)
    degrees = 0.0 if shape else annotation.rotation_degrees
    return _object(box, shape or None, annotation.is_crowd, names.get(category, category), degrees)


def _coco_box(annotation: CocoAnnotation, shape: Polygons | Runs | None) -> tuple[float, ...]:
    """Returns an annotation's own box, or else the one around its mask."""
    if annotation.fields.get("bbox"):
        return annotation.box()
    if isinstance(shape, dict):
        height_px, width_px = shape["size"]
        try:
            runs = checked_runs(shape["counts"], (height_px, width_px))
        except ValueError as error:
            raise annotation.error(f"has a mask that does not fit {width_px} x {height_px} pixels") from error
        return tuple(coco.toBbox(runs).tolist())
    if shape:
        corners = np.concatenate(shape)
        if len(corners) % 2:
            raise annotation.error(
                "needs x and y of each corner in 'segmentation', but has an odd count of numbers"
            )
        return box_around(corners)
    if (
        annotation.fields.get("segmentation")
        or annotation.is_point_or_line
        or "keypoints" in annotation.fields
    ):
        return NO_AREA
    return annotation.box()


def _object(box: Any, shape: Any, is_crowd: bool, name: object, degrees: float = 0.0) -> TrueObject:
    """Returns an object with an upright box. CVAT stores a rotated box as it was before, with its `degrees`."""
    left, top, width, height = box = tuple(map(float, box))
    if degrees:
        box = box_around(cv2.boxPoints(((left + width / 2, top + height / 2), (width, height), degrees)))
    elif min(width, height) < 0:
        box = box_around(corners_of(box))
    return TrueObject(box, shape, is_crowd, label_name(name) or UNNAMED)


def _from_labelme(file: LabelMeFile) -> ObjectTruth:
    """Returns the objects of the file's image. Polygons with the same label and `group_id` are the parts of one."""
    objects = dict[object, TrueObject]()
    for number, drawn in enumerate(file.shapes):
        if drawn.label == BACKGROUND_LABEL:
            continue
        box, shape = _labelme_box_and_shape(drawn)
        is_part = isinstance(shape, list) and drawn.group_id is not None
        key = (drawn.label, drawn.group_id) if is_part else number
        if key in objects:
            shape = [*objects[key].shape, *shape]
            box = box_around(np.concatenate(shape))
        objects[key] = _object(box, shape, drawn.label == IGNORE_LABEL or drawn.is_difficult, drawn.label)
    return ObjectTruth(LABELME, [ImageObjects(file.image_path, [*objects.values()], file.size_px)])


def _labelme_box_and_shape(drawn: LabelMeShape) -> tuple[tuple[float, ...], Any]:
    points = np.array(drawn.points(), np.float64)
    if drawn.kind in BOX_SHAPES:
        return box_around(points), None
    if drawn.kind == "mask":  # its second point is its last pixel
        return box_around([points.min(0), points.max(0) + 1]), drawn.png()
    if drawn.kind in STROKE_SHAPES or not (polygons := drawn.polygons()):
        return NO_AREA, None
    return box_around(polygons), polygons


def _from_voc(file: VocFile) -> ObjectTruth:
    objects = []
    for found in file.objects:
        box = box_around(found.corners) if found.corners else NO_AREA
        objects.append(
            _object(box, found.polygons or None, found.is_difficult, found.name, found.rotation_degrees)
        )
    image = ImageObjects(file.file_name, objects, file.size_px)
    return ObjectTruth(LABELME if file.is_of_labelme else VOC, [image])


def read_yolo_file(url: str, names: Mapping[int, str], *, has_keypoints: bool) -> list[TrueObject]:
    """Reads the boxes or polygons of a YOLO label file, as fractions. UnitError if it cannot be read."""
    with errors_of(url, "YOLO"):
        lines = parse_yolo(read_text(url))
        if has_keypoints or _end_in_keypoints(lines):
            lines = [line._replace(values=line.values[:4]) for line in lines]
        return [_yolo_object(line, names.get(line.class_index, line.class_index)) for line in lines]


def _end_in_keypoints(lines: list[YoloLine]) -> bool:
    """Whether each line has a box and then x, y and a flag for each keypoint. A visible keypoint has the flag 2."""
    flags = Counter(flag for line in lines for flag in line.values[6::3].tolist())
    return 2 in flags and flags.keys() <= {0, 1, 2} and all(len(line.values) % 3 == 1 for line in lines)


def _yolo_object(line: YoloLine, name: object) -> TrueObject:
    points = line.points
    if np.abs(points - 0.5).max() >= 1.5:
        raise line.not_fractions("; keypoints need kpt_shape in data.yaml")
    if len(points) == 2:
        centre, size = points
        return _object((*(centre - size / 2), *size), None, False, name)
    return _object(box_around(points), [points.ravel().tolist()], False, name)
