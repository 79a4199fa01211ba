"""The first step of decoding: non-maximum suppression picks boxes among the cells' votes, and each gets a score."""

from typing import NamedTuple

import cv2
import numpy as np
from jaxtyping import Bool, Float, Int

from gwm_model.detector.decoding.views import HeadView
from gwm_model.detector.settings import DecodingSettings
from gwm_model.postprocessing.boxes import Boxes, area, intersections, paired_ious, size

VOTES_AT_ONCE = 2500
"""Suppression compares this many votes at a time, which is a little more than the cells of an image without tiles."""
BRIDGE_IOU = 0.5
"""A box lies halfway between two others if its IoU with their mean is higher than this."""
BRIDGE_COVER = 0.75
"""They leave no room for an object there if they cover more than this share of it."""

Indices = Int[np.ndarray, " N"]
GridBoxes = Int[np.ndarray, "N 4"]


class ScoredBoxes(NamedTuple):
    """Boxes in cells, the best vote first, and their scores from 0 to 1."""

    boxes: Float[np.ndarray, "N 4"]
    scores: Float[np.ndarray, " N"]


class BoxCells(NamedTuple):
    """All cells of some boxes in one list, box by box and row by row, so that the work follows the boxes' sizes."""

    box: Indices
    """The index of each entry's box."""
    cell: Indices
    """The flat index of each entry's cell."""
    starts: Indices
    """Where the entries of each box begin."""

    @staticmethod
    def of(boxes: GridBoxes, grid_width: int) -> "BoxCells":
        """Lists the cells of boxes that lie inside a grid."""
        counts = area(boxes)
        starts = counts.cumsum() - counts
        box = np.repeat(np.arange(len(boxes)), counts)
        left, top, right, _ = boxes.T
        y, x = np.divmod(np.arange(len(box)) - starts[box], (right - left)[box])
        return BoxCells(box, (top[box] + y) * grid_width + left[box] + x, starts)


def clip_to_grid(boxes: Boxes, grid_edges: np.ndarray) -> GridBoxes:
    """Clips boxes of whole numbers to a grid, and leaves each at least one cell."""
    starts = boxes[:, :2].clip(0, grid_edges[:2] - 1)
    stops = boxes[:, 2:].clip(starts + 1, grid_edges[2:])
    return np.hstack([starts, stops]).astype(int)


def decode_boxes(view: HeadView, settings: DecodingSettings) -> ScoredBoxes:
    """Returns the boxes on which the votes of a view agree."""
    vote_scores = (view.objectness * view.expected_iou).ravel()
    voters = np.flatnonzero(vote_scores > settings.min_score)
    if not len(voters):
        return ScoredBoxes(np.zeros((0, 4)), np.zeros(0))
    vote_grid = view.votes()
    winners = suppress_votes(vote_grid, vote_scores, voters, settings.nms_iou)

    votes = vote_grid.reshape(-1, 4)
    covered = np.hstack([np.floor(votes[winners, :2]), np.ceil(votes[winners, 2:])])
    inside = BoxCells.of(clip_to_grid(covered, view.grid_edges), vote_grid.shape[1])
    agrees = paired_ious(votes[winners][inside.box], votes[inside.cell]) > settings.agreement_iou
    weights = vote_scores[inside.cell] * agrees
    boxes = np.add.reduceat(votes[inside.cell] * weights[:, None], inside.starts)
    boxes /= np.add.reduceat(weights, inside.starts)[:, None]

    num_supporters = np.bincount(inside.box, weights > 0)
    support = (num_supporters / (settings.full_support * area(boxes))).clip(0, 1)
    scores = vote_scores[winners] * support**settings.support_power
    scores *= _likeness_factors(view.likeness.ravel(), inside, voters, settings)
    is_kept = scores >= settings.min_score
    is_kept[is_kept] = ~_are_bridges(boxes[is_kept], scores[is_kept], settings.small_object_cells)
    return ScoredBoxes(boxes[is_kept], scores[is_kept])


def _are_bridges(
    boxes: Float[np.ndarray, "N 4"], scores: Float[np.ndarray, " N"], max_size_cells: float
) -> Bool[np.ndarray, " N"]:
    """Returns which small boxes only lie between two better ones that touch.

    The cells on the border between two objects vote for a blend of both boxes, which overlaps neither enough to be
    suppressed. A large blend lacks support, so a large box in such a place is a real object in a crowd.
    """
    is_bridge = np.zeros(len(boxes), np.bool_)
    for index in np.flatnonzero(size(boxes) < max_size_cells):
        box = boxes[index]
        better = boxes[scores > scores[index]]
        if len(better) < 2:
            continue
        covered = intersections(box[None], better)[0] / area(box)
        pair = np.argpartition(covered, -2)[-2:]
        is_halfway = paired_ious(box, better[pair].mean(0)) > BRIDGE_IOU
        is_bridge[index] = is_halfway and covered[pair].sum() > BRIDGE_COVER
    return is_bridge


def _likeness_factors(
    likeness: Float[np.ndarray, " cells"], inside: BoxCells, voters: Indices, settings: DecodingSettings
) -> Float[np.ndarray, " N"]:
    """Returns a factor from 0 to 1 for each box, which is low if it or its whole view is unlike the trained objects."""
    box_likeness = np.maximum.reduceat(likeness[inside.cell], inside.starts)
    box_factors = np.interp(box_likeness, (settings.min_box_likeness, settings.full_box_likeness), (0, 1))
    view_likeness = np.sort(likeness[voters])[-settings.view_likeness_cells :].mean()
    view_factor = np.interp(view_likeness, (settings.min_view_likeness, settings.full_view_likeness), (0, 1))
    return np.asarray(box_factors * view_factor)


def suppress_votes(
    vote_grid: Float[np.ndarray, "h w 4"],
    scores: Float[np.ndarray, " cells"],
    voters: Indices,
    max_iou: float,
) -> Indices:
    """Greedy non-maximum suppression; returns those of the `voters`, which are flat indices of cells, that remain.

    OpenCV compares each vote with every box that it has kept, so it gets only the best votes at a time. Its boxes then
    suppress the other votes near them: a cell lies inside its own vote, which limits how far away a similar one can be.
    """
    votes = vote_grid.reshape(-1, 4)
    is_unsuppressed = np.ones(vote_grid.shape[:2], np.bool_)
    grid_edges = np.array(is_unsuppressed.shape[::-1] * 2)
    waiting = voters[np.argsort(-scores[voters], kind="stable")]
    kept: list[int] = []
    while len(waiting):
        batch, waiting = np.split(waiting, [VOTES_AT_ONCE])
        rectangles = np.hstack([votes[batch, :2], votes[batch, 2:] - votes[batch, :2]])
        winners = batch[cv2.dnn.NMSBoxes(rectangles.tolist(), scores[batch].tolist(), 0.0, max_iou)]
        kept += winners.tolist()
        if not len(waiting):
            break
        reach = (1 / max_iou - 1) * (votes[winners, 2:] - votes[winners, :2])
        surroundings = clip_to_grid(np.rint(votes[winners] + np.hstack([-reach, reach])), grid_edges)
        for box, (left, top, right, bottom) in zip(votes[winners], surroundings.tolist(), strict=True):
            nearby = np.s_[top:bottom, left:right]
            is_unsuppressed[nearby] &= paired_ious(box, vote_grid[nearby]) <= max_iou
        waiting = waiting[is_unsuppressed.ravel()[waiting]]
    return np.array(kept)
