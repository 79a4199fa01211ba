"""The segmenter's batches, their loss (Eq. 5) and its optimiser. `step_runner.py` takes the steps.

`SegmenterLoss` takes the frozen backbone's features from the caller, who keeps them, so that no frame passes
the backbone twice.
"""

from dataclasses import dataclass, replace
from typing import Any

import torch
from jaxtyping import Float, Shaped
from torch import Tensor, nn

from gwm_model.config import ObjectiveConfig, OptimizerConfig
from gwm_model.learning.objective import training_loss
from gwm_model.learning.optimisation import (
    RATE_FACTOR,
    as_floats,
    linear_schedule,
    make_adamw,
    polynomial_schedule,
)
from gwm_model.learning.pseudo_labels import (
    label_losses,
    masks_for_motion_loss,
    motion_targets,
    patch_label_losses,
    pseudo_label_loss,
    saliency_loss,
)
from gwm_model.learning.self_training import self_training_loss
from gwm_model.learning.step_runner import run_step
from gwm_model.networks.appearance import appearance_cut
from gwm_model.networks.heads import as_regions, joined
from gwm_model.networks.object_probe import ObjectProbes
from gwm_model.networks.residual_head import enlarged
from gwm_model.networks.residual_maskformer import ResidualMaskFormer, moving_logits
from gwm_model.networks.segmenter import Segmenter

SELF_TRAINING_FROM = 0.5
"""The fraction of training after which the masks are good enough for self-training to start."""
RIDGE = 0.05
"""The weight of a probe's squared distance from the built-in model."""
PROBE_SCALE = 0.002
"""Scales the probes' loss so that it affects neither the logged loss nor gradient clipping; Adam ignores the scale."""
PROBE_OPTIMIZER = OptimizerConfig(learning_rate=1e-3, weight_decay=0.01)
"""The probes' own peak learning rate and weight decay. Those of a small head are far too high for them."""
SALIENCY_WEIGHT = 0.4
"""The weight of `saliency_loss`, relative to that of the pseudo-labels."""
POLY_POWER = 0.9
"""The exponent of the `poly` schedule, as in the paper's code."""
POLY_START = 1e-6
"""The warm-up of `poly` begins with this fraction of the rate."""


@dataclass(frozen=True, slots=True)
class TrainBatch:
    """Frames of one shape with their features, flow and pseudo-labels, for one training step."""

    images: Shaped[Tensor, "B 3 h w"]
    """RGB at the segmenter's input size: in [0, 1], or as bytes until the batch is on its device."""
    features: list[Tensor]
    """Feature maps of the frozen backbone; empty if it is trained or there is none."""
    flow: Float[Tensor, "B G 2 H W"]
    """Flow to G other frames: on the mask grid in pixels of the stored size, or at the objective's size in its
    pixels."""
    progress: float = 0.0
    """The fraction of the training's steps that is done."""
    pseudo_labels: Shaped[Tensor, "B i j"] | None = None
    """The labeller's probability of motion in per cent, on the mask grid (see `pseudo_labels.py`)."""
    probe_weights: Float[Tensor, "B P"] | None = None
    """How much each frame counts for each of the head's `validation_probes`."""

    @property
    def phase(self) -> bool:
        """Whether self-training has begun."""
        return self.progress >= SELF_TRAINING_FROM

    def tensors(self) -> list[Tensor]:
        """Returns all tensors of the batch."""
        fields = self.images, self.flow, *self.features, self.pseudo_labels, self.probe_weights
        return [tensor for tensor in fields if tensor is not None]

    def to(self, device: torch.device | str) -> "TrainBatch":
        """Moves the batch to a device; uint8 and float16 data is converted to float32 only after the transfer."""
        images = self.images.to(device)
        return TrainBatch(
            images=images.float().div_(255.0) if images.dtype == torch.uint8 else images.float(),
            features=[feature.to(device).float() for feature in self.features],
            flow=self.flow.to(device).float(),
            progress=self.progress,
            pseudo_labels=None if self.pseudo_labels is None else self.pseudo_labels.to(device).float(),
            probe_weights=None if self.probe_weights is None else self.probe_weights.to(device),
        )


class SegmenterLoss(nn.Module):
    """The segmenter with its objective."""

    def __init__(self, segmenter: Segmenter, objective: ObjectiveConfig):
        super().__init__()
        self.segmenter = segmenter
        self.objective = objective.resolved(is_residual=segmenter.residual_head is not None)

    def forward(self, batch: TrainBatch) -> Float[Tensor, ""]:
        """Returns the batch's training loss."""
        features = batch.features or self.segmenter.features(batch.images)
        head = self.segmenter.head
        if isinstance(head, ResidualMaskFormer):
            return self._default_head_loss(head, joined(features), batch)
        return self._regions_loss(features, batch)

    def _regions_loss(self, features: list[Tensor], batch: TrainBatch) -> Float[Tensor, ""]:
        """Returns the loss of MaskFormer or the U-Net: the paper's motion loss, plus appearance and self-training."""
        objective = self.objective
        logits = self.segmenter.logits(features, batch.images)
        masks = logits.softmax(1)
        loss = _motion_loss(masks, batch, objective)
        if features and objective.appearance_weight:
            loss = loss + objective.appearance_weight * appearance_cut(masks, features[-1])
        if objective.self_training_weight and batch.progress >= SELF_TRAINING_FROM:
            self_training = self_training_loss(logits, batch.flow, batch.images)
            loss = loss + objective.self_training_weight * self_training
        return loss

    def _default_head_loss(
        self, head: ResidualMaskFormer, maps: Float[Tensor, "B C i j"], batch: TrainBatch
    ) -> Float[Tensor, ""]:
        """Returns the regions' motion loss, their losses against any pseudo-labels, and the loss of any probes."""
        prior = head.prior.linear(maps).float()  # the built-in model's logits
        base = enlarged(prior if head.probe is None else prior + head.probe(maps))
        logits = head.regions(maps, batch.images, base.detach()).float()  # the regions do not train the probe
        labels = batch.pseudo_labels
        if labels is not None and self.objective.pseudo_label_weight:
            loss = self._loss_with_labels(logits, enlarged(prior)[:, 0], labels, batch)
        else:
            loss = _motion_loss(logits.softmax(1), batch, self.objective)
        if head.probe is not None:
            loss = loss + PROBE_SCALE * self._probe_loss(head.probe, base, batch)
        if head.validation_probes is not None and labels is not None and batch.probe_weights is not None:
            probes = head.validation_probes
            losses = patch_label_losses(prior + probes(maps), labels) * batch.probe_weights
            loss = loss + PROBE_SCALE * (losses.mean(0) + RIDGE * probes.penalty()).sum()
        return loss

    def _loss_with_labels(
        self,
        logits: Float[Tensor, "B K h w"],
        prior: Float[Tensor, "B h w"],
        labels: Float[Tensor, "B h w"],
        batch: TrainBatch,
    ) -> Float[Tensor, ""]:
        """Returns the motion loss, plus the losses that tie the regions to what moves and to the scenery."""
        targets = motion_targets(labels, prior, batch.flow)
        label_loss = pseudo_label_loss(moving_logits(logits), targets)
        has_scenery = logits.shape[1] > 2
        if has_scenery:
            masks = masks_for_motion_loss(logits, targets.seen_to_move)
            label_loss = label_loss + SALIENCY_WEIGHT * saliency_loss(logits, prior, targets)
        else:
            masks = logits.softmax(1)
        return _motion_loss(masks, batch, self.objective) + self.objective.pseudo_label_weight * label_loss

    def _probe_loss(
        self, probe: ObjectProbes, logits: Float[Tensor, "B 1 h w"], batch: TrainBatch
    ) -> Float[Tensor, ""]:
        """Returns the loss that trains the linear probe to segment on its own, with two regions and plain residuals."""
        residual = "squared" if self.objective.residual == "log" else self.objective.residual
        objective = replace(self.objective, residual=residual, frame_loss_scale=None)
        loss = _motion_loss(as_regions(logits).softmax(1), batch, objective) + RIDGE * probe.penalty().sum()
        if batch.pseudo_labels is not None:
            loss = loss + label_losses(logits[:, 0], batch.pseudo_labels).mean()
        return loss


def _motion_loss(
    masks: Float[Tensor, "B K h w"], batch: TrainBatch, objective: ObjectiveConfig
) -> Float[Tensor, ""]:
    """Returns the mean motion loss over the flows to all neighbouring frames: an object may move in only one."""
    losses = [training_loss(masks, flow, objective) for flow in batch.flow.unbind(1)]
    return torch.stack(losses).mean()


def make_optimizer(module: nn.Module, config: OptimizerConfig) -> torch.optim.AdamW:
    """Returns AdamW over the trainable parameters; norms, biases and queries get no weight decay."""
    probes = [each for each in module.modules() if isinstance(each, ObjectProbes)]
    of_probes = [parameter for probe in probes for parameter in probe.parameters()]
    decayed: list[nn.Parameter] = []
    undecayed: list[nn.Parameter] = []
    for name, parameter in module.named_parameters():
        if not parameter.requires_grad or any(parameter is other for other in of_probes):
            continue
        if parameter.ndim > 1 and not name.endswith("queries"):
            decayed.append(parameter)
        else:
            undecayed.append(parameter)
    learning_rate, weight_decay = config.rate_and_decay()
    groups = [
        {"params": decayed, "weight_decay": weight_decay},
        {"params": undecayed, "weight_decay": 0.0},
    ]
    if of_probes:
        probe_rate, probe_decay = PROBE_OPTIMIZER.rate_and_decay()
        rate_factor = min(1.0, probe_rate / learning_rate)
        groups.append({"params": of_probes, "weight_decay": probe_decay, RATE_FACTOR: rate_factor})
    is_on_gpu = next(module.parameters()).is_cuda
    return make_adamw(groups, learning_rate, fused=is_on_gpu)


def learning_rate_at(step: int, num_steps: int, config: OptimizerConfig) -> float:
    """Returns the learning rate at a step from 0: linear warm-up, constant, then linear decay over `decay_fraction`.

    `poly` is detectron2's WarmupPolyLR as the paper's code sets it: warm-up from 1e-6 of the rate, times a falling
    power of the steps left to `poly_steps`.
    """
    learning_rate, _ = config.rate_and_decay()
    warmup_steps = max(1, config.warmup_steps)
    if config.schedule == "poly":
        return polynomial_schedule(
            learning_rate,
            step,
            config.poly_steps,
            warmup_steps=warmup_steps,
            start_share=POLY_START,
            power=POLY_POWER,
        )
    decay_steps = max(1.0, config.decay_fraction * num_steps)
    return linear_schedule(learning_rate, step, num_steps, warmup_steps=warmup_steps, decay_steps=decay_steps)


def train_step(
    module: nn.Module, optimizer: torch.optim.Optimizer, batch: TrainBatch, **options: Any
) -> dict[str, float]:
    """Takes one step with the options of `run_step`, and waits for the values of its `loss` and `gradient_norm`."""
    return as_floats(run_step(module, optimizer, batch, **options))[0]
