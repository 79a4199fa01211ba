"""Parses the XML of Pascal VOC, and of the LabelMe 3.0 that CVAT exports, which is much like it."""

import re
from typing import NamedTuple
from xml.etree import ElementTree

from gwm.common.text import text_of
from gwm.labels.label_files.coco import MIN_POLYGON_NUMBERS, Polygons
from gwm.labels.label_files.entries import Entry, LabelError, check_num_objects, damaged_at, is_set, readable
from gwm.labels.label_files.reading import ascii_of
from gwm.media.images import Size

EDGES = ("xmin", "ymin", "xmax", "ymax")
DECLARES_CODE_PAGE = re.compile(rb"""\s*<\?xml[^>]{,64}encoding\s*=\s*["'](?!utf)""", re.IGNORECASE)
"""Matches the start of a file that names an encoding other than Unicode's, which the XML parser then applies."""


class VocObject(NamedTuple):
    """One object, in pixels that count from 0."""

    name: str | None
    corners: list[float]
    """x and y of points that span its box. X-AnyLabeling writes none for a point, a circle or a rotated box."""
    polygons: Polygons
    is_difficult: bool
    rotation_degrees: float


class VocFile(NamedTuple):
    """The labels of one image."""

    file_name: str
    objects: list[VocObject]
    size_px: Size | None
    is_of_labelme: bool


def parse_voc(content: bytes) -> VocFile:
    """Parses a file. Raises LabelError if it is damaged, or another kind of XML."""
    root = _parse_xml(content)
    if root.tag != "annotation":
        raise LabelError(f"it begins with <{root.tag}>, and not with <annotation>; export COCO instead")
    check_num_objects(len(root.findall("object")))
    # The original datasets, Roboflow and supervision count pixels from 1, but CVAT and most other tools from 0.
    first_pixel = int(bool(re.search("voc|roboflow", root.findtext("source/database", "").lower())))
    objects = [
        _parse_object(element, f"object {place}", first_pixel)
        for place, element in enumerate(root.iterfind("object"), 1)
        if not is_set(element.findtext("deleted"))
    ]
    sides = ("size/height", "size/width", "imagesize/nrows", "imagesize/ncols")
    image = Entry({path: root.findtext(path) for path in sides})
    size_px = image.stated_size("size/height", "size/width")
    labelme_size_px = image.stated_size("imagesize/nrows", "imagesize/ncols")
    file_name = readable(root.findtext("filename", "").strip())
    return VocFile(file_name, objects, size_px or labelme_size_px, is_of_labelme=labelme_size_px is not None)


def _parse_xml(content: bytes) -> ElementTree.Element:
    if "<!ENTITY" in ascii_of(content):
        raise LabelError("it defines XML entities")
    source = content if DECLARES_CODE_PAGE.match(content) else text_of(content)
    stripped = source.lstrip()
    if not stripped:
        raise LabelError("it is empty")
    try:
        return ElementTree.fromstring(stripped)  # noqa: S314  it has no entities
    except (LookupError, ValueError) as error:
        raise LabelError("it declares an encoding that cannot be read; save the file as UTF-8") from error
    except ElementTree.ParseError as error:
        line, column = error.position
        lines_stripped = len(source.splitlines()) - len(stripped.splitlines())
        raise damaged_at("XML", lines_stripped + line, column + 1) from error


def _parse_object(element: ElementTree.Element, title: str, first_pixel: int) -> VocObject:
    edges = [*element.iterfind("bndbox/*"), *element.iterfind("segm/box/*")]
    entry = Entry({edge.tag: edge.text or "" for edge in edges}, title)
    outlines = [_parse_polygon(polygon, entry, first_pixel) for polygon in element.iterfind("polygon")]
    if edges:
        left, top, right, bottom = (entry.coordinates(name, [entry.required(name)])[0] for name in EDGES)
        corners = [left - first_pixel, top - first_pixel, right, bottom]
    else:
        corners = [number for outline in outlines for number in outline]
        if outlines and (not corners or len(corners) % 2):
            raise entry.error("needs x and y of each corner in 'polygon'")
    is_box = element.findtext("type") == "bounding_box"
    polygons: Polygons = (
        [] if is_box else [outline for outline in outlines if len(outline) >= MIN_POLYGON_NUMBERS]
    )
    degrees = 0.0 if polygons else entry.degrees("rotation", _rotation(element))
    return VocObject(
        element.findtext("name"), corners, polygons, is_set(element.findtext("difficult")), degrees
    )


def _parse_polygon(polygon: ElementTree.Element, entry: Entry, first_pixel: int) -> list[float]:
    texts = [child.text or "" for child in polygon.iter() if re.fullmatch(r"[xy]\d*", child.tag)]
    return [number - first_pixel for number in entry.coordinates("polygon", texts)]


def _rotation(element: ElementTree.Element) -> str | None:
    """Returns a box's degrees, which CVAT writes as an element in Pascal VOC, and as `rotation=30.0` in LabelMe."""
    if in_text := re.search(r"(?:^|,)\s*rotation=([-+.\deE]+)", element.findtext("attributes", "")):
        return in_text[1]
    return element.findtext("attributes/attribute[name='rotation']/value")
