"""Training targets and loss of the instance head, which predicts a box and objectness at each grid position."""

from collections.abc import Mapping

import numpy as np
import torch
from jaxtyping import Float, Float32, Int32
from torch import Tensor, nn
from torch.nn import functional as F

from gwm_model.detector.labels import places_of
from gwm_model.detector.network import InstanceHead
from gwm_model.images import resize_map
from gwm_model.postprocessing.boxes import Boxes

MIN_VISIBLE_PX = 25
"""An object of which less is left after pasting gets no box."""
OBJECTNESS_WEIGHT, SMALL_OBJECT_WEIGHT = 2.0, 8.0


def cell_targets(
    objects: Int32[np.ndarray, "H W"], grid: tuple[int, int], boxes: Mapping[int, Boxes] | None = None
) -> Float32[np.ndarray, "7 h w"]:
    """Turns an instance label map into targets for each grid cell.

    They are 4 distances to the box, their loss weight, and the shares of the cell that are object and that are not
    ignored. An object's weights sum to the root of its number of cells, so that small objects count too.
    """
    targets, largest = np.zeros((7, *grid), np.float32), np.zeros(grid, np.float32)
    targets[:4] = 1.0
    targets[5] = resize_map(objects > 0, grid)
    targets[6] = 1 - resize_map(objects < 0, grid)
    scale = np.divide(grid, objects.shape)[[1, 0, 1, 0]]
    for number, (rows, columns) in places_of(objects).items():
        shares = resize_map(mask := objects == number, grid)
        y, x = np.nonzero((shares >= min(0.5, shares.max())) & (shares > largest))
        if len(y) and np.count_nonzero(mask) >= MIN_VISIBLE_PX:
            edges = boxes[number] if boxes else [columns.start, rows.start, columns.stop, rows.stop]
            box = (scale * edges).clip(0, grid[::-1] * 2)
            distances = (box[:, None] - np.stack([x, y, x, y]) - 0.5) * [[-1], [-1], [1], [1]]
            targets[:4, y, x], targets[4, y, x] = distances.clip(0.1), len(y) ** -0.5
            largest[y, x] = shares[y, x]
    return targets


def vote_losses(votes: Float[Tensor, "... 5"], distances: Float[Tensor, "... 4"]) -> Float[Tensor, "..."]:
    """Returns the loss of each predicted box (vote): for its IoU with the true box, and for its estimate of that IoU.

    A vote has the distances to the left, top, right and bottom of its box, and then the logit of the estimate.
    """

    def area(sides: Tensor) -> Tensor:
        return (sides[..., 0] + sides[..., 2]) * (sides[..., 1] + sides[..., 3])

    both = area(torch.minimum(votes[..., :4], distances))
    iou = both / (area(votes) + area(distances) - both)
    doubt = F.binary_cross_entropy_with_logits(votes[..., 4], iou.detach(), reduction="none")
    return doubt - ((iou + 0.2) / 1.2).log()


class InstanceLoss(nn.Module):
    """The instance head with its loss: what DistributedDataParallel wraps."""

    def __init__(self, head: InstanceHead):
        super().__init__()
        self.head = head

    def forward(self, maps: Float[Tensor, "B C i j"], targets: Float[Tensor, "B 7 h w"]) -> Float[Tensor, ""]:
        """Returns the box and objectness loss, averaged over images so that splitting a batch does not change it."""
        cells, targets = self.head(maps).permute(0, 2, 3, 1), targets.permute(0, 2, 3, 1)
        weights = targets[..., 4]
        votes = (weights * vote_losses(cells[..., :5], targets[..., :4])).sum((1, 2))
        objectness = F.binary_cross_entropy_with_logits(
            cells[..., 5], targets[..., 5], (1 + SMALL_OBJECT_WEIGHT * weights) * targets[..., 6]
        )
        return (votes / torch.clamp(weights.sum((1, 2)), min=4.0)).mean() + OBJECTNESS_WEIGHT * objectness
