"""Downscales, splits and samples run-length encoded masks without decoding them at their full size."""

from collections.abc import Sequence
from typing import NamedTuple

import cv2
import numpy as np

from gwm.common.errors import UnitError
from gwm.formats.rle import encode_edges, run_lengths, run_lengths_of_each
from gwm.media.images import Mask
from gwm_model.postprocessing.components import Labels

DAMAGED = "one of its masks is damaged; gwm verify --repair removes the shard"


class MaskRuns:
    """A mask in COCO's run-length encoding, whose runs go down the columns."""

    def __init__(self, rle: bytes, height_px: int, width_px: int) -> None:
        """Parses the run lengths. Raises UnitError if they are damaged or do not cover exactly this size."""
        try:
            counts = run_lengths(rle)
        except ValueError as error:
            raise UnitError(DAMAGED) from error
        if counts.sum() != height_px * width_px or (counts < 0).any():
            raise UnitError(DAMAGED)
        self._rle, self._size = rle, (height_px, width_px)
        self._edges = counts.cumsum()[: len(counts) // 2 * 2]
        """Where each run of foreground starts and stops."""

    def shrunk(self, height_px: int, width_px: int) -> Mask:
        """Returns the mask downscaled to this size, by sampling it at the centre of each cell of the coarser grid."""
        rows, columns = _centres(height_px, self._size[0]), _centres(width_px, self._size[1])
        x, y = np.divmod(self._edges, self._size[0])
        edges = np.searchsorted(columns, x) * height_px + np.searchsorted(rows, y) * np.isin(x, columns)
        counts = np.diff(edges, prepend=0, append=height_px * width_px)
        turned = np.repeat((np.arange(len(counts)) % 2).astype(np.uint8), counts).reshape(width_px, height_px)
        return np.asarray(cv2.transpose(turned).view(np.bool_))

    def divided(self, labels: Labels) -> list[bytes]:
        """Splits the mask by a map of labels, and returns the run-length encoding of each label's part, from label 1.

        The labels are on the grid of `shrunk`. They are first grown by two cells into unlabelled cells.
        """
        (height, width), (starts, stops) = self._size, self._edges.reshape(-1, 2).T
        grown = labels.astype(np.float32)
        for _ in range(2):
            np.copyto(grown, cv2.dilate(grown, np.ones((3, 3), np.uint8)), where=grown == 0)
        rows, columns = _centres(height, len(labels)), _centres(width, labels.shape[1])
        if labels.max() == 1 and grown[rows[starts % height], columns[starts // height]].all():
            return [self._rle]
        lengths = stops - starts
        places = np.repeat(stops - lengths.cumsum(), lengths) + np.arange(lengths.sum())
        x = places // height
        owners, rles = grown[rows[places - x * height], columns[x]], []
        for label in range(1, labels.max() + 1):
            own = places[owners == label]
            breaks = np.flatnonzero(np.diff(own) > 1)
            edges = np.r_[own[:1], np.c_[own[breaks] + 1, own[breaks + 1]].ravel(), own[-1:] + 1]
            rles.append(encode_edges(edges, height, width))
        return rles


class SampledPixels(NamedTuple):
    """The coordinates of a sample of the pixels of several masks."""

    x: np.ndarray
    y: np.ndarray
    owners: np.ndarray
    """The index of each pixel's mask."""
    areas: np.ndarray
    """The area of each whole mask, in pixels."""


def sample_pixels(rles: Sequence[bytes], height_px: int, width_px: int, count: int) -> SampledPixels:
    """Returns up to `count` evenly spread pixels of each of an image's masks. Raises UnitError if one is damaged."""
    try:
        runs = run_lengths_of_each(rles)
    except ValueError as error:
        raise UnitError(DAMAGED) from error
    if any(own.sum() != height_px * width_px for own in runs) or (np.concatenate(runs) < 0).any():
        raise UnitError(DAMAGED)
    stops = np.concatenate([own.cumsum()[1::2] for own in runs])
    foregrounds = [own[1::2] for own in runs]
    areas = np.array([lengths.sum() for lengths in foregrounds])
    # A pixel's rank is its place among the pixels of all masks.
    totals = np.concatenate(foregrounds).cumsum()
    counts = np.minimum(areas, count)
    places = np.arange(counts.sum()) - (counts.cumsum() - counts).repeat(counts)
    ranks = (2 * places + 1) * areas.repeat(counts) // (2 * counts).repeat(counts)
    ranks += (areas.cumsum() - areas).repeat(counts)
    ranks_in_run = np.diff(ranks.searchsorted(totals), prepend=0)
    positions = ranks + (stops - totals).repeat(ranks_in_run)
    x = positions // height_px
    return SampledPixels(x, positions - x * height_px, np.arange(len(rles)).repeat(counts), areas)


def _centres(count: int, other: int) -> np.ndarray:
    """Returns, for each of `count` cells along an axis, the index of the one of `other` cells that holds its centre."""
    return (2 * np.arange(count) + 1) * other // (2 * count)
