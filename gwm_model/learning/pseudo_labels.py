"""The cross-entropy and Dice loss against pseudo-labels, which the default head adds to the motion loss.

Its values were chosen on footage/tune, the six fixed cameras and the training videos of DAVIS.
"""

import torch
from jaxtyping import Float
from torch import Tensor
from torch.nn import functional as F

from gwm_model.flow.motion import NOISE_PX, unexplained_energy

NO_LABEL = -1
"""The value that fills the pseudo-label of a frame without flow."""
SURE = 100
"""The largest value, since labels are in per cent."""
WEIGHT = 1.5
"""The weight of the pseudo-label loss in frames whose flow is only noise."""
LEAST_WEIGHT = 0.2
"""Its weight in frames with clear motion."""
DICE_WEIGHT = 0.5
"""The weight of the Dice loss, without which small objects are learned last."""
DICE_CELLS = 8.0
"""The smoothing of the Dice loss, for empty frames."""


def pseudo_label_loss(
    logits: Float[Tensor, "B h w"], labels: Float[Tensor, "B h w"], flow: Float[Tensor, "B G 2 H W"]
) -> Float[Tensor, ""]:
    """Returns the batch's mean pseudo-label loss, in which confident cells and frames with little motion weigh most.

    So smoke or a swaying crowd that the labeller has marked cannot overrule what clearly moves.
    """
    energy = unexplained_energy(flow.flatten(0, 1)).view(len(flow), -1).mean(1)
    weight = LEAST_WEIGHT + (WEIGHT - LEAST_WEIGHT) * NOISE_PX**2 / (energy + NOISE_PX**2)
    return torch.mean(weight * label_losses(logits, labels))


def label_losses(logits: Float[Tensor, "B h w"], labels: Float[Tensor, "B h w"]) -> Float[Tensor, " B"]:
    """Returns each frame's cross-entropy plus Dice loss. Probes use it unweighted, as they cannot memorise frames."""
    return _losses(logits, *_targets(labels), DICE_CELLS)


def patch_label_losses(
    logits: Float[Tensor, "B P i j"], labels: Float[Tensor, "B h w"]
) -> Float[Tensor, "B P"]:
    """Returns cross-entropy plus Dice loss per frame and linear probe, with labels pooled to the patch grid."""
    target, is_sure = _targets(labels)
    marked, is_sure = (
        F.adaptive_avg_pool2d(each[:, None], (logits.shape[2], logits.shape[3]))
        for each in (target * is_sure, is_sure)
    )
    target = (marked / is_sure.clamp_min(1e-6)).expand_as(logits)
    cells = DICE_CELLS * logits.shape[2:].numel() / labels.shape[1:].numel()
    return _losses(logits, target, is_sure, cells)


def _targets(labels: Tensor) -> tuple[Tensor, Tensor]:
    """Converts pseudo-labels to each cell's target probability and its confidence weight."""
    target = labels.clamp_min(0) / SURE
    return target, (2 * target - 1).abs() * (labels != NO_LABEL)


def _losses(logits: Tensor, target: Tensor, is_sure: Tensor, dice_cells: float) -> Tensor:
    entropy = F.binary_cross_entropy_with_logits(logits, target, is_sure, reduction="none").mean((-2, -1))
    masks = logits.sigmoid() * is_sure
    both, either = (masks * target).sum((-2, -1)), (masks + target * is_sure).sum((-2, -1))
    return entropy + DICE_WEIGHT * (1 - (2 * both + dice_cells) / (either + dice_cells))
