"""Computes the tracking metrics HOTA (Luiten et al., IJCV 2021) and IDF1 (Ristani et al., 2016) of boxes.

Tests compare the results with TrackEval's.
"""

from collections.abc import Iterator

import numpy as np
from jaxtyping import Float
from scipy.optimize import linear_sum_assignment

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


def track_scores(truth: Rows, found: Rows) -> dict[str, float | int]:
    """Returns one video's HOTA, DetA, AssA and IDF1 as fractions, and its numbers of predicted and true tracks."""
    (_, true_ids, true_lengths), (_, ids, lengths) = (
        np.unique(rows[:, 1], return_inverse=True, return_counts=True) for rows in (truth, found)
    )
    frames = [(true_ids[rows], ids[columns], iou) for rows, columns, iou in overlaps(truth, found)]
    together = np.add.outer(true_lengths, lengths)
    shared, hits = np.zeros((2, *together.shape))
    for rows, columns, iou in frames:
        shared[np.ix_(rows, columns)] += iou / (iou.sum(0) + iou.sum(1, keepdims=True) - iou).clip(1e-12)
        hits[np.ix_(rows, columns)] += iou >= 0.5
    alignment, matched = shared / (together - shared), [np.zeros((0, 2))]
    for rows, columns, iou in frames:
        i, j = linear_sum_assignment(alignment[np.ix_(rows, columns)] * iou, maximize=True)
        matched.append(np.c_[rows[i] * len(lengths) + columns[j], iou[i, j]])
    (pairs, fits), total = np.concatenate(matched).T, len(truth) + len(found)
    detection, association = np.zeros((2, len(THRESHOLDS)))
    for number, threshold in enumerate(THRESHOLDS):
        pair, counts = np.unique(pairs[fits >= threshold].astype(int), return_counts=True)
        detection[number] = counts.sum() / max(1, total - counts.sum())
        association[number] = (counts**2 / (together.flat[pair] - counts)).sum() / max(1, counts.sum())
    return {
        "hota": float(np.sqrt(detection * association).mean()),
        "det_a": float(detection.mean()),
        "ass_a": float(association.mean()),
        "idf1": float(2 * hits[linear_sum_assignment(hits, maximize=True)].sum() / max(1, total)),
        "objects": len(lengths),
        "true_objects": len(true_lengths),
    }
