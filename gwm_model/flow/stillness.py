"""Detects clips in which nothing moves, such as still images, title cards and empty scenes, before flow is computed.

It errs towards motion: a few pixels that change beyond the noise are enough, and so is a clock in a corner.
"""

from collections.abc import Iterable, Sequence

import cv2
import numpy as np

from gwm_model.images import Image

BLUR_PX = 1.0
"""Standard deviation of the Gaussian that takes most of a sensor's noise away, and leaves objects of 3 px."""
LEAST_CHANGE, LEAST_CONTRAST = 10.0, 80.0
"""The change in 8-bit levels that counts as motion, and the image contrast below which this threshold is lowered."""
EDGE_NOISE = 0.15
"""Codecs change the pixels at an edge by up to this fraction of its contrast, as does motion of half a pixel."""
LUMA, COLOUR_WEIGHT = np.array([0.3, 0.59, 0.11], np.float32), 0.4
"""Luma coefficients, and the lower weight of a change in one colour channel, which codecs preserve less exactly."""


def is_motionless(frames: Iterable[Image], shots: Sequence[int]) -> bool:
    """Returns whether every frame [H, W, 3] matches the first of its shot, apart from noise and exposure.

    Slow motion adds up against the first frame, where neighbours would not differ.
    """
    first = limit = np.empty(0, np.float32)
    shot_of_first = None
    for frame, shot in zip(frames, shots, strict=True):
        smooth = np.asarray(
            cv2.GaussianBlur(np.ascontiguousarray(frame, np.float32), (0, 0), BLUR_PX), np.float32
        )
        if shot != shot_of_first:
            first, shot_of_first = smooth, shot
            edges = cv2.morphologyEx(first @ LUMA, cv2.MORPH_GRADIENT, np.ones((5, 5), np.uint8))
            noise = LEAST_CHANGE * np.clip(np.ptp(first) / LEAST_CONTRAST, 0.2, 1.0)
            limit = np.maximum(noise, EDGE_NOISE * edges)
            continue
        change = smooth - first
        change -= change.mean((0, 1))
        if (np.abs(change @ LUMA) > limit).any() or (COLOUR_WEIGHT * np.abs(change) > limit[..., None]).any():
            return False
    return True
