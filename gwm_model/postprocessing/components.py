"""Connected components, boxes, inner points and IoU of binary masks. In a label map, 0 is background."""

from typing import Any

import cv2
import numpy as np
from jaxtyping import Bool, Int32

MIN_AREA = 1e-3
"""A component below this fraction of the image's area is no object but a speck."""

Labels = Int32[np.ndarray, "h w"]

NUM_POINTS = 3
"""The number of points inside an object that prompt a model such as SAM."""
GRID = 256
"""`inner_points` subsamples a mask to about this many cells per side, because images have millions of pixels."""


def split_components(mask: Bool[np.ndarray, "H W"], min_area: float = MIN_AREA) -> Int32[np.ndarray, "H W"]:
    """Numbers the mask's 8-connected components from 1, the largest first.

    Components below `min_area`, a fraction of the image's area, are left out.
    """
    count, labels, stats, _ = cv2.connectedComponentsWithStats(mask.astype(np.uint8), connectivity=8)
    area = stats[1:, cv2.CC_STAT_AREA]
    order = np.argsort(-area, kind="stable")
    kept = order[area[order] >= min_area * mask.size]
    number_of = np.zeros(count, np.int32)
    number_of[1 + kept] = np.arange(1, len(kept) + 1)
    return np.asarray(number_of[labels], np.int32)


def separate_objects(mask: Bool[np.ndarray, "H W"]) -> list[Bool[np.ndarray, "H W"]]:
    """Returns the mask's components, each as a mask of its own, the largest first."""
    labels = split_components(mask)
    return [labels == number for number in range(1, int(labels.max(initial=0)) + 1)]


def main_parts(mask: Bool[np.ndarray, "H W"], share: float = 0.15) -> Bool[np.ndarray, "H W"]:
    """Returns a mask without the components that have less than this share of its pixels. The largest always stays."""
    num_labels, labels = cv2.connectedComponents(mask.view(np.uint8))
    if num_labels <= 2:  # the background has one
        return mask
    areas = np.bincount(labels[mask])
    is_kept = areas >= min(share * areas.sum(), areas.max())
    return np.asarray(is_kept[labels])


def around(mask: Bool[np.ndarray, "H W"], margin_px: int = 0) -> tuple[slice, slice]:
    """Returns the row and column slices of a mask's bounding box, with a margin."""
    left, top, width, height = cv2.boundingRect(np.ascontiguousarray(mask).view(np.uint8))
    return (
        slice(max(0, top - margin_px), top + height + margin_px),
        slice(max(0, left - margin_px), left + width + margin_px),
    )


def nearest_label(seeds: Int32[np.ndarray, "H W"]) -> Int32[np.ndarray, "H W"]:
    """Assigns each pixel the nearest nonzero label; returns all zeros if there is none."""
    if not seeds.any():
        return seeds
    unlabelled = (seeds == 0).astype(np.uint8)
    _, nearest_seed = cv2.distanceTransformWithLabels(
        unlabelled, cv2.DIST_L2, cv2.DIST_MASK_5, labelType=cv2.DIST_LABEL_PIXEL
    )
    label_of_seed = np.zeros(nearest_seed.max() + 1, np.int32)
    label_of_seed[nearest_seed[seeds > 0]] = seeds[seeds > 0]
    return np.asarray(label_of_seed[nearest_seed], np.int32)


def inner_points(mask: Bool[np.ndarray, "H W"]) -> list[tuple[int, int]]:
    """Returns NUM_POINTS (x, y) points inside a mask that is cropped to its box; a tiny mask repeats some.

    The first point is the innermost. Each other one has the largest product of its depth and its distance to the points
    before. So they spread over the object, but not into its thin parts, where a mask may be wrong.
    """
    step = 1 + max(mask.shape) // GRID
    first_column = int(mask[0].argmax()) % step  # so that the grid meets the object
    inside = mask[::step, first_column::step]
    padded = np.pad(inside, 1).astype(np.uint8)  # the image's border is an edge, too
    depth = cv2.distanceTransform(padded, cv2.DIST_L2, cv2.DIST_MASK_PRECISE)[1:-1, 1:-1][inside]
    candidates = np.argwhere(inside)
    points = [candidates[depth.argmax()]]
    distance_to_points = np.full(len(candidates), np.inf)
    while len(points) < NUM_POINTS:
        distance_to_points = np.minimum(distance_to_points, np.linalg.norm(candidates - points[-1], axis=1))
        points.append(candidates[(depth * distance_to_points).argmax()])
    return [(int(x) * step + first_column, int(y) * step) for y, x in points]


def iou(mask: Any, other: Any, *, both_empty: float = 1.0) -> float:
    """Intersection over union of two boolean arrays or tensors; `both_empty` if neither has a pixel."""
    union = int((mask | other).sum())
    return int((mask & other).sum()) / union if union else both_empty
