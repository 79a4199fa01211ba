"""Parses the JSON that LabelMe and X-AnyLabeling save for each image."""

import base64
import math
from collections.abc import Hashable
from functools import cached_property
from itertools import pairwise
from typing import Any

import numpy as np

from gwm.labels.label_files.entries import Entry, as_key, check_num_objects, is_set, readable
from gwm.media.images import Size

IGNORE_LABEL = "__ignore__"
"""LabelMe's name for a region in which objects of any class are neither right nor wrong."""
BACKGROUND_LABEL = "_background_"
"""LabelMe's name for a region that belongs to no object."""
BOX_SHAPES = ("rectangle", "oriented_rectangle", "rotation", "cuboid")
"""The shapes of LabelMe and X-AnyLabeling that enclose an object, and do not outline it."""
STROKE_SHAPES = ("point", "points", "line", "linestrip")
"""The shapes that have no area of their own."""
PNG_SIGNATURE = b"\x89PNG"
CORNERS_OF_A_CIRCLE = 32
STROKE_RADIUS_PX = 5
"""Lines and points cover all within this distance, as in LabelMe's own export."""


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

    def polygons(self) -> list[list[float]]:
        """Returns the area that the shape covers, with x and y of each corner. That of a `mask` is its box."""
        points = np.array(self.points(), np.float64).reshape(-1, 2)
        match self.kind:
            case "rectangle" | "mask":
                (left, top), (right, bottom) = points.min(0).tolist(), points.max(0).tolist()
                return [[left, top, right, top, right, bottom, left, bottom]]
            case "circle":
                return [_circle(points[0], math.dist(*points))]
            case "point" | "points":
                return [_circle(point, STROKE_RADIUS_PX) for point in points]
            case "line" | "linestrip":
                joints = [_circle(point, STROKE_RADIUS_PX) for point in points[1:-1]]
                return [*(_stroke(start, end) for start, end in pairwise(points)), *joints]
            case _:  # a polygon, or the corners of a turned rectangle
                return [points.ravel().tolist()] if len(points) > 2 else []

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


def _circle(centre: np.ndarray, radius_px: float) -> list[float]:
    angles = np.linspace(0, 2 * math.pi, CORNERS_OF_A_CIRCLE, endpoint=False)
    return [*(centre + radius_px * np.c_[np.cos(angles), np.sin(angles)]).ravel().tolist()]


def _stroke(start: np.ndarray, end: np.ndarray) -> list[float]:
    """Returns the rectangle around a straight piece of a line."""
    angle = math.atan2(end[1] - start[1], end[0] - start[0])
    across = STROKE_RADIUS_PX * np.array([-math.sin(angle), math.cos(angle)])
    return [*np.ravel([start + across, end + across, end - across, start - across]).tolist()]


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
        return readable(str(self.fields.get("imagePath") or ""))

    @property
    def size_px(self) -> Size | None:
        """The image's height and width; None unless both are stated."""
        return self.stated_size("imageHeight", "imageWidth")
