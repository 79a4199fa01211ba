"""An image with its labelled objects, and the objects that are cut out of it to be pasted elsewhere."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

import cv2
import numpy as np
from jaxtyping import Bool, Float, Int32

from gwm_model.images import Image, resize_image
from gwm_model.postprocessing.boxes import Boxes, size

IGNORED = -1
"""The number of pixels that are neither object nor background, and are left out of the loss."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CutoutSettings:
    """The tuned values that decide which objects are fit to be pasted."""

    min_area_px: int = 200
    min_component_probability: float = 0.85
    """The lowest mean pseudo-label of a component of motion."""
    min_component_fill: float = 0.4
    """The share of its box that a component must fill. A group of objects rarely does."""
    min_outline_fill: float = 0.33
    """The same for an object that SAM or a user has outlined."""


CUTOUTS = CutoutSettings()


class Cutout(NamedTuple):
    """An object for copy-paste augmentation: the pixels of its box, and its mask."""

    pixels: Image
    mask: Bool[np.ndarray, "h w"]


class LabelledFrame(NamedTuple):
    """An image with its objects."""

    image: Image
    objects: Int32[np.ndarray, "H W"]
    """The number of the object at each pixel, or 0 for background, or IGNORED."""
    boxes: dict[int, Boxes] | None = None
    """Each object's box in pixels, by its number, if these are not simply the boxes of the visible pixels."""
    scale: float = 1.0
    """The factor by which the network sees these pixels enlarged, without tiles."""

    def all_boxes(self) -> dict[int, Boxes]:
        """Returns the box of each object, by its number."""
        if self.boxes is not None:
            return self.boxes
        return {
            number: np.array([columns.start, rows.start, columns.stop, rows.stop], float)
            for number, (rows, columns) in places_of(self.objects).items()
        }

    def cutouts(self, numbers: Iterable[int], zoom: float) -> list[Cutout]:
        """Cuts out those of these objects that are whole and compact, as large as the network sees them at a zoom."""
        boxes = self.all_boxes()
        cutouts = []
        for number in numbers:
            if number not in boxes:
                continue
            left, top, right, bottom = np.rint(boxes[number]).astype(int)
            place = np.s_[top:bottom, left:right]
            mask = self.objects[place] == number
            height, width = (round(side * zoom * self.scale) for side in mask.shape)
            if touches_border(place, self.objects.shape) or height * width <= CUTOUTS.min_area_px:
                continue
            if mask.mean() > CUTOUTS.min_outline_fill:
                pixels = resize_image(self.image[place].copy(), height, width)
                cutouts.append(Cutout(pixels, cv2.resize(mask.astype(np.float32), (width, height)) > 0.5))
        return cutouts


def touches_border(place: tuple[slice, slice], size_px: tuple[int, ...]) -> bool:
    """Returns whether these rows and columns reach the border of an image, which may then cut off their object."""
    rows, columns = place
    return bool(min(rows.start, columns.start, size_px[0] - rows.stop, size_px[1] - columns.stop) <= 0)


def places_of(objects: Int32[np.ndarray, "H W"]) -> dict[int, tuple[slice, slice]]:
    """Returns the rows and columns of each object's visible pixels, by its number."""
    from scipy.ndimage import find_objects  # it takes a while to import

    return {number: place for number, place in enumerate(find_objects(objects.clip(0)), 1) if place}


def sizes_of(frames: Iterable[LabelledFrame]) -> Float[np.ndarray, " N"]:
    """Returns the size in pixels at which the network sees each object of some frames, without tiles."""
    return np.array([size(box) * frame.scale for frame in frames for box in frame.all_boxes().values()])
