"""The compact detector's targets and losses. Targets are dense maps, so that a step never waits for its device.

A cell's *remoteness* from an object is its squared distance from the centre of the object's box, in units of the
object's radii. The cells with a remoteness below 1 fill an ellipse in the middle of the box, and predict that box.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from jaxtyping import Float, Int64, UInt8
from torch import Tensor
from torch.nn import functional as F

from gwm.extras.distill.detector.network import STRIDE_PX, Cells
from gwm.extras.distill.detector.workers import num_workers, sum_over_workers
from gwm_model.detector.labels.image import UNKNOWN_CLASS, LabelledImage
from gwm_model.detector.loss import enclosed_area, intersection_and_union
from gwm_model.images import resize_map
from gwm_model.postprocessing.boxes import Boxes, area, centre, intersections, size

CENTRE_RADIUS = 0.25
"""The cells within this share of a box's sides from its centre predict it."""
MIN_RADIUS_PX = 0.8 * STRIDE_PX
"""With this radius, even the smallest box has a cell."""
NESTED_SHARE = 0.8
"""An object lies on a larger one whose box holds this share of its own."""
MAX_REMOTENESS = 3.2
"""An object's cells may give way to another up to this far from its centre, in squared radii. Its sides are at 4."""
MAX_OBJECT_WEIGHT = 6
"""An object counts for at most so many cells in the score's loss. Otherwise a few large false labels dominate it."""
MIN_SCORE_TARGET = 0.1
MIN_CELLS = 16
"""Losses are divided by at least this many cells, so that a nearly empty batch makes no large step."""
LABEL_SMOOTHING = 0.05
LOSS_WEIGHTS = {"box_loss": 2.0, "score_loss": 2.0, "class_loss": 1.0, "mask_loss": 1.0, "offset_loss": 1.0}


class Batch(NamedTuple):
    """Training crops with the targets of their P cells."""

    images: UInt8[Tensor, "B H W 3"]
    distances: Float[Tensor, "B P 4"]
    classes: Int64[Tensor, "B P"]
    certainties: Float[Tensor, "B P"]
    box_weights: Float[Tensor, "B P"]
    """Positive near the centres of boxes, and lower for uncertain ones and for those with many such cells."""
    score_weights: Float[Tensor, "B P"]
    """0 where an ignored region shows no object, low at the centres of large objects, and 1 elsewhere."""
    masks: Float[Tensor, "B P"]
    mask_weights: Float[Tensor, "B P"]
    """1 in and next to boxes. No mask is read elsewhere."""
    offsets: Float[Tensor, "B P 2"]
    offset_weights: Float[Tensor, "B P"]
    """The inverse of the size of the object that a cell shows, or 0."""

    @staticmethod
    def of(crops: Sequence[LabelledImage]) -> "Batch":
        """Computes the targets of some crops of one size."""
        targets = [_targets(crop) for crop in crops]
        stacked = (torch.from_numpy(np.stack([crop[name] for crop in targets])) for name in Batch._fields)
        return Batch(*(tensor.float() if tensor.dtype == torch.float64 else tensor for tensor in stacked))

    def to(self, device: torch.device) -> "Batch":
        """Returns the batch on a device."""
        return Batch(*(tensor.to(device, non_blocking=True) for tensor in self))


def _is_in_any(points: np.ndarray, boxes: np.ndarray, margin_px: float = 0.0) -> np.ndarray:
    x, y = points.T[..., None]
    left, top, right, bottom = (boxes + margin_px * np.array([-1, -1, 1, 1])).T
    return np.asarray(((x > left) & (x < right) & (y > top) & (y < bottom)).any(1))


def _remoteness(points: Float[np.ndarray, "P 2"], boxes: Boxes) -> Float[np.ndarray, "P N"]:
    """Returns the remoteness of each cell from each object."""
    sides = boxes[:, 2:] - boxes[:, :2]
    radii = np.maximum(CENTRE_RADIUS * sides, MIN_RADIUS_PX)
    return np.asarray(np.square((points[:, None] - centre(boxes)) / radii).sum(2))


def _around_nested(remoteness: Float[np.ndarray, "P N"], points: np.ndarray, boxes: Boxes) -> np.ndarray:
    """Moves the cells of each object out of the boxes of those that lie on it; returns the new remoteness.

    If the cells of two objects touched, those between them would predict a third box that is a mixture of both. So if
    a plate covers three of a car's twelve cells, the car gets the twelve nearest cells that are not on the plate.
    """
    areas = area(boxes)
    lies_on = (intersections(boxes, boxes) > NESTED_SHARE * areas[:, None]) & (areas[:, None] < areas)
    moved = remoteness.copy()
    for carrier in np.flatnonzero(lies_on.any(0)):
        own = remoteness[:, carrier]
        is_own_cell = own < 1
        is_free = (own < MAX_REMOTENESS) & ~_is_in_any(points, boxes[lies_on[:, carrier]])
        if is_free[is_own_cell].all() or not is_free.any():
            continue
        new_cells = np.sort(own[is_free])[: np.count_nonzero(is_own_cell)]
        # Divided by the next larger float, the remoteness of the farthest new cell is just below 1.
        new_limit = np.nextafter(new_cells[-1], np.inf)
        moved[:, carrier] = np.where(is_free, own / new_limit, np.inf)
    return moved


def _targets(crop: LabelledImage) -> dict[str, np.ndarray]:
    """Returns one crop's values for the fields of `Batch`."""
    grid = [side // STRIDE_PX for side in crop.size_px]
    rows, columns = np.indices(grid).reshape(2, -1)
    points = (np.stack([columns, rows], 1) + 0.5) * STRIDE_PX
    # As in `objects`, the number 0 is the background. Its box is too far away for any cell.
    boxes = np.concatenate([[[-100, -100, -99, -99]], crop.boxes])
    classes = np.concatenate([[UNKNOWN_CLASS], crop.classes])
    certainties = np.concatenate([[1.0], crop.certainties])

    remoteness = _around_nested(_remoteness(points, boxes), points, boxes)
    is_near = remoteness.min(1) < 1
    # Where the centres of two objects meet, the cells go to the more certain one, or to the smaller, which has few.
    costs = np.where(remoteness < 1, (1 + remoteness) * size(boxes) / certainties, np.inf)
    predicted = costs.argmin(1)  # the object whose box each cell predicts
    cell_certainties = is_near * certainties[predicted]
    cells_of_object = np.bincount(predicted)[predicted]

    shown = crop.objects[
        STRIDE_PX // 2 :: STRIDE_PX, STRIDE_PX // 2 :: STRIDE_PX
    ].ravel()  # at each cell's centre
    is_known = (shown > 0) | ~_is_in_any(points, crop.ignored)
    return {
        "images": crop.image,
        "distances": np.concatenate([points - boxes[predicted, :2], boxes[predicted, 2:] - points], 1),
        "classes": classes[predicted],
        "certainties": cell_certainties,
        "box_weights": cell_certainties / np.sqrt(cells_of_object),
        "score_weights": np.where(is_near, np.minimum(1, MAX_OBJECT_WEIGHT / cells_of_object), is_known),
        "masks": resize_map(crop.objects > 0, grid).ravel(),
        "mask_weights": _is_in_any(points, crop.boxes, STRIDE_PX).astype(float),
        "offsets": centre(boxes)[shown] - points,
        "offset_weights": (shown > 0) / np.maximum(size(boxes), 2 * STRIDE_PX)[shown],
    }


def _generalised_iou(some: Float[Tensor, "B P 4"], others: Float[Tensor, "B P 4"]) -> Float[Tensor, "B P"]:
    """Returns the GIoU of boxes that are given by their distances from the same points."""
    intersection, union = intersection_and_union(some, others)
    return intersection / union + union / enclosed_area(torch.maximum(some, others)) - 1


class _Divisors(NamedTuple):
    """A worker's share of each term's weights, summed over the whole batch."""

    box: Tensor
    score: Tensor
    mask: Tensor
    offset: Tensor

    @staticmethod
    def of(batch: Batch) -> "_Divisors":
        """Sums all four in one exchange between the workers."""
        is_near = batch.box_weights > 0
        weights = batch.box_weights, is_near * batch.score_weights, batch.mask_weights, batch.masks
        totals = sum_over_workers(torch.stack([each.sum() for each in weights]))
        least = MIN_CELLS**0.5, MIN_CELLS, MIN_CELLS, MIN_CELLS
        return _Divisors(
            *(total.clamp(min=low) / num_workers() for total, low in zip(totals, least, strict=True))
        )


def losses(cells: Cells, batch: Batch) -> dict[str, Tensor]:
    """Returns each term of the loss, and their weighted sum as `loss`."""
    giou = _generalised_iou(cells.distances.flatten(2).mT, batch.distances)
    divisors = _Divisors.of(batch)
    box_weights = batch.box_weights / divisors.box

    # The quality focal loss (Li et al., 2020).
    score_logits = cells.score_logits.flatten(1)
    qualities = giou.detach().clamp(min=MIN_SCORE_TARGET) * batch.certainties
    focal = F.binary_cross_entropy_with_logits(score_logits, qualities, batch.score_weights, reduction="none")
    focal = focal * (score_logits.sigmoid() - qualities).square()

    class_errors = F.cross_entropy(
        cells.class_logits.flatten(2),
        batch.classes,
        ignore_index=UNKNOWN_CLASS,
        reduction="none",
        label_smoothing=LABEL_SMOOTHING,
    )
    mask_errors = F.binary_cross_entropy_with_logits(
        cells.mask_logits.flatten(1), batch.masks, batch.mask_weights, reduction="sum"
    )
    offset_errors = (cells.offsets.flatten(2).mT - batch.offsets).abs().sum(2) * batch.offset_weights
    terms = {
        "box_loss": ((1 - giou) * box_weights).sum(),
        "score_loss": focal.sum() / divisors.score,
        "class_loss": (class_errors * box_weights).sum(),
        "mask_loss": mask_errors / divisors.mask,
        "offset_loss": offset_errors.sum() / divisors.offset,
    }
    return {"loss": torch.stack([LOSS_WEIGHTS[name] * term for name, term in terms.items()]).sum(), **terms}
