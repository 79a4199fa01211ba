"""Turns the instance head's cells for one view of an image into candidate objects, each with a soft mask.

1. Non-maximum suppression picks boxes among the cells' votes, and the votes that agree with each are averaged.
2. The cells' objectness is enlarged along the image's edges, and each pixel joins the box that its cells vote for.

The work for an object follows the size of its box. The values were chosen on the sets of infra/benchmarks/objects.py.
"""

from collections.abc import Iterator
from typing import NamedTuple

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float
from torch import Tensor

from gwm_model.config import Calibration, RefineConfig
from gwm_model.images import Image
from gwm_model.postprocessing.boxes import Boxes, area, paired_ious
from gwm_model.postprocessing.boxes import size as size_of
from gwm_model.postprocessing.components import main_parts
from gwm_model.postprocessing.upsampling import local_models
from gwm_model.stills import shrink_quickly

Window = tuple[float, float, float, float]
"""Left, top, right and bottom edge, as fractions of the image's width and height."""
Plane = Float[np.ndarray, "h w"]

CELL_PX = 8
"""The side of a cell in the masks of candidates."""
MIN_OBJECTNESS = 0.2
"""Cells with less do not vote."""
AGREEING, SUPPORT_POWER = 0.65, 0.75
"""Above this IoU a vote is averaged into a box, and supports it."""
FULL_FIT = 0.55
"""The score falls if the mask's tight box has a lower IoU with the voted one, as when another took its pixels."""
LOWEST_SCORE = 0.02
SIZES = 5, 10
"""A small and a large object, in cells along a side. Margins and levels are interpolated between them."""
TINY_LEVELS = (2.5, 4.0), (0.08, -0.02)
"""Cells blur a tiny object most, so the level of its mask moves by so much at these lengths of its longer side."""
GATE_CELLS = 32
VOTES_AT_ONCE = 2500
"""This is a little more than the cells of an image without tiles."""
SPECK = 0.1
"""Parts and holes below this share of a mask are removed."""
EDGES = RefineConfig(radius_cells=1)


class Thresholds(NamedTuple):
    """The values of postprocessing that depend on a head's labels."""

    same_object: float = 0.33
    """Above this IoU with a better vote, a vote is suppressed."""
    full_support: float = 0.4
    """The cells of a true object vote alike. The score falls if they cover less than this share of its box."""
    box_gate: tuple[float, float] = 0.46, 0.68
    """A box's score rises from nothing to all over this range of its best patch's similarity to the trained objects."""
    view_gate: tuple[float, float] = 0.0, 0.1
    """The same for all boxes of a view, by the mean similarity of the best GATE_CELLS of its objects."""
    margins: tuple[float, float] = 0.1, 0.2
    """A mask may reach beyond its voted box by this share of the box's sides."""
    levels: tuple[float, float] = 0.47, 0.33
    """A mask ends at this share of its highest objectness. Cells blur small objects, and cover large ones unevenly."""


OF_SAM = Thresholds(
    same_object=0.3,
    full_support=0.55,
    box_gate=(0.5, 0.8),
    view_gate=(0.6, 0.78),
    margins=(0.06, 0.2),
    levels=(0.31, 0.26),
)
"""A head that SAM alone has taught knows tight outlines that can lack limbs, and little background like its objects."""


class View(NamedTuple):
    """The instance head's output for an image: seen at once, or from the joined features of its tiles."""

    cells: Float[Tensor, "7 i j"]
    """The distances to a box's four sides in cells; its expected IoU; objectness; likeness to the trained objects."""
    window: Window = (0.0, 0.0, 1.0, 1.0)
    calibration: Calibration = Calibration()


class Candidate(NamedTuple):
    """An object as one view shows it."""

    mask: Plane
    """Above one half on the object."""
    window: Window
    """The part of the image that `mask` covers."""
    box: Window
    """The box for which its cells have voted."""
    score: float
    """Its confidence before calibration."""


def candidates_of(view: View, image: Image | None, min_confidence: float = 0.0) -> Iterator[Candidate]:
    """Yields a view's objects, whose masks follow the edges of `image`; some may lie below `min_confidence`."""
    cells = view.cells.float().numpy()
    rows, columns = np.mgrid[: cells.shape[1], : cells.shape[2]].astype(np.float32) + 0.5
    votes = np.dstack([columns - cells[0], rows - cells[1], columns + cells[2], rows + cells[3]])
    limits = OF_SAM if view.calibration.object_px and not view.calibration.is_of_examples else Thresholds()
    boxes, scores = _voted_boxes(votes, limits, *cells[4:])
    wanted = [at for at, each in enumerate(scores) if view.calibration.confidence(each) >= min_confidence]
    if not wanted:
        return
    size, origin = np.array(cells.shape[:0:-1] * 2) * CELL_PX, np.array(view.window[:2] * 2)
    pixel = (view.window[2:] * 2 - origin) / size
    probability = _along_edges(
        cells[5], None if image is None else image[pixels_of(view.window, image.shape)]
    )
    margins = (
        np.interp(size_of(boxes), SIZES, limits.margins)[:, None] * (boxes[:, 2:] - boxes[:, :2]) * CELL_PX
        + 1
    )
    edges = _inside(np.rint(boxes * CELL_PX + np.c_[-margins, margins]), size)
    places = [np.s_[top:bottom, left:right] for left, top, right, bottom in edges.tolist()]

    # A box claims a pixel by how well the votes there agree with it, and a little by its score.
    claims, strongest = [*_claims(boxes, scores**0.3, votes, edges)], np.zeros(probability.shape, np.float32)
    for claim, place in zip(claims, places, strict=True):
        np.maximum(strongest[place], claim, out=strongest[place])
    masks, levels = [], np.interp(size_of(boxes), SIZES, limits.levels)
    levels += np.interp((boxes[:, 2:] - boxes[:, :2]).max(1), *TINY_LEVELS)
    for at in wanted:
        claim, soft = claims[at], probability[places[at]]
        own = np.sort(soft[::2, ::2][claim[::2, ::2] >= 0.5 * claim[::2, ::2].max()])
        level = max(0.05, own[int(0.9 * len(own))]) * levels[at]
        masks.append(_cleaned(soft * np.float32(0.5 / level), claim >= strongest[places[at]]))

    # A mask that fills little of its voted box is part of another object, and counts less.
    voted, edges = (boxes[wanted] * CELL_PX).clip(0, size), edges[wanted]
    tight = np.array([cv2.boundingRect((mask > 0.5).view(np.uint8)) for mask in masks])
    tight = np.c_[tight[:, :2], tight[:, :2] + tight[:, 2:]] + np.tile(edges[:, :2], 2)
    scores = scores[wanted] * (paired_ious(tight, voted) / FULL_FIT).clip(0, 1)
    found = map(
        Candidate,
        masks,
        (origin + edges * pixel).tolist(),
        (origin + voted * pixel).tolist(),
        scores.tolist(),
    )
    yield from (each for each in found if each.score)


def _voted_boxes(
    votes: Float[np.ndarray, "i j 4"], limits: Thresholds, quality: Plane, objectness: Plane, likeness: Plane
) -> tuple[Boxes, Float[np.ndarray, " N"]]:
    """Returns the boxes, in cells, on which votes agree, and their scores."""
    weights, votes = (objectness * quality * (objectness > MIN_OBJECTNESS)).ravel(), votes.reshape(-1, 4)
    if not len(voters := np.flatnonzero(weights > LOWEST_SCORE)):
        return np.zeros((0, 4)), np.zeros(0)
    best = _unsuppressed(votes.reshape(*quality.shape, 4), weights, voters, limits.same_object)
    spans = _inside(
        np.c_[np.floor(votes[best, :2]), np.ceil(votes[best, 2:])], np.array(quality.shape[::-1] * 2)
    )
    owners, inside, firsts = _cells_in(spans, quality.shape[1])
    agreeing = weights[inside] * (paired_ious(votes[best][owners], votes[inside]) > AGREEING)
    boxes = np.add.reduceat(votes[inside] * agreeing[:, None], firsts)
    boxes /= np.add.reduceat(agreeing, firsts)[:, None]
    support = (np.bincount(owners, agreeing > 0) / (limits.full_support * area(boxes))).clip(0, 1)
    gate = np.interp(np.maximum.reduceat(likeness.ravel()[inside], firsts), limits.box_gate, (0, 1))
    gate *= np.interp(np.sort(likeness.ravel()[voters])[-GATE_CELLS:].mean(), limits.view_gate, (0, 1))
    scores = weights[best] * support**SUPPORT_POWER * gate
    return boxes[scores >= LOWEST_SCORE], scores[scores >= LOWEST_SCORE]


def _unsuppressed(
    votes: Float[np.ndarray, "i j 4"], weights: np.ndarray, voters: np.ndarray, max_iou: float
) -> np.ndarray:
    """Greedy non-maximum suppression; returns those of the `voters`, which are flat indices, that remain.

    OpenCV compares each vote with every box that it has kept, so it gets only the best votes at a time. Its boxes then
    suppress the other votes near them: a cell lies inside its own vote, which limits how far away a similar one can be.
    """
    boxes, is_free, kept = votes.reshape(-1, 4), np.ones(votes.shape[:2], np.bool_), list[int]()
    waiting = voters[np.argsort(-weights[voters], kind="stable")]
    while len(waiting):
        some, waiting = waiting[:VOTES_AT_ONCE], waiting[VOTES_AT_ONCE:]
        rectangles = np.c_[boxes[some, :2], boxes[some, 2:] - boxes[some, :2]]
        best = some[cv2.dnn.NMSBoxes(rectangles.tolist(), weights[some].tolist(), 0.0, max_iou)]
        kept += best.tolist()
        if len(waiting):
            reach = (1 / max_iou - 1) * (boxes[best, 2:] - boxes[best, :2])
            spans = _inside(np.rint(boxes[best] + np.c_[-reach, reach]), np.array(is_free.shape[::-1] * 2))
            for box, (left, top, right, bottom) in zip(boxes[best], spans.tolist(), strict=True):
                is_free[top:bottom, left:right] &= paired_ious(box, votes[top:bottom, left:right]) <= max_iou
            waiting = waiting[is_free.ravel()[waiting]]
    return np.array(kept)


def _inside(edges: Boxes, size: np.ndarray) -> np.ndarray:
    """Clips boxes of whole numbers to a grid, and leaves each at least one place."""
    start = edges[:, :2].clip(0, size[:2] - 1)
    return np.asarray(np.c_[start, edges[:, 2:].clip(start + 1, size[2:])], int)


def _cells_in(spans: np.ndarray, width: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Lists the cells of all boxes, row by row: each one's box, its flat index, and where each box's cells begin."""
    counts = area(spans)
    owners, firsts = np.repeat(np.arange(len(spans)), counts), counts.cumsum() - counts
    y, x = np.divmod(np.arange(len(owners)) - firsts[owners], (spans[:, 2] - spans[:, 0])[owners])
    return owners, (spans[:, 1] * width + spans[:, 0])[owners] + y * width + x, firsts


def _claims(boxes: Boxes, weights: np.ndarray, votes: Boxes, edges_px: np.ndarray) -> Iterator[Plane]:
    """Yields the weighted IoU of each box with the votes, interpolated at the pixels within its edges."""
    spans = _inside(edges_px // CELL_PX + [-1, -1, 2, 2], np.array(votes.shape[1::-1] * 2))
    owners, inside, firsts = _cells_in(spans, votes.shape[1])
    overlaps = paired_ious(boxes[owners], votes.reshape(-1, 4)[inside]) * weights[owners]
    crops = np.c_[edges_px - CELL_PX * np.tile(spans[:, :2], 2), spans[:, 2] - spans[:, 0]].tolist()
    for own, (left, top, right, bottom, width) in zip(
        np.split(overlaps.astype("f4"), firsts[1:]), crops, strict=True
    ):
        yield cv2.resize(own.reshape(-1, width), None, fx=CELL_PX, fy=CELL_PX)[top:bottom, left:right]


def _cleaned(mask: Plane, is_own: Bool[np.ndarray, "h w"]) -> Plane:
    """Smooths a soft mask, keeps it to the pixels that it has won, and removes its specks and pinholes."""
    mask = cv2.blur(mask.clip(0, 1), (3, 3)) * is_own
    contours, nesting = cv2.findContours(
        (hard := mask > 0.5).view(np.uint8), cv2.RETR_CCOMP, cv2.CHAIN_APPROX_SIMPLE
    )
    if len(contours) > 1:
        for contour, parent in zip(contours, nesting[0, :, 3], strict=True):
            if parent >= 0 and cv2.contourArea(contour) < SPECK * np.count_nonzero(hard):
                cv2.fillPoly(mask, [contour], 1)
        mask *= is_own & (main_parts(mask > 0.5, SPECK) | (mask <= 0.5))
    return mask


def _along_edges(objectness: Plane, image: Image | None) -> Plane:
    """Enlarges the cells' objectness by the guided filter, or bilinearly without an image."""
    size = objectness.shape[1] * CELL_PX, objectness.shape[0] * CELL_PX
    if image is None:
        return np.asarray(cv2.resize(objectness, size))
    finer = torch.from_numpy(cv2.resize(objectness, None, fx=2, fy=2))[None, None]
    pixels = shrink_quickly(image, *size[::-1])
    guide = shrink_quickly(cv2.blur(pixels, (3, 3)), *finer.shape[2:]).transpose(2, 0, 1).copy()
    *slopes, offset = local_models(finer, torch.from_numpy(guide)[None] / 255, EDGES)[0, 0].numpy()
    enlarged: Plane = cv2.resize(offset, size)  # OpenCV is several times as fast as torch here
    for slope, channel in zip(slopes, cv2.split(pixels), strict=True):
        enlarged += cv2.resize(slope / 255, size) * channel
    return enlarged


def pixels_of(window: Window, size_px: tuple[int, ...]) -> tuple[slice, slice]:
    """The rows and columns that a window covers in an image of this size; at least one pixel."""
    height, width = size_px[:2]
    left, top = min(round(window[0] * width), width - 1), min(round(window[1] * height), height - 1)
    return slice(top, max(top + 1, round(window[3] * height))), slice(
        left, max(left + 1, round(window[2] * width))
    )
