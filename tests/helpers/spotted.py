"""Pictures in which the thing that stands out is not the one that is meant: a large body with a small spot."""

import cv2
import numpy as np


def spotted(seed: int, *, has_spot: bool = True) -> tuple[np.ndarray, np.ndarray]:
    """An RGB image of 160 x 224 pixels, and the mask of its spot."""
    rng, (y, x) = np.random.default_rng(seed), np.mgrid[:160, :224]
    image = cv2.resize(rng.integers(60, 130, (5, 7, 3), np.uint8), (224, 160), interpolation=cv2.INTER_CUBIC)
    row, column = rng.integers(70, 90), rng.integers(95, 130)
    image[np.hypot((y - row) / 58, (x - column) / 78) < 1] = rng.integers((215, 170, 140), (240, 195, 165))
    spot = (
        np.hypot(y - row - rng.integers(-20, 20), x - column - rng.integers(-35, 35)) < rng.integers(17, 23)
    ) & has_spot
    image[spot] = rng.integers((130, 10, 20), (190, 60, 60), (spot.sum(), 3))
    return image, spot
