"""Reads masks and separate objects from annotation files: COCO JSON, LabelMe JSON and YOLO polygons."""

import base64
import io
import json
import math
import posixpath
import re
import unicodedata
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from typing import Any, Literal, NamedTuple
from urllib.parse import unquote

import numpy as np
import PIL.Image
import PIL.ImageDraw
from pycocotools import mask as coco

from gwm.common.errors import UnitError
from gwm.formats.masks import decode_mask, encode_mask
from gwm.io import storage
from gwm.media.images import Mask
from gwm_model.errors import first_line

MOST_EXAMPLES = 200
"""The maximum number of example masks. More would take gigabytes and barely improve a linear probe."""
UPLOADED = re.compile(r"(?<![^/])[0-9a-f]{8}(-|__)(?=[^/]+$)")
"""Matches the prefix that Label Studio adds to the name of an uploaded file."""
ANNOTATED = re.compile(rb'"(?:annotations|shapes)"\s*:\s*\[')
"""Matches the key that identifies a JSON file as COCO or LabelMe annotations."""
YOLO_LINE = re.compile(r"\d+(?:\.0*)?(?:\s+[-+.\deE]+){4,}")
"""Matches a line of a YOLO label file: a class, then a box or the vertices of a polygon."""
YOLO_SIZE_PX = (1024, 1024)
"""The size at which YOLO polygons are rasterised. Their coordinates are normalised, so any size works."""
FARTHEST_PX = 1e6
LINE_WIDTH_PX, POINT_RADIUS_PX = 10, 5
"""The sizes at which LabelMe's own export draws lines and points."""
ONLY_A_BOX = "has a box without a mask: draw polygons or masks, or use gwm review"

Size = tuple[int, int]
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


class TrueObject(NamedTuple):
    """One annotated object, of any category."""

    box: tuple[float, ...]
    """Left, top, width and height."""
    shape: Any = None
    """Its polygons or run lengths, as COCO has them; None if it has only a box."""
    is_crowd: bool = False


class ImageObjects(NamedTuple):
    """The annotated objects of one image."""

    path: str
    objects: Sequence[TrueObject]
    size_px: Size | None = None
    """The height and width that the annotation file states."""
    is_relative: bool = False
    """Whether coordinates are fractions of the image's sides, as in YOLO's files, and not pixels."""


def read_annotations(url: str, folder: str | None = None) -> list[ExampleMask]:
    """Returns the masks in an annotation file. Raises UnitError if it cannot be read.

    A file that was found in a `folder` need not be an annotation file, and then has no masks.
    """
    content = storage.read_bytes(url)
    path = posixpath.basename(url) if folder is None else storage.relative(url, folder)
    with _errors_of(url):
        if path.lower().endswith(".txt"):
            return [*_from_yolo(content.decode("utf-8-sig", "replace"), path)]
        if folder is not None and not ANNOTATED.search(content):
            return []
        parsed = json.loads(content.decode(json.detect_encoding(content), "replace"))
        if "shapes" in parsed:
            return [_from_labelme(parsed, path)]
        return [] if folder is not None and "images" not in parsed else _from_coco(parsed, path)


def read_by_label(url: str) -> dict[str, list[ExampleMask]]:
    """Returns a JSON file's masks by LabelMe label or COCO category. Raises UnitError if it cannot be read."""
    content, path = storage.read_bytes(url), posixpath.basename(url)
    with _errors_of(url):
        parsed, masks = json.loads(content), {}
        if "shapes" in parsed:
            shapes = [(_label(shape.get("label")), shape) for shape in parsed["shapes"]]
            for label in dict(shapes):
                if label not in ("__ignore__", "_background_"):
                    own = [shape for name, shape in shapes if name in (label, "_background_")]
                    masks[label] = [_from_labelme(parsed | {"shapes": own}, path)]
            return masks
        names = {each["id"]: _label(each["name"]) for each in parsed.get("categories", ())}
        shapes = [(names.get(each.get("category_id"), ""), each) for each in parsed["annotations"]]
        for label in dict(shapes):
            masks[label] = _from_coco(
                parsed | {"annotations": [s for name, s in shapes if name == label]}, path
            )
        return masks


def read_coco_objects(url: str) -> list[ImageObjects]:
    """Returns the images of a COCO file with their objects. Raises UnitError if it cannot be read."""
    content, images = storage.read_bytes(url), []
    with _errors_of(url):
        parsed, by_image = json.loads(content), defaultdict[object, list[TrueObject]](list)
        for annotation in parsed["annotations"]:
            by_image[annotation["image_id"]].append(_coco_object(annotation))
        for image in parsed["images"]:
            name = str(image["file_name"]).replace("\\", "/")
            size = int(image.get("height") or 0), int(image.get("width") or 0)
            path = unquote(name.partition("?d=")[2]) or name  # Label Studio's address of a local file
            images.append(ImageObjects(path, by_image[image["id"]], size if all(size) else None))
    return images


def read_yolo_objects(url: str) -> list[TrueObject]:
    """Returns the boxes or polygons of a YOLO label file, if it exists. Raises UnitError if it cannot be read."""
    text = (storage.read_if_present(url) or b"").decode("utf-8-sig", "replace")
    objects = []
    with _errors_of(url):
        for line in filter(None, map(str.strip, text.splitlines())):
            if not YOLO_LINE.fullmatch(line):
                raise ValueError("a line is not a class with a box or a polygon")
            values = np.array(line.split()[1:], np.float64)
            points = values[: len(values) // 2 * 2].reshape(-1, 2)  # an odd last number is a confidence
            if np.abs(points).max() > 2:
                raise ValueError("its corners are not fractions of the image's sides")
            if len(points) == 2:
                objects.append(TrueObject((*(points[0] - points[1] / 2).tolist(), *points[1].tolist())))
            else:
                objects.append(TrueObject(_box_around(points), [points.ravel().tolist()]))
    return objects


def object_rle(found: TrueObject, size: Size, scale: Sequence[float]) -> bytes:
    """Returns an annotated object's mask (or its box) as RLE, x and y times `scale`. Raises UnitError if damaged."""
    with _errors_of("the ground truth"):
        if isinstance(found.shape, Mapping):
            return encode_mask(_from_runs(found.shape, size, "an object"))
        left, top, width, height = found.box
        box = [left, top, left + width, top, left + width, top + height, left, top + height]
        polygons = [(np.reshape(part, (-1, 2)) * scale).ravel().tolist() for part in found.shape or [box]]
        return bytes(coco.merge(coco.frPyObjects(polygons, *size))["counts"])


def _coco_object(annotation: Mapping[str, Any]) -> TrueObject:
    shape, box = annotation.get("segmentation") or None, annotation.get("bbox")
    if isinstance(shape, list):
        shape = [part for part in shape if len(part) >= 6] or None
        points = np.concatenate([[], *(shape or ())]).reshape(-1, 2)
        _check_finite(points)
        box = box or _box_around(points)
    left, top, width, height = map(float, box or annotation["bbox"])
    _check_finite([left, top, width, height])
    return TrueObject((left, top, width, height), shape, bool(int(annotation.get("iscrowd") or 0)))


def _box_around(points: np.ndarray) -> tuple[float, ...]:
    return (*points.min(0).tolist(), *np.ptp(points, axis=0).tolist())


def _label(value: object) -> str:
    return "" if value is None else unicodedata.normalize("NFC", str(value).strip())


@contextmanager
def _errors_of(url: str) -> Iterator[None]:
    try:
        yield
    except (
        ValueError,
        LookupError,
        TypeError,
        AttributeError,
        OverflowError,
        RecursionError,
        OSError,
    ) as error:
        reason = f"it lacks {error}" if isinstance(error, KeyError) else first_line(error)
        raise UnitError(f"{url} is not a readable COCO, LabelMe or YOLO file: {reason}") from error


def _from_coco(content: Mapping[str, Any], path: str) -> list[ExampleMask]:
    """Returns one mask per image: the union of its annotations of all categories."""
    by_image = defaultdict[object, list[Any]](list)
    for annotation in content["annotations"]:
        by_image[annotation["image_id"]].append(annotation.get("segmentation"))
    if (count := sum(image["id"] in by_image for image in content["images"])) > MOST_EXAMPLES:
        raise UnitError(f"{path} has {count:,} masks, and gwm takes up to {MOST_EXAMPLES}: choose some")
    by_label_studio, masks = "Label Studio" in str(content.get("info")), []
    for image in content["images"]:
        name = str(image["file_name"]).replace("\\", "/")
        local = unquote(name.partition("?d=")[2])  # Label Studio's address of a local file
        fit: Fit = "label_studio" if by_label_studio or local or UPLOADED.search(name) else "same"
        masks.append(_of_image(image, by_image[image["id"]], _beside(path, local or name), fit))
    return masks


def _of_image(image: Mapping[str, Any], shapes: Sequence[Any], name: str, fit: Fit) -> ExampleMask:
    if not all(shapes):
        raise UnitError(f"{name} {ONLY_A_BOX}")
    polygons = [part for shape in shapes if isinstance(shape, list) for part in shape if len(part) >= 6]
    runs = [shape for shape in shapes if not isinstance(shape, list)]
    size = int(image.get("height") or 0), int(image.get("width") or 0)
    if runs and (not all(size) or (not polygons and tuple(runs[0]["size"]) == size[::-1])):
        size = int(runs[0]["size"][0]), int(runs[0]["size"][1])
    elif not all(size):
        size, fit = _extent([np.reshape(part, (-1, 2)) for part in polygons]), "corner"
    if not polygons and not runs:  # outlines of two points are slips of the hand
        return ExampleMask(name, size, _nothing(size), is_annotation=True, fit=fit, is_used=not shapes)
    mask = _filled(polygons, size)
    for shape in runs:
        mask |= _from_runs(shape, size, name)
    return ExampleMask(name, size, encode_mask(mask), is_annotation=True, fit=fit)


def _from_runs(shape: Mapping[str, Any], size: Size, name: str) -> Mask:
    if tuple(shape["size"]) != size:
        raise UnitError(f"{name} has a mask of another size than its own")
    counts = (coco.frPyObjects(shape, *size) if isinstance(shape["counts"], list) else shape)["counts"]
    return decode_mask(counts, *size)


def _from_labelme(content: Mapping[str, Any], path: str) -> ExampleMask:
    """Draws the shapes of all labels into one mask, in order, as LabelMe's own export does."""
    shapes = [shape for shape in content["shapes"] if shape.get("label") != "__ignore__"]
    size = int(content.get("imageHeight") or 0), int(content.get("imageWidth") or 0)
    fit: Fit = "same"
    if not all(size):  # a circle reaches twice as far as its points, at most
        size, fit = _extent([2 * np.array(shape["points"]) + LINE_WIDTH_PX for shape in shapes]), "corner"
    canvas = PIL.Image.new("1", size[::-1])
    for shape in shapes:
        _draw(PIL.ImageDraw.Draw(canvas), shape, colour=int(shape.get("label") != "_background_"))
    mask = np.array(canvas)
    name = _beside(path, str(content.get("imagePath") or "").replace("\\", "/"))
    own, suffix = posixpath.splitext(path)[0], posixpath.splitext(name)[1]
    if posixpath.basename(name) != posixpath.basename(own) + suffix:  # both files were renamed
        name = own
    is_used = bool(mask.any() or not content["shapes"])
    return ExampleMask(name, size, encode_mask(mask), is_annotation=True, fit=fit, is_used=is_used)


def _draw(draw: PIL.ImageDraw.ImageDraw, shape: Mapping[str, Any], colour: int) -> None:
    points = [(float(x), float(y)) for x, y in shape["points"]]
    _check_finite(points)
    match shape.get("shape_type") or "polygon":
        case "mask":
            with PIL.Image.open(io.BytesIO(base64.b64decode(shape["mask"]))) as picture:
                inside = np.atleast_3d(np.asarray(picture))[..., 0] > 0
            left, top = np.min(points, axis=0).astype(int).tolist()
            draw.bitmap((left, top), PIL.Image.fromarray(inside), colour)
        case "rectangle":
            draw.rectangle([*np.min(points, axis=0), *np.max(points, axis=0)], colour)
        case "circle":
            (x, y), radius = points[0], math.dist(*points)
            draw.ellipse((x - radius, y - radius, x + radius, y + radius), colour)
        case "line" | "linestrip":
            draw.line(points, colour, LINE_WIDTH_PX, "curve")
        case "point" | "points":
            for point in points:
                draw.ellipse([*np.subtract(point, POINT_RADIUS_PX), *np.add(point, POINT_RADIUS_PX)], colour)
        case _ if len(points) > 2:  # a polygon, or the corners of a turned rectangle
            draw.polygon(points, colour, colour)


def _from_yolo(text: str, path: str) -> Iterator[ExampleMask]:
    """Yields the union of the polygons, if the text is a YOLO label file. `labels/a.txt` belongs to `images/a`."""
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    if not all(map(YOLO_LINE.fullmatch, lines)):
        return
    outlines = [np.array(line.split()[1:], np.float64) for line in lines]
    if any(len(outline) < 6 for outline in outlines):
        raise UnitError(f"{path} {ONLY_A_BOX}")
    if any(np.abs(outline).max() > 2 for outline in outlines):
        raise ValueError("its corners are not fractions of the image's sides")
    # An odd last number is a confidence.
    polygons = [(each[: len(each) // 2 * 2] * YOLO_SIZE_PX[0]).tolist() for each in outlines]
    rle = encode_mask(_filled(polygons, YOLO_SIZE_PX)) if polygons else _nothing(YOLO_SIZE_PX)
    name = re.sub(r"(?<![^/])labels/", "images/", posixpath.splitext(path)[0])
    yield ExampleMask(name, YOLO_SIZE_PX, rle, is_annotation=True, fit="stretch")


def _check_finite(corners: Any) -> None:
    values = np.asarray(corners, np.float64)
    if len(wrong := values[~(np.abs(values) < FARTHEST_PX)]):
        raise ValueError(f"a corner is at {wrong[0]:g}, which is not a position in an image")


def _beside(path: str, name: str) -> str:
    return posixpath.normpath(posixpath.join(posixpath.dirname(path), name))


def _extent(outlines: Sequence[Any]) -> Size:
    """Returns a height and width that contain all points of the outlines."""
    width_px, height_px = np.max([(0, 0), *(point for points in outlines for point in points)], axis=0)
    return int(height_px) + 2, int(width_px) + 2


def _filled(polygons: Sequence[Sequence[float]], size: Size) -> Mask:
    if not polygons:
        return np.zeros(size, np.bool_)
    _check_finite(np.concatenate(polygons))
    return decode_mask(coco.merge(coco.frPyObjects(polygons, *size))["counts"], *size)


@cache  # a file may list every frame of a long video
def _nothing(size: Size) -> bytes:
    return encode_mask(np.zeros(size, np.bool_))
