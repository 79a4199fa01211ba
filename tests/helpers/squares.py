"""Maps of numbered squares, and their crops as training labels."""

import numpy as np

from gwm_model.detector.labels.sam import Crop

SIDE_PX = 100


def squares(*corners_and_sides: tuple[int, int, int]) -> np.ndarray:
    objects = np.zeros((SIDE_PX, SIDE_PX), np.int32)
    for number, (left, top, side) in enumerate(corners_and_sides, 1):
        objects[top : top + side, left : left + side] = number
    return objects


def crop_of(moving: np.ndarray) -> Crop:
    return Crop(np.zeros((SIDE_PX, SIDE_PX, 3), np.uint8), (moving > 0).astype(np.float32), SIDE_PX)
