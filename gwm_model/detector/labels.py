"""Turns a frame's pseudo-label into separate objects, and cuts out those that are fit to be pasted elsewhere."""

from collections.abc import Iterable
from typing import NamedTuple

import cv2
import numpy as np
from jaxtyping import Bool, Float, Int8, Int32

from gwm_model.images import Image, resize_image
from gwm_model.learning.pseudo_labels import SURE
from gwm_model.postprocessing.boxes import Boxes, size
from gwm_model.postprocessing.components import around, split_components

IGNORED = -1
MIN_OBJECT_PX = 40
"""A smaller component of a pseudo-label is a speck."""
MIN_CUTOUT_PX, MIN_CUTOUT_LABEL, MIN_CUTOUT_FILL = 200, 0.85, 0.4
"""A cut-out has this many pixels, this mean pseudo-label, and fills this share of its box: groups rarely do."""
MIN_OUTLINED_FILL = 0.33
"""The share of its box that an object must fill to be cut out, if SAM or a user has outlined it."""


class Cutout(NamedTuple):
    """An object cut out of a frame for copy-paste augmentation: the pixels of its bounding box, and its mask."""

    pixels: Image
    mask: Bool[np.ndarray, "h w"]


class LabelledFrame(NamedTuple):
    """An image with the number of the object at each pixel; 0 is background, and IGNORED is left out of the loss."""

    image: Image
    objects: Int32[np.ndarray, "H W"]
    boxes: dict[int, Boxes] | None = None
    """Each object's box in pixels, by its number, if these are not simply the boxes of the visible pixels."""
    scale: float = 1.0
    """The factor by which the network sees these pixels enlarged, without tiles."""

    def all_boxes(self) -> dict[int, Boxes]:
        """Returns the box of each object, by its number."""
        if self.boxes is not None:
            return self.boxes
        places = places_of(self.objects).items()
        return {number: np.array([x.start, y.start, x.stop, y.stop], float) for number, (y, x) in places}

    def cutouts(self, numbers: Iterable[int], zoom: float) -> list[Cutout]:
        """Cuts out those of these objects that are whole and compact, as large as the network sees them at a zoom."""
        boxes, cutouts = self.all_boxes(), []
        for number in filter(boxes.__contains__, numbers):
            left, top, right, bottom = np.rint(boxes[number]).astype(int)
            mask = self.objects[top:bottom, left:right] == number
            height, width = (round(side * zoom * self.scale) for side in mask.shape)
            is_whole = min(left, top, self.objects.shape[1] - right, len(self.objects) - bottom) > 0
            if is_whole and height * width > MIN_CUTOUT_PX and mask.mean() > MIN_OUTLINED_FILL:
                pixels = resize_image(self.image[top:bottom, left:right].copy(), height, width)
                cutouts.append(Cutout(pixels, cv2.resize(mask.astype(np.float32), (width, height)) > 0.5))
        return cutouts


def places_of(objects: Int32[np.ndarray, "H W"]) -> dict[int, tuple[slice, slice]]:
    """Returns the rows and columns of each object's visible pixels, by its number."""
    from scipy.ndimage import find_objects  # it takes a while to import

    return {number: place for number, place in enumerate(find_objects(objects.clip(0)), 1) if place}


def sizes_of(frames: Iterable[LabelledFrame]) -> Float[np.ndarray, " N"]:
    """Returns the size in pixels at which the network sees each object of some frames, without tiles."""
    return np.array([size(box) * frame.scale for frame in frames for box in frame.all_boxes().values()])


def moving_pixels(label: Int8[np.ndarray, "h w"], image: Image) -> Float[np.ndarray, "H W"]:
    """Enlarges a pseudo-label to the probability that each pixel of its image moves."""
    soft = cv2.resize(label.astype(np.float32) / SURE, image.shape[1::-1], interpolation=cv2.INTER_CUBIC)
    return np.asarray(soft.clip(0, 1))


def objects_of(image: Image, label: Int8[np.ndarray, "h w"]) -> tuple[LabelledFrame, list[Cutout]]:
    """Splits a pseudo-label into connected objects; returns their label map, and cut-outs of those fit to paste."""
    (height, width), soft = image.shape[:2], moving_pixels(label, image)
    objects, cutouts = split_components(soft > 0.5, MIN_OBJECT_PX / soft.size), []
    for number in range(1, int(objects.max()) + 1):
        box = rows, columns = around(objects == number)
        mask = objects[box] == number
        is_whole = min(rows.start, columns.start, height - rows.stop, width - columns.stop) > 0
        is_sure = mask.sum() > MIN_CUTOUT_PX and soft[box][mask].mean() > MIN_CUTOUT_LABEL
        if is_whole and is_sure and mask.mean() > MIN_CUTOUT_FILL:
            cutouts.append(Cutout(image[box].copy(), mask))
    return LabelledFrame(image, objects), cutouts
