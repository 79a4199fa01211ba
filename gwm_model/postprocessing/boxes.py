"""Geometry of boxes, each given by its left, top, right and bottom edge."""

import numpy as np
from jaxtyping import Float

Boxes = Float[np.ndarray, "... 4"]


def area(boxes: Boxes) -> np.ndarray:
    """The area of each box."""
    return np.asarray((boxes[..., 2] - boxes[..., 0]) * (boxes[..., 3] - boxes[..., 1]))


def size(boxes: Boxes) -> np.ndarray:
    """The root of each box's area."""
    return np.asarray(np.sqrt(area(boxes)))


def centre(boxes: Boxes) -> np.ndarray:
    """The centre of each box, as x and y."""
    return np.asarray((boxes[..., :2] + boxes[..., 2:]) / 2)


def padded(boxes: Boxes, share: float) -> Boxes:
    """The boxes with a margin of this share of their size."""
    return np.asarray(boxes + share * size(boxes)[..., None] * [-1, -1, 1, 1])


def intersections(some: Boxes, others: Boxes) -> Float[np.ndarray, "N M"]:
    """The common area of each pair."""
    sides = np.minimum(some[:, None, 2:], others[:, 2:]) - np.maximum(some[:, None, :2], others[:, :2])
    return np.asarray(np.maximum(sides[..., 0], 0) * np.maximum(sides[..., 1], 0))


def ious(some: Boxes, others: Boxes) -> Float[np.ndarray, "N M"]:
    """Intersection over union of each pair."""
    both = intersections(some, others)
    return np.asarray(both / np.maximum(area(some)[:, None] + area(others) - both, 1e-12))


def gaps(some: Boxes, others: Boxes) -> np.ndarray:
    """How far each box is from its partner, in sizes of the larger one; negative where they overlap."""
    sides = np.maximum(some[..., :2], others[..., :2]) - np.minimum(some[..., 2:], others[..., 2:])
    return np.asarray(sides.max(-1) / np.maximum(size(some), size(others)))
