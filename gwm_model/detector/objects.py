"""An object that a detector has found, and its box.

`gwm.formats.objects` holds the same objects with their masks encoded, and stores them.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import cv2
import numpy as np
from jaxtyping import Bool

from gwm_model.postprocessing.components import around

MAX_OBJECTS = 10_000
"""The most objects of one image; `gwm segment` warns of images that reach it."""


class Box(NamedTuple):
    """A box by its edges in pixels, as torchvision's x1, y1, x2, y2. `right` and `bottom` are exclusive.

    gwm computes with this convention only. The methods convert from and to those of files.
    """

    left: int
    top: int
    right: int
    bottom: int

    @staticmethod
    def from_xywh(left: int, top: int, width: int, height: int) -> "Box":
        """Converts a box from COCO's convention."""
        return Box(left, top, left + width, top + height)

    @staticmethod
    def from_inclusive(left: int, top: int, last_column: int, last_row: int) -> "Box":
        """Converts a box from the convention of gwm's shards and tables."""
        return Box(left, top, last_column + 1, last_row + 1)

    def as_xywh(self) -> list[int]:
        """Returns the left, top, width and height, as COCO has them."""
        return [self.left, self.top, self.right - self.left, self.bottom - self.top]

    def as_inclusive(self) -> list[int]:
        """Returns the first column and row, and the last column and row, as gwm's shards and tables have them."""
        return [self.left, self.top, self.right - 1, self.bottom - 1]


class Category(NamedTuple):
    """A class of objects, as the examples' file has it."""

    id: int
    """Its number in that file: COCO's `category_id`, or YOLO's index."""
    name: str


@dataclass(frozen=True, slots=True, eq=False)
class Instance:
    """One object of an image."""

    mask: Bool[np.ndarray, "h w"]
    """Its pixels within its tight box."""
    left: int
    top: int
    confidence: float
    extent: tuple[int, int, int, int] | None = None
    """Its box, if examples have taught another than the tight one, such as one that includes hidden parts."""
    category: Category | None = None
    """Its class, if the detector tells classes apart."""

    @staticmethod
    def of(mask: Bool[np.ndarray, "H W"], confidence: float, left: int = 0, top: int = 0) -> "Instance":
        """Crops a mask, whose upper left corner is at `left` and `top` in the image, to its pixels."""
        rows, columns = around(mask)
        return Instance(mask[rows, columns].copy(), left + columns.start, top + rows.start, confidence)

    @property
    def box(self) -> Box:
        """Its `extent`, or else the tight box of its mask."""
        if self.extent is not None:
            return Box(*self.extent)
        rows, columns = self.place
        return Box(columns.start, rows.start, columns.stop, rows.stop)

    @property
    def place(self) -> tuple[slice, slice]:
        """The rows and columns of its mask."""
        return slice(self.top, self.top + len(self.mask)), slice(self.left, self.left + self.mask.shape[1])

    def whole_mask(self, size_px: Sequence[int]) -> Bool[np.ndarray, "H W"]:
        """Its mask at the size of the image."""
        mask = np.zeros(size_px, np.bool_)
        mask[self.place] = self.mask
        return mask


def component_instances(mask: Bool[np.ndarray, "H W"], min_area: float, confidence: float) -> list[Instance]:
    """Returns a mask's connected components that cover at least `min_area` of the image, the largest first."""
    _, labels, stats, _ = cv2.connectedComponentsWithStats(np.ascontiguousarray(mask).view(np.uint8))
    areas = stats[:, cv2.CC_STAT_AREA]
    instances = []
    for label in np.argsort(-areas, kind="stable").tolist():
        if label == 0 or areas[label] < min_area * mask.size:
            continue
        left, top, width, height = stats[label, :4].tolist()
        pixels = labels[top : top + height, left : left + width] == label
        instances.append(Instance(pixels, left, top, confidence))
    return instances
