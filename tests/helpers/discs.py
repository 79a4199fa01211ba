"""Images of small red discs, which are meant, among blue squares, which are not."""

from typing import NamedTuple

import cv2
import numpy as np

DISC_COLOUR = (230, 70, 50)
SQUARE_COLOUR = (40, 60, 220)
GRID = 3
"""Each shape lies in another cell of a grid with this many rows and columns."""


class Discs(NamedTuple):
    """An RGB image, and the boxes of its shapes as x1, y1, x2, y2."""

    image: np.ndarray
    discs: np.ndarray
    squares: np.ndarray


def discs_and_squares(seed: int, *, side_px: int, radius_px: int, num_discs: int = 5) -> Discs:
    """Draws discs, and squares in all other cells of the grid."""
    random = np.random.default_rng(seed)
    ground = random.integers(90, 130, (6, 6, 3), np.uint8)
    image = cv2.resize(ground, (side_px, side_px), interpolation=cv2.INTER_CUBIC)
    cell_px = side_px // GRID
    cells = random.permutation(np.indices((GRID, GRID)).reshape(2, -1).T)
    jitter = random.integers(-cell_px // 6, cell_px // 6, cells.shape)
    centres = cells * cell_px + cell_px // 2 + jitter
    boxes = np.hstack([centres - radius_px, centres + radius_px + 1])
    for centre in centres[:num_discs].tolist():
        cv2.circle(image, centre, radius_px, DISC_COLOUR, cv2.FILLED)
    for left, top, right, bottom in boxes[num_discs:]:
        image[top:bottom, left:right] = SQUARE_COLOUR
    return Discs(image, boxes[:num_discs].astype(float), boxes[num_discs:].astype(float))
