"""Label maps: the components of a mask, moved along the optical flow, resized and divided. 0 is background."""

import cv2
import numpy as np
from jaxtyping import Bool, Float, Float32, Float64, Int32, Int64, UInt8

MIN_AREA = 1e-3
"""A component below this fraction of the image's area is no object but a speck."""
WINDOW = 0.05
"""Neighbourhood over which colours decide, as a fraction of the image's height."""
COLOUR_WEIGHT = 2.0
"""Weight of the colours against the flow."""
COLOUR_FLOOR, PRIOR_FLOOR = 1e-3, 0.05
"""Smallest probability of a colour in an object, and of an object at a pixel to which the flow carried none of it."""
COLOURS_PER_CHANNEL = 6

Labels = Int32[np.ndarray, "h w"]
Colours = Int64[np.ndarray, "h w"]
"""Cells of colour space."""

NUM_POINTS = 3
GRID = 256
"""`inner_points` chooses on a grid of about this many cells to a side, because photographs have millions of pixels."""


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
    """The mask's components, each as a mask of its own, the largest first."""
    labels = split_components(mask)
    return [labels == number for number in range(1, int(labels.max(initial=0)) + 1)]


def spread_labels(labels: Labels, mask: Bool[np.ndarray, "H W"]) -> Int32[np.ndarray, "H W"]:
    """Labels of the mask's pixels, of any size: the nearest label of the same place in `labels`.

    A component that no label touches keeps none.
    """
    spread, box = np.zeros(mask.shape, np.int32), around(mask)
    if (inside := mask[box]).size:
        seeds = np.where(
            inside, cv2.resize(labels, mask.shape[::-1], interpolation=cv2.INTER_NEAREST)[box], 0
        )
        _, components = cv2.connectedComponents(inside.astype(np.uint8), connectivity=8)
        touched = np.isin(components, np.unique(components[seeds > 0]))
        spread[box] = np.where(inside & touched, nearest_label(seeds), 0)
    return spread


def around(mask: Bool[np.ndarray, "H W"], margin_px: int = 0) -> tuple[slice, slice]:
    """The rows and columns of a mask's box, with a margin."""
    left, top, width, height = cv2.boundingRect(np.ascontiguousarray(mask).view(np.uint8))
    return (
        slice(max(0, top - margin_px), top + height + margin_px),
        slice(max(0, left - margin_px), left + width + margin_px),
    )


def nearest_label(seeds: Int32[np.ndarray, "H W"]) -> Int32[np.ndarray, "H W"]:
    """Each pixel's nearest label that is not 0; 0 everywhere if there is none."""
    if not seeds.any():
        return seeds
    free = (seeds == 0).astype(np.uint8)
    _, index = cv2.distanceTransformWithLabels(
        free, cv2.DIST_L2, cv2.DIST_MASK_5, labelType=cv2.DIST_LABEL_PIXEL
    )
    label_of = np.zeros(index.max() + 1, np.int32)
    label_of[index[seeds > 0]] = seeds[seeds > 0]
    return np.asarray(label_of[index], np.int32)


def carry_labels(labels: Labels, flow: Float[np.ndarray, "2 h w"]) -> Labels:
    """The last frame's labels at this frame; `flow` leads from this frame to the last one."""
    y, x = np.mgrid[: labels.shape[0], : labels.shape[1]].astype(np.float32)
    source = labels.astype(np.float32)  # remap takes no int32; numbers below 2^24 stay exact
    carried = cv2.remap(source, x + flow[0], y + flow[1], cv2.INTER_NEAREST, borderMode=cv2.BORDER_CONSTANT)
    return np.asarray(carried, np.int32)


def divide_component(
    inside: Bool[np.ndarray, "h w"],
    nearest: Labels,
    colours: Colours,
    models: dict[int, Float64[np.ndarray, " N"]],
    min_area: float = MIN_AREA,
) -> Labels:
    """The object at each pixel of the component `inside`, by optical flow and by the colours around the pixel.

    Args:
        inside: the component.
        nearest: the object that the flow carried to each pixel, or to the nearest pixel with one.
        colours: each pixel's cell of colour space.
        models: each object's fraction of pixels in every cell.
        min_area: the smallest part, as a fraction of the image.
    """
    size = 2 * round(inside.shape[0] * WINDOW / 2) + 1
    weight = _blurred(inside.astype(np.float32), size).clip(1e-6)
    scores = {}
    for number, model in models.items():
        likelihood = np.log(model + COLOUR_FLOOR).astype(np.float32)[colours]
        prior = _blurred((inside & (nearest == number)).astype(np.float32), size) / weight
        evidence = _blurred(np.where(inside, likelihood, 0), size) / weight
        scores[number] = COLOUR_WEIGHT * evidence + np.log(prior + PRIOR_FLOOR)
    while True:
        numbers = np.array(list(scores), np.int32)
        owner = np.where(inside, numbers[np.argmax(list(scores.values()), axis=0)], 0).astype(np.int32)
        area = {number: np.count_nonzero(owner == number) for number in scores}
        smallest = min(area, key=area.__getitem__)
        if len(scores) == 1 or area[smallest] >= min_area * inside.size:
            return owner
        del scores[smallest]


def _blurred(values: Float32[np.ndarray, "h w"], size: int) -> Float32[np.ndarray, "h w"]:
    return np.asarray(cv2.blur(values, (size, size), borderType=cv2.BORDER_CONSTANT), np.float32)


def colour_cells(frame: UInt8[np.ndarray, "3 h w"]) -> Colours:
    """Each pixel's cell of colour space."""
    steps = (frame.astype(np.uint16) * COLOURS_PER_CHANNEL) >> 8
    cells = (steps[0] * COLOURS_PER_CHANNEL + steps[1]) * COLOURS_PER_CHANNEL + steps[2]
    return np.asarray(cells, np.int64)


def colour_histogram(colours: Int64[np.ndarray, " P"]) -> Float64[np.ndarray, " N"]:
    """Fraction of the pixels in each cell of colour space."""
    counts = np.bincount(colours, minlength=COLOURS_PER_CHANNEL**3)
    return np.asarray(counts / max(len(colours), 1), np.float64)


def inner_points(mask: Bool[np.ndarray, "H W"]) -> list[tuple[int, int]]:
    """Pixels of an object, as x and y in its box [H, W]; an object of fewer than NUM_POINTS pixels repeats some.

    The first point is the innermost. Each other one has the largest product of its depth and its distance to the points
    before. So they spread over the object, but not into its thin parts, where a mask may be wrong.
    """
    step = 1 + max(mask.shape) // GRID
    start = int(mask[0].argmax()) % step  # so that the grid meets the object
    inside = mask[::step, start::step]
    edged = np.pad(inside, 1).astype(np.uint8)  # the image's border is an edge, too
    depth = cv2.distanceTransform(edged, cv2.DIST_L2, cv2.DIST_MASK_PRECISE)[1:-1, 1:-1][inside]
    places = np.argwhere(inside)
    points = [places[depth.argmax()]]
    apart = np.full(len(places), np.inf)
    while len(points) < NUM_POINTS:
        apart = np.minimum(apart, np.linalg.norm(places - points[-1], axis=1))
        points.append(places[(depth * apart).argmax()])
    return [(int(x) * step + start, int(y) * step) for y, x in points]


def iou(mask: Bool[np.ndarray, "H W"], other: Bool[np.ndarray, "H W"]) -> float:
    """Intersection over union; 1 if both are empty."""
    union = np.count_nonzero(mask | other)
    return float(np.count_nonzero(mask & other) / union) if union else 1.0
