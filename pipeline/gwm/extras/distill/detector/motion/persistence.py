"""Measures how often a place in one frame looks the same in other frames of its video."""

import math
from collections.abc import Sequence

import cv2
import numpy as np
from jaxtyping import Float, UInt8

from gwm_model.scene.alignment import Picture

Pictures = UInt8[np.ndarray, "N h w 3"]

SAME_CORRELATION = 0.8
"""Two patches with a higher normalised correlation show the same thing, whatever the light."""
PATCH_CELLS = 12
"""A patch is compared at no more than this size, at which leaves and waves blur."""
FLAT_VARIANCE = 1.0
"""A variance in levels that all patches share, so that two flat ones count as the same."""


def same_share(frame: Picture, others: Pictures, box: Sequence[float]) -> float:
    """Returns the share of some aligned frames in which a box shows the same thing as in this one."""
    left, top, right, bottom = box
    rows = slice(max(0, math.floor(top) - 1), math.ceil(bottom) + 1)
    columns = slice(max(0, math.floor(left) - 1), math.ceil(right) + 1)
    cells = np.stack([_shrunk(picture[rows, columns]) for picture in (frame, *others)]).astype(np.float32)
    return float(np.mean(_correlations_with_first(cells) > SAME_CORRELATION))


def _shrunk(patch: Picture) -> Picture:
    height, width = (min(side, PATCH_CELLS) for side in patch.shape[:2])
    return np.asarray(cv2.resize(patch, (width, height), interpolation=cv2.INTER_AREA))


def _correlations_with_first(patches: Float[np.ndarray, "N h w 3"]) -> np.ndarray:
    """Returns the normalised correlation of each further patch with the first."""
    deviations = (patches - patches.mean((1, 2), keepdims=True)).reshape(len(patches), -1)
    variances = np.square(deviations).mean(1) + FLAT_VARIANCE
    covariances = (deviations[1:] * deviations[0]).mean(1) + FLAT_VARIANCE
    return np.asarray(covariances / np.sqrt(variances[0] * variances[1:]))
