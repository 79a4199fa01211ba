"""A second look at small objects: their surroundings pass the network once more, enlarged.

The network's patches are coarse for an object that leaves much of the picture empty. Both answers are averaged, on a
grid that is fine enough for the second one. The first one counts a little more: it saw the whole picture, so that it
decides where both are sure and contradict each other.
"""

from collections.abc import Callable, Sequence

import numpy as np
from jaxtyping import Float
from torch import Tensor
from torch.nn import functional as F

from gwm_model.images import Image

MARGIN = 0.3
"""Share of the object's height and width that is added on each side."""
PART_SCALE = 0.7
"""Of the network's input for a part of a photograph, which so has half of the patches: J is 0.4 higher than with all.
Parts of a video's frames have all, or J would lose 0.6."""
LARGEST_PART = 0.5
"""Surroundings that fill more of the picture are not looked at again: up to 0.8, J gains 0.2 for twice the time."""
FIRST_COUNTS = 0.55
"""The first answer's share of the mean. With 0.4, videos gain up to 0.8 of J on average, but single ones lose 6."""
MOST_CELLS = 4
"""A cell of the first look is divided at most into so many in each direction."""

Box = tuple[int, int, int, int]
"""Top, bottom, left and right."""


def look_again(
    found: Sequence[Float[Tensor, "h w"]],
    images: Sequence[Image],
    see: Callable[[Sequence[Image]], Sequence[Float[Tensor, "h w"]]],
) -> list[Float[Tensor, "h w"]]:
    """The probabilities of the images' objects, better where an object is small.

    `found` are those of the first look, and `see` gives those of other images.
    """
    boxes = {number: box for number, one in enumerate(found) if (box := surroundings(one)) is not None}
    better = [*found]
    parts = [cropped(images[number], box, found[number].shape) for number, box in boxes.items()]
    for (number, box), closer in zip(boxes.items(), see(parts), strict=True):
        better[number] = averaged(found[number], closer, box)
    return better


def surroundings(probability: Float[Tensor, "h w"]) -> Box | None:
    """The cells around the object; None where there is none, or where these fill much of the picture."""
    inside = (probability > 0.5).cpu().numpy()
    sides = []
    for length, occupied in zip(inside.shape, (inside.any(1), inside.any(0)), strict=True):
        cells = np.flatnonzero(occupied)
        if not len(cells):
            return None
        first, stop = int(cells[0]), int(cells[-1]) + 1
        margin = round(MARGIN * (stop - first))
        sides += [max(0, first - margin), min(length, stop + margin)]
    top, bottom, left, right = sides
    is_small = (bottom - top) * (right - left) <= LARGEST_PART * inside.size
    return (top, bottom, left, right) if is_small else None


def cropped(image: Image, box: Box, grid: Sequence[int]) -> Image:
    """The part of the image that lies under the cells of a grid."""
    top, bottom, left, right = (
        round(edge * side / cells)
        for edge, side, cells in zip(box, np.repeat(image.shape[:2], 2), np.repeat(grid, 2), strict=True)
    )
    return image[top : max(bottom, top + 1), left : max(right, left + 1)]


def averaged(found: Float[Tensor, "h w"], closer: Float[Tensor, "i j"], box: Box) -> Float[Tensor, "H W"]:
    """Both answers on one grid: each cell of `found` is divided so that the part has as many cells as `closer`."""
    top, bottom, left, right = box
    finer = min(MOST_CELLS, -(-closer.shape[0] // (bottom - top)))
    whole = F.interpolate(found[None, None], scale_factor=float(finer), mode="bilinear")[0, 0]
    part = whole[finer * top : finer * bottom, finer * left : finer * right]
    part.lerp_(F.interpolate(closer[None, None], part.shape, mode="bilinear")[0, 0], 1 - FIRST_COUNTS)
    return whole
