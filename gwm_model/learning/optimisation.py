"""The optimiser, the learning-rate schedules and the update step with which every network is trained.

A training brings its own loss and its own tuned values. This module clips the gradients, and skips a batch whose loss
or gradient is not finite.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch
from jaxtyping import Float
from torch import Tensor, nn
from torch.optim import Optimizer

Scalar = Float[Tensor, ""]
RATE_FACTOR = "rate_factor"
"""The key under which a group of parameters may have a factor of the learning rate."""


def make_adamw(
    parameters: Iterable[Tensor] | Iterable[dict[str, Any]],
    learning_rate: float,
    *,
    weight_decay: float = 0.01,
    betas: tuple[float, float] = (0.9, 0.999),
    fused: bool = False,
) -> torch.optim.AdamW:
    """Returns AdamW for parameters, or for groups of them. Checkpoints identify the parameters by their order.

    The fused kernel is faster, and rounds differently.
    """
    # With None, torch still updates all tensors of a GPU together. False would turn that off too.
    optimizer = torch.optim.AdamW(
        parameters, learning_rate, betas=betas, weight_decay=weight_decay, fused=fused or None
    )
    if fused:
        optimizer.register_load_state_dict_post_hook(_restore_memory_order)
    return optimizer


def _restore_memory_order(optimizer: Optimizer) -> None:
    """Gives loaded moments the strides of their weights. The fused kernel assumes this, and checkpoints lose them."""
    for weight, state in optimizer.state.items():
        for name in ("exp_avg", "exp_avg_sq"):
            state[name] = torch.empty_like(weight).copy_(state[name])


def linear_schedule(
    peak_rate: float, step: int, num_steps: int, *, warmup_steps: float, decay_steps: float
) -> float:
    """Returns the learning rate at a step from 0. It rises linearly, stays at its peak, and falls linearly to zero."""
    rising = (step + 1) / warmup_steps
    falling = (num_steps - step) / decay_steps
    return peak_rate * min(1.0, rising, falling)


def polynomial_schedule(
    peak_rate: float, step: int, num_steps: int, *, warmup_steps: float, start_share: float, power: float
) -> float:
    """Returns the learning rate at a step from 0: a linear warm-up, times a power of the share of steps left."""
    warmed_up = min(1.0, step / warmup_steps)
    rising = start_share * (1.0 - warmed_up) + warmed_up
    falling: float = max(0.0, 1.0 - step / num_steps) ** power
    return peak_rate * rising * falling


def one_cycle_schedule(
    optimizer: Optimizer, peak_rate: float, num_steps: int, *, warmup_share: float
) -> torch.optim.lr_scheduler.LRScheduler:
    """Returns a one-cycle schedule, which sets the learning rate and the momentum. Advance it after each step."""
    return torch.optim.lr_scheduler.OneCycleLR(optimizer, peak_rate, num_steps, pct_start=warmup_share)


def set_learning_rate(optimizer: Optimizer, learning_rate: float) -> None:
    """Sets the learning rate of each group of parameters, times the group's RATE_FACTOR."""
    for group in optimizer.param_groups:
        group["lr"] = learning_rate * group.get(RATE_FACTOR, 1.0)


def set_gradients(network: nn.Module, loss: Scalar) -> None:
    """Replaces a network's gradients by those of a loss. If the loss is not finite, neither are they."""
    network.zero_grad(set_to_none=True)
    torch.autograd.backward(loss, _one_or_nan(loss))


def gradients_of(loss: Scalar, weights: Sequence[Tensor]) -> Sequence[Tensor]:
    """Returns the gradients of a loss without storing them. If the loss is not finite, neither are they."""
    return torch.autograd.grad(loss, weights, _one_or_nan(loss))


def _one_or_nan(loss: Scalar) -> Scalar:
    """Returns the value that backpropagation starts from. Other ranks see a bad loss only through its gradients."""
    return torch.where(loss.isfinite(), 1.0, torch.nan)


def update_weights(
    network: nn.Module,
    optimizer: Optimizer,
    forward_backward: Callable[[], Mapping[str, Scalar]],
    max_gradient_norm: float | None,
) -> dict[str, Scalar]:
    """Trains a network on one batch; returns the batch's metrics with `gradient_norm`, the norm before clipping.

    If that norm is not finite, the batch is skipped: the weights, the optimiser's moments and the statistics of batch
    normalisation stay as they were. Several ranks must average their gradients, so that all decide alike. With a
    fused optimiser, nothing here waits for a GPU.

    Args:
        network: the network.
        optimizer: its optimiser, with this step's learning rate.
        forward_backward: runs the network on the batch, sets its gradients, and returns metrics such as the loss.
        max_gradient_norm: longer gradients are scaled down to this norm; None leaves them as they are.
    """
    statistics = _running_statistics(network)
    earlier_statistics = [statistic.clone() for statistic in statistics]
    metrics = forward_backward()
    gradient_norm = _clip_gradients(optimizer, max_gradient_norm)
    is_finite = gradient_norm.isfinite()
    _step_if(is_finite, optimizer)
    for statistic, earlier in zip(statistics, earlier_statistics, strict=True):
        torch.where(is_finite, statistic, earlier, out=statistic)
    return {**metrics, "gradient_norm": gradient_norm}


def as_floats(*steps: Mapping[str, Scalar | float]) -> list[dict[str, float]]:
    """Returns the values of some steps' metrics, for which it waits only once for a GPU."""
    tensors = [value for metrics in steps for value in metrics.values() if isinstance(value, Tensor)]
    numbers = iter(torch.stack(tensors).tolist() if tensors else ())
    return [
        {name: next(numbers) if isinstance(value, Tensor) else value for name, value in metrics.items()}
        for metrics in steps
    ]


def _running_statistics(network: nn.Module) -> list[Tensor]:
    """Returns the buffers that a forward pass changes, which are those of normalisation layers in training mode."""
    layers = [layer for layer in network.modules() if getattr(layer, "track_running_stats", False)]
    return [buffer for layer in layers if layer.training for buffer in layer.buffers()]


def _clip_gradients(optimizer: Optimizer, max_norm: float | None) -> Scalar:
    """Scales the gradients down to a norm, if one is given; returns the norm that they had."""
    weights = [weight for group in optimizer.param_groups for weight in group["params"]]
    if max_norm is None:
        return nn.utils.get_total_norm([weight.grad for weight in weights if weight.grad is not None])
    return nn.utils.clip_grad_norm_(weights, max_norm)


def _step_if(is_finite: Tensor, optimizer: Any) -> None:
    """Takes the optimiser's step if the gradients are finite."""
    if optimizer.defaults.get("fused"):
        # The fused kernel reads this flag on the device. torch's GradScaler skips steps in the same way.
        optimizer.found_inf = (~is_finite).float()
        optimizer.step()
        del optimizer.found_inf
    elif is_finite:
        optimizer.step()
