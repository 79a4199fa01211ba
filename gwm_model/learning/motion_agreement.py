"""How well a mask agrees with its frame's motion: a measure without labels, by which failed training is noticed."""

import torch
from jaxtyping import Bool, Float
from torch import Tensor

from gwm_model.config import ObjectiveConfig
from gwm_model.learning.fixed_camera import NO_LABEL, UNSURE
from gwm_model.learning.linear_probe import overlap
from gwm_model.learning.objective import training_loss

LEAST_ENERGY = 0.3
"""If one motion leaves a smaller loss than this, of at most 1, the rest of the flow may be noise."""
LEAST_AREA = 1e-3
"""A pseudo-label that covers a smaller fraction of the frame may be noise."""


def motion_agreement(
    mask: Bool[Tensor, "h w"], flow: Float[Tensor, "G 2 H W"], label: Float[Tensor, "h w"] | None
) -> float | None:
    """The agreement, 0 to 1; None if nothing moves but the camera.

    With a fixed camera, it is the intersection over union with the pseudo-label. Otherwise it is the fraction of the
    motion loss of one region that the mask's two regions remove.
    """
    if label is not None and label[0, 0] != NO_LABEL:
        moving = label > 0
        return overlap(mask & (label != UNSURE), moving) if moving.float().mean() > LEAST_AREA else None
    sides = torch.stack([~mask, mask]).float().expand(len(flow), -1, -1, -1)
    one, two = (
        float(training_loss(each, flow, ObjectiveConfig())) for each in (sides.sum(1, keepdim=True), sides)
    )
    return max(0.0, 1 - two / one) if one > LEAST_ENERGY else None
