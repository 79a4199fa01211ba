"""Geometry of boxes, each given by its left, top, right and bottom edge."""

import numpy as np
from jaxtyping import Float

Boxes = Float[np.ndarray, "... 4"]
Window = tuple[float, float, float, float]
"""A box in fractions of the image's width and height."""
WHOLE_IMAGE: Window = (0.0, 0.0, 1.0, 1.0)


def area(boxes: Boxes) -> np.ndarray:
    """Returns the area of each box."""
    return np.asarray((boxes[..., 2] - boxes[..., 0]) * (boxes[..., 3] - boxes[..., 1]))


def size(boxes: Boxes) -> np.ndarray:
    """Returns the square root of each box's area."""
    return np.asarray(np.sqrt(area(boxes)))


def centre(boxes: Boxes) -> np.ndarray:
    """Returns the centre of each box, as x and y."""
    return np.asarray((boxes[..., :2] + boxes[..., 2:]) / 2)


def padded(boxes: Boxes, share: float) -> Boxes:
    """Returns the boxes, each grown on all sides by `share` times the square root of its area."""
    return np.asarray(boxes + share * size(boxes)[..., None] * [-1, -1, 1, 1])


def intersections(boxes: Boxes, others: Boxes) -> Float[np.ndarray, "N M"]:
    """Returns the area of intersection of each pair of boxes."""
    sides = np.minimum(boxes[:, None, 2:], others[:, 2:]) - np.maximum(boxes[:, None, :2], others[:, :2])
    return np.asarray(np.maximum(sides[..., 0], 0) * np.maximum(sides[..., 1], 0))


def ious(boxes: Boxes, others: Boxes) -> Float[np.ndarray, "N M"]:
    """Returns the intersection over union of each pair of boxes."""
    return paired_ious(boxes[:, None], others)


def paired_ious(boxes: Boxes, others: Boxes) -> np.ndarray:
    """Returns the intersection over union of each box with its counterpart."""
    width = np.minimum(boxes[..., 2], others[..., 2]) - np.maximum(boxes[..., 0], others[..., 0])
    height = np.minimum(boxes[..., 3], others[..., 3]) - np.maximum(boxes[..., 1], others[..., 1])
    intersection = np.maximum(width, 0) * np.maximum(height, 0)
    union = np.maximum(area(boxes) + area(others) - intersection, 1e-12)
    return np.asarray(intersection / union)


def gaps(boxes: Boxes, others: Boxes) -> np.ndarray:
    """Returns the gap between paired boxes, divided by the larger one's `size`; negative where they overlap."""
    sides = np.maximum(boxes[..., :2], others[..., :2]) - np.minimum(boxes[..., 2:], others[..., 2:])
    return np.asarray(sides.max(-1) / np.maximum(size(boxes), size(others)))


def pixels_of(window: Window, size_px: tuple[int, ...]) -> tuple[slice, slice]:
    """Returns the rows and columns that a window covers in an image of this size; at least one pixel."""
    height, width = size_px[:2]
    left = min(round(window[0] * width), width - 1)
    top = min(round(window[1] * height), height - 1)
    right = max(left + 1, round(window[2] * width))
    bottom = max(top + 1, round(window[3] * height))
    return slice(top, bottom), slice(left, right)
