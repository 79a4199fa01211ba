"""Reads annotation files as one foreground mask for each image: COCO JSON, LabelMe JSON and YOLO polygons.

`truth/` reads the same files as separate objects. Both get their pixels from `drawing.py`.
"""

import posixpath
import re
from collections import defaultdict
from collections.abc import Hashable, Sequence
from functools import cache
from itertools import groupby
from typing import Any, Literal, NamedTuple

import numpy as np

from gwm.common.errors import UnitError
from gwm.common.limits import MAX_EXAMPLES, MAX_JSON_LABELS_BYTES, MAX_TEXT_LABELS_BYTES
from gwm.formats.rle import encode_mask
from gwm.io import storage
from gwm.labels.drawing import filled, mask_of_png, mask_of_runs, points_of
from gwm.labels.label_files.coco import CocoAnnotation, CocoFile, CocoImage, Polygons, Runs, packed
from gwm.labels.label_files.entries import check_num_objects, errors_of, label_name
from gwm.labels.label_files.labelme import (
    BACKGROUND_LABEL,
    IGNORE_LABEL,
    LabelMeFile,
    LabelMeShape,
    is_labelme,
)
from gwm.labels.label_files.reading import ascii_of, read_json, read_text, read_within
from gwm.labels.label_files.yolo import is_yolo, parse_yolo
from gwm.media.images import Mask, Size

ANNOTATED = re.compile(r'"(?:annotations|shapes)"\s*:\s*\[')
"""Matches the key that identifies a JSON file as COCO or LabelMe annotations."""
YOLO_SIZE_PX = (1024, 1024)
"""The size at which YOLO polygons are rasterised. Their coordinates are normalised, so any size works."""
ONLY_A_BOX = "has a box without a mask: draw polygons or masks"

Fit = Literal["same", "label_studio", "stretch", "corner"]
"""How a mask aligns with its image. `same`: pixel for pixel, with the image as displayed or as stored. `label_studio`:
as displayed, but resized to the stored size. `stretch`: resized from any size. `corner`: anchored at the top left."""


class ExampleMask(NamedTuple):
    """The mask of one labelled example, from a mask file or an annotation."""

    path: str
    """The mask file's path relative to its folder; for an annotation, the path of its image."""
    size_px: Size
    rle: bytes
    is_annotation: bool = False
    fit: Fit = "same"
    url: str = ""
    """The URL of the mask file."""
    may_be_photograph: bool = False
    drawn_on: str = ""
    """The URL of the image copy that a labelling tool may have exported with the mask."""
    is_used: bool = True
    """False for an image that is listed, but that nobody has labelled."""
    image_url: str = ""
    """Where an annotation says that its image is. There need not be such a file."""
    as_spelled: "ExampleMask | None" = None
    """The mask of `ImageObjects.as_spelled`, which stands for this one in digests."""
    is_of_labelme: bool = False


def read_annotations(url: str, folder: str | None = None) -> list[ExampleMask]:
    """Returns the masks in an annotation file. Raises UnitError if it cannot be read.

    A file that was found in a `folder` need not be an annotation file, and then has no masks.
    """
    path = posixpath.basename(url) if folder is None else storage.relative(url, folder)
    with errors_of(url):
        masks = _masks_in(url, path, may_be_other_file=folder is not None)
    root = folder or posixpath.dirname(url)
    return [mask._replace(image_url=storage.follow(root, mask.path)) for mask in masks]


def _masks_in(url: str, path: str, *, may_be_other_file: bool) -> list[ExampleMask]:
    if path.lower().endswith(".txt"):
        is_labels = is_yolo(ascii_of(read_within(url, MAX_TEXT_LABELS_BYTES)))
        return [_from_yolo(read_text(url), path)] if is_labels else []
    if may_be_other_file and not ANNOTATED.search(ascii_of(read_within(url, MAX_JSON_LABELS_BYTES))):
        return []
    parsed = read_json(url, packed)
    if is_labelme(parsed):
        labelme_file = LabelMeFile(parsed)
        return [_from_labelme(labelme_file, labelme_file.shapes, path)]
    if may_be_other_file and "images" not in parsed:
        return []
    coco_file = CocoFile(parsed)
    return _from_coco(coco_file, coco_file.annotations, path)


def read_by_label(url: str) -> dict[str, list[ExampleMask]]:
    """Returns a JSON file's masks by LabelMe label or COCO category. Raises UnitError if it cannot be read."""
    path = posixpath.basename(url)
    with errors_of(url):
        parsed = read_json(url, packed)
        if is_labelme(parsed):
            return _labelme_by_label(LabelMeFile(parsed), path)
        return _coco_by_category(CocoFile(parsed), path)


def _labelme_by_label(file: LabelMeFile, path: str) -> dict[str, list[ExampleMask]]:
    masks = {}
    for label in dict.fromkeys(label_name(shape.label) for shape in file.shapes):
        if label not in (IGNORE_LABEL, BACKGROUND_LABEL):
            shapes = [shape for shape in file.shapes if label_name(shape.label) in (label, BACKGROUND_LABEL)]
            masks[label] = [_from_labelme(file, shapes, path)]
    return masks


def _coco_by_category(file: CocoFile, path: str) -> dict[str, list[ExampleMask]]:
    names = {category.id: category.name for category in file.categories}
    by_name = defaultdict[str, list[CocoAnnotation]](list)
    for annotation in file.annotations:
        by_name[names.get(annotation.category_id, "")].append(annotation)
    return {name: _from_coco(file, annotations, path) for name, annotations in by_name.items()}


def _from_coco(file: CocoFile, annotations: Sequence[CocoAnnotation], path: str) -> list[ExampleMask]:
    """Returns one mask per image of a file: the union of those of these annotations that belong to it."""
    by_image = defaultdict[Hashable, list[CocoAnnotation]](list)
    for annotation in annotations:
        if not annotation.is_point_or_line:
            by_image[annotation.image_id].append(annotation)
    if (count := sum(image.id in by_image for image in file.images)) > MAX_EXAMPLES:
        raise UnitError(f"{path} has {count:,} masks, and gwm takes up to {MAX_EXAMPLES}: choose some")
    older = file.older_image_ids()
    masks = []
    for image in file.images:
        name, fit = file.path_and_fit(image)
        check_num_objects(len(by_image[image.id]), image.title)
        shapes = [_segmentation_of(annotation, name, path) for annotation in by_image[image.id]]
        mask = _of_image(image, shapes, _beside(path, name), fit)
        masks.append(mask._replace(is_used=False) if str(image.id) in older else mask)
    return masks


def _segmentation_of(annotation: CocoAnnotation, image_name: str, path: str) -> Polygons | Runs:
    shape = annotation.segmentation()
    if shape is None:
        raise UnitError(f"in {annotation.title} of {path}, {image_name} {ONLY_A_BOX}")
    return shape


def _of_image(image: CocoImage, shapes: Sequence[Polygons | Runs], name: str, fit: Fit) -> ExampleMask:
    polygons = [part for shape in shapes if isinstance(shape, list) for part in shape]
    runs = [shape for shape in shapes if not isinstance(shape, list)]
    size = image.size_px
    if runs and (size is None or (not polygons and tuple(runs[0]["size"]) == size[::-1])):
        size = runs[0]["size"][0], runs[0]["size"][1]
    elif size is None:
        size, fit = _extent([points_of(part) for part in polygons]), "corner"
    if not polygons and not runs:  # outlines of two points are slips of the hand
        return ExampleMask(name, size, _nothing(size), is_annotation=True, fit=fit, is_used=not shapes)
    mask = filled(polygons, size)
    for shape in runs:
        mask |= mask_of_runs(shape, size, image.title)
    return ExampleMask(name, size, encode_mask(mask), is_annotation=True, fit=fit)


def _from_labelme(file: LabelMeFile, shapes: Sequence[LabelMeShape], path: str) -> ExampleMask:
    """Draws these shapes of a file into one mask, in order. Those of the background erase what lies below them."""
    drawn = [shape for shape in shapes if shape.label != IGNORE_LABEL]
    size = file.size_px
    fit: Fit = "same"
    if size is None:
        size, fit = _extent([points_of(part) for shape in drawn for part in shape.polygons()]), "corner"
    mask = np.zeros(size, np.bool_)
    for is_background, in_a_row in groupby(drawn, lambda shape: shape.label == BACKGROUND_LABEL):
        mask[_covered([*in_a_row], size)] = not is_background
    name = _beside(path, file.image_path.replace("\\", "/"))
    own, suffix = posixpath.splitext(path)[0], posixpath.splitext(name)[1]
    if posixpath.basename(name) != posixpath.basename(own) + suffix:  # both files were renamed
        name = own
    is_used = bool(mask.any() or not shapes)
    return ExampleMask(
        name, size, encode_mask(mask), is_annotation=True, fit=fit, is_used=is_used, is_of_labelme=True
    )


def _covered(shapes: Sequence[LabelMeShape], size: Size) -> Mask:
    """Returns the union of some of LabelMe's shapes."""
    mask = filled([part for shape in shapes if shape.kind != "mask" for part in shape.polygons()], size)
    for shape in shapes:
        if shape.kind == "mask":
            mask |= mask_of_png(shape.png(), np.min(shape.points(), axis=0), size)
    return mask


def _from_yolo(text: str, path: str) -> ExampleMask:
    """Returns the union of a YOLO label file's polygons. `labels/a.txt` belongs to `images/a`."""
    lines = parse_yolo(text)
    for line in lines:
        if len(line.points) < 3:
            raise UnitError(f"{line.title} of {path} {ONLY_A_BOX}")
        if np.abs(line.values).max() > 2:
            raise line.not_fractions()
    polygons = [(line.points.ravel() * YOLO_SIZE_PX[0]).tolist() for line in lines]
    rle = encode_mask(filled(polygons, YOLO_SIZE_PX)) if polygons else _nothing(YOLO_SIZE_PX)
    name = re.sub(r"(?<![^/])labels/", "images/", posixpath.splitext(path)[0])
    return ExampleMask(name, YOLO_SIZE_PX, rle, is_annotation=True, fit="stretch")


def _beside(path: str, name: str) -> str:
    return posixpath.normpath(posixpath.join(posixpath.dirname(path), name))


def _extent(outlines: Sequence[Any]) -> Size:
    """Returns a height and width that contain all points of the outlines."""
    width_px, height_px = np.max([(0, 0), *(point for points in outlines for point in points)], axis=0)
    return int(height_px) + 2, int(width_px) + 2


@cache  # a file may list every frame of a long video
def _nothing(size: Size) -> bytes:
    return encode_mask(np.zeros(size, np.bool_))
