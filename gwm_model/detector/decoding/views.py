"""The instance head's output for one view of an image, which is either the whole image at once or its joined tiles."""

from typing import NamedTuple

import numpy as np
from jaxtyping import Float

from gwm_model.postprocessing.boxes import WHOLE_IMAGE, Window

Plane = Float[np.ndarray, "h w"]


class HeadView(NamedTuple):
    """The values of each cell of the head's grid."""

    distances: Float[np.ndarray, "4 h w"]
    """The distances from the cell's centre to the left, top, right and bottom side of its object's box, in cells."""
    expected_iou: Plane
    """The IoU that this box is expected to have with the true one."""
    objectness: Plane
    """The probability that the cell belongs to an object."""
    likeness: Plane
    """The cosine similarity of the cell's features to those of the trained objects."""
    window: Window = WHOLE_IMAGE
    """The part of the image that the grid covers, which leaves out any letterboxing."""

    @staticmethod
    def of(cells: Float[np.ndarray, "7 h w"], window: Window = WHOLE_IMAGE) -> "HeadView":
        """Names the channels of `InstanceHead.cells` for one image. Raises FloatingPointError unless all are finite."""
        if not np.isfinite(cells).all():
            raise FloatingPointError("the instance head returned values that are not finite")
        expected_iou, objectness, likeness = cells[4:]
        return HeadView(cells[:4], expected_iou, objectness, likeness, window)

    @property
    def grid_edges(self) -> np.ndarray:
        """The numbers of columns and rows, twice, which are the limits of a box's four edges."""
        return np.array(self.objectness.shape[::-1] * 2)

    def votes(self) -> Float[np.ndarray, "h w 4"]:
        """Returns the box for which each cell votes, as x1, y1, x2, y2 in cells."""
        y, x = np.indices(self.objectness.shape, np.float32) + 0.5
        left, top, right, bottom = self.distances
        return np.dstack([x - left, y - top, x + right, y + bottom])
