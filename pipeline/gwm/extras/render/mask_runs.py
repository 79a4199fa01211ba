"""Downscales, splits and samples run-length encoded masks without decoding them at their full size.

COCO's runs go down the columns, so the pixel in column x and row y has the *position* x * height + y. The mask

    . # .
    # # .       has the runs 1, 3, 2: one pixel of background, three of foreground, and two of background.

Its foreground has the positions 1, 2 and 3, and its *edges* are 1 and 4: where a run of foreground starts and stops.
"""

from collections.abc import Sequence
from typing import NamedTuple

import cv2
import numpy as np

from gwm.common.errors import UnitError
from gwm.formats.rle import check_runs, encode_edges, run_lengths_of_each
from gwm.media.images import Mask
from gwm_model.postprocessing.components import Labels

DAMAGED = "one of its masks is damaged; gwm verify --repair removes the shard"
GROWTH_CELLS = 2
"""Labels grow by so many cells, so that they also cover the pixels that the coarser grid has lost."""


class MaskRuns:
    """A mask in COCO's run-length encoding."""

    def __init__(self, rle: bytes, height_px: int, width_px: int) -> None:
        """Parses the run lengths. Raises UnitError if they are damaged or do not cover exactly this size."""
        (runs,) = _checked_runs([rle], height_px, width_px)
        self._rle = rle
        self._size = height_px, width_px
        num_foreground_runs = len(runs) // 2
        self._edges = runs.cumsum()[: 2 * num_foreground_runs]

    def shrunk(self, height_px: int, width_px: int) -> Mask:
        """Returns the mask downscaled to this size, by sampling it at the centre of each cell of the coarser grid."""
        sampled_rows = _centres(height_px, self._size[0])
        sampled_columns = _centres(width_px, self._size[1])
        x, y = np.divmod(self._edges, self._size[0])
        # In the small mask, an edge's position is the number of sampled pixels before it.
        in_earlier_columns = np.searchsorted(sampled_columns, x) * height_px
        in_own_column = np.searchsorted(sampled_rows, y) * np.isin(x, sampled_columns)
        runs = np.diff(in_earlier_columns + in_own_column, prepend=0, append=height_px * width_px)
        is_foreground = (np.arange(len(runs)) % 2).astype(np.uint8)
        columns = is_foreground.repeat(runs).reshape(width_px, height_px)
        return np.asarray(cv2.transpose(columns).view(np.bool_))

    def divided(self, labels: Labels) -> list[bytes]:
        """Splits the mask by a map of labels, and returns the run-length encoding of each label's part, from label 1.

        The labels are on the grid of `shrunk`.
        """
        height, width = self._size
        grown = _grown(labels)
        cell_of_row = _centres(height, labels.shape[0])
        cell_of_column = _centres(width, labels.shape[1])

        def labels_at(positions: np.ndarray) -> np.ndarray:
            x = positions // height
            return np.asarray(grown[cell_of_row[positions - x * height], cell_of_column[x]])

        starts, stops = self._edges[::2], self._edges[1::2]
        is_one_object = labels.max() == 1 and labels_at(starts).all()
        if is_one_object:
            return [self._rle]
        positions = _positions_in(starts, stops)
        owners = labels_at(positions)
        parts = (positions[owners == label] for label in range(1, labels.max() + 1))
        return [encode_edges(_edges_of(part), height, width) for part in parts]


class SampledPixels(NamedTuple):
    """The coordinates of a sample of the pixels of several masks."""

    x: np.ndarray
    y: np.ndarray
    owners: np.ndarray
    """The index of each pixel's mask."""
    areas: np.ndarray
    """The area of each whole mask, in pixels."""


def sample_pixels(rles: Sequence[bytes], height_px: int, width_px: int, count: int) -> SampledPixels:
    """Returns up to `count` evenly spread pixels of each of an image's masks. Raises UnitError if one is damaged.

    All masks are handled at once, as one list of foreground runs. A pixel's *rank* is its place among all their pixels.
    """
    runs_by_mask = _checked_runs(rles, height_px, width_px)
    lengths_by_mask = [runs[1::2] for runs in runs_by_mask]
    areas = np.array([lengths.sum() for lengths in lengths_by_mask])
    num_samples = np.minimum(areas, count)
    owners = np.arange(len(rles)).repeat(num_samples)

    # Sample k of n lies in the middle of the k-th of n equal parts of its mask: 2 of 10 pixels have the ranks 2 and 7.
    k = np.arange(len(owners)) - _sums_before(num_samples)[owners]
    ranks = _sums_before(areas)[owners] + (2 * k + 1) * areas[owners] // (2 * num_samples[owners])

    # Within a run, positions and ranks differ by a constant, which its end tells.
    stop_positions = np.concatenate([runs.cumsum()[1::2] for runs in runs_by_mask])
    stop_ranks = np.concatenate(lengths_by_mask).cumsum()
    samples_by_run = np.diff(ranks.searchsorted(stop_ranks), prepend=0)
    positions = ranks + (stop_positions - stop_ranks).repeat(samples_by_run)
    x = positions // height_px
    return SampledPixels(x=x, y=positions - x * height_px, owners=owners, areas=areas)


def _checked_runs(rles: Sequence[bytes], height_px: int, width_px: int) -> list[np.ndarray]:
    try:
        runs_by_mask = run_lengths_of_each(rles)
        for runs in runs_by_mask:
            check_runs(runs, height_px, width_px)
    except ValueError as error:
        raise UnitError(DAMAGED) from error
    return runs_by_mask


def _grown(labels: Labels) -> np.ndarray:
    """Returns a map in which each label has spread into the unlabelled cells around it."""
    grown = labels.astype(np.float32)
    for _ in range(GROWTH_CELLS):
        np.copyto(grown, cv2.dilate(grown, np.ones((3, 3), np.uint8)), where=grown == 0)
    return grown


def _positions_in(starts: np.ndarray, stops: np.ndarray) -> np.ndarray:
    """Returns all positions in some runs: 1, 2, 3, 7, 8 for the starts 1, 7 and the stops 4, 9."""
    lengths = stops - starts
    return np.asarray(np.arange(lengths.sum()) + (starts - _sums_before(lengths)).repeat(lengths))


def _edges_of(positions: np.ndarray) -> np.ndarray:
    """Returns the edges of the runs that ascending positions form: 1, 4, 7, 9 for 1, 2, 3, 7, 8."""
    before_gaps = np.flatnonzero(np.diff(positions) > 1)
    starts = np.concatenate([positions[:1], positions[before_gaps + 1]])
    stops = np.concatenate([positions[before_gaps], positions[-1:]]) + 1
    return np.stack([starts, stops], 1).ravel()


def _sums_before(counts: np.ndarray) -> np.ndarray:
    """Returns for each count the sum of those before it: 0, 3, 5 for 3, 2, 4."""
    return np.asarray(counts.cumsum() - counts)


def _centres(count: int, other: int) -> np.ndarray:
    """Returns, for each of `count` cells along an axis, the index of the one of `other` cells that holds its centre."""
    return (2 * np.arange(count) + 1) * other // (2 * count)
