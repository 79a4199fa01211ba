"""The objective: how well K regions, each with one simple motion, explain the optical flow.

`expected` is the paper's Eq. 3 and 4: the mean over pixels of sum_k m_k |F - f_k|^2, each f_k fitted with
weights m_k. The fit minimises the same sum, so by the envelope theorem the gradient with respect to m_k is |F
- f_k|^2 itself.

`composite` is what the published code trains: the mean of |F - sum_k m_k f_k|^2, each f_k fitted with weights
m_k^2 (its design matrix and its target are both multiplied by m_k). Here the gradient passes through the fit.

Both agree for one-hot masks. Neither needs a buffer larger than [B, K, 2, H, W].
"""

from functools import partial
from typing import Any, get_args

import torch
from jaxtyping import Float
from torch import Tensor
from torch.autograd.function import once_differentiable
from torch.nn import functional

from gwm_model.config import Motion, Objective, ObjectiveConfig, Residual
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
    if not is_known or (objective, residual) == ("composite", "log"):
        raise ValueError(f"No such objective: {objective!r} with residual {residual!r}.")
    with torch.autocast(masks.device.type, enabled=False):
        masks = as_float(masks)
        flow = as_float(flow.detach()).to(masks.dtype)
        basis = motion_basis(motion, *flow.shape[2:], flow.device, flow.dtype)
        if residual == "log":
            return _expected(masks.flatten(2), flow.flatten(2), basis, residual)
        mean_residual = expected_residual if objective == "expected" else CompositeResidual.apply
        loss: Tensor = mean_residual(masks.flatten(2), flow.flatten(2), basis, residual == "root")
        return loss


def expected_residual(
    masks: Float[Tensor, "B K P"], flow: Float[Tensor, "B 2 P"], basis: Basis, root: bool
) -> Float[Tensor, ""]:
    """Returns the mean over pixels of sum_k m_k rho(|F - f_k|^2), f_k fitted with weights m_k."""
    return _expected(masks, flow, basis, "root" if root else "squared")


def _expected(
    masks: Float[Tensor, "B K P"], flow: Float[Tensor, "B 2 P"], basis: Basis, residual: Residual
) -> Float[Tensor, ""]:
    residuals = _residuals(masks, flow, basis, residual)
    return torch.dot(masks.flatten(), residuals.mul_(1.0 / flow.numel()).flatten())


def _residuals(
    masks: Float[Tensor, "B K P"], flow: Float[Tensor, "B 2 P"], basis: Basis, residual: Residual
) -> Float[Tensor, "B K P"]:
    """Returns rho(|F - f_k|^2) at each pixel, without a gradient.

    Where it is uncertain to which of two motions a pixel belongs, `log` makes either of them cheaper than their mean.
    So spare regions gain little by a ring along the object's outline.
    """
    energy = _squared_residuals(masks, flow, basis)
    if residual == "log":
        return energy.div_(LOG_SCALE**2).log1p_().mul_(LOG_SCALE**2)
    if residual == "root":
        return energy.add_(SOFTENING**2).sqrt_()
    return energy


@torch.no_grad()
def _squared_residuals(
    masks: Float[Tensor, "B K P"], flow: Float[Tensor, "B 2 P"], basis: Basis
) -> Float[Tensor, "B K P"]:
    """Returns |F - f_k|^2 at each pixel. As a difference of the fit's sums, it would cancel in float32."""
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
    def forward(ctx: Any, masks: Tensor, flow: Tensor, basis: Basis, root: bool) -> Tensor:  # noqa: D102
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
        ctx.basis, ctx.scale = basis, 1.0 / flow.numel()
        ctx.save_for_backward(masks, flow, region_flow, slope, gram)
        loss: Tensor = energy.sum() * ctx.scale
        return loss

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None, None, None]:  # noqa: D102
        masks, flow, region_flow, slope, gram = ctx.saved_tensors
        basis: Basis = ctx.basis
        # Through the fit: G theta = b, so a cost dL/dtheta weighs on the moments as lambda = G^-1 dL/dtheta.
        cost = (masks[:, :, None] * slope[:, None]).flatten(0, 2) @ basis.phi.T
        adjoint = torch.linalg.solve_ex(gram, cost.double().view(*region_flow.shape[:3], -1).mT).result
        mask_gradient = torch.empty_like(masks)
        for k in range(masks.shape[1]):
            unexplained = (flow - region_flow[:, k]).mul_(
                reconstruct_flow(adjoint[:, k : k + 1], basis)[:, 0]
            )
            through_fit = unexplained.sum(1).mul_(masks[:, k]).mul_(2.0)
            mask_gradient[:, k] = through_fit.add_((region_flow[:, k] * slope).sum(1))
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
    if (scale := config.frame_loss_scale) is not None:
        losses = frame_losses(masks, flow, config)
        loss = (losses / (losses + scale)).mean()
    elif config.max_frame_loss is not None:
        loss = saturated(frame_losses(masks, flow, config), config.max_frame_loss).mean()
    else:
        loss = motion_loss(masks, flow, motion=config.motion, objective=config.kind, residual=config.residual)
    return config.motion_weight * loss


def frame_losses(
    masks: Float[Tensor, "B K H W"], flow: Float[Tensor, "B 2 H W"], config: ObjectiveConfig
) -> Float[Tensor, " B"]:
    """Returns the `motion_loss` of each frame."""
    if config.kind == "composite":
        loss_of = partial(motion_loss, motion=config.motion, objective=config.kind, residual=config.residual)
        return torch.stack([*map(loss_of, torch.split(masks, 1), torch.split(flow, 1))])
    with torch.autocast(masks.device.type, enabled=False):
        masks = as_float(masks).flatten(2)
        basis = motion_basis(config.motion, *flow.shape[2:], flow.device, masks.dtype)
        residuals = _residuals(masks, flow.to(masks.dtype).flatten(2), basis, config.residual)
        return (masks * residuals).sum((1, 2)) / flow[0].numel()


def saturated(losses: Float[Tensor, " B"], limit: float) -> Float[Tensor, " B"]:
    """Returns losses that level off smoothly at `limit`, as in Welsch's robust loss."""
    # The gradient of expm1 would round to zero in float32 from about 17 times the limit.
    return limit * (1 - torch.exp(-losses / limit))
