"""The term that the residual head adds to the motion loss: cross-entropy with pseudo-labels.

Frames of fixed cameras have their own (`fixed_camera.py`). For all others, the general model's mask is a weak one.
"""

import torch
from jaxtyping import Float
from torch import Tensor
from torch.nn import functional as F

from gwm_model.learning.fixed_camera import NO_LABEL, UNSURE

PRIOR_WEIGHT, SCENERY_WEIGHT = 0.1, 2.0
"""Weight of the general model's mask, and the extra weight where it is sure of scenery, as of a wake or near ground.

Flow is normalised, so a small object that clearly moves outweighs both. Chosen on the training videos of DAVIS."""
SCENERY_LOGIT = -1.5
"""The extra weight rises over one logit below this."""
PRIOR_SHARPNESS = 3.0
DICE_WEIGHT, DICE_CELLS = 0.5, 8.0
"""Weight of the Dice loss, without which small objects are learned last; and its smoothing, for empty frames."""


def pseudo_label_loss(
    logits: Float[Tensor, "B h w"], prior: Float[Tensor, "B h w"], labels: Float[Tensor, "B h w"] | None
) -> Float[Tensor, ""]:
    """The mean over a batch, from the object's logits, the general model's, and the pseudo-labels of fixed cameras."""
    weight = PRIOR_WEIGHT + SCENERY_WEIGHT * (SCENERY_LOGIT - prior).clamp(0.0, 1.0)
    target = (PRIOR_SHARPNESS * prior).sigmoid()
    if labels is None:
        return F.binary_cross_entropy_with_logits(logits, target, weight)
    is_fixed, is_sure = labels != NO_LABEL, (labels != UNSURE).float()
    target, masks = torch.where(is_fixed, labels.clamp_min(0), target), logits.sigmoid() * is_sure
    entropy = F.binary_cross_entropy_with_logits(logits, target, torch.where(is_fixed, is_sure, weight))
    dice = 1 - (2 * (masks * target).sum((1, 2)) + DICE_CELLS) / ((masks + target).sum((1, 2)) + DICE_CELLS)
    return entropy + DICE_WEIGHT * (dice * is_fixed[:, 0, 0]).mean()
