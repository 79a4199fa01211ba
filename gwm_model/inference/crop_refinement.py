"""Crop refinement: a crop around a small object passes the network a second time, enlarged.

The network's patches are coarse for an object that leaves much of the image empty. Both predictions are averaged, on a
grid that is fine enough for the second one.
"""

from collections.abc import Callable, Sequence

import numpy as np
from jaxtyping import Float
from torch import Tensor
from torch.nn import functional as F

from gwm_model.images import Downscaled, Image, as_pixels
from gwm_model.inference.transfer import to_cpu
from gwm_model.postprocessing.components import around

MARGIN = 0.3
"""Fraction of the object's height and width that is added on each side."""
CROP_SCALE = 0.7
"""Input scale for crops of still images, which do as well with half of the patches; video crops use full scale."""
CROP_SHAPES = (1.0,)
"""Crops of still images are stretched to squares, so that they all share batches."""
LARGEST_CROP, LARGEST_BEFORE_DECODER = 0.5, 0.3
"""Largest fraction of the image that a crop may cover to be worth its time; lower for stills with the mask refiner."""
FIRST_PASS_WEIGHT = 0.55
"""Weight of the first pass in the average. It saw the whole image, so it wins where both are confident and disagree."""
MOST_CELLS = 4
"""Largest factor by which the first pass's grid is upsampled to merge in the crop's prediction."""

Box = tuple[int, int, int, int]
"""A box of grid cells: top, bottom, left and right."""


def refine_by_crops(
    coarse: Sequence[Float[Tensor, "h w"]],
    images: Sequence[Downscaled],
    predict: Callable[[Sequence[Image]], Sequence[Float[Tensor, "h w"]]],
    largest: float = LARGEST_CROP,
) -> list[Float[Tensor, "h w"]]:
    """Refines the probability maps of small objects by running `predict` on a crop around each and averaging."""
    boxes = {
        number: box
        for number, one in enumerate(to_cpu(coarse))
        if (box := surroundings(one, largest)) is not None
    }
    refined = [*coarse]
    crops = [
        cropped(as_pixels(images[number]), box, coarse[number].shape).copy() for number, box in boxes.items()
    ]
    for (number, box), closer in zip(boxes.items(), predict(crops), strict=True):
        refined[number] = averaged(coarse[number], closer, box)
    return refined


def surroundings(probability: Float[Tensor, "h w"], largest: float = LARGEST_CROP) -> Box | None:
    """Returns the object's padded box in a probability map; None if empty or above `largest` of the map's area."""
    inside = probability.cpu().numpy() > 0.5
    if not inside.any():
        return None
    sides = []
    for length, span in zip(inside.shape, around(inside), strict=True):
        margin = round(MARGIN * (span.stop - span.start))
        sides += [max(0, span.start - margin), min(length, span.stop + margin)]
    top, bottom, left, right = sides
    is_small = (bottom - top) * (right - left) <= largest * inside.size
    return (top, bottom, left, right) if is_small else None


def cropped(image: Image, box: Box, grid: Sequence[int]) -> Image:
    """Crops an image to a box given in the coordinates of a probability map whose height and width are `grid`."""
    top, bottom, left, right = (
        round(edge * side / cells)
        for edge, side, cells in zip(box, np.repeat(image.shape[:2], 2), np.repeat(grid, 2), strict=True)
    )
    # Cells may be smaller than pixels.
    top, left = min(top, image.shape[0] - 1), min(left, image.shape[1] - 1)
    return image[top : max(bottom, top + 1), left : max(right, left + 1)]


def averaged(coarse: Float[Tensor, "h w"], closer: Float[Tensor, "i j"], box: Box) -> Float[Tensor, "H W"]:
    """Upsamples the whole image's probability map, and blends in `closer`, the map predicted for the crop `box`."""
    top, bottom, left, right = box
    finer = min(MOST_CELLS, -(-closer.shape[0] // (bottom - top)))
    whole = F.interpolate(coarse[None, None], scale_factor=float(finer), mode="bilinear")[0, 0]
    part = whole[finer * top : finer * bottom, finer * left : finer * right]
    part.lerp_(F.interpolate(closer[None, None], part.shape, mode="bilinear")[0, 0], 1 - FIRST_PASS_WEIGHT)
    return whole
