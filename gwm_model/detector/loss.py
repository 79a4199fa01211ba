"""The training targets and the loss of the instance head."""

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import torch
from jaxtyping import Float
from torch import Tensor, nn
from torch.nn import functional as F

from gwm_model.detector.labels.image import ObjectMap, places_of, visible_boxes
from gwm_model.detector.network import HeadOutput, InstanceHead
from gwm_model.images import resize_map
from gwm_model.postprocessing.boxes import Boxes


@dataclass(frozen=True, slots=True, kw_only=True)
class LossSettings:
    """The tuned values of the targets and the loss."""

    min_visible_px: int = 25
    """An object of which fewer pixels are left after pasting gets no box."""
    min_cell_share: float = 0.5
    """A cell learns an object's box if the object covers this share of it, or no other cell more."""
    min_distance_cells: float = 0.1
    """The shortest distance from a cell to a side of its box."""
    iou_offset: float = 0.2
    """This is added to the IoU before its logarithm is taken, so that a bad box has a bounded gradient."""
    min_total_box_weight: float = 4.0
    """An image's box loss is divided by its total weight, but by no less, or one tiny object would dominate."""
    objectness_weight: float = 2.0
    """The weight of the objectness loss beside the box loss."""
    small_object_weight: float = 8.0
    """A cell's objectness counts more by this times its box weight, which is highest in small objects."""


LOSS = LossSettings()


class Targets(NamedTuple):
    """What each cell should predict, for one image or for a batch."""

    distances: Float[Tensor, "*B 4 h w"]
    """The distances to the left, top, right and bottom side of the cell's box, in cells."""
    box_weight: Float[Tensor, "*B h w"]
    """The weight of its box loss. An object's weights sum to the root of its number of cells, so small ones count."""
    objectness: Float[Tensor, "*B h w"]
    """The share of the cell that objects cover."""
    valid: Float[Tensor, "*B h w"]
    """The share of the cell that is not ignored."""

    def to(self, device: torch.device) -> "Targets":
        """Starts to copy the targets to a device."""
        return Targets(*(field.to(device, non_blocking=True) for field in self))


def cell_targets(objects: ObjectMap, grid: tuple[int, int], boxes: Boxes | None = None) -> Targets:
    """Returns the targets on a grid for a map of object numbers. Without `boxes`, those of their pixels count."""
    if boxes is None:
        boxes = visible_boxes(objects)
    distances = np.ones((4, *grid), np.float32)
    box_weight = np.zeros(grid, np.float32)
    # This is how much of each cell is covered by the object whose box it learns.
    owner_share = np.zeros(grid, np.float32)
    grid_edges = grid[::-1] * 2
    cells_per_px = np.divide(grid_edges, objects.shape[::-1] * 2)
    for number in places_of(objects):
        mask = objects == number
        share = resize_map(mask, grid)
        y, x = np.nonzero((share >= min(LOSS.min_cell_share, share.max())) & (share > owner_share))
        if not len(y) or np.count_nonzero(mask) < LOSS.min_visible_px:
            continue
        left, top, right, bottom = (cells_per_px * boxes[number - 1]).clip(0, grid_edges)
        to_sides = np.stack([x - left + 0.5, y - top + 0.5, right - x - 0.5, bottom - y - 0.5])
        distances[:, y, x] = to_sides.clip(LOSS.min_distance_cells)
        box_weight[y, x] = len(y) ** -0.5
        owner_share[y, x] = share[y, x]
    return Targets(
        distances=torch.from_numpy(distances),
        box_weight=torch.from_numpy(box_weight),
        objectness=torch.from_numpy(resize_map(objects > 0, grid)),
        valid=torch.from_numpy(1 - resize_map(objects < 0, grid)),
    )


def enclosed_area(distances: Float[Tensor, "... 4"]) -> Float[Tensor, "..."]:
    """Returns the area of boxes that are given by the distances from a point to their left, top, right and bottom."""
    width, height = (distances[..., :2] + distances[..., 2:]).relu().unbind(-1)
    return width * height


def intersection_and_union(
    distances: Float[Tensor, "... 4"], true_distances: Float[Tensor, "... 4"]
) -> tuple[Float[Tensor, "..."], Float[Tensor, "..."]]:
    """Returns both areas for pairs of boxes that are given by their distances from the same point."""
    intersection = enclosed_area(torch.minimum(distances, true_distances))
    return intersection, enclosed_area(distances) + enclosed_area(true_distances) - intersection


def vote_losses(
    distances: Float[Tensor, "... 4"], iou_logit: Float[Tensor, "..."], true_distances: Float[Tensor, "... 4"]
) -> Float[Tensor, "..."]:
    """Returns the loss of each cell's box: for its IoU with the true box, and for its estimate of that IoU."""
    intersection, union = intersection_and_union(distances, true_distances)
    iou = intersection / union
    estimate_loss = F.binary_cross_entropy_with_logits(iou_logit, iou.detach(), reduction="none")
    return estimate_loss - ((iou + LOSS.iou_offset) / (1 + LOSS.iou_offset)).log()


def box_loss(output: HeadOutput, targets: Targets) -> Float[Tensor, ""]:
    """Returns the weighted loss of the cells' boxes, averaged over images so that a batch can be split among ranks."""
    losses = vote_losses(output.distances.movedim(1, -1), output.iou_logit, targets.distances.movedim(1, -1))
    total_weights = targets.box_weight.sum((1, 2)).clamp(min=LOSS.min_total_box_weight)
    return ((targets.box_weight * losses).sum((1, 2)) / total_weights).mean()


def objectness_loss(output: HeadOutput, targets: Targets) -> Float[Tensor, ""]:
    """Returns the cross entropy of the cells' objectness."""
    weights = (1 + LOSS.small_object_weight * targets.box_weight) * targets.valid
    return F.binary_cross_entropy_with_logits(output.objectness_logit, targets.objectness, weights)


class HeadBatch(NamedTuple):
    """The features and the targets of one step."""

    features: Float[Tensor, "B C i j"]
    targets: Targets

    @property
    def phase(self) -> None:
        """All steps have the same loss."""

    def tensors(self) -> list[Tensor]:
        """Returns all tensors of the batch."""
        return [self.features, *self.targets]


class InstanceLoss(nn.Module):
    """The instance head with its loss."""

    def __init__(self, head: InstanceHead):
        super().__init__()
        self.head = head

    def forward(self, batch: HeadBatch) -> Float[Tensor, ""]:
        """Returns the loss of a batch."""
        output, targets = self.head(batch.features), batch.targets
        return box_loss(output, targets) + LOSS.objectness_weight * objectness_loss(output, targets)
