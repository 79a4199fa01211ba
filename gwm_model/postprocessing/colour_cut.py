"""Aligns a mask with the image's colour edges by a graph cut (Boykov and Jolly, ICCV 2001).

Pixels of which the network is sure keep their side. Three things decide about each of the others: the network's
probability, how often its colour occurs in the object and in the background of the same image, and its neighbours of
like colour. GrabCut, which lacks the first and smooths more, cuts off legs and tails.

The cut helps as much where object and background have similar colours, so it runs regardless of how they differ.
"""

import cv2
import numpy as np
from jaxtyping import Bool, Float, UInt8

from gwm_model.config import RefineConfig
from gwm_model.images import downscaled_size, resize_image
from gwm_model.postprocessing.graph_cut import Edges, minimum_cut

ALL_STEPS = RefineConfig()
DOUBT = 0.15
"""A pixel whose probability is within this of 0 or 1 keeps its label in the graph cut."""
SIDE_PX = 480
"""Longest side of the image on which the graph cut runs; half of it would cost a point of J."""
NETWORK_WEIGHT = 2.0
"""Weight of the network's log-odds in the unary term, relative to the colour model's log-odds."""
LINK_COST, CONTRAST = 8.0, 1.15
"""The cost of separating neighbours of one colour, and how fast this falls with the contrast between them."""
NEIGHBOURS = [(down, right) for down in (-1, 0, 1) for right in (-1, 0, 1) if down or right]
BINS, SPREAD, RAREST = 32, 0.1, 1e-6
"""A histogram's bins for each channel, the fraction that spills into each neighbouring bin, and a bin's minimum."""
SURE = 0.8
"""A mask component's confidence is the fraction of its pixels whose probability exceeds this."""
FAINT = 0.25
"""A component is faint, and is removed, if its confidence is less than this times the main component's."""
SPECK, PINHOLE = 0.01, 0.005
"""Size limits for removal: of specks, relative to the largest component (so crowds stay); of holes, to the mask."""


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
    bounded = probability.clip(1e-3, 1 - 1e-3)  # or the mean would be one half in a pinhole that was filled
    small = resize_image(picture, *downscaled_size(picture.shape[0], picture.shape[1], SIDE_PX))
    settled = cv2.resize(bounded, small.shape[1::-1], interpolation=cv2.INTER_AREA)
    if not settled.min() < 0.5 < settled.max():
        return probability
    cut = (_cut(settled, small) if config.runs("colour_cut") else settled > 0.5).astype(np.uint8)
    if config.runs("remove_specks"):
        cut = without_specks(cut)
    if config.runs("remove_faint_components"):
        cut = without_faint_pieces(cut, settled)
    is_object = cv2.resize(cut.astype(np.float32), probability.shape[::-1]) > 0.5
    return np.asarray((bounded + is_object) / 2, np.float32)


def _cut(
    probability: Float[np.ndarray, "H W"], picture: UInt8[np.ndarray, "H W 3"]
) -> Bool[np.ndarray, "H W"]:
    """Returns the object's mask from a graph cut whose nodes are the uncertain pixels."""
    mask, doubtful = probability > 0.5, abs(probability - 0.5) < 0.5 - DOUBT
    own = probability[doubtful]
    edges, pull = _edges(picture, doubtful, mask)
    unary = NETWORK_WEIGHT * np.log(own / (1 - own)) + _colour_odds(probability, picture)[doubtful] + pull
    mask[doubtful] = minimum_cut(unary, edges, own)
    return mask


def _colour_odds(
    probability: Float[np.ndarray, "H W"], picture: UInt8[np.ndarray, "H W 3"]
) -> Float[np.ndarray, "H W"]:
    """Returns each pixel's log-odds from colour histograms of object and background, weighted by confidence."""
    red, green, blue = np.moveaxis(picture // (256 // BINS), 2, 0).astype(np.intp)
    bins, fractions = (red * BINS + green) * BINS + blue, []
    for weights in (probability - 0.5, 0.5 - probability):
        counts = np.bincount(bins.ravel(), weights.ravel().clip(0), BINS**3).reshape(BINS, BINS, BINS)
        for axis in range(3):
            beside = sum(counts.take(np.arange(BINS) + shift, axis, mode="clip") for shift in (-1, 1))
            counts = (1 - 2 * SPREAD) * counts + SPREAD * beside
        fractions.append(counts / counts.sum() + RAREST)
    return np.asarray(np.log(fractions[0] / fractions[1]).take(bins), np.float32)


def _edges(
    picture: UInt8[np.ndarray, "H W 3"], doubtful: Bool[np.ndarray, "H W"], mask: Bool[np.ndarray, "H W"]
) -> tuple[Edges, Float[np.ndarray, " N"]]:
    """Returns the graph's edges between uncertain pixels, and each one's unary term from its confident neighbours."""
    height, width = mask.shape
    colours = picture.astype(np.float32)
    usual = sum(float(np.square(np.diff(colours, axis=axis)).sum()) for axis in (0, 1)) / (2 * mask.size)
    rows, columns = np.nonzero(doubtful)
    own, nodes = colours[doubtful], np.arange(len(rows))
    node_at = np.full(mask.shape, -1)
    node_at[doubtful] = nodes
    pairs, costs, pull = [], [], np.zeros(len(nodes), np.float32)
    for down, right in NEIGHBOURS:
        there = (rows + down).clip(0, height - 1) * width + (columns + right).clip(0, width - 1)
        change, others = own - colours.reshape(-1, 3).take(there, 0), node_at.take(there)
        contrast = np.einsum("ni,ni->n", change, change) / max(usual, 1.0)
        # Bounded, as processors are slow with the tiniest numbers.
        cost = LINK_COST / (down**2 + right**2) ** 0.5 * np.exp(-CONTRAST * contrast.clip(max=10))
        pull += (others < 0) * np.where(mask.take(there), cost, -cost)
        once = np.flatnonzero(others > nodes)
        pairs.append(np.column_stack([once, others[once]]))
        costs.append(cost[once])
    return Edges(np.concatenate(pairs), np.concatenate(costs)), pull


def without_faint_pieces(
    mask: UInt8[np.ndarray, "H W"], probability: Float[np.ndarray, "H W"]
) -> Bool[np.ndarray, "H W"]:
    """Removes components, of any size, in which the network is far less confident than in the main one."""
    count, labels = cv2.connectedComponents(mask)
    inside = mask > 0
    if count > 2:  # the background is one
        pieces, confidence = labels[inside] - 1, probability[inside]
        sure = np.bincount(pieces, confidence > SURE) / np.bincount(pieces)
        main = np.bincount(pieces, confidence - 0.5).argmax()
        inside[mask > 0] = (sure >= FAINT * sure[main])[pieces]
    return inside


def without_specks(mask: UInt8[np.ndarray, "H W"]) -> UInt8[np.ndarray, "H W"]:
    """Removes tiny components and fills tiny holes in a mask of 0s and 1s."""
    area = np.count_nonzero(mask)
    for fraction, of_holes in ((SPECK, 0), (PINHOLE, 1)):
        _, labels, stats, _ = cv2.connectedComponentsWithStats(mask ^ of_holes, connectivity=8 - 4 * of_holes)
        areas = stats[:, cv2.CC_STAT_AREA]
        is_tiny = areas < fraction * (area if of_holes else areas[1:].max(initial=0))
        is_tiny[0] = False
        mask = mask ^ is_tiny[labels]
    return mask
