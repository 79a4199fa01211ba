"""Aligns a mask with the image's colour edges by a graph cut (Boykov and Jolly, ICCV 2001).

Pixels of which the network is sure keep their side. Three things decide about each of the others: the network's
probability, how often its colour occurs in the object and in the background of the same image, and its neighbours of
like colour. GrabCut, which lacks the first and smooths more, cuts off legs and tails.

The cut helps as much where object and background have similar colours, so it runs regardless of how they differ.
"""

import torch
from jaxtyping import Bool, Float, Int64
from torch import Tensor
from torch.nn import functional as F

from gwm_model.config import RefineConfig
from gwm_model.images import downscaled_size
from gwm_model.postprocessing.graph_cut import minimum_cut
from gwm_model.postprocessing.pieces import rounded_margin, without_minor_pieces

Images = Float[Tensor, "B 3 H W"]
"""A batch of RGB images in [0, 1]."""
Plane = Float[Tensor, "B 1 H W"]

ALL_STEPS = RefineConfig()
PROBABILITY_MARGIN = 1e-3
"""Probabilities stay this far from 0 and 1: their logits are finite, and their mean with a mask is never one half."""
DOUBT = 0.15
"""A pixel whose probability is within this of 0 or 1 keeps its label in the graph cut."""
NETWORK_WEIGHT = 2.0
"""Weight of the network's log-odds in the unary term, relative to the colour model's log-odds."""
LINK_COST = 8.0
"""The cost of separating neighbours of one colour."""
CONTRAST = 1.15
"""How fast that cost falls with their contrast: their squared difference in colour, divided by the image's mean."""
MAX_CONTRAST = 10
"""Contrasts are bounded, because processors are slow with the tiny costs that higher ones would give."""
BINS = 32
"""The number of a colour histogram's bins for each channel."""
SPREAD = 0.1
"""The fraction of a bin that spills into each neighbouring bin, so that similar colours count too."""
RAREST = 1e-6
"""The frequency that is added to every bin, so that an unseen colour has finite log-odds."""
MIN_MEAN_SQUARE = 255**-2
"""The least mean squared difference of an image's neighbouring pixels: one level of grey."""


def resized(images: Images, size_px: tuple[int, int]) -> Images:
    """Resizes images as `resize_image` does: about as sharply as area averaging, and when they grow, bicubically."""
    if images.shape[2:] == size_px:
        return images
    shrinks = size_px[0] <= images.shape[2] and size_px[1] <= images.shape[3]
    # With antialiasing, torch takes a softer kernel, which lowers the probability of small, faint objects.
    return F.interpolate(images, size_px, mode="bicubic", antialias=shrinks).clamp_(0, 1)


def along_colours(probability: Plane, images: Images, config: RefineConfig = ALL_STEPS) -> Plane:
    """Aligns probability maps with colour edges by a graph cut, and drops specks and faint parts, as configured.

    Returns the mean of the given probability and the resulting mask: it is above one half exactly in that mask.
    """
    if not (
        config.runs("colour_cut") or config.runs("remove_specks") or config.runs("remove_faint_components")
    ):
        return probability
    # Without a margin, the mean would be one half in a pinhole that was filled.
    bounded = probability.clamp(PROBABILITY_MARGIN, 1 - PROBABILITY_MARGIN)
    size_px = downscaled_size(images.shape[2], images.shape[3])  # 480 px would cost half a point of J
    small = F.interpolate(bounded, size_px, mode="bilinear", antialias=True)
    mask = _cut(small, resized(images, size_px)) if config.runs("colour_cut") else small > 0.5
    mask = without_minor_pieces(mask, small, config)
    is_object = F.interpolate(mask.float(), images.shape[2:], mode="bilinear") > 0.5
    has_both_sides = (small.amin((2, 3), keepdim=True) < 0.5) & (small.amax((2, 3), keepdim=True) > 0.5)
    return torch.where(has_both_sides, bounded.add_(is_object).div_(2), probability)


def _cut(probability: Plane, images: Images) -> Bool[Tensor, "B 1 H W"]:
    """Returns the objects' masks from the cut of one graph, whose nodes are the uncertain pixels of all images."""
    height, width = probability.shape[2:]
    values = probability.flatten()
    mask = values > 0.5
    pixels = ((values - 0.5).abs() < 0.5 - DOUBT).nonzero()[:, 0]  # here the host waits for a GPU
    nodes = torch.arange(len(pixels), dtype=torch.int32, device=pixels.device)
    node_at = nodes.new_full(values.shape, -1).index_copy_(0, pixels, nodes)  # a confident pixel is no node

    around, distances = _neighbours(pixels, height, width)
    costs = LINK_COST / distances * (-CONTRAST * _contrasts(images, pixels, around)).exp()
    neighbours = node_at.take(around)
    # A confident neighbour pulls the node to its own side, and an uncertain one shares an edge with it.
    is_confident = neighbours < 0
    neighbour_term = (is_confident * torch.where(mask.take(around), costs, -costs)).sum(0)
    neighbours = torch.where(is_confident, nodes, neighbours)
    initial = values.take(pixels)
    unary = NETWORK_WEIGHT * initial.logit() + colour_odds(images, probability).take(pixels) + neighbour_term
    sides = minimum_cut(unary, neighbours, costs * (neighbours != nodes), initial)
    return mask.index_copy_(0, pixels, sides).view_as(probability)


def _neighbours(
    pixels: Int64[Tensor, " N"], height: int, width: int
) -> tuple[Int64[Tensor, "8 N"], Float[Tensor, "8 1"]]:
    """Returns the eight neighbours, within its image, of each of a batch's pixels, and how far away they are."""
    directions = torch.arange(8, device=pixels.device)[:, None]
    in_square = directions + (directions >= 4)  # the cells of 3 x 3, without the middle one
    down = in_square // 3 - 1
    right = in_square % 3 - 1
    rows = pixels // width % height
    columns = pixels % width
    down_within = (rows + down).clamp(0, height - 1) - rows
    right_within = (columns + right).clamp(0, width - 1) - columns
    return pixels + down_within * width + right_within, (down**2 + right**2).sqrt()


def _contrasts(
    images: Images, pixels: Int64[Tensor, " N"], around: Int64[Tensor, "8 N"]
) -> Float[Tensor, "8 N"]:
    """Returns the squared colour differences of pixels and their neighbours, divided by their image's mean."""
    num_pixels = images.shape[2] * images.shape[3]
    vertical, horizontal = (images.diff(dim=axis).square_().sum((1, 2, 3)) for axis in (2, 3))
    mean_squares = ((vertical + horizontal) / (2 * num_pixels)).clamp_min(MIN_MEAN_SQUARE)
    red, green, blue = (
        (channel.take(around) - channel.take(pixels)).square_() for channel in images.unbind(1)
    )
    return ((red + green + blue) / mean_squares.take(pixels // num_pixels)).clamp_max(MAX_CONTRAST)


def colour_odds(images: Images, probability: Plane) -> Plane:
    """Returns each pixel's log-odds from colour histograms of object and background, weighted by confidence."""
    levels = (images * (255.5 / 256 * BINS)).floor()
    bins = ((levels[:, 0] * BINS + levels[:, 1]) * BINS + levels[:, 2]).long().flatten(1)
    margin = rounded_margin(probability).flatten(1)
    empty = margin.new_zeros(images.shape[0], BINS**3)
    # Pixels with a positive margin count for the object, and the others for the background.
    counts = torch.stack([empty.scatter_add(1, bins, weights.relu()) for weights in (margin, -margin)], 1)
    smoothing = _bin_smoothing(images.device)
    for _ in range(3):  # each turn smooths the last colour axis, and moves it to the front
        counts = (counts.reshape(-1, BINS**2, BINS) @ smoothing).mT
    counts = counts.reshape(-1, 2, BINS**3)
    log_frequencies = (counts / (counts.sum(2, keepdim=True) + 1) + RAREST).log()
    bin_odds = log_frequencies[:, 0] - log_frequencies[:, 1]
    return bin_odds.gather(1, bins).view_as(probability)


def _bin_smoothing(device: torch.device) -> Float[Tensor, "BINS BINS"]:
    """Returns the matrix that spills the fraction SPREAD of a histogram's bin into each of its two neighbours."""
    bins = torch.arange(BINS, device=device)
    distance = (bins[:, None] - bins).abs()
    diagonal = (distance == 0) * (1 - 2 * SPREAD)
    beside_diagonal = (distance == 1) * SPREAD
    return diagonal + beside_diagonal
