"""The second step of decoding: each box of a view gets a soft mask, and so becomes a candidate object.

The cells' objectness is enlarged along the image's edges, and each pixel joins the box that its cells vote for.
"""

from typing import NamedTuple

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float

from gwm_model.config import RefineConfig
from gwm_model.detector.decoding.boxes import BoxCells, GridBoxes, ScoredBoxes, clip_to_grid, decode_boxes
from gwm_model.detector.decoding.views import HeadView, Plane
from gwm_model.detector.settings import DecodingSettings, HeadSettings
from gwm_model.images import Image
from gwm_model.postprocessing.boxes import Boxes, Window, paired_ious, pixels_of, size
from gwm_model.postprocessing.components import main_parts
from gwm_model.postprocessing.upsampling import local_models
from gwm_model.stills import shrink_quickly

CELL_PX = 8
"""The side of a cell in the masks of candidates. Pixels in this module are of that size."""
GUIDED_FILTER = RefineConfig(radius_cells=1)
PEAK_QUANTILE = 0.9
"""An object's peak objectness is this quantile of the pixels that it claims most."""
MIN_PEAK = 0.05


class Candidate(NamedTuple):
    """An object as one view shows it."""

    mask: Plane
    """It is above one half on the object."""
    window: Window
    """The part of the image that `mask` covers."""
    voted_box: Window
    """The box for which its cells have voted."""
    score: float
    """Its confidence before calibration."""


def decode_candidates(
    view: HeadView, image: Image | None, settings: HeadSettings, min_confidence: float
) -> list[Candidate]:
    """Returns a view's objects from `min_confidence` on, whose masks follow the edges of `image`."""
    decoding = settings.decoding
    voted = decode_boxes(view, decoding)
    confidence = settings.calibration.confidence
    wanted = [index for index, score in enumerate(voted.scores) if confidence(score) >= min_confidence]
    if not wanted:
        return []
    size_px = view.grid_edges * CELL_PX
    windows_px = _mask_windows(voted.boxes, size_px, decoding)
    masks = _masks(view, image, voted, windows_px, wanted, decoding)
    windows_px = windows_px[wanted]
    boxes_px = (voted.boxes[wanted] * CELL_PX).clip(0, size_px)

    origin = np.array(view.window[:2] * 2)
    pixel_size = (view.window[2:] * 2 - origin) / size_px
    windows = (origin + windows_px * pixel_size).tolist()
    boxes = (origin + boxes_px * pixel_size).tolist()
    return [*map(Candidate, masks, windows, boxes, voted.scores[wanted].tolist())]


def _by_size(boxes: Boxes, small: float, large: float, settings: DecodingSettings) -> Float[np.ndarray, " N"]:
    """Interpolates a value for each box between that of small objects and that of large ones."""
    sizes = settings.small_object_cells, settings.large_object_cells
    return np.asarray(np.interp(size(boxes), sizes, (small, large)))


def _mask_windows(boxes: Boxes, size_px: np.ndarray, settings: DecodingSettings) -> GridBoxes:
    """Returns the pixels to which each box's mask may reach."""
    shares = _by_size(boxes, settings.small_margin, settings.large_margin, settings)
    margins_px = shares[:, None] * (boxes[:, 2:] - boxes[:, :2]) * CELL_PX + 1
    return clip_to_grid(np.rint(boxes * CELL_PX + np.hstack([-margins_px, margins_px])), size_px)


def _mask_levels(boxes: Boxes, settings: DecodingSettings) -> Float[np.ndarray, " N"]:
    """Returns the share of its peak objectness at which each box's mask ends."""
    longer_sides = (boxes[:, 2:] - boxes[:, :2]).max(1)
    lengths = settings.tiny_length_cells, settings.regular_length_cells
    changes = np.interp(longer_sides, lengths, (settings.tiny_level_rise, -settings.regular_level_drop))
    return np.asarray(
        _by_size(boxes, settings.small_mask_level, settings.large_mask_level, settings) + changes
    )


def _masks(
    view: HeadView,
    image: Image | None,
    voted: ScoredBoxes,
    windows_px: GridBoxes,
    wanted: list[int],
    settings: DecodingSettings,
) -> list[Plane]:
    """Returns the soft masks of the wanted boxes. All boxes compete for pixels, so that no mask depends on `wanted`."""
    objectness = _enlarged_objectness(view, image)
    places = [np.s_[top:bottom, left:right] for left, top, right, bottom in windows_px.tolist()]
    claims = _claims(view, voted.boxes, voted.scores**settings.claim_power, windows_px)
    strongest_claim = np.zeros(objectness.shape, np.float32)
    for claim, place in zip(claims, places, strict=True):
        np.maximum(strongest_claim[place], claim, out=strongest_claim[place])
    levels = _mask_levels(voted.boxes, settings)
    masks = []
    for index in wanted:
        place = places[index]
        level = _peak(objectness[place], claims[index]) * levels[index]
        soft_mask = objectness[place] * np.float32(0.5 / level)
        is_won = claims[index] >= strongest_claim[place]
        masks.append(_cleaned(soft_mask, is_won, settings.min_part_share))
    return masks


def _peak(objectness: Plane, claim: Plane) -> float:
    """Returns about the highest objectness among the pixels that a box claims most. A quarter of them suffices."""
    objectness = objectness[::2, ::2]
    claim = claim[::2, ::2]
    values = np.sort(objectness[claim >= 0.5 * claim.max()])
    return float(max(MIN_PEAK, values[int(PEAK_QUANTILE * len(values))]))


def _claims(view: HeadView, boxes: Boxes, weights: np.ndarray, windows_px: GridBoxes) -> list[Plane]:
    """Returns the weighted IoU of each box with the cells' votes, interpolated at the pixels of its window."""
    # Interpolation needs one more cell on each side.
    spans = clip_to_grid(windows_px // CELL_PX + [-1, -1, 2, 2], view.grid_edges)
    inside = BoxCells.of(spans, view.objectness.shape[1])
    overlaps = paired_ious(boxes[inside.box], view.votes().reshape(-1, 4)[inside.cell]) * weights[inside.box]
    overlaps_by_box = np.split(overlaps.astype(np.float32), inside.starts[1:])
    widths = (spans[:, 2] - spans[:, 0]).tolist()
    crops = (windows_px - CELL_PX * np.tile(spans[:, :2], 2)).tolist()
    return [
        cv2.resize(cells.reshape(-1, width), None, fx=CELL_PX, fy=CELL_PX)[top:bottom, left:right]
        for cells, width, (left, top, right, bottom) in zip(overlaps_by_box, widths, crops, strict=True)
    ]


def _cleaned(mask: Plane, is_won: Bool[np.ndarray, "h w"], min_part_share: float) -> Plane:
    """Keeps a soft mask to the pixels that it has won, and removes its specks and pinholes."""
    mask = mask.clip(0, 1) * is_won
    is_inside = mask > 0.5
    contours, hierarchy = cv2.findContours(is_inside.view(np.uint8), cv2.RETR_CCOMP, cv2.CHAIN_APPROX_SIMPLE)
    if len(contours) <= 1:
        return mask
    max_hole_area = min_part_share * np.count_nonzero(is_inside)
    for contour, (*_, parent) in zip(contours, hierarchy[0], strict=True):
        is_hole = parent >= 0
        if is_hole and cv2.contourArea(contour) < max_hole_area:
            cv2.fillPoly(mask, [contour], 1)
    is_speck = (mask > 0.5) & ~main_parts(mask > 0.5, min_part_share)
    return np.asarray(mask * (is_won & ~is_speck))


def _enlarged_objectness(view: HeadView, image: Image | None) -> Plane:
    """Enlarges the cells' objectness by the guided filter, or bilinearly without an image."""
    height, width = (CELL_PX * side for side in view.objectness.shape)
    if image is None:
        return np.asarray(cv2.resize(view.objectness, (width, height)))
    pixels = shrink_quickly(image[pixels_of(view.window, image.shape)], height, width)
    coarse = cv2.resize(view.objectness, None, fx=2, fy=2)
    guide = shrink_quickly(cv2.blur(pixels, (3, 3)), *coarse.shape).transpose(2, 0, 1).copy()
    models = local_models(
        torch.from_numpy(coarse)[None, None], torch.from_numpy(guide)[None] / 255, GUIDED_FILTER
    )
    *slopes, offset = models[0, 0].numpy()
    enlarged: Plane = cv2.resize(offset, (width, height))  # OpenCV is several times as fast as torch here
    for slope, channel in zip(slopes, cv2.split(pixels), strict=True):
        enlarged += cv2.resize(slope / 255, (width, height)) * channel
    return enlarged
