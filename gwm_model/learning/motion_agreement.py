"""Measures how well a mask agrees with its frame's motion, to detect failed training without labels.

The motion loss itself would not serve. Near ground before far ground lowers it more than a goat on that ground does.

Training applies `motion_agreement` to held-out frames. `gwm segment` compares up to four finished masks of each video
with new pseudo-labels, which come from other backgrounds and OpenCV's DIS flow. If a model has other features than the
default, as that of the paper's configs does, the labeller then takes its prior from the built-in model. With a U-Net,
or if DINOv2 has not been downloaded, it has no prior, and good masks of a moving camera can then fail the check.
"""

import torch
from jaxtyping import Bool, Float
from torch import Tensor
from torch.nn import functional as F

from gwm_model.flow.motion import NOISE_PX, fit_motion, normalize_flow
from gwm_model.learning.pseudo_labels import NO_LABEL, SURE
from gwm_model.postprocessing.components import iou

MIN_ENERGY = 0.3
"""Below this mean squared residual of the normalised flow (at most 1) after a global fit, motion may be noise."""
LEAST_AREA = 1e-3
"""A pseudo-label that covers a smaller fraction of the frame may be noise."""
WINDOW_CELLS = 5
"""Width in cells of the window in which the flow changes from an object's motion to the background's."""


def motion_agreement(
    mask: Bool[Tensor, "h w"], flow: Float[Tensor, "G 2 H W"], label: Float[Tensor, "h w"] | None
) -> float | None:
    """Returns a mask's agreement with the motion, from 0 to 1; None if nothing moves but the camera.

    It is the lower of two measures, where available: the IoU with the pseudo-label, and `outline_agreement`, which is
    independent of pseudo-labels.
    """
    measures = [outline_agreement(mask, flow)]
    if label is not None and label[0, 0] != NO_LABEL:
        moving = label > SURE / 2
        if moving.float().mean() <= LEAST_AREA:
            return None
        measures.append(iou(mask, moving, both_empty=0))
    return min((measure for measure in measures if measure is not None), default=None)


def is_label_reliable(flow: Float[Tensor, "G 2 H W"], *, has_prior: bool) -> bool:
    """Returns whether a frame's pseudo-label is reliable enough to judge a mask.

    Without the built-in model's logits as a prior, the labeller takes scenery for objects once the camera moves.
    Training then judges the frame by `outline_agreement` alone.
    """
    return has_prior or bool(flow.norm(dim=1).median() <= NOISE_PX)


def outline_agreement(mask: Bool[Tensor, "h w"], flow: Float[Tensor, "G 2 H W"]) -> float | None:
    """Scores how well a mask's outline follows a motion boundary; returns None if the flow has no boundary.

    The score is 1 - (the flow's mean local change) / (its median change on the outline). So it is 0 if the flow changes
    no more there than on average, and 0.9 if ten times as much.
    """
    flow = normalize_flow(F.interpolate(flow, mask.shape, mode="area"))
    whole_frame = torch.ones_like(flow[:, :1])
    unexplained = flow - fit_motion(whole_frame, flow)[:, 0]
    if unexplained.square().mean() < MIN_ENERGY:
        return None
    change = _local_range(unexplained, WINDOW_CELLS).norm(dim=1).mean(0)
    is_outline = _local_range(mask[None].float(), window=3)[0] > 0
    outline_change = change[is_outline]
    if not len(outline_change):
        return 0.0
    agreement = 1 - change.mean() / outline_change.median()
    return float(agreement.clamp_min(0))


def _local_range(maps: Tensor, window: int) -> Tensor:
    """Returns the maximum minus the minimum in a square window around each cell."""
    maximum = F.max_pool2d(maps, window, stride=1, padding=window // 2)
    minimum = -F.max_pool2d(-maps, window, stride=1, padding=window // 2)
    return maximum - minimum
