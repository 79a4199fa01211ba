"""Keeps the parts of a pseudo-label of which the labeller is confident."""

import cv2
import numpy as np
import numpy.typing as npt

CONFIDENT_PEAK = 4.0
"""A component is confident if its logits exceed this somewhere. Leaves, ripples and reflections rarely reach 3,
and most objects reach 4 to 8."""


def confident_components(logits: npt.NDArray[np.float32], min_peak: float) -> npt.NDArray[np.float32]:
    """Keeps the connected components whose logits exceed `min_peak` somewhere, and sets the others to `-min_peak`."""
    _, labels = cv2.connectedComponents((logits > -1).view(np.uint8))
    kept_labels = [0, *labels[logits > min_peak]]  # 0 is the background
    return np.where(np.isin(labels, kept_labels), logits, np.float32(-min_peak))
