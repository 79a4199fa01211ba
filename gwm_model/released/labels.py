"""Operations on label maps that only the released `ObjectTracker` uses."""

import cv2
import numpy as np
from jaxtyping import Bool, Float, Float32, Float64, Int32, Int64, UInt8

from gwm_model.postprocessing.components import MIN_AREA, Labels, around, nearest_label

WINDOW = 0.05
"""Neighbourhood over which colours decide, as a fraction of the image's height."""
COLOUR_WEIGHT = 2.0
"""Weight of the colours against the flow."""
COLOUR_FLOOR, PRIOR_FLOOR = 1e-3, 0.05
"""Smallest probability of a colour in an object, and of an object at a pixel to which the flow carried none of it."""
COLOURS_PER_CHANNEL = 6
Colours = Int64[np.ndarray, "h w"]
"""Cells of colour space."""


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
) -> Labels:
    """The object at each pixel of the component `inside`, by optical flow and by the colours around the pixel.

    Args:
        inside: the component.
        nearest: the object that the flow carried to each pixel, or to the nearest pixel with one.
        colours: each pixel's cell of colour space.
        models: each object's fraction of pixels in every cell.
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
        if len(scores) == 1 or area[smallest] >= MIN_AREA * inside.size:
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
