"""How well a mask agrees with its frame's motion: a measure without labels, by which failed training is noticed.

The motion loss itself would not serve. Near ground before far ground lowers it more than a goat on that ground does.
"""

import torch
from jaxtyping import Bool, Float
from torch import Tensor
from torch.nn import functional as F

from gwm_model.flow.motion import fit_motion, normalize_flow
from gwm_model.learning.pseudo_labels import NO_LABEL, SURE
from gwm_model.postprocessing.components import iou

LEAST_ENERGY = 0.3
"""If one motion leaves a smaller mean square of the normalised flow than this, of at most 1, the rest may be noise."""
LEAST_AREA = 1e-3
"""A pseudo-label that covers a smaller fraction of the frame may be noise."""
WINDOW_CELLS = 5
"""Within so many cells, the flow changes from an object's motion to the background's."""


def motion_agreement(
    mask: Bool[Tensor, "h w"], flow: Float[Tensor, "G 2 H W"], label: Float[Tensor, "h w"] | None
) -> float | None:
    """The agreement, 0 to 1; None if nothing moves but the camera.

    It is the lower of two measures, as far as the frame has them: the intersection over union with the pseudo-label,
    and `outline_agreement`, which no label has taught.
    """
    measures = [outline_agreement(mask, flow)]
    if label is not None and label[0, 0] != NO_LABEL:
        moving = label > SURE / 2
        if moving.float().mean() <= LEAST_AREA:
            return None
        measures.append(iou(mask, moving, both_empty=0))
    return min((each for each in measures if each is not None), default=None)


def outline_agreement(mask: Bool[Tensor, "h w"], flow: Float[Tensor, "G 2 H W"]) -> float | None:
    """Whether a mask's outline is a motion boundary; None if the flow has none.

    It is 0 if the flow changes no more there than on average, and 0.9 if ten times as much.
    """
    flow = normalize_flow(F.interpolate(flow, mask.shape, mode="area"))
    unexplained = flow - fit_motion(torch.ones_like(flow[:, :1]), flow)[:, 0]
    if unexplained.square().mean() < LEAST_ENERGY:
        return None
    change = _local_range(unexplained, WINDOW_CELLS).norm(dim=1).mean(0)
    on_outline = change[_local_range(mask[None].float(), 3)[0] > 0]
    return float((1 - change.mean() / on_outline.median()).clamp_min(0)) if len(on_outline) else 0.0


def _local_range(maps: Tensor, window: int) -> Tensor:
    """The largest minus the smallest value around each cell."""
    return F.max_pool2d(maps, window, 1, window // 2) + F.max_pool2d(-maps, window, 1, window // 2)
