"""Clips in which nothing moves, found before any flow is estimated: still pictures, title cards, empty scenes.

It errs towards motion: a few pixels that change beyond the noise are enough, and so is a clock in a corner.
"""

from collections.abc import Iterable, Sequence

import cv2
import numpy as np

from gwm_model.images import Image

BLUR_PX = 1.0
"""Standard deviation of the Gaussian that takes most of a sensor's noise away, and leaves objects of 3 px."""
LEAST_CHANGE, LEAST_CONTRAST = 10.0, 80.0
"""A pixel has changed by the first number of levels, or by less in a picture whose contrast is below the second."""
LUMA, COLOUR_WEIGHT = np.array([0.3, 0.59, 0.11], np.float32), 0.4
"""Brightness counts fully, and a single colour less: codecs keep it less exactly."""


def is_motionless(frames: Iterable[Image], shots: Sequence[int]) -> bool:
    """Whether each of the frames [H, W, 3] looks like the first of its shot, but for noise and exposure.

    Slow motion adds up against the first frame, where neighbours would not differ.
    """
    first, shot_of_first, limit = np.empty(0, np.float32), None, LEAST_CHANGE
    for frame, shot in zip(frames, shots, strict=True):
        smooth = cv2.GaussianBlur(np.ascontiguousarray(frame, np.float32), (0, 0), BLUR_PX)
        if shot != shot_of_first:
            first, shot_of_first = smooth, shot
            limit = LEAST_CHANGE * float(np.clip(np.ptp(first) / LEAST_CONTRAST, 0.2, 1.0))
            continue
        change = smooth - first
        change -= change.mean((0, 1))
        if max(np.abs(change @ LUMA).max(), COLOUR_WEIGHT * np.abs(change).max()) > limit:
            return False
    return True
