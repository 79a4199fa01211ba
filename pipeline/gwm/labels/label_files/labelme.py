"""Parses the JSON that LabelMe and X-AnyLabeling save for each image."""

import base64
from collections.abc import Hashable
from functools import cached_property
from typing import Any

from gwm.labels.label_files.entries import Entry, as_key, check_num_objects, is_set
from gwm.media.images import Size

IGNORE_LABEL = "__ignore__"
"""LabelMe's name for a region in which objects of any class are neither right nor wrong."""
BACKGROUND_LABEL = "_background_"
"""LabelMe's name for a region that belongs to no object."""
BOX_SHAPES = ("rectangle", "oriented_rectangle", "rotation", "cuboid")
"""The shapes of LabelMe and X-AnyLabeling that enclose an object, and do not outline it."""
PNG_SIGNATURE = b"\x89PNG"


def is_labelme(content: Any) -> bool:
    """Whether parsed JSON is a file of LabelMe."""
    return isinstance(content, dict) and "shapes" in content


class LabelMeShape(Entry):
    """An entry of `shapes`."""

    @property
    def label(self) -> Hashable:
        """The shape's label as it is written, or None."""
        return as_key(self.fields.get("label"))

    @property
    def group_id(self) -> Hashable:
        """The ID that the parts of one object share, or None."""
        return as_key(self.fields.get("group_id"))

    @property
    def kind(self) -> str:
        """The kind of shape, such as `polygon` or `rectangle`."""
        return str(self.fields.get("shape_type") or "polygon")

    @property
    def is_difficult(self) -> bool:
        """Whether X-AnyLabeling marks the object as difficult."""
        return is_set(self.fields.get("difficult"))

    def points(self) -> list[tuple[float, float]]:
        """Returns x and y of each point."""
        values = self.required_list("points", "a list of points")
        if any(isinstance(value, list) for value in values):  # some converters write one list of all numbers
            values = [number for point in values for number in self._pair(point)]
        numbers = self.coordinates("points", values)
        if len(numbers) % 2:
            raise self.error("needs x and y of each point in 'points', but has an odd count of numbers")
        points = [*zip(numbers[::2], numbers[1::2], strict=True)]
        if self.kind == "circle" and len(points) != 2:
            raise self.error(f"is a circle, which needs two points, but has {len(points)}")
        if self.kind in (*BOX_SHAPES, "mask") and not points:
            raise self.error("has no points")
        return points

    def png(self) -> bytes:
        """Returns the PNG of a shape of the kind `mask`. It is not decoded, which only the sandbox may do."""
        text = self.required("mask")
        try:
            png = base64.b64decode(text)
        except (TypeError, ValueError):
            png = b""
        if not png.startswith(PNG_SIGNATURE):
            raise self.wrong_value("mask", text, "a PNG in Base64")
        return png

    def _pair(self, point: Any) -> list[Any]:
        if not isinstance(point, list):
            raise self.wrong_value("points", point, "x and y of a point")
        if len(point) != 2:
            raise self.error(f"needs two numbers for each point in 'points', but one has {len(point)}")
        return point


class LabelMeFile(Entry):
    """A whole LabelMe file."""

    @cached_property
    def shapes(self) -> list[LabelMeShape]:
        """The shapes, in the order in which they were drawn."""
        check_num_objects(len(self.required_list("shapes", "a list")))
        return self.entries("shapes", "shape", LabelMeShape)

    @property
    def image_path(self) -> str:
        """The image's path as it is written; empty if there is none."""
        return str(self.fields.get("imagePath") or "")

    @property
    def size_px(self) -> Size | None:
        """The image's height and width; None unless both are stated."""
        return self.stated_size("imageHeight", "imageWidth")
