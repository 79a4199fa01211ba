"""Reads foreground masks from annotation files: COCO JSON, LabelMe JSON and YOLO polygons.

`truth/` reads the same files as objects, but fills LabelMe's shapes differently and drops its points and lines. Outputs
store these masks or their digest, so a rerun must draw the same pixels.
"""

import base64
import io
import json
import math
import posixpath
import re
import unicodedata
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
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
from gwm.media.images import Mask, Size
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


def read_annotations(url: str, folder: str | None = None) -> list[ExampleMask]:
    """Returns the masks in an annotation file. Raises UnitError if it cannot be read.

    A file that was found in a `folder` need not be an annotation file, and then has no masks.
    """
    content = storage.read_bytes(url)
    path = posixpath.basename(url) if folder is None else storage.relative(url, folder)
    with errors_of(url):
        masks = _parse_annotations(content, path, may_be_other_file=folder is not None)
    root = folder or posixpath.dirname(url)
    return [mask._replace(image_url=storage.follow(root, mask.path)) for mask in masks]


def _parse_annotations(content: bytes, path: str, *, may_be_other_file: bool) -> list[ExampleMask]:
    if path.lower().endswith(".txt"):
        return [*_from_yolo(text_of(content), path)]
    if may_be_other_file and not ANNOTATED.search(content):
        return []
    parsed = json.loads(content.decode(json.detect_encoding(content), "replace"))
    if "shapes" in parsed:
        return [_from_labelme(parsed, path)]
    return [] if may_be_other_file and "images" not in parsed else _from_coco(parsed, path)


def read_by_label(url: str) -> dict[str, list[ExampleMask]]:
    """Returns a JSON file's masks by LabelMe label or COCO category. Raises UnitError if it cannot be read."""
    content, path = storage.read_bytes(url), posixpath.basename(url)
    with errors_of(url):
        parsed, masks = json.loads(content), {}
        if "shapes" in parsed:
            shapes = [(label_name(shape.get("label")), shape) for shape in parsed["shapes"]]
            for label in dict(shapes):
                if label not in ("__ignore__", "_background_"):
                    own = [shape for name, shape in shapes if name in (label, "_background_")]
                    masks[label] = [_from_labelme(parsed | {"shapes": own}, path)]
            return masks
        names = {each["id"]: label_name(each["name"]) for each in parsed.get("categories", ())}
        shapes = [(names.get(each.get("category_id"), ""), each) for each in parsed["annotations"]]
        for label in dict(shapes):
            own = [shape for name, shape in shapes if name == label]
            masks[label] = _from_coco(parsed | {"annotations": own}, path)
        return masks


def text_of(content: bytes) -> str:
    """Decodes a text file by its byte order mark, as UTF-8, by its XML declaration, or else as Windows saves it."""
    declared = re.findall(rb"\A<\?xml[^>]* encoding=.([\w-]+)", content)
    for encoding in (json.detect_encoding(content), *map(bytes.decode, declared)):
        with suppress(ValueError, LookupError):
            return content.decode(encoding)
    return content.decode("cp1252", "replace")


def coco_name(image: Mapping[str, Any], content: Mapping[str, Any]) -> tuple[str, Fit]:
    """Returns the path of an image in a COCO file, and whether Label Studio has written it."""
    name = str(image["file_name"]).replace("\\", "/")
    local = unquote(name.partition("?d=")[2])  # Label Studio's address of a local file
    by_label_studio = local or UPLOADED.search(name) or "Label Studio" in str(content.get("info"))
    return local or name, "label_studio" if by_label_studio else "same"


def older_entries(content: Mapping[str, Any]) -> set[str]:
    """Returns the IDs of repeated images in Label Studio's COCO: it lists one for each annotation, the newest first."""
    newest = dict[str, str]()
    older = set[str]()
    for image in content["images"]:
        path, fit = coco_name(image, content)
        image_id = str(image["id"])
        if fit == "label_studio" and newest.setdefault(path, image_id) != image_id:
            older.add(image_id)
    return older


def label_name(value: object) -> str:
    """Returns a name as text, in one Unicode form and without spaces around it."""
    return "" if value is None else unicodedata.normalize("NFC", str(value).strip())


@contextmanager
def errors_of(url: str, formats: str = "COCO, LabelMe or YOLO") -> Iterator[None]:
    """Turns the errors of parsing a damaged file into UnitError."""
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
        SyntaxError,
    ) as error:
        reason = f"it lacks {error}" if isinstance(error, KeyError) else first_line(error)
        raise UnitError(f"{url} is not a readable {formats} file: {reason}") from error


def _from_coco(content: Mapping[str, Any], path: str) -> list[ExampleMask]:
    """Returns one mask per image: the union of its annotations of all categories."""
    by_image = defaultdict[object, list[Any]](list)
    for annotation in content["annotations"]:
        if annotation.get("segmentation") or annotation.get("bbox") != []:  # or else it is a point or a line
            by_image[annotation["image_id"]].append(annotation.get("segmentation"))
    if (count := sum(image["id"] in by_image for image in content["images"])) > MOST_EXAMPLES:
        raise UnitError(f"{path} has {count:,} masks, and gwm takes up to {MOST_EXAMPLES}: choose some")
    older = older_entries(content)
    masks = []
    for image in content["images"]:
        name, fit = coco_name(image, content)
        mask = _of_image(image, by_image[image["id"]], _beside(path, name), fit)
        masks.append(mask._replace(is_used=False) if str(image["id"]) in older else mask)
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
        mask |= mask_of_runs(shape, size, name)
    return ExampleMask(name, size, encode_mask(mask), is_annotation=True, fit=fit)


def mask_of_runs(shape: Mapping[str, Any], size: Size, name: str) -> Mask:
    """Decodes COCO's run lengths. Raises UnitError if they are of another size."""
    if tuple(shape["size"]) != size:
        raise UnitError(f"{name} has a mask of another size than its own")
    counts = (coco.frPyObjects(shape, *size) if isinstance(shape["counts"], list) else shape)["counts"]
    return decode_mask(counts, *size)


def mask_of_png(png: bytes, corner: Sequence[float], size: Size) -> Mask:
    """Returns a mask of this size with LabelMe's PNG of an object at its top left corner."""
    canvas = PIL.Image.new("1", size[::-1])
    _draw_png(PIL.ImageDraw.Draw(canvas), png, corner, colour=1)
    return np.array(canvas, np.uint8) > 0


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
    check_finite(points)
    match shape.get("shape_type") or "polygon":
        case "mask":
            _draw_png(draw, base64.b64decode(shape["mask"]), np.min(points, axis=0), colour)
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


def _draw_png(draw: PIL.ImageDraw.ImageDraw, png: bytes, corner: Sequence[float], colour: int) -> None:
    with PIL.Image.open(io.BytesIO(png)) as picture:
        inside = np.atleast_3d(np.asarray(picture))[..., 0] > 0
    draw.bitmap((int(corner[0]), int(corner[1])), PIL.Image.fromarray(inside), colour)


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


def check_finite(corners: Any) -> None:
    """Raises ValueError for a coordinate that no image can have."""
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
    check_finite(np.concatenate(polygons))
    return decode_mask(coco.merge(coco.frPyObjects(polygons, *size))["counts"], *size)


@cache  # a file may list every frame of a long video
def _nothing(size: Size) -> bytes:
    return encode_mask(np.zeros(size, np.bool_))
