"""Crop refinement: a crop around a small object passes the network a second time, enlarged.

The network's patches are coarse for an object that leaves much of the image empty. Both predictions are averaged, on a
grid that is fine enough for the second one. Crops are stretched to a few shapes, so that they share their passes.

A smaller first pass would save time, but loses objects. At the first pass's size, a crop around a large object, or one
for each of several objects, gains too little for its time.
"""

from collections.abc import Callable, Iterator, Sequence

import numpy as np
import torch
from jaxtyping import Float, Int64
from torch import Tensor
from torch.nn import functional as F

from gwm_model.devices.transfer import download, upload_numbers
from gwm_model.inference.parts import Part, Rows, rows_of

MARGIN = 0.3
"""Fraction of the object's height and width that is added on each side."""
STILL_CROP_SCALE = 0.7
"""Input scale for crops of still images, which do as well with half of the patches."""
STILL_SHAPES: tuple[float, ...] = (1.0,)
"""The ratios of height to width in which the network sees the crops of still images."""
FRAME_SHAPES = (2 / 5, 2 / 3, 1.0, 3 / 2, 5 / 2)
"""Those for the crops of frames. Those of one video are alike, so a batch has few of them."""
LARGEST_CROP = 0.5
"""Largest fraction of the image that a crop may cover to be worth its time."""
LARGEST_CROP_BEFORE_REFINER = 0.3
"""Replaces LARGEST_CROP for still images that go on to the mask refiner."""
CROP_WEIGHT = 0.45
"""Weight of the crop in the average. The first pass saw the whole image, so it wins where the two disagree."""
DETAILED_CROP_WEIGHT = 0.6
"""Replaces CROP_WEIGHT for frames with more pixels than the network's input. The crop of a smaller frame is blurred,
and this weight would cost its objects several points of J."""
AGREED_PROBABILITY = 0.6
"""Where their average exceeds this, both passes count as having found the object."""
KEPT_PROBABILITY = 0.85
"""There, a crop that outweighs the first pass cannot lower the probability below this. Crops are less sure of a second
object at their border, which would then be removed as a faint component."""
MOST_CELLS = 4
"""Largest factor by which the first pass's grid is upsampled to merge in the crop's prediction."""

Windows = Float[Tensor, "B 2 2"]
"""For each image, a start and a stop along its height and along its width, as fractions of these."""


def refine_by_crops(
    coarse: Float[Tensor, "B h w"],
    images: Float[Tensor, "B 3 H W"],
    predict: Callable[[Float[Tensor, "N 3 I J"]], Float[Tensor, "N i j"]],
    sizes_px: Sequence[tuple[int, int]],
    largest: float = LARGEST_CROP,
    weight: float = CROP_WEIGHT,
) -> list[Part]:
    """Refines the probability maps of small objects by running `predict` on a crop around each and averaging.

    A crop is resized to the one of `sizes_px` that has most nearly its shape.
    """
    (on_host,) = download([surroundings(coarse)])
    boxes = on_host.numpy()
    sides = boxes[:, :, 1] - boxes[:, :, 0]
    is_small = (sides[:, 0] > 0) & (sides.prod(1) <= largest * coarse.shape[1] * coarse.shape[2])
    small = np.flatnonzero(is_small)
    others = np.flatnonzero(~is_small)
    parts = [Part(others, rows_of(coarse, others))] if len(others) else []
    windows = (boxes / np.reshape(coarse.shape[1:], (2, 1))).astype(np.float32)
    heights_px, widths_px = (np.diff(windows[small])[:, :, 0] * images.shape[2:]).T
    shapes = np.divide(*np.transpose(sizes_px))
    nearest = np.abs(np.log(np.outer(widths_px / heights_px, shapes))).argmin(1)
    for number in np.unique(nearest):
        rows = small[nearest == number]
        own_windows = upload_numbers(windows[rows], coarse.device)
        closer = predict(cropped(rows_of(images, rows), own_windows, sizes_px[number]))
        factors = np.minimum(MOST_CELLS, np.ceil(closer.shape[1] / sides[rows, 0]))
        parts += _blended(coarse, rows, closer, own_windows, factors, weight)
    return parts


def _blended(
    coarse: Float[Tensor, "B h w"],
    rows: Rows,
    closer: Float[Tensor, "N i j"],
    windows: Windows,
    factors: Float[np.ndarray, " N"],
    weight: float,
) -> Iterator[Part]:
    """Upsamples some rows of a batch's maps, each by its factor, and blends in the maps of their crops."""
    for factor in np.unique(factors).tolist():
        crops = np.flatnonzero(factors == factor)
        whole = F.interpolate(rows_of(coarse, rows[crops])[:, None], scale_factor=factor, mode="bilinear")
        yield Part(
            rows[crops], averaged(whole[:, 0], rows_of(closer, crops), rows_of(windows, crops), weight)
        )


def surroundings(probability: Float[Tensor, "B h w"]) -> Int64[Tensor, "B 2 2"]:
    """Returns the start and the stop of each object's padded box along the rows and the columns; zeros without one."""
    mask = probability > 0.5
    spans = []
    for is_covered in (mask.any(2), mask.any(1)):
        num_cells = is_covered.shape[1]
        start = is_covered.byte().argmax(1)
        stop = (num_cells - is_covered.flip(1).byte().argmax(1)) * is_covered.any(1)
        margin = (MARGIN * (stop - start)).round().long()
        spans.append(torch.stack([start - margin, stop + margin], 1).clamp(0, num_cells))
    return torch.stack(spans, 1)


def cropped(
    images: Float[Tensor, "B 3 H W"], windows: Windows, size_px: tuple[int, int]
) -> Float[Tensor, "B 3 I J"]:
    """Cuts a window out of each image, and resizes it to this height and width."""
    y, x = (
        torch.lerp(span[:, :1], span[:, 1:], _centres(side_px, images.device))
        for side_px, span in zip(size_px, windows.unbind(1), strict=True)
    )
    return _sampled(images, y, x, "bicubic").clamp_(0, 1)


def averaged(
    whole: Float[Tensor, "B H W"], closer: Float[Tensor, "B i j"], windows: Windows, weight: float
) -> Float[Tensor, "B H W"]:
    """Blends `closer`, the maps that were predicted for these windows, into the maps of the whole images."""
    y, x = (
        (_centres(num_cells, whole.device) - span[:, :1]) / (span[:, 1:] - span[:, :1])
        for num_cells, span in zip(whole.shape[1:], windows.unbind(1), strict=True)
    )
    is_inside = ((y > 0) & (y < 1))[:, :, None] & ((x > 0) & (x < 1))[:, None]
    second_pass = _sampled(closer[:, None], y, x, "bilinear")[:, 0]
    average = torch.lerp(whole, second_pass, weight * is_inside)
    if weight <= 0.5:
        return average
    kept = average.maximum(whole.clamp_max(KEPT_PROBABILITY))
    return torch.where(average > AGREED_PROBABILITY, kept, average)


def _centres(num_cells: int, device: torch.device) -> Float[Tensor, " N"]:
    """Returns the centres of an axis's cells, as fractions of it."""
    return (torch.arange(num_cells, device=device) + 0.5) / num_cells


def _sampled(
    maps: Float[Tensor, "B C h w"], y: Float[Tensor, "B H"], x: Float[Tensor, "B W"], mode: str
) -> Float[Tensor, "B C H W"]:
    """Samples each map in these rows and columns, which are fractions of its height and width."""
    grid = torch.stack(
        [2 * x[:, None].expand(-1, y.shape[1], -1), 2 * y[:, :, None].expand(-1, -1, x.shape[1])], 3
    )
    return F.grid_sample(maps, grid - 1, mode, padding_mode="border", align_corners=False)
