"""The objects that are cut out of a labelled image, to be pasted elsewhere in the instance head's training."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

import cv2
import numpy as np
from jaxtyping import Bool

from gwm_model.detector.labels.image import LabelledImage
from gwm_model.images import Image, resize_image
from gwm_model.postprocessing.boxes import area


@dataclass(frozen=True, slots=True, kw_only=True)
class PastedObjectSettings:
    """The tuned values that decide which objects are fit to be pasted."""

    min_area_px: int = 200
    min_component_probability: float = 0.85
    """The lowest mean pseudo-label of a component of motion."""
    min_component_fill: float = 0.4
    """The share of its box that a component must fill. A group of objects rarely does."""
    min_outline_fill: float = 0.33
    """The same for an object that SAM or a user has outlined."""


CUTOUTS = PastedObjectSettings()


class PastedObject(NamedTuple):
    """An object for copy-paste augmentation: the pixels of its box, and its mask."""

    pixels: Image
    mask: Bool[np.ndarray, "h w"]


def cut_out(frame: LabelledImage, indices: Iterable[int], zoom: float) -> list[PastedObject]:
    """Cuts out those of these objects that are whole and compact, as large as the network sees them at a zoom."""
    cutouts = []
    for index in indices:
        if index >= len(frame.boxes) or area(frame.boxes[index]) == 0:  # it has no visible pixel
            continue
        left, top, right, bottom = np.rint(frame.boxes[index]).astype(int)
        place = np.s_[top:bottom, left:right]
        mask = frame.objects[place] == index + 1
        height, width = (round(side * zoom * frame.scale) for side in mask.shape)
        if touches_border(place, frame.size_px) or height * width <= CUTOUTS.min_area_px:
            continue
        if mask.mean() > CUTOUTS.min_outline_fill:
            pixels = resize_image(frame.image[place].copy(), height, width)
            cutouts.append(PastedObject(pixels, cv2.resize(mask.astype(np.float32), (width, height)) > 0.5))
    return cutouts


def touches_border(place: tuple[slice, slice], size_px: tuple[int, ...]) -> bool:
    """Returns whether these rows and columns reach the border of an image, which may then cut off their object."""
    rows, columns = place
    return bool(min(rows.start, columns.start, size_px[0] - rows.stop, size_px[1] - columns.stop) <= 0)
