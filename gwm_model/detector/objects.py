"""The record of one object that a detector has found."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from jaxtyping import Bool

from gwm_model.postprocessing.components import around

MAX_OBJECTS = 10_000
"""The most objects of one image; `gwm segment` warns of images that reach it."""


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

    @staticmethod
    def of(mask: Bool[np.ndarray, "H W"], confidence: float, left: int = 0, top: int = 0) -> "Instance":
        """Crops a mask, whose upper left corner is at `left` and `top` in the image, to its pixels."""
        rows, columns = around(mask)
        return Instance(mask[rows, columns].copy(), left + columns.start, top + rows.start, confidence)

    @property
    def box(self) -> tuple[int, int, int, int]:
        """The left, top, right and bottom edge in pixels."""
        rows, columns = self.place
        return self.extent or (columns.start, rows.start, columns.stop, rows.stop)

    @property
    def place(self) -> tuple[slice, slice]:
        """The rows and columns of its mask."""
        return slice(self.top, self.top + len(self.mask)), slice(self.left, self.left + self.mask.shape[1])

    def whole_mask(self, size_px: Sequence[int]) -> Bool[np.ndarray, "H W"]:
        """Its mask at the size of the image."""
        mask = np.zeros(size_px, np.bool_)
        mask[self.place] = self.mask
        return mask
