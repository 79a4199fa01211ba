"""Parses COCO's JSON, also as CVAT, Label Studio, Roboflow, supervision and X-AnyLabeling write it."""

import re
from array import array
from collections.abc import Hashable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any, Literal
from urllib.parse import unquote

from pycocotools import mask as coco

from gwm.formats.rle import run_lengths
from gwm.labels.label_files.entries import Entry, LabelError, as_key, is_set, label_name, readable
from gwm.media.images import Size

UPLOADED = re.compile(r"(?<![^/])[0-9a-f]{8}(-|__)(?=[^/]+$)")
"""Matches the prefix that Label Studio adds to the name of an uploaded file."""
MIN_POLYGON_NUMBERS = 6
"""A polygon has at least three corners. Shorter outlines are slips of the hand."""

Polygons = list[Sequence[float]]
"""The parts of an outline, each as x and y of its corners."""
Runs = dict[str, Any]
"""A mask as its `size` and its compressed run lengths, `counts`."""


def packed(fields: dict[str, Any]) -> dict[str, Any]:
    """Turns an annotation's polygons into arrays while its file is parsed. As lists, they would take gigabytes."""
    parts = fields.get("segmentation")
    if isinstance(parts, list) and all(isinstance(part, list) for part in parts):
        with suppress(TypeError, OverflowError):  # what is no number is converted or named when it is read
            fields["segmentation"] = [array("d", part) for part in parts]
    return fields


class CocoCategory(Entry):
    """An entry of `categories`."""

    @property
    def id(self) -> Hashable:
        """The ID by which annotations name the category."""
        return self.required_id("id")

    @property
    def name(self) -> str:
        """The category's name, or else its ID as text."""
        return label_name(self.fields.get("name", self.id))


class CocoImage(Entry):
    """An entry of `images`."""

    @property
    def id(self) -> Hashable:
        """The ID by which annotations name the image."""
        return self.required_id("id")

    @property
    def file_name(self) -> str:
        """The image's path or address, with forward slashes."""
        name = self.required("file_name")
        if not isinstance(name, str | int):
            raise self.wrong_value("file_name", name, "the name of a file")
        return readable(str(name)).replace("\\", "/")

    @property
    def size_px(self) -> Size | None:
        """The image's height and width; None unless both are stated."""
        return self.stated_size("height", "width")


class CocoAnnotation(Entry):
    """An entry of `annotations`."""

    @property
    def image_id(self) -> Hashable:
        """The ID of the image that shows the object."""
        return self.required_id("image_id")

    @property
    def category_id(self) -> Hashable:
        """The ID of the object's category, or None."""
        return as_key(self.fields.get("category_id"))

    @property
    def attributes(self) -> Mapping[str, Any]:
        """The further fields that CVAT writes."""
        attributes = self.fields.get("attributes")
        return attributes if isinstance(attributes, dict) else {}

    @property
    def is_crowd(self) -> bool:
        """Whether it is marked as a crowd, or as a region to ignore."""
        return is_set(self.fields.get("iscrowd")) or is_set(self.fields.get("ignore"))

    @property
    def is_point_or_line(self) -> bool:
        """Whether it has an empty list as its box and no mask, as X-AnyLabeling writes a point or a line."""
        return not self.fields.get("segmentation") and self.fields.get("bbox") == []

    @property
    def rotation_degrees(self) -> float:
        """The angle by which CVAT rotates the box about its centre."""
        return self.degrees("rotation", self.attributes.get("rotation"))

    def box(self) -> tuple[float, ...]:
        """Returns the left, top, width and height of `bbox`, which must be there."""
        expected = "left, top, width and height"
        numbers = self.coordinates("bbox", self.required_list("bbox", expected))
        if len(numbers) != 4:
            raise self.error(f"needs four numbers in 'bbox' ({expected}), but has {len(numbers)}")
        return tuple(numbers)

    def segmentation(self) -> Polygons | Runs | None:
        """Returns the object's polygons or run lengths; None if it has only a box."""
        value = self.fields.get("segmentation")
        if not value:
            return None
        if isinstance(value, dict):
            return _parse_runs(Entry(value, f"the mask of {self.title}"))
        if not isinstance(value, list):
            raise self.wrong_value("segmentation", value, "polygons or run lengths")
        if not isinstance(value[0], list | array):  # some tools leave out the list around a single polygon
            return self._polygons([value]) or None
        return self._polygons(value)

    def _polygons(self, parts: list[Any]) -> Polygons:
        for part in parts:
            if not isinstance(part, list | array):
                raise self.wrong_value("segmentation", part, "a polygon")
        return [self.polygon("segmentation", part) for part in parts if len(part) >= MIN_POLYGON_NUMBERS]


class CocoFile(Entry):
    """A whole COCO file."""

    def __init__(self, content: Any) -> None:
        """Takes the file's parsed JSON."""
        if isinstance(content, list):
            raise LabelError("it is a list, as of Label Studio's tasks or of detections; export COCO instead")
        super().__init__(content)

    @cached_property
    def images(self) -> list[CocoImage]:
        """The images, in the file's order."""
        return self.entries("images", "image", CocoImage)

    @cached_property
    def annotations(self) -> list[CocoAnnotation]:
        """The annotations, in the file's order."""
        return self.entries("annotations", "annotation", CocoAnnotation)

    @cached_property
    def categories(self) -> list[CocoCategory]:
        """The categories, of which a file need not declare any."""
        return self.entries("categories", "category", CocoCategory) if self.fields.get("categories") else []

    def path_and_fit(self, image: CocoImage) -> tuple[str, Literal["same", "label_studio"]]:
        """Returns the path of an image, and whether Label Studio has written it."""
        name = image.file_name
        local = unquote(name.partition("?d=")[2])  # Label Studio's address of a local file
        by_label_studio = local or UPLOADED.search(name) or "Label Studio" in str(self.fields.get("info"))
        return local or name, "label_studio" if by_label_studio else "same"

    def older_image_ids(self) -> set[str]:
        """Returns the IDs of repeated images: Label Studio lists one for each annotation, the newest first."""
        newest = dict[str, str]()
        older = set[str]()
        for image in self.images:
            path, fit = self.path_and_fit(image)
            image_id = str(image.id)
            if fit == "label_studio" and newest.setdefault(path, image_id) != image_id:
                older.add(image_id)
        return older

    def has_false_crowds(self) -> bool:
        """Whether the file's writer sets `iscrowd` merely to say that a mask is stored as run lengths."""
        by_datumaro = self.fields.get("licenses") == [{"name": "", "id": 0, "url": ""}]
        by_cvat = all("occluded" in annotation.attributes for annotation in self.annotations)
        by_supervision = any(each.fields.get("supercategory") == "common-objects" for each in self.categories)
        are_all_crowds = all(is_set(annotation.fields.get("iscrowd")) for annotation in self.annotations)
        return by_datumaro or by_cvat or by_supervision or are_all_crowds


def _parse_runs(mask: Entry) -> Runs:
    """Returns a mask with compressed run lengths, which do not exceed its size."""
    size = [mask.side_px("size", side) for side in mask.required_list("size", "a height and a width")]
    if len(size) != 2 or min(size) <= 0:
        raise mask.error("needs a height and a width in 'size'")
    counts = mask.required("counts")
    if isinstance(counts, list):
        lengths = [mask.number("counts", count) for count in counts]
        _check_fit(mask, lengths, size)
        runs = {"size": size, "counts": [int(length) for length in lengths]}
        return {"size": size, "counts": coco.frPyObjects(runs, *size)["counts"]}
    if not isinstance(counts, str):
        raise mask.wrong_value("counts", counts, "run lengths")
    try:
        lengths = run_lengths(counts).tolist()
    except ValueError as error:
        raise mask.error("has damaged run lengths in 'counts'") from error
    _check_fit(mask, lengths, size)
    return {"size": size, "counts": counts.encode()}


def _check_fit(mask: Entry, lengths: list[float], size: list[int]) -> None:
    height_px, width_px = size
    if min(lengths, default=0) < 0 or not sum(lengths) <= height_px * width_px:
        raise mask.error(f"does not fit {width_px} x {height_px} pixels")
