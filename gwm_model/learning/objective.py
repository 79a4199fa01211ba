"""The objective: how well K regions, each with one simple motion, explain the optical flow.

`expected` is the paper's Eq. 3 and 4: the mean over pixels of sum_k m_k |F - f_k|^2, each f_k fitted with
weights m_k. The fit minimises the same sum, so by the envelope theorem the gradient with respect to m_k is
|F - f_k|^2 itself.

`composite` is what the published code trains: the mean of |F - sum_k m_k f_k|^2, each f_k fitted with weights
m_k^2 (its design matrix and its target are both multiplied by m_k). Here the gradient passes through the fit.

`expected` pushes towards clear decisions; `composite` lets a mixture of two motions explain the flow between them.

rho is the function of a squared residual that `residual` names: the identity, or a robust root or logarithm. The
default head takes `log`.

Both objectives agree for one-hot masks. Neither needs a buffer larger than [B, K, 2, H, W].
"""

from collections.abc import Callable
from functools import partial
from typing import Any, get_args

import torch
from jaxtyping import Float
from torch import Tensor
from torch.autograd.function import once_differentiable
from torch.nn import functional

from gwm_model.config import Motion, Objective, ObjectiveConfig, Residual, unless_auto
from gwm_model.flow.motion import (
    Basis,
    as_float,
    fit_parameters,
    motion_basis,
    normalize_flow,
    reconstruct_flow,
)

SOFTENING = 0.1
"""The softening constant of the `root` residual, in units of the given flow; smaller residuals act as squared."""
LOG_SCALE = 0.5
"""The scale of the `log` residual, in units of the given flow; smaller residuals act as squared."""


def motion_loss(
    masks: Float[Tensor, "B K H W"],
    flow: Float[Tensor, "B 2 H W"],
    *,
    motion: Motion = "quadratic",
    objective: Objective = "expected",
    residual: Residual = "squared",
) -> Float[Tensor, ""]:
    """Returns the motion loss: the mean flow residual over B, H, W and both components, differentiable in `masks`.

    Args:
        masks: region probabilities, 0 to 1, summing to one over K.
        flow: observed flow, px; no gradient is computed for it.
        motion: the model fitted to each region.
        objective: `expected` (Eq. 3 and 4) or `composite` (the published code).
        residual: `squared`, or one of two that outliers do not rule: `root`, sqrt(|F - f|^2 + 0.1^2), and for
            `expected` alone `log`, 0.5^2 log(1 + |F - f|^2 / 0.5^2). The fit stays least squares; for `expected` its
            parameters then count as constants.

    Raises:
        ValueError: unknown names, or shapes that do not match.
    """
    if masks.ndim != 4 or flow.shape != (len(masks), 2, *masks.shape[2:]):
        raise ValueError(
            f"masks [B,K,H,W] and flow [B,2,H,W] do not match: {list(masks.shape)} and {list(flow.shape)}."
        )
    is_known = objective in get_args(Objective) and residual in get_args(Residual)
    if not is_known or (objective == "composite" and residual == "log"):
        raise ValueError(f"No such objective: {objective!r} with residual {residual!r}.")
    with torch.autocast(masks.device.type, enabled=False):
        masks = as_float(masks)
        flow = as_float(flow.detach()).to(masks.dtype)
        basis = motion_basis(motion, *flow.shape[2:], flow.device, flow.dtype)
        if objective == "expected":
            return expected_loss(masks.flatten(2), flow.flatten(2), basis, residual)
        composite_loss: Callable[..., Tensor] = CompositeResidual.apply
        return composite_loss(masks.flatten(2), flow.flatten(2), basis, residual == "root")


def expected_loss(
    masks: Float[Tensor, "B K P"], flow: Float[Tensor, "B 2 P"], basis: Basis, residual: Residual
) -> Float[Tensor, ""]:
    """Returns the mean over pixels of sum_k m_k rho(|F - f_k|^2), f_k fitted with weights m_k (Eq. 3)."""
    residuals = _robust_residuals(masks, flow, basis, residual)
    residuals.mul_(1.0 / flow.numel())
    return torch.dot(masks.flatten(), residuals.flatten())


def _robust_residuals(
    masks: Float[Tensor, "B K P"], flow: Float[Tensor, "B 2 P"], basis: Basis, residual: Residual
) -> Float[Tensor, "B K P"]:
    """Fits each region's motion f_k, and returns rho(|F - f_k|^2) at each pixel, without a gradient.

    Where it is uncertain to which of two motions a pixel belongs, `log` makes either of them cheaper than their mean.
    So spare regions gain little by a ring along the object's outline.
    """
    energy = squared_residuals(masks, flow, basis)
    if residual == "log":
        return energy.div_(LOG_SCALE**2).log1p_().mul_(LOG_SCALE**2)
    if residual == "root":
        return energy.add_(SOFTENING**2).sqrt_()
    return energy


@torch.no_grad()
def squared_residuals(
    masks: Float[Tensor, "B K P"], flow: Float[Tensor, "B 2 P"], basis: Basis
) -> Float[Tensor, "B K P"]:
    """Returns |F - f_k|^2 at each pixel (Eq. 2), for the motion f_k that fits region k best.

    As a difference of the fit's sums, it would cancel in float32.
    """
    parameters, _ = fit_parameters(masks, flow, basis)
    energy = torch.empty_like(masks)
    for k in range(masks.shape[1]):  # region by region, so that the buffers stay in the processor's cache
        difference = reconstruct_flow(parameters[:, k : k + 1], basis)[:, 0].sub_(flow)
        torch.mul(difference[:, 0], difference[:, 0], out=energy[:, k])
        energy[:, k].addcmul_(difference[:, 1], difference[:, 1])
    return energy


class CompositeResidual(torch.autograd.Function):
    """The mean over pixels of rho(|F - sum_k m_k f_k|^2), f_k fitted with weights m_k^2.

    Autograd would need more memory for the same gradient.
    """

    @staticmethod
    def forward(ctx: Any, masks: Tensor, flow: Tensor, basis: Basis, root: bool) -> Tensor:
        """Returns the composite loss, and saves `slope`: each pixel's derivative by the composite flow."""
        parameters, gram = fit_parameters(masks.square(), flow, basis)
        region_flow = reconstruct_flow(parameters, basis)
        difference = flow.neg()
        for k in range(masks.shape[1]):
            difference.addcmul_(masks[:, k, None], region_flow[:, k])
        energy = difference.square().sum(1)
        if root:
            energy = energy.add_(SOFTENING**2).sqrt_()
            slope = difference.div_(energy[:, None])
        else:
            slope = difference.mul_(2.0)
        ctx.basis = basis
        ctx.scale = 1.0 / flow.numel()
        ctx.save_for_backward(masks, flow, region_flow, slope, gram)
        loss: Tensor = energy.sum() * ctx.scale
        return loss

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None, None, None]:
        """Returns the masks' gradient, which has two parts: they mix the motions, and they weight the fits."""
        masks, flow, region_flow, slope, gram = ctx.saved_tensors
        basis: Basis = ctx.basis
        # Through the fit: G theta = b, so dL/dtheta reaches the moments as the adjoint G^-1 dL/dtheta.
        theta_gradient = (masks[:, :, None] * slope[:, None]).flatten(0, 2) @ basis.phi.T
        theta_gradient = theta_gradient.double().view(*region_flow.shape[:3], -1).mT
        adjoint = torch.linalg.solve_ex(gram, theta_gradient).result
        mask_gradient = torch.empty_like(masks)
        for k in range(masks.shape[1]):
            unexplained = flow - region_flow[:, k]
            unexplained.mul_(reconstruct_flow(adjoint[:, k : k + 1], basis)[:, 0])
            through_fit = unexplained.sum(1).mul_(masks[:, k]).mul_(2.0)
            through_mixing = (region_flow[:, k] * slope).sum(1)
            mask_gradient[:, k] = through_fit.add_(through_mixing)
        return mask_gradient.mul_(gradient * ctx.scale), None, None, None


def training_loss(
    masks: Float[Tensor, "B K h w"], flow: Float[Tensor, "B 2 H W"], config: ObjectiveConfig
) -> Float[Tensor, ""]:
    """Returns the weighted `motion_loss`, after upsampling masks to the flow, and clipping and normalising the flow."""
    if masks.shape[2:] != flow.shape[2:]:
        masks = functional.interpolate(masks, size=flow.shape[2:], mode="bilinear", align_corners=False)
    flow = flow.clamp(-config.flow_clip_px, config.flow_clip_px)
    if config.flow_normalization == "relative":
        flow = normalize_flow(flow)
    scale = unless_auto(config.frame_loss_scale, None)
    if scale is not None:
        losses = frame_losses(masks, flow, config)
        loss = (losses / (losses + scale)).mean()
    else:
        loss = motion_loss(
            masks, flow, motion=config.motion, objective=config.kind, residual=_residual_of(config)
        )
    return config.motion_weight * loss


def _residual_of(config: ObjectiveConfig) -> Residual:
    return "squared" if config.residual == "auto" else config.residual


def frame_losses(
    masks: Float[Tensor, "B K H W"], flow: Float[Tensor, "B 2 H W"], config: ObjectiveConfig
) -> Float[Tensor, " B"]:
    """Returns the `motion_loss` of each frame."""
    if config.kind == "composite":
        loss_of = partial(
            motion_loss, motion=config.motion, objective=config.kind, residual=_residual_of(config)
        )
        frames = zip(torch.split(masks, 1), torch.split(flow, 1), strict=True)
        return torch.stack([loss_of(frame_masks, frame_flow) for frame_masks, frame_flow in frames])
    with torch.autocast(masks.device.type, enabled=False):
        masks = as_float(masks).flatten(2)
        basis = motion_basis(config.motion, *flow.shape[2:], flow.device, masks.dtype)
        residuals = _robust_residuals(masks, flow.to(masks.dtype).flatten(2), basis, _residual_of(config))
        return (masks * residuals).sum((1, 2)) / flow[0].numel()
