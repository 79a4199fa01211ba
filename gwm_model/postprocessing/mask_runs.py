"""A finished mask as its run lengths, with its quality. This module needs no torch, unlike `tracing.py`."""

from typing import NamedTuple

import cv2
import numpy as np
from jaxtyping import Bool, Int64

SURE = 0.8
"""The probability above which a pixel counts as surely part of the object."""
POSSIBLE = 0.2
"""The probability above which it counts as possibly part of the object."""


class MaskRuns(NamedTuple):
    """A mask at its image's size."""

    edges: Int64[np.ndarray, " N"]
    """The pixels at which runs of foreground start and stop, counted down the columns, as in COCO's RLE."""
    size_px: tuple[int, int]
    quality: float

    @property
    def area_fraction(self) -> float:
        """The share of the image's pixels that the mask covers."""
        return int((self.edges[1::2] - self.edges[::2]).sum()) / (self.size_px[0] * self.size_px[1])

    def mask(self) -> Bool[np.ndarray, "H W"]:
        """Draws the mask."""
        height_px, width_px = self.size_px
        lengths = np.diff(self.edges, prepend=0, append=height_px * width_px)
        columns = (np.arange(len(lengths)) % 2).astype(np.uint8).repeat(lengths).reshape(width_px, height_px)
        return np.asarray(cv2.transpose(columns)).view(np.bool_)


def quality_from(num_sure: int, num_possible: int, border_share: float) -> float:
    """Returns a mask's sharpness: the fraction of sure pixels among the possible ones, like SAM's stability score.

    It falls to 0 as the mask goes from covering half of the image's border to covering all of it.
    """
    return num_sure / max(1, num_possible) * min(1.0, 2 * (1 - border_share))
