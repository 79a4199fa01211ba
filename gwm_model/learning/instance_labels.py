"""Turns a frame's pseudo-label into separate objects, and cuts out those that are fit to be pasted elsewhere."""

from typing import NamedTuple

import cv2
import numpy as np
from jaxtyping import Bool, Int8, Int32

from gwm_model.images import Image
from gwm_model.learning.pseudo_labels import SURE
from gwm_model.postprocessing.components import around, split_components

MIN_OBJECT_PX = 40
"""A smaller component of a pseudo-label is a speck."""
MIN_CUTOUT_PX, MIN_CUTOUT_LABEL, MIN_CUTOUT_FILL = 200, 0.85, 0.4
"""A cut-out has this many pixels, this mean pseudo-label, and fills this share of its box: groups rarely do."""


class Cutout(NamedTuple):
    """An object cut out of a frame for copy-paste augmentation: the pixels of its bounding box, and its mask."""

    pixels: Image
    mask: Bool[np.ndarray, "h w"]


class LabelledFrame(NamedTuple):
    """An image at the network's input size, with the number of the object at each pixel; 0 is background."""

    image: Image
    objects: Int32[np.ndarray, "H W"]


def objects_of(image: Image, label: Int8[np.ndarray, "h w"]) -> tuple[LabelledFrame, list[Cutout]]:
    """Splits a pseudo-label into connected objects; returns their label map, and cut-outs of those fit to paste."""
    height, width = image.shape[:2]
    soft = cv2.resize(label.astype(np.float32) / SURE, (width, height), interpolation=cv2.INTER_CUBIC).clip(
        0, 1
    )
    objects, cutouts = split_components(soft > 0.5, MIN_OBJECT_PX / soft.size), []
    for number in range(1, int(objects.max()) + 1):
        box = rows, columns = around(objects == number)
        mask = objects[box] == number
        is_whole = min(rows.start, columns.start, height - rows.stop, width - columns.stop) > 0
        is_sure = mask.sum() > MIN_CUTOUT_PX and soft[box][mask].mean() > MIN_CUTOUT_LABEL
        if is_whole and is_sure and mask.mean() > MIN_CUTOUT_FILL:
            cutouts.append(Cutout(image[box].copy(), mask))
    return LabelledFrame(image, objects), cutouts
