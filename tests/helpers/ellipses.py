"""Scenes of numbered ellipses, as true objects for an instance head."""

import cv2
import numpy as np

SIZE, GRID = (720, 1280), (36, 64)
COLOURS = np.array([(90, 120, 90), (250, 40, 40), (40, 40, 250), (250, 250, 40), (20, 20, 20)], np.uint8)


def scene(*ellipses: tuple[int, int, int, int]) -> np.ndarray:
    """Numbers ellipses from 1; each has a centre x, y and two radii, and hides those before it."""
    objects = np.zeros(SIZE, np.int32)
    for number, (x, y, *radii) in enumerate(ellipses, 1):
        cv2.ellipse(objects, (x, y), radii, 0, 0, 360, number, -1)
    return objects
