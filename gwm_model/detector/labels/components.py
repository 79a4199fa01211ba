"""Labels from motion alone: each connected component of a frame's pseudo-label is one object."""

import cv2
import numpy as np
from jaxtyping import Float, Int8

from gwm_model.detector.labels.cutouts import CUTOUTS, PastedObject, touches_border
from gwm_model.detector.labels.image import LabelledImage
from gwm_model.images import Image
from gwm_model.learning.pseudo_labels import SURE
from gwm_model.postprocessing.components import around, split_components

MIN_OBJECT_PX = 40
"""A smaller component, in pixels of the image, is a speck and gets no label."""
MIN_COMPONENT_CELLS = 3
"""The same in cells of the pseudo-label."""


def motion_probability(pseudo_label: Int8[np.ndarray, "h w"], image: Image) -> Float[np.ndarray, "H W"]:
    """Enlarges a pseudo-label to the probability that each pixel of its image moves."""
    probability = pseudo_label.astype(np.float32) / SURE
    return np.asarray(cv2.resize(probability, image.shape[1::-1], interpolation=cv2.INTER_CUBIC).clip(0, 1))


def component_sizes(pseudo_label: Int8[np.ndarray, "h w"]) -> list[float]:
    """Returns the size of each component of a pseudo-label, as a share of the frame's side; specks are left out."""
    _, _, stats, _ = cv2.connectedComponentsWithStats((pseudo_label > SURE / 2).view(np.uint8))
    return [
        (width * height / pseudo_label.size) ** 0.5
        for _, _, width, height, area in stats[1:]
        if area >= MIN_COMPONENT_CELLS
    ]


def label_components(
    image: Image, pseudo_label: Int8[np.ndarray, "h w"]
) -> tuple[LabelledImage, list[PastedObject]]:
    """Returns a frame with its components as objects, and cut-outs of those that are fit to be pasted."""
    probability = motion_probability(pseudo_label, image)
    objects = split_components(probability > 0.5, MIN_OBJECT_PX / probability.size)
    cutouts = []
    for number in range(1, int(objects.max()) + 1):
        place = around(objects == number)
        mask = objects[place] == number
        if touches_border(place, objects.shape) or mask.sum() <= CUTOUTS.min_area_px:
            continue
        is_certain = probability[place][mask].mean() > CUTOUTS.min_component_probability
        if is_certain and mask.mean() > CUTOUTS.min_component_fill:
            cutouts.append(PastedObject(image[place].copy(), mask))
    return LabelledImage.of_masks(image, objects), cutouts
