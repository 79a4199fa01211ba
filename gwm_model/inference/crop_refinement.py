"""Crop refinement: a crop around a small object passes the network a second time, enlarged.

The network's patches are coarse for an object that leaves much of the image empty. Both predictions are averaged, on a
grid that is fine enough for the second one.
"""

import math
from collections.abc import Callable, Sequence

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
LARGEST_CROP = 0.5
"""Largest fraction of the image that a crop may cover to be worth its time."""
LARGEST_CROP_BEFORE_REFINER = 0.3
"""Replaces LARGEST_CROP for still images that go on to the mask refiner."""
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
    boxes = {}
    crops = []
    for index, probability in enumerate(to_cpu(coarse)):
        box = surroundings(probability, largest)
        if box is not None:
            boxes[index] = box
            crops.append(cropped(as_pixels(images[index]), box, probability.shape).copy())
    refined = list(coarse)
    for index, crop_probability in zip(boxes, predict(crops), strict=True):
        refined[index] = averaged(coarse[index], crop_probability, boxes[index])
    return refined


def surroundings(probability: Float[Tensor, "h w"], largest: float = LARGEST_CROP) -> Box | None:
    """Returns the object's padded box in a probability map; None if empty or above `largest` of the map's area."""
    mask = probability.cpu().numpy() > 0.5
    if not mask.any():
        return None
    rows, columns = around(mask)
    top, bottom = _with_margin(rows, mask.shape[0])
    left, right = _with_margin(columns, mask.shape[1])
    is_small = (bottom - top) * (right - left) <= largest * mask.size
    return (top, bottom, left, right) if is_small else None


def _with_margin(span: slice, num_cells: int) -> tuple[int, int]:
    """Returns the start and stop of a span that is widened by MARGIN, within an axis of `num_cells`."""
    margin = round(MARGIN * (span.stop - span.start))
    return max(0, span.start - margin), min(num_cells, span.stop + margin)


def cropped(image: Image, box: Box, grid: Sequence[int]) -> Image:
    """Crops an image to a box given in the coordinates of a probability map whose height and width are `grid`."""
    top, bottom, left, right = box
    rows = _pixel_span(top, bottom, grid[0], image.shape[0])
    columns = _pixel_span(left, right, grid[1], image.shape[1])
    return image[rows, columns]


def _pixel_span(start: int, stop: int, num_cells: int, num_pixels: int) -> slice:
    """Converts a span of cells to one of pixels. It has at least one, although cells may be smaller than pixels."""
    start_px = min(round(start * num_pixels / num_cells), num_pixels - 1)
    stop_px = max(round(stop * num_pixels / num_cells), start_px + 1)
    return slice(start_px, stop_px)


def averaged(coarse: Float[Tensor, "h w"], closer: Float[Tensor, "i j"], box: Box) -> Float[Tensor, "H W"]:
    """Upsamples the whole image's probability map, and blends in `closer`, the map predicted for the crop `box`."""
    top, bottom, left, right = box
    factor = min(MOST_CELLS, math.ceil(closer.shape[0] / (bottom - top)))
    whole = F.interpolate(coarse[None, None], scale_factor=float(factor), mode="bilinear")[0, 0]
    in_box = whole[factor * top : factor * bottom, factor * left : factor * right]
    second_pass = F.interpolate(closer[None, None], in_box.shape, mode="bilinear")[0, 0]
    in_box.lerp_(second_pass, 1 - FIRST_PASS_WEIGHT)  # a view, so this changes `whole`
    return whole
