"""The targets that the default head takes from pseudo-labels, and its cross-entropy and Dice loss against them.

The values were chosen on footage/tune, the six fixed cameras, FBMS and the training videos of DAVIS, and SWAY_SHARE on
its validation videos.
"""

from typing import NamedTuple

import torch
from jaxtyping import Float
from torch import Tensor
from torch.nn import functional as F

from gwm_model.flow.motion import NOISE_PX, fit_motion, unexplained_energy

NO_LABEL = -1
"""The value that fills the pseudo-label of a frame without flow."""
SURE = 100
"""The largest value, since labels are in per cent."""
LABELLED_MOTION = 4.0
"""A cell that the labeller marks counts as moving from this multiple of the flow's noise, in squared pixels."""
UNLABELLED_MOTION = 30.0
"""A salient cell counts as moving from this multiple even if the labeller misses it. Near scenery stays below."""
MIN_NOISE = 5e-4
"""The noise of the best flow, in squared pixels, which is added to the measured noise."""
SWAY_SHARE = 0.008
"""This share of a frame's mean squared motion counts as noise too, or swaying spectators would join a dancer.

Beside an object that fills a tenth of the frame, another must then be about an eighteenth as fast."""
DOUBT = 0.6
"""A salient cell that is not seen to move, but is not surely still either, loses this share of its confidence."""
MAX_WEIGHT = 1.5
"""The weight of the pseudo-label loss in frames whose flow is only noise."""
MIN_WEIGHT = 0.2
"""Its weight in frames with clear motion: about a seventh of that, so that clear flow outweighs the pseudo-label."""
DICE_WEIGHT = 0.5
"""The weight of the Dice loss, without which small objects are learned last."""
DICE_CELLS = 8.0
"""The smoothing of the Dice loss, for empty frames."""
SCENERY_WEIGHT = 0.5
"""The weight of the scenery's own term in `saliency_loss`."""


class MotionTargets(NamedTuple):
    """What the default head learns from a batch: which cells move, and how sure that is."""

    moving: Float[Tensor, "B h w"]
    """The probability that a cell shows a moving object."""
    seen_to_move: Float[Tensor, "B h w"]
    """The part of that probability which the frame's own flow confirms."""
    confidence: Float[Tensor, "B h w"]
    """The cell's weight in the loss, from 0 to 1."""
    noise_share: Float[Tensor, " B"]
    """1 for a frame whose flow is only noise, and nearly 0 for one with clear motion."""


def motion_targets(
    labels: Float[Tensor, "B h w"], prior: Float[Tensor, "B h w"], flow: Float[Tensor, "B G 2 H W"]
) -> MotionTargets:
    """Weighs pseudo-labels against the flow, and against the built-in model's logits `prior`.

    A cell is surely still only if it stays within the noise, although the flow is precise and shows something else in
    motion. That takes back the label of a still thing. What is salient and clearly moves is an object, even where the
    labeller leaves a hole.

    Any other salient cell is only not seen to move, and counts less. As the head sees no motion, it sums this evidence
    over the whole video: a thing that moves in a third of its frames becomes an object in all of them.
    """
    labelled = labels.clamp_min(0) / SURE
    saliency = prior.sigmoid()
    motion, flow_noise = _motion_and_noise(flow, background=(1 - labelled) * (1 - saliency))
    energy = unexplained_energy(flow.flatten(0, 1)).view(len(flow), -1).mean(1)
    noise_share = _is_subpixel(energy)
    noise = flow_noise + SWAY_SHARE * energy[:, None, None]

    exceeds_noise = _exceeds(motion, LABELLED_MOTION * noise)
    flow_is_telling = (1 - noise_share[:, None, None]) * _is_subpixel(flow_noise)
    surely_still = flow_is_telling * (1 - exceeds_noise)
    salient_and_moving = saliency.square() * _exceeds(motion, UNLABELLED_MOTION * noise)
    moving = torch.maximum(labelled * (1 - surely_still), salient_and_moving)
    not_seen_to_move = saliency * (1 - moving) * (1 - surely_still)
    confidence = (2 * moving - 1).abs() * (1 - DOUBT * not_seen_to_move)
    confidence = confidence.masked_fill(labels == NO_LABEL, 0.0)
    return MotionTargets(moving, moving * exceeds_noise, confidence, noise_share)


def _motion_and_noise(
    flow: Float[Tensor, "B G 2 H W"], background: Float[Tensor, "B h w"]
) -> tuple[Float[Tensor, "B h w"], Float[Tensor, "B 1 1"]]:
    """Returns each cell's squared flow against the camera, and its geometric mean over the `background`."""
    weights = background[:, None] + 1e-3  # a close-up may have no background
    flows = F.interpolate(flow.flatten(0, 1), background.shape[1:], mode="bilinear")
    camera = fit_motion(weights.repeat_interleave(flow.shape[1], 0), flows)[:, 0]
    motion = (flows - camera).square().view(len(flow), -1, *background.shape[1:]).mean(1)
    mean_logarithm = (weights[:, 0] * (motion + 1e-5).log()).sum((1, 2)) / weights.sum((1, 2, 3))
    return motion, mean_logarithm.exp()[:, None, None] + MIN_NOISE


def _exceeds(values: Tensor, threshold: Tensor) -> Tensor:
    """Returns a soft step from 0 to 1, which is a half at the threshold."""
    return 1 - 1 / (1 + (values / threshold).square())


def _is_subpixel(squared_px: Tensor) -> Tensor:
    """Returns 1 for a squared flow far below NOISE_PX, and nearly 0 for one far above."""
    return NOISE_PX**2 / (squared_px + NOISE_PX**2)


def masks_for_motion_loss(
    logits: Float[Tensor, "B K h w"], seen_to_move: Float[Tensor, "B h w"]
) -> Float[Tensor, "B K h w"]:
    """Returns the regions' masks, in which the moving regions take the scenery's share of what is seen to move.

    Otherwise the motion loss explains a second object by the scenery's region, and the spare moving region dies or
    becomes a ring around the first object.
    """
    background, scenery, objects = logits.softmax(1).tensor_split([1, 2], 1)
    taken = scenery * seen_to_move[:, None]
    return torch.cat([background, scenery - taken, objects + taken * logits[:, 2:].softmax(1)], 1)


def pseudo_label_loss(logits: Float[Tensor, "B h w"], targets: MotionTargets) -> Float[Tensor, ""]:
    """Returns the batch's mean loss against its targets, in which frames without clear motion weigh most."""
    frame_weights = MIN_WEIGHT + (MAX_WEIGHT - MIN_WEIGHT) * targets.noise_share
    losses = _entropy_and_dice(logits, targets.moving, targets.confidence, DICE_CELLS)
    return torch.mean(frame_weights * losses)


def saliency_loss(
    logits: Float[Tensor, "B K h w"], prior: Float[Tensor, "B h w"], targets: MotionTargets
) -> Float[Tensor, ""]:
    """Returns the loss that keeps all regions but the background near the built-in model's logits `prior`.

    What is salient but stands still belongs to region 1, the scenery. That region may then explain the parallax of near
    scenery too, which would otherwise join the objects. It has a term of its own, because it could else vanish in the
    first steps, and leave its part to a moving region.
    """
    saliency = prior.sigmoid()
    over_background = logits[:, 1:] - logits[:, :1]
    of_all_regions = label_losses(over_background.logsumexp(1), SURE * saliency).mean()
    is_still = (1 - targets.moving) * targets.confidence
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
