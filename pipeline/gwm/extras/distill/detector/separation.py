"""Counts how many of SAM 2's objects a detector merges with another, in a crop of one image."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.random import Generator

from gwm_model.detector.labels.sam import Crop, CropLabeller, crop_window, overlaps_of
from gwm_model.detector.objects import Instance
from gwm_model.images import Image
from gwm_model.postprocessing.boxes import size
from gwm_model.postprocessing.sam import Sam


class Separation(NamedTuple):
    """The number of SAM's objects, and of those among them that lie in one found object with another."""

    objects: int = 0
    merged: int = 0


def separation_in(image: Image, found: Sequence[Instance], sam: Sam, random: Generator) -> Separation:
    """Lets SAM outline what lies under a detector's masks, as it does under motion, around one random object."""
    if not found:
        return Separation()
    owners = np.zeros(image.shape[:2], np.int32)
    for number, instance in enumerate(found, 1):
        owners[instance.place][instance.mask] = number
    boxes = np.array([instance.box for instance in found])
    left, top, right, bottom = boxes[random.integers(len(boxes))]
    frame_side_px = owners.size**0.5
    place = crop_window(
        owners.shape,
        centre=((top + bottom) // 2, (left + right) // 2),
        object_px=max(right - left, bottom - top),
        typical_size=float(np.median(size(boxes))) / frame_side_px,
    )
    owners = owners[place]
    crop = Crop(image[place].copy(), (owners > 0).astype(np.float32), frame_side_px)
    labeller = CropLabeller(sam, crop)
    objects = labeller.moving_objects().objects
    overlaps = overlaps_of(owners, objects)
    num_objects = overlaps.num_objects()
    num_merged = 0
    for group in overlaps.groups():
        if labeller.are_parts_of_one([objects == number for number in group]):
            num_objects -= len(group) - 1
        else:
            num_merged += len(group)
    return Separation(num_objects, num_merged)
