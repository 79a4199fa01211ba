"""Turns the instance head's cells for one view of an image into candidate objects, each with a soft mask.

1. Non-maximum suppression picks boxes among the cells' votes, and the votes that agree with each are averaged.
2. The cells' objectness is enlarged along the image's edges, and each pixel joins the box that its cells vote for.

The values were chosen on the sets of infra/benchmarks/objects.py.
"""

from collections.abc import Iterator
from typing import NamedTuple

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float
from torch import Tensor

from gwm_model.config import RefineConfig
from gwm_model.images import Image, resize_image
from gwm_model.postprocessing.boxes import Boxes, area, ious
from gwm_model.postprocessing.boxes import size as size_of
from gwm_model.postprocessing.upsampling import guided_upsample

Window = tuple[float, float, float, float]
"""Left, top, right and bottom edge, as fractions of the image's width and height."""
Plane = Float[np.ndarray, "h w"]

CELL_PX = 8
"""The side of a cell in the masks of candidates."""
MIN_OBJECTNESS = 0.25
"""Cells with less do not vote."""
MAX_VOTES, MAX_CANDIDATES = 2048, 100
SAME_OBJECT, AGREEING = 0.33, 0.65
"""Above the first IoU a vote is suppressed; above the second it is averaged into the box."""
FULL_SUPPORT = 0.4
"""The cells of a true object vote alike. The confidence falls if they cover less than this share of its box."""
FULL_FIT = 0.7
"""It also falls if the mask's tight box has a lower IoU with the voted one, as when another object took its pixels."""
LIKENESS_GATE = 0.46, 0.68
"""By its best patch's similarity to the trained objects, a box has no confidence up to the first value, and all from
the second on."""
LOWEST_CONFIDENCE = 0.02
SIZES = 5, 10
"""A small and a large object, in cells along a side. The next two values are interpolated between them."""
MARGINS = 0.1, 0.2
"""A mask may reach beyond its voted box by this share of the box's sides."""
LEVELS = 0.47, 0.33
"""A mask ends at this share of its highest objectness. Cells blur a small object, and cover a large one unevenly."""
SPECK = 0.1
"""Parts and holes below this share of a mask are removed."""
EDGES = RefineConfig(radius_cells=1)


class View(NamedTuple):
    """The instance head's output for a whole image, or for one tile of it."""

    cells: Float[Tensor, "7 i j"]
    """The distances to a box's four sides in cells; its expected IoU; objectness; likeness to the trained objects."""
    window: Window = (0.0, 0.0, 1.0, 1.0)
    is_tile: bool = False


class Candidate(NamedTuple):
    """An object as one view shows it."""

    mask: Plane
    """Above one half on the object."""
    window: Window
    """The part of the image that `mask` covers."""
    confidence: float
    is_cut: bool
    """Whether it touches an edge of its tile that lies inside the image."""


def candidates_of(view: View, image: Image | None, min_confidence: float = 0.0) -> Iterator[Candidate]:
    """Yields a view's objects, whose masks follow the edges of `image`; some may lie below `min_confidence`."""
    cells = view.cells.float().numpy()
    rows, columns = np.mgrid[: cells.shape[1], : cells.shape[2]].astype(np.float32) + 0.5
    votes = np.dstack([columns - cells[0], rows - cells[1], columns + cells[2], rows + cells[3]])
    boxes, confidences = _voted_boxes(votes, *cells[4:])
    if not len(boxes) or confidences[0] < min_confidence:
        return
    size = cells.shape[1] * CELL_PX, cells.shape[2] * CELL_PX
    part = None if image is None else image[pixels_of(view.window, image.shape)]
    probability = _along_edges(cells[5], part, size)

    # A box claims a pixel by how well the votes there agree with it, and a little by its confidence.
    places, strongest = [_around(box, size) for box in boxes], np.zeros(size, np.float32)
    claims = [_agreement(box, votes, place) for box, place in zip(boxes, places, strict=True)]
    for claim, place, confidence in zip(claims, places, confidences, strict=True):
        claim *= confidence**0.3
        np.maximum(strongest[place], claim, out=strongest[place])

    for box, confidence, place, claim in zip(boxes, confidences, places, claims, strict=True):
        if confidence >= min_confidence:
            own = np.sort(probability[place][claim >= 0.5 * claim.max()])
            level = max(0.05, own[int(0.9 * len(own))]) * np.interp(size_of(box), SIZES, LEVELS)
            mask = _cleaned(probability[place] * np.float32(0.5 / level), claim >= strongest[place])
            if candidate := _candidate(
                view, mask, place, (box * CELL_PX).clip(0, size[::-1] * 2), confidence
            ):
                yield candidate


def _voted_boxes(
    votes: Float[np.ndarray, "i j 4"], quality: Plane, objectness: Plane, likeness: Plane
) -> tuple[Boxes, Float[np.ndarray, " N"]]:
    """Returns boxes in cells and their confidences, the most confident first."""
    scores = (objectness * quality).ravel()
    voters = np.flatnonzero(objectness > MIN_OBJECTNESS)
    voters = voters[np.argsort(-scores[voters], kind="stable")[:MAX_VOTES]]
    cast, scores, is_left = votes.reshape(-1, 4)[voters], scores[voters], np.ones(len(voters), np.bool_)
    boxes, confidences = list[Boxes](), list[float]()
    while is_left.any() and len(boxes) < MAX_CANDIDATES:
        best = int(is_left.argmax())
        (overlaps,) = ious(cast[best, None], cast)
        is_left &= overlaps <= SAME_OBJECT
        agrees = overlaps > AGREEING
        box = np.average(cast[agrees], 0, scores[agrees] + 1e-9)
        support = min(1.0, agrees.sum() / (FULL_SUPPORT * float(area(box))))
        left, top, right, bottom = np.r_[np.floor(box[:2]), np.ceil(box[2:])].clip(0).astype(int)
        gate = np.interp(likeness[top:bottom, left:right].max(initial=0), LIKENESS_GATE, (0, 1))
        if (confidence := scores[best] * support**0.75 * gate) >= LOWEST_CONFIDENCE:
            boxes.append(box)
            confidences.append(confidence)
    order = np.argsort(np.negative(confidences), kind="stable")
    return np.array(boxes, np.float32).reshape(-1, 4)[order], np.array(confidences)[order]


def _cleaned(mask: Plane, is_own: Bool[np.ndarray, "h w"]) -> Plane:
    """Smooths a soft mask, keeps it to the pixels that it has won, and removes its specks and pinholes."""
    mask = cv2.blur(mask.clip(0, 1), (3, 3)) * is_own
    for is_object in (True, False):
        _, labels, stats, _ = cv2.connectedComponentsWithStats(((mask > 0.5) == is_object).view(np.uint8))
        is_speck = stats[:, cv2.CC_STAT_AREA] < SPECK * np.count_nonzero(mask > 0.5)
        if is_speck[1:].any():
            mask[
                is_speck[labels] & (labels > 0) & is_own & (is_object or _is_enclosed(labels))
            ] = not is_object
    return np.asarray(mask)


def _is_enclosed(labels: np.ndarray) -> Bool[np.ndarray, "h w"]:
    """Marks the components that do not touch the border."""
    return ~np.isin(labels, np.concatenate([labels[0], labels[-1], labels[:, 0], labels[:, -1]]))


def _candidate(
    view: View, mask: Plane, place: tuple[slice, slice], box_px: Boxes, confidence: float
) -> Candidate | None:
    """Places a mask in the image. One that fills little of its voted box is part of another object, and counts less."""
    left, top, width, height = cv2.boundingRect((mask > 0.5).view(np.uint8))
    if not width:
        return None
    corner = np.array([place[1].start, place[0].start] * 2)
    tight = corner + np.array([left, top, left + width, top + height])
    confidence *= min(1.0, float(ious(tight[None], box_px[None])[0, 0]) / FULL_FIT)
    size, window = np.multiply(view.cells.shape[:0:-1] * 2, CELL_PX), np.array(view.window)
    at_edge = abs(tight - size * [0, 0, 1, 1]) < CELL_PX / 2
    is_cut = view.is_tile and bool((at_edge & (window > 0) & (window < 1)).any())
    shares = (corner + np.array([0, 0, *mask.shape[::-1]])) / size
    x1, y1, x2, y2 = (np.tile(window[:2], 2) + shares * np.tile(window[2:] - window[:2], 2)).tolist()
    return Candidate(mask.astype(np.float32), (x1, y1, x2, y2), float(confidence), is_cut)


def _along_edges(objectness: Plane, image: Image | None, size: tuple[int, int]) -> Plane:
    """Enlarges the cells' objectness by the guided filter, or bilinearly without an image."""
    if image is None:
        return np.asarray(cv2.resize(objectness, size[::-1]))
    finer = torch.from_numpy(cv2.resize(objectness, None, fx=2, fy=2))[None, None]
    pixels = torch.from_numpy(resize_image(image, *size)).permute(2, 0, 1)[None] / 255
    return guided_upsample(finer, pixels, EDGES)[0, 0].numpy()


def _around(box: Boxes, size: tuple[int, int]) -> tuple[slice, slice]:
    """The rows and columns of the pixels around a box of cells; at least one, and all inside `size`."""
    margin = np.interp(size_of(box), SIZES, MARGINS) * (box[2:] - box[:2]) * CELL_PX + 1
    start = np.rint(box[:2] * CELL_PX - margin).clip(0, np.subtract(size[::-1], 1)).astype(int)
    stop = np.rint(box[2:] * CELL_PX + margin).clip(start + 1, size[::-1]).astype(int)
    return slice(start[1], stop[1]), slice(start[0], stop[0])


def _agreement(box: Boxes, votes: Float[np.ndarray, "i j 4"], place: tuple[slice, slice]) -> Plane:
    """The IoU of a box with the votes, interpolated at the pixels of one place."""
    rows, columns = (slice(max(0, each.start // CELL_PX - 1), each.stop // CELL_PX + 2) for each in place)
    near = votes[rows, columns]
    cells = ious(box[None], near.reshape(-1, 4)).reshape(near.shape[:2]).astype(np.float32)
    top, left = place[0].start - rows.start * CELL_PX, place[1].start - columns.start * CELL_PX
    pixels: Plane = cv2.resize(cells, None, fx=CELL_PX, fy=CELL_PX)
    return pixels[top : top + place[0].stop - place[0].start, left : left + place[1].stop - place[1].start]


def pixels_of(window: Window, size_px: tuple[int, ...]) -> tuple[slice, slice]:
    """The rows and columns that a window covers in an image of this size; at least one pixel."""
    height, width = size_px[:2]
    left, top = min(round(window[0] * width), width - 1), min(round(window[1] * height), height - 1)
    return slice(top, max(top + 1, round(window[3] * height))), slice(
        left, max(left + 1, round(window[2] * width))
    )
