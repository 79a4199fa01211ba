"""The compact detector's training step, and the tuned values of its optimiser."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from gwm.extras.distill.detector.loss import Batch, losses
from gwm.extras.distill.detector.network import CompactNetwork
from gwm_model.learning.optimisation import (
    RATE_FACTOR,
    as_floats,
    linear_schedule,
    make_adamw,
    set_gradients,
    set_learning_rate,
    update_weights,
)
from gwm_model.networks.precision import autocast


@dataclass(frozen=True, slots=True, kw_only=True)
class CompactTrainingSettings:
    """The tuned values of AdamW. The learning rates rise linearly, stay level, and fall linearly to zero."""

    learning_rate: float = 6e-3
    backbone_rate_factor: float = 0.25
    """The pretrained backbone gets this share of the learning rate."""
    weight_decay: float = 0.02
    warmup_share: float = 0.05
    decay_share: float = 0.7
    max_gradient_norm: float = 2.0


TRAINING = CompactTrainingSettings()


def make_optimizer(network: CompactNetwork) -> torch.optim.Optimizer:
    """Returns the optimiser, with one group for the backbone and one for the rest."""
    backbone = [weight for weight in network.backbone.parameters() if weight.requires_grad]
    head = [weight for name, weight in network.named_parameters() if not name.startswith("backbone.")]
    groups: list[dict[str, Any]] = [
        {"params": backbone, RATE_FACTOR: TRAINING.backbone_rate_factor},
        {"params": head},
    ]
    return make_adamw(groups, TRAINING.learning_rate, weight_decay=TRAINING.weight_decay, fused=True)


def train_step(
    network: nn.Module,
    optimizer: torch.optim.Optimizer,
    batch: Batch,
    step: int,
    num_steps: int,
    average_gradients: Callable[[nn.Module], None] = lambda _: None,
) -> dict[str, float]:
    """Trains a network on one batch, with the mean of all ranks' gradients; returns the batch's metrics."""
    device = next(network.parameters()).device
    batch = batch.to(device)

    def forward_backward() -> dict[str, Tensor]:
        with autocast(device, "auto"):
            cells = network(batch.images.permute(0, 3, 1, 2))
        terms = losses(cells, batch)
        set_gradients(network, terms["loss"])
        average_gradients(network)
        return terms

    learning_rate = linear_schedule(
        optimizer.defaults["lr"],
        step,
        num_steps,
        warmup_steps=TRAINING.warmup_share * num_steps,
        decay_steps=TRAINING.decay_share * num_steps,
    )
    set_learning_rate(optimizer, learning_rate)
    metrics = update_weights(network, optimizer, forward_backward, TRAINING.max_gradient_norm)
    return {**as_floats(metrics)[0], "learning_rate": learning_rate}
