"""Aligns a mask with the image's colour edges by a graph cut (Boykov and Jolly, ICCV 2001).

Pixels of which the network is sure keep their side. Three things decide about each of the others: the network's
probability, how often its colour occurs in the object and in the background of the same image, and its neighbours of
like colour. GrabCut, which lacks the first and smooths more, cuts off legs and tails.

The cut helps as much where object and background have similar colours, so it runs regardless of how they differ.
"""

import cv2
import numpy as np
from jaxtyping import Bool, Float, Int, UInt8

from gwm_model.config import RefineConfig
from gwm_model.images import downscaled_size, resize_image
from gwm_model.postprocessing.graph_cut import Edges, minimum_cut

ALL_STEPS = RefineConfig()
PROBABILITY_MARGIN = 1e-3
"""Probabilities stay this far from 0 and 1: their logits are finite, and their mean with a mask is never one half."""
DOUBT = 0.15
"""A pixel whose probability is within this of 0 or 1 keeps its label in the graph cut."""
SIDE_PX = 480
"""Longest side of the image on which the graph cut runs; half of it would cost a point of J."""
NETWORK_WEIGHT = 2.0
"""Weight of the network's log-odds in the unary term, relative to the colour model's log-odds."""
LINK_COST = 8.0
"""The cost of separating neighbours of one colour."""
CONTRAST = 1.15
"""How fast that cost falls with their contrast: their squared difference in colour, divided by the image's mean."""
MAX_CONTRAST = 10
"""Contrasts are bounded, because processors are slow with the tiny costs that higher ones would give."""
NEIGHBOURS = [(-1, -1), (-1, 0), (-1, 1), (0, -1), (0, 1), (1, -1), (1, 0), (1, 1)]
"""The steps down and to the right from a pixel to its eight neighbours."""
BINS = 32
"""The number of a colour histogram's bins for each channel."""
SPREAD = 0.1
"""The fraction of a bin that spills into each neighbouring bin, so that similar colours count too."""
RAREST = 1e-6
"""The frequency that is added to every bin, so that an unseen colour has finite log-odds."""
SURE = 0.8
"""A mask component's confidence is the fraction of its pixels whose probability exceeds this."""
FAINT = 0.25
"""A component is faint, and is removed, if its confidence is less than this times the main component's."""
SPECK = 0.01
"""A component below this fraction of the largest is removed. A fraction of the whole mask would remove crowds."""
PINHOLE = 0.005
"""A hole below this fraction of the mask's area is filled."""


def along_colours(
    probability: Float[np.ndarray, "H W"],
    picture: UInt8[np.ndarray, "H W 3"],
    config: RefineConfig = ALL_STEPS,
) -> Float[np.ndarray, "H W"]:
    """Aligns a probability map with colour edges by a graph cut, and drops specks and faint parts, as configured.

    Returns the mean of the given probability and the resulting mask: it is above one half exactly in that mask.
    """
    if not (
        config.runs("colour_cut") or config.runs("remove_specks") or config.runs("remove_faint_components")
    ):
        return probability
    # Without a margin, the mean would be one half in a pinhole that was filled.
    bounded = probability.clip(PROBABILITY_MARGIN, 1 - PROBABILITY_MARGIN)
    height, width = downscaled_size(picture.shape[0], picture.shape[1], SIDE_PX)
    small_image = resize_image(picture, height, width)
    small_probability = cv2.resize(bounded, (width, height), interpolation=cv2.INTER_AREA)
    has_both_sides = small_probability.min() < 0.5 < small_probability.max()
    if not has_both_sides:
        return probability
    mask = _cut(small_probability, small_image) if config.runs("colour_cut") else small_probability > 0.5
    mask = mask.astype(np.uint8)
    if config.runs("remove_specks"):
        mask = without_specks(mask)
    if config.runs("remove_faint_components"):
        mask = without_faint_pieces(mask, small_probability)
    is_object = cv2.resize(mask.astype(np.float32), probability.shape[::-1]) > 0.5
    return np.asarray((bounded + is_object) / 2, np.float32)


def _cut(probability: Float[np.ndarray, "H W"], image: UInt8[np.ndarray, "H W 3"]) -> Bool[np.ndarray, "H W"]:
    """Returns the object's mask from a graph cut whose nodes are the uncertain pixels."""
    mask = probability > 0.5
    is_uncertain = abs(probability - 0.5) < 0.5 - DOUBT
    node_probability = probability[is_uncertain]
    edges, neighbour_term = _graph(image, is_uncertain, mask)
    network_term = NETWORK_WEIGHT * np.log(node_probability / (1 - node_probability))
    colour_term = _colour_odds(probability, image)[is_uncertain]
    mask[is_uncertain] = minimum_cut(network_term + colour_term + neighbour_term, edges, node_probability)
    return mask


def _colour_odds(
    probability: Float[np.ndarray, "H W"], image: UInt8[np.ndarray, "H W 3"]
) -> Float[np.ndarray, "H W"]:
    """Returns each pixel's log-odds from colour histograms of object and background, weighted by confidence."""
    red, green, blue = np.moveaxis(image // (256 // BINS), 2, 0).astype(np.intp)
    bins = (red * BINS + green) * BINS + blue
    in_object = _colour_frequencies(bins, probability - 0.5)
    in_background = _colour_frequencies(bins, 0.5 - probability)
    return np.asarray(np.log(in_object / in_background).take(bins), np.float32)


def _colour_frequencies(
    bins: Int[np.ndarray, "H W"], weights: Float[np.ndarray, "H W"]
) -> Float[np.ndarray, "R G B"]:
    """Returns the smoothed and normalised histogram of the pixels' colour bins. Negative weights count as 0."""
    counts: np.ndarray = np.bincount(bins.ravel(), weights.ravel().clip(0), BINS**3).reshape(BINS, BINS, BINS)
    for axis in range(3):
        below = counts.take(np.arange(BINS) - 1, axis, mode="clip")
        above = counts.take(np.arange(BINS) + 1, axis, mode="clip")
        counts = (1 - 2 * SPREAD) * counts + SPREAD * (below + above)
    return np.asarray(counts / counts.sum() + RAREST)


def _graph(
    image: UInt8[np.ndarray, "H W 3"], is_uncertain: Bool[np.ndarray, "H W"], mask: Bool[np.ndarray, "H W"]
) -> tuple[Edges, Float[np.ndarray, " N"]]:
    """Returns the graph's edges between uncertain pixels, and each one's unary term from its confident neighbours."""
    height, width = mask.shape
    colours = image.astype(np.float32)
    mean_square = max(_mean_squared_difference(colours), 1.0)
    rows, columns = np.nonzero(is_uncertain)
    nodes = np.arange(len(rows))
    node_colours = colours[is_uncertain]
    node_at = np.full(mask.shape, -1)  # a confident pixel is no node
    node_at[is_uncertain] = nodes

    pairs = []
    costs = []
    unary = np.zeros(len(nodes), np.float32)
    for down, right in NEIGHBOURS:
        neighbour_pixels = (rows + down).clip(0, height - 1) * width + (columns + right).clip(0, width - 1)
        neighbour_nodes = node_at.take(neighbour_pixels)
        difference = node_colours - colours.reshape(-1, 3).take(neighbour_pixels, 0)
        contrast = np.einsum("ni,ni->n", difference, difference) / mean_square
        distance = (down**2 + right**2) ** 0.5
        cost = LINK_COST / distance * np.exp(-CONTRAST * contrast.clip(max=MAX_CONTRAST))
        # A confident neighbour pulls the node to its own side.
        pull = np.where(mask.take(neighbour_pixels), cost, -cost)
        unary += np.where(neighbour_nodes < 0, pull, 0)
        # An uncertain one shares an edge with it, which only the lower of the two nodes lists.
        lower_nodes = np.flatnonzero(neighbour_nodes > nodes)
        pairs.append(np.column_stack([lower_nodes, neighbour_nodes[lower_nodes]]))
        costs.append(cost[lower_nodes])
    return Edges(np.concatenate(pairs), np.concatenate(costs)), unary


def _mean_squared_difference(colours: Float[np.ndarray, "H W 3"]) -> float:
    """Returns the mean squared distance between the colours of vertical and horizontal neighbours."""
    vertical = float(np.square(np.diff(colours, axis=0)).sum())
    horizontal = float(np.square(np.diff(colours, axis=1)).sum())
    num_pixels: int = colours.shape[0] * colours.shape[1]
    return (vertical + horizontal) / (2 * num_pixels)


def without_faint_pieces(
    mask: UInt8[np.ndarray, "H W"], probability: Float[np.ndarray, "H W"]
) -> Bool[np.ndarray, "H W"]:
    """Removes components, of any size, in which the network is far less confident than in the main one."""
    num_labels, labels = cv2.connectedComponents(mask)
    inside = mask > 0
    if num_labels <= 2:  # the background has one
        return inside
    pixel_components = labels[inside] - 1
    pixel_probabilities = probability[inside]
    confidences = np.bincount(pixel_components, pixel_probabilities > SURE) / np.bincount(pixel_components)
    main_component = np.bincount(pixel_components, pixel_probabilities - 0.5).argmax()
    is_kept = confidences >= FAINT * confidences[main_component]
    kept = np.zeros_like(inside)
    kept[inside] = is_kept[pixel_components]
    return kept


def without_specks(mask: UInt8[np.ndarray, "H W"]) -> UInt8[np.ndarray, "H W"]:
    """Removes tiny components and fills tiny holes in a mask of 0s and 1s."""
    mask_area = np.count_nonzero(mask)
    _, labels, stats, _ = cv2.connectedComponentsWithStats(mask, connectivity=8)
    areas = stats[:, cv2.CC_STAT_AREA]
    is_speck = areas < SPECK * areas[1:].max(initial=0)
    is_speck[0] = False  # the label of the background
    mask = mask & ~is_speck[labels]

    _, labels, stats, _ = cv2.connectedComponentsWithStats(1 - mask, connectivity=4)
    is_pinhole = stats[:, cv2.CC_STAT_AREA] < PINHOLE * mask_area
    is_pinhole[0] = False  # the label of the mask
    mask |= is_pinhole[labels]
    return mask
