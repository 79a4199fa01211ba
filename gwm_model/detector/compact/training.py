"""One training step of the compact detector, with its optimiser and schedule."""

import math
from dataclasses import dataclass

import torch
from torch import nn

from gwm_model.detector.compact.loss import Batch, losses
from gwm_model.detector.compact.network import CompactNetwork
from gwm_model.networks.precision import autocast


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingSettings:
    """The tuned values of AdamW. The learning rates rise linearly, stay, and fall linearly to zero."""

    backbone_learning_rate: float = 5e-4
    head_learning_rate: float = 2e-3
    weight_decay: float = 0.02
    warmup_share: float = 0.05
    decay_share: float = 0.7
    max_gradient_norm: float = 2.0


TRAINING = TrainingSettings()


def make_optimizer(network: CompactNetwork) -> torch.optim.Optimizer:
    """Returns the optimiser, with one group for the backbone and one for the rest."""
    backbone = [weight for weight in network.backbone.parameters() if weight.requires_grad]
    head = [weight for name, weight in network.named_parameters() if not name.startswith("backbone.")]
    groups = [
        {"params": backbone, "peak_lr": TRAINING.backbone_learning_rate},
        {"params": head, "peak_lr": TRAINING.head_learning_rate},
    ]
    optimizer = torch.optim.AdamW(groups, weight_decay=TRAINING.weight_decay, fused=True)
    optimizer.register_load_state_dict_post_hook(_restore_memory_order)
    return optimizer


def _restore_memory_order(optimizer: torch.optim.Optimizer) -> None:
    """Gives loaded moments the strides of their weights. The fused kernel assumes this, and checkpoints lose them."""
    for weight, state in optimizer.state.items():
        for name in ("exp_avg", "exp_avg_sq"):
            state[name] = torch.empty_like(weight).copy_(state[name])


def train_step(
    network: nn.Module, optimizer: torch.optim.Optimizer, batch: Batch, step: int, num_steps: int
) -> dict[str, float]:
    """Trains a network, which DDP may have wrapped, on one batch. A gradient that is not finite changes no weight."""
    rising = (step + 1) / (TRAINING.warmup_share * num_steps)
    falling = (num_steps - step) / (TRAINING.decay_share * num_steps)
    for group in optimizer.param_groups:
        group["lr"] = group["peak_lr"] * min(1.0, rising, falling)
    device = next(network.parameters()).device
    batch = batch.to(device)
    with autocast(device, "auto"):
        cells = network(batch.images.permute(0, 3, 1, 2))
    terms = losses(cells, batch)
    optimizer.zero_grad()
    torch.autograd.backward(terms["loss"])
    terms["gradient_norm"] = nn.utils.clip_grad_norm_(network.parameters(), TRAINING.max_gradient_norm)
    values = dict(zip(terms, torch.stack([*terms.values()]).tolist(), strict=True))
    if math.isfinite(values["gradient_norm"]):
        optimizer.step()
    return {**values, "learning_rate": optimizer.param_groups[-1]["lr"]}
