"""Packs a refined probability map for the way to postprocessing, without changing its mask or its quality.

A smaller type of number would move the mask's edge. But these results only compare the enlarged map with three
thresholds, so a value matters only near a place where the map crosses them. One bit stands for every other value.
"""

from dataclasses import dataclass

import cv2
import numpy as np
import numpy.typing as npt

from gwm_model.inference.postprocess import POSSIBLE, SURE

NEIGHBOURS = np.ones((3, 3), np.uint8)
"""The values with which bilinear interpolation may mix the one in the middle."""


@dataclass(frozen=True, slots=True)
class SparseMap:
    """A probability map [h, w] that has its exact values near the object's edge, and 0 or 1 elsewhere."""

    shape: tuple[int, ...]
    bits: npt.NDArray[np.uint8]
    """Two packed planes: where the map is sure, and where it has an exact value."""
    values: npt.NDArray[np.float32]

    @staticmethod
    def of(probability: npt.NDArray[np.float32]) -> "SparseMap":
        """Packs a map."""
        is_sure = probability > SURE
        is_settled = cv2.erode(is_sure.view(np.uint8), NEIGHBOURS)
        is_settled |= cv2.erode((probability < POSSIBLE).view(np.uint8), NEIGHBOURS)
        is_exact = is_settled == 0
        return SparseMap(probability.shape, np.packbits([is_sure, is_exact]), probability[is_exact])

    def dense(self) -> npt.NDArray[np.float32]:
        """Unpacks the map."""
        height, width = self.shape
        is_sure, is_exact = np.unpackbits(self.bits, count=2 * height * width).reshape(2, height, width)
        probability: npt.NDArray[np.float32] = is_sure.astype(np.float32)
        probability[is_exact.view(np.bool_)] = self.values
        return probability
