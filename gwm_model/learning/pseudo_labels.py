"""The cross-entropy and Dice loss against pseudo-labels, which the default head adds to the motion loss.

Its values were chosen on footage/tune, the six fixed cameras and the training videos of DAVIS.
"""

import torch
from jaxtyping import Float
from torch import Tensor
from torch.nn import functional as F

from gwm_model.flow.motion import NOISE_PX, fit_motion, unexplained_energy

NO_LABEL = -1
"""The value that fills the pseudo-label of a frame without flow."""
SURE = 100
"""The largest value, since labels are in per cent."""
MAX_WEIGHT = 1.5
"""The weight of the pseudo-label loss in frames whose flow is only noise."""
MIN_WEIGHT = 0.2
"""Its weight in frames with clear motion: about a seventh of that, so that clear flow outweighs the pseudo-label."""
DICE_WEIGHT = 0.5
"""The weight of the Dice loss, without which small objects are learned last."""
DICE_CELLS = 8.0
"""The smoothing of the Dice loss, for empty frames."""
SLOW_SHARE = 0.2
"""Beside clear motion, a cell keeps half of its label if its energy of motion is this share of the frame's mean."""
SCENERY_WEIGHT = 0.5
"""The weight of the scenery's own term in `saliency_loss`."""


def confirmed_by_flow(
    labels: Float[Tensor, "B h w"], flow: Float[Tensor, "B G 2 H W"], energy: Float[Tensor, " B"]
) -> Float[Tensor, "B h w"]:
    """Lowers the pseudo-labels of cells that move like the background, in frames in which something clearly moves.

    The labeller also marks smoke and swaying crowds. A spare region would take them at no cost in the motion loss.
    """
    flows = F.interpolate(flow.flatten(0, 1), labels.shape[1:], mode="bilinear")
    background = (1 - labels.clamp_min(0) / SURE).repeat_interleave(flow.shape[1], 0)
    residuals = flows - fit_motion(background[:, None], flows)[:, 0]
    cell_energy = residuals.square().view(len(flow), -1, *labels.shape[1:]).mean(1)
    frame_energy = energy[:, None, None]
    evidence = cell_energy / (cell_energy + SLOW_SHARE * frame_energy).clamp_min(1e-6)
    noise_share = _noise_share(frame_energy)
    return torch.where(labels == NO_LABEL, labels, labels * (noise_share + (1 - noise_share) * evidence))


def energy_of_motion(flow: Float[Tensor, "B G 2 H W"]) -> Float[Tensor, " B"]:
    """Returns each frame's mean squared flow that the camera's motion leaves unexplained."""
    return unexplained_energy(flow.flatten(0, 1)).view(len(flow), -1).mean(1)


def _noise_share(energy: Tensor) -> Tensor:
    """Returns 1 for a frame whose flow is only noise, and nearly 0 for one with clear motion."""
    return NOISE_PX**2 / (energy + NOISE_PX**2)


def pseudo_label_loss(
    logits: Float[Tensor, "B h w"], labels: Float[Tensor, "B h w"], energy: Float[Tensor, " B"]
) -> Float[Tensor, ""]:
    """Returns the batch's mean pseudo-label loss, in which confident cells and a low `energy_of_motion` weigh most."""
    weight = MIN_WEIGHT + (MAX_WEIGHT - MIN_WEIGHT) * _noise_share(energy)
    return torch.mean(weight * label_losses(logits, labels))


def saliency_loss(
    logits: Float[Tensor, "B K h w"], prior: Float[Tensor, "B h w"], labels: Float[Tensor, "B h w"]
) -> Float[Tensor, ""]:
    """Returns the loss that keeps all regions but the background near the built-in model's logits `prior`.

    What is salient but stands still belongs to region 1, the scenery. That region may then explain the parallax of near
    scenery too, which would otherwise join the objects. It has a term of its own, because it could else vanish in the
    first steps, and leave its part to a moving region.
    """
    saliency = prior.sigmoid()
    over_background = logits[:, 1:] - logits[:, :1]
    of_all_regions = label_losses(over_background.logsumexp(1), SURE * saliency).mean()
    is_still = 1 - labels.clamp_min(0) / SURE
    of_scenery = F.binary_cross_entropy_with_logits(over_background[:, 0], saliency, is_still)
    return of_all_regions + SCENERY_WEIGHT * of_scenery


def label_losses(logits: Float[Tensor, "B h w"], labels: Float[Tensor, "B h w"]) -> Float[Tensor, " B"]:
    """Returns each frame's cross-entropy plus Dice loss. Probes use it unweighted, as they cannot memorise frames."""
    target, confidence = _target_and_confidence(labels)
    return _entropy_and_dice(logits, target, confidence, DICE_CELLS)


def patch_label_losses(
    logits: Float[Tensor, "B P i j"], labels: Float[Tensor, "B h w"]
) -> Float[Tensor, "B P"]:
    """Returns cross-entropy plus Dice loss per frame and linear probe, with labels pooled to the patch grid."""
    target, confidence = _target_and_confidence(labels)
    grid = (logits.shape[2], logits.shape[3])
    weighted_target = F.adaptive_avg_pool2d((target * confidence)[:, None], grid)
    patch_confidence = F.adaptive_avg_pool2d(confidence[:, None], grid)
    patch_target = (weighted_target / patch_confidence.clamp_min(1e-6)).expand_as(logits)
    smoothing = DICE_CELLS * logits.shape[2:].numel() / labels.shape[1:].numel()  # the same area, in patches
    return _entropy_and_dice(logits, patch_target, patch_confidence, smoothing)


def _target_and_confidence(labels: Tensor) -> tuple[Tensor, Tensor]:
    """Converts pseudo-labels to each cell's target probability and its confidence weight."""
    target = labels.clamp_min(0) / SURE
    confidence = (2 * target - 1).abs()
    return target, confidence.masked_fill(labels == NO_LABEL, 0.0)


def _entropy_and_dice(logits: Tensor, target: Tensor, confidence: Tensor, smoothing: float) -> Tensor:
    """Returns each map's cross-entropy plus Dice loss, in which cells count by their confidence."""
    entropy = F.binary_cross_entropy_with_logits(logits, target, confidence, reduction="none").mean((-2, -1))
    masks = logits.sigmoid() * confidence
    overlap = (masks * target).sum((-2, -1))
    summed_areas = (masks + target * confidence).sum((-2, -1))
    dice = (2 * overlap + smoothing) / (summed_areas + smoothing)
    return entropy + DICE_WEIGHT * (1 - dice)
