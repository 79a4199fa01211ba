"""SAM 2 redraws the large components of a batch's masks (`refine.method=sam2`).

The host finds the components and their prompts, for which it waits once. All else stays on the device.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float, Int32
from torch import Tensor
from torch.nn import functional as F

from gwm_model.cores import in_lists
from gwm_model.devices.plan import Arithmetic
from gwm_model.devices.transfer import download, upload, upload_numbers
from gwm_model.networks.precision import autocast
from gwm_model.postprocessing.colour_cut import PROBABILITY_MARGIN, Images, Plane
from gwm_model.postprocessing.components import inner_points
from gwm_model.postprocessing.sam import IMAGES_AT_ONCE, PROMPTS_AT_ONCE, Embedding, Sam, load_sam

SIDE_PX = 768
"""SAM's input size. It does as well as its full size in half of the time, and 512 would cost a point of J."""
MIN_SHARE = 0.02
"""A component that is a smaller fraction of the mask than this is not redrawn."""
MIN_IOU = 0.7
"""Minimum IoU of a redrawn component with the original; below it, SAM has segmented another object."""
PRIOR_WEIGHT = 0.3
"""Weight of gwm's logits when they are added to SAM's; they decide where SAM is unsure."""
PRIOR_MARGIN = 0.02
"""These logits are taken of probabilities at least this far from 0 and 1, so that they cannot overrule a sure SAM."""


class _Component(NamedTuple):
    """A component of a mask, with its prompts as fractions of the image."""

    row: int
    number: int
    box: Float[np.ndarray, " 4"]
    points: Float[np.ndarray, "P 2"]


def redrawn(probability: Plane, images: Images, precision: Arithmetic = "float32") -> Plane:
    """Returns the mean of the given probabilities and SAM's masks. An image without a mask never reaches SAM."""
    (masks,) = download([probability[:, 0] > 0.5])
    sam = load_sam(str(images.device), SIDE_PX)
    result = probability.clone()
    for some in in_lists(np.flatnonzero(masks.numpy().any((1, 2))), IMAGES_AT_ONCE[images.device.type]):
        rows = upload_numbers(some, images.device)
        own = probability.index_select(0, rows)
        # float16 was not tried with SAM, so a GPU without bfloat16 takes float32.
        with autocast(images.device, "float32" if precision == "float32" else "auto"):
            new_masks = _redrawn_masks(sam, own, masks.numpy()[some], images.index_select(0, rows))
        result.index_copy_(0, rows, (own.clamp(PROBABILITY_MARGIN, 1 - PROBABILITY_MARGIN) + new_masks) / 2)
    return result


def _redrawn_masks(
    sam: Sam, probability: Plane, masks: Bool[np.ndarray, "B H W"], images: Images
) -> Bool[Tensor, "B 1 H W"]:
    """Replaces each large component by SAM's mask of it, unless that shows another object."""
    squares = F.interpolate(images, (sam.side_px, sam.side_px), mode="bicubic", antialias=True)
    embedding = sam.embed_squares(squares.clamp_(0, 1))
    on_host = [np.asarray(cv2.connectedComponents(mask.view(np.uint8))[1], np.int32) for mask in masks]
    labels = upload(on_host, images.device)[:, None]
    prior = PRIOR_WEIGHT * probability.logit(eps=PRIOR_MARGIN)
    coverage = (labels > 0).float()
    components = [each for row, own in enumerate(on_host) for each in _large_components(row, own)]
    for some in in_lists(components, PROMPTS_AT_ONCE[images.device.type]):
        rows, numbers = upload_numbers([each[:2] for each in some], images.device).T
        old = labels.index_select(0, rows) == numbers[:, None, None, None]
        logits, overlap = _most_similar(sam, [each.index_select(0, rows) for each in embedding], some, old)
        new = torch.where(overlap >= MIN_IOU, logits + prior.index_select(0, rows) > 0, old)
        coverage.index_add_(0, rows, new.float() - old.float())
    return coverage > 0


def _large_components(row: int, labels: Int32[np.ndarray, "H W"]) -> Iterator[_Component]:
    areas = np.bincount(labels[labels > 0])
    size_px = np.array(labels.shape[::-1])
    for number in np.flatnonzero(areas >= MIN_SHARE * areas.sum()).tolist():
        mask = labels == number
        x, y, width, height = cv2.boundingRect(mask.view(np.uint8))
        points_px = np.add(inner_points(mask[y : y + height, x : x + width]), (x, y))
        box = np.divide((x, y, x + width, y + height), np.tile(size_px, 2))
        yield _Component(row, number, box, points_px / size_px)


def _most_similar(
    sam: Sam, embedding: Embedding, components: Sequence[_Component], masks: Bool[Tensor, "N 1 H W"]
) -> tuple[Float[Tensor, "N 1 H W"], Float[Tensor, "N 1 1 1"]]:
    """Prompts SAM with boxes, with and without points; returns the logits most like each mask, and their IoU."""
    boxes = np.array([[each.box] for each in components])
    points = np.array([[each.points] for each in components])
    answers = sam.answer(embedding, boxes), sam.answer(embedding, boxes, points)
    offers = F.interpolate(
        torch.cat([logits[:, 0] for logits, _ in answers], 1), masks.shape[2:], mode="bilinear"
    )
    offered = offers > 0
    overlaps = (offered & masks).sum((2, 3), keepdim=True) / (offered | masks).sum((2, 3), keepdim=True)
    overlap, best = overlaps.max(1, keepdim=True)
    return offers.take_along_dim(best, 1), overlap
