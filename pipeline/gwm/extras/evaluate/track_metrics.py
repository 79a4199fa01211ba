"""Computes the tracking metrics HOTA (Luiten et al., IJCV 2021) and IDF1 (Ristani et al., 2016) of boxes.

Tests compare the results with TrackEval's.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

import numpy as np
from jaxtyping import Float
from scipy import sparse
from scipy.optimize import linear_sum_assignment
from scipy.sparse.csgraph import min_weight_full_bipartite_matching

from gwm_model.postprocessing.boxes import ious

Rows = Float[np.ndarray, "_ 6"]
"""A row for each box: its frame, its track ID, and its left, top, right and bottom edge."""
THRESHOLDS = np.arange(1, 20) / 20 - 1e-12
SCORES = ("hota", "det_a", "ass_a", "idf1")


def overlaps(truth: Rows, found: Rows) -> Iterator[tuple[np.ndarray, np.ndarray, np.ndarray]]:
    """Yields, for each frame with true and predicted boxes, the row indices of both and the IoU of each pair."""

    def by_frame(rows: Rows) -> dict[float, np.ndarray]:
        order = np.argsort(rows[:, 0], kind="stable")
        frames, starts = np.unique(rows[order, 0], return_index=True)
        return dict(zip(frames.tolist(), np.split(order, starts[1:]), strict=False))

    others = by_frame(found)
    for frame, rows in by_frame(truth).items():
        if frame in others:
            yield rows, others[frame], ious(truth[rows, 2:], found[others[frame], 2:])


class _Touches(NamedTuple):
    """The true and the predicted boxes of one frame that overlap. All other pairs have no say in any score."""

    shape: tuple[int, ...]
    """The frame's numbers of true and of predicted boxes."""
    places: tuple[np.ndarray, ...]
    """The positions of both boxes among those of the frame."""
    pairs: np.ndarray
    """A number for the two tracks: the true one's index times the number of predicted tracks, plus the other's."""
    iou: np.ndarray
    shares: np.ndarray
    """The IoU as a share of all the IoUs that either box has."""


def track_scores(truth: Rows, found: Rows) -> dict[str, float | int]:
    """Returns one video's HOTA, DetA, AssA and IDF1 as fractions, and its numbers of predicted and true tracks."""
    (_, true_ids, true_lengths), (_, ids, lengths) = (
        np.unique(rows[:, 1], return_inverse=True, return_counts=True) for rows in (truth, found)
    )
    frames = []
    for rows, columns, iou in overlaps(truth, found):
        i, j = iou.nonzero()
        shares = iou[i, j] / (iou.sum(1)[i] + iou.sum(0)[j] - iou[i, j]).clip(1e-12)
        pairs = true_ids[rows[i]] * len(lengths) + ids[columns[j]]
        frames.append(_Touches(iou.shape, (i, j), pairs, iou[i, j], shares))
    pairs, pair_of_touch = np.unique(_joined(frame.pairs for frame in frames), return_inverse=True)
    true_tracks, tracks = np.divmod(pairs, max(1, len(lengths)))
    together = true_lengths[true_tracks] + lengths[tracks]
    shared = np.bincount(pair_of_touch, _joined(frame.shares for frame in frames))
    alignment = shared / (together - shared)
    fits = _joined(frame.iou for frame in frames)
    is_matched = _joined(_match(frame, alignment[pairs.searchsorted(frame.pairs)]) for frame in frames) > 0
    total = len(truth) + len(found)
    detection, association = np.zeros((2, len(THRESHOLDS)))
    for number, threshold in enumerate(THRESHOLDS):
        counts = np.bincount(pair_of_touch[is_matched & (fits >= threshold)], minlength=len(pairs))
        detection[number] = counts.sum() / max(1, total - counts.sum())
        association[number] = (counts**2 / (together - counts)).sum() / max(1, counts.sum())
    hit_pairs, hits = np.unique(pair_of_touch[fits >= 0.5], return_counts=True)
    identity_hits = _best_total(true_tracks[hit_pairs], tracks[hit_pairs], hits)
    return {
        "hota": float(np.sqrt(detection * association).mean()),
        "det_a": float(detection.mean()),
        "ass_a": float(association.mean()),
        "idf1": 2 * identity_hits / max(1, total),
        "objects": len(lengths),
        "true_objects": len(true_lengths),
    }


def _joined(arrays: Iterable[np.ndarray]) -> np.ndarray:
    return np.concatenate([np.zeros(0, int), *arrays])


def _match(frame: _Touches, alignment: np.ndarray) -> np.ndarray:
    """Returns which of a frame's pairs of boxes HOTA matches, given how well their tracks align."""
    weights, is_matched = np.zeros(frame.shape), np.zeros(frame.shape, bool)
    weights[frame.places] = alignment * frame.iou
    is_matched[linear_sum_assignment(weights, maximize=True)] = True
    return np.asarray(is_matched[frame.places])


def _best_total(rows: np.ndarray, columns: np.ndarray, weights: np.ndarray) -> int:
    """Returns the highest sum of these entries of a sparse matrix that takes no row and no column twice.

    SciPy matches all nodes or none. So each gets a stand-in to match when it is left over, and the stand-ins of two
    matched nodes match each other. Every edge weighs one more, since a weight of 0 would be no edge.
    """
    if not len(weights):
        return 0
    edges = sparse.csr_matrix((weights + 1, (rows, columns)))
    num_rows, num_columns = edges.shape
    graph = sparse.bmat(
        [[edges, sparse.identity(num_rows)], [sparse.identity(num_columns), edges.T > 0]], "csr"
    )
    matched = min_weight_full_bipartite_matching(graph, maximize=True)
    return int(graph[matched].sum() - num_rows - num_columns)
