"""Training targets and loss of the instance head, which predicts a box and objectness at each grid position."""

import cv2
import numpy as np
import torch
from jaxtyping import Float, Float32, Int32
from torch import Tensor, nn
from torch.nn import functional as F

from gwm_model.learning.box_votes import vote_losses
from gwm_model.networks.instance_head import InstanceHead
from gwm_model.postprocessing.components import around

MIN_VISIBLE_PX = 25
"""An object of which less is left after pasting gets no box."""
OBJECTNESS_WEIGHT, SMALL_OBJECT_WEIGHT = 2.0, 8.0


def cell_targets(objects: Int32[np.ndarray, "H W"], grid: tuple[int, int]) -> Float32[np.ndarray, "6 h w"]:
    """Turns an instance label map into targets per grid cell: 4 distances to the box, loss weight, object fraction.

    An object's weights sum to the root of its number of cells, so that small objects count too.
    """

    def shares_of(mask: np.ndarray) -> np.ndarray:
        return np.asarray(cv2.resize(mask.astype(np.float32), grid[::-1], interpolation=cv2.INTER_AREA))

    targets, largest = np.zeros((6, *grid), np.float32), np.zeros(grid, np.float32)
    targets[:4], targets[5] = 1.0, shares_of(objects > 0)
    scale = np.divide(grid, objects.shape)[[1, 0, 1, 0]]
    for number in np.unique(objects[objects > 0]):
        shares = shares_of(mask := objects == number)
        y, x = np.nonzero((shares >= min(0.5, shares.max())) & (shares > largest))
        if len(y) and np.count_nonzero(mask) >= MIN_VISIBLE_PX:
            rows, columns = around(mask)
            box = scale * [columns.start, rows.start, columns.stop, rows.stop]
            distances = (box[:, None] - np.stack([x, y, x, y]) - 0.5) * [[-1], [-1], [1], [1]]
            targets[:4, y, x], targets[4, y, x], largest[y, x] = (
                distances.clip(0.1),
                len(y) ** -0.5,
                shares[y, x],
            )
    return targets


class InstanceLoss(nn.Module):
    """The instance head with its loss: what DistributedDataParallel wraps."""

    def __init__(self, head: InstanceHead):
        super().__init__()
        self.head = head

    def forward(self, maps: Float[Tensor, "B C i j"], targets: Float[Tensor, "B 6 h w"]) -> Float[Tensor, ""]:
        """Returns the box and objectness loss, averaged over images so that splitting a batch does not change it."""
        cells, targets = self.head(maps).permute(0, 2, 3, 1), targets.permute(0, 2, 3, 1)
        weights = targets[..., 4]
        votes = (weights * vote_losses(cells[..., :5], targets[..., :4])).sum((1, 2))
        objectness = F.binary_cross_entropy_with_logits(
            cells[..., 5], targets[..., 5], 1 + SMALL_OBJECT_WEIGHT * weights
        )
        return (votes / torch.clamp(weights.sum((1, 2)), min=4.0)).mean() + OBJECTNESS_WEIGHT * objectness
