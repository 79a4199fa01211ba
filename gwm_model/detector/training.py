"""The samples and the steps of the instance head's training, which videos and example boxes share."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import torch
from jaxtyping import Float
from torch import Tensor
from torch.nn import functional as F

from gwm_model.cores import in_lists, one_thread_each
from gwm_model.detector.labels.image import LabelledImage
from gwm_model.detector.loss import HeadBatch, InstanceLoss, Targets, cell_targets
from gwm_model.detector.network import CELLS_PER_PATCH, InstanceHead
from gwm_model.detector.tiles import FeatureExtractor
from gwm_model.devices.transfer import upload
from gwm_model.images import Image
from gwm_model.learning.optimisation import Scalar, linear_schedule, make_adamw
from gwm_model.learning.ridge import moments_of, solve_ridge
from gwm_model.learning.step_runner import Backpropagation, backpropagate, run_step
from gwm_model.networks.prototypes import fit_prototypes


@dataclass(frozen=True, slots=True, kw_only=True)
class HeadTrainingSettings:
    """The tuned values of the head's training."""

    learning_rate: float = 3e-3
    warmup_share: float = 0.1
    """The learning rate rises during this first share of the steps."""
    decay_share: float = 0.7
    """It falls to zero during this last share."""
    weight_decay: float = 0.05
    max_gradient_norm: float = 2.0
    channel_dropout: float = 0.2
    """The share of the backbone's channels that are dropped in each sample."""
    lookalike_share: float = 0.35
    """Background is ignored where a linear probe gives it this share of the score that it gives the objects."""
    lookalike_ridge: float = 1.0
    lookalike_stride: int = 3
    """That probe is fitted to every n-th patch."""
    min_valid_share: float = 0.9
    """It is fitted only to patches of which a larger share than this is not ignored."""
    prototype_patches: int = 32
    """The most patches of one sample from which prototypes are fitted."""
    min_prototype_objectness: float = 0.7
    """Objects must cover more than this share of one cell of such a patch."""


TRAINING = HeadTrainingSettings()
FOR_NEW_SCENES = HeadTrainingSettings(learning_rate=6e-3, weight_decay=0.5)
"""For a head that learns from videos. With a weaker decay, it learns their objects by heart, and finds fewer others."""


class HeadSample(NamedTuple):
    """One training image on the device: its backbone features, and its targets."""

    features: Float[Tensor, "i j C"]
    """They are in float16, to halve their memory."""
    targets: Targets

    @staticmethod
    def of(features: Float[Tensor, "C i j"], targets: Targets) -> "HeadSample":
        """Pairs features with their targets, which it moves to the same device."""
        return HeadSample(features.permute(1, 2, 0).half().contiguous(), targets.to(features.device))


def targets_of(frame: LabelledImage, patch_grid: Sequence[int]) -> Targets:
    """Returns the targets of a frame whose features have these numbers of rows and columns."""
    rows, columns = patch_grid
    return cell_targets(frame.objects, (CELLS_PER_PATCH * rows, CELLS_PER_PATCH * columns), frame.boxes)


def make_samples(
    extractor: FeatureExtractor, frame_of: Callable[[int], LabelledImage], indices: Sequence[int]
) -> Iterator[HeadSample]:
    """Yields the samples of frames of one size. Threads draw the frames ahead, while a GPU takes them in batches."""

    def draw(index: int) -> tuple[Image, Targets]:
        frame = frame_of(index)
        return frame.image, targets_of(frame, extractor.backbone.grid_of(frame.objects.shape))

    def extract(batch: Sequence[tuple[Image, Targets]]) -> list[HeadSample]:
        images, targets = zip(*batch, strict=True)
        return [*map(HeadSample.of, extractor(images), targets)]

    with one_thread_each(torch.device("cpu")) as on_cores:
        if extractor.device.type == "cpu":
            yield from on_cores(lambda index: extract([draw(index)])[0], indices)
        else:
            for batch in in_lists(on_cores(draw, indices), extractor.batch_size):
                yield from extract(batch)


def ignore_lookalikes(samples: Sequence[HeadSample], sum_over_ranks: Callable[[Tensor], Tensor]) -> None:
    """Leaves background that resembles the objects out of the loss, since it may be an object at rest."""
    moments = sum_over_ranks(_objectness_moments(samples))
    slope, bias = solve_ridge(moments, TRAINING.lookalike_ridge)
    # The last two rows and columns of the moments belong to the constant 1 and to the objectness.
    object_feature_sum = moments[:-2, -1]
    num_object_patches = moments[-2, -1].clamp_min(1)
    object_score = object_feature_sum @ slope / num_object_patches + bias
    for features, targets in samples:
        patch_scores = features.float() @ slope.float() + bias
        scores = F.interpolate(patch_scores[None, None], scale_factor=CELLS_PER_PATCH, mode="bilinear")[0, 0]
        is_unlike = scores <= TRAINING.lookalike_share * object_score
        is_at_object = F.max_pool2d(targets.objectness[None], 3, stride=1, padding=1)[0] >= 0.5
        targets.valid.mul_(is_unlike | is_at_object)


def _objectness_moments(samples: Sequence[HeadSample]) -> Tensor:
    """Returns the moments for a ridge regression from a patch's features to its objectness."""
    first = samples[0].features
    size = first.shape[2] + 2
    moments = torch.zeros(size, size, dtype=torch.float64, device=first.device)
    stride = TRAINING.lookalike_stride
    for features, targets in samples:
        objectness = F.avg_pool2d(targets.objectness[None], CELLS_PER_PATCH).flatten()[::stride]
        valid = F.avg_pool2d(targets.valid[None], CELLS_PER_PATCH).flatten()[::stride]
        is_known = valid > TRAINING.min_valid_share
        moments += moments_of(features.flatten(0, 1)[::stride][is_known].T, objectness[is_known][None])
    return moments


def object_patches(samples: Sequence[HeadSample], channels: int) -> Float[Tensor, "N C"]:
    """Returns the last `channels` features of some patches of the samples' objects, normalised and on the CPU."""
    chosen = []
    for features, targets in samples:
        objectness = F.max_pool2d(targets.objectness[None], CELLS_PER_PATCH)[0]
        patches = features[..., -channels:][objectness > TRAINING.min_prototype_objectness]
        chosen.append(patches[:: 1 + len(patches) // TRAINING.prototype_patches])
    return F.normalize(torch.cat(chosen).float().cpu())


def learn_prototypes(head: InstanceHead, patches: Float[Tensor, "N C"], num_earlier_rounds: int) -> None:
    """Gives these patches the same share of the head's prototypes as each of the earlier rounds has."""
    if head.prototypes is None or not len(patches):
        return
    # They are fitted on the CPU, because a GPU would sum in any order.
    fitted = fit_prototypes(patches, earlier=torch.zeros(1, 1)).to(head.prototypes.device)
    draws = torch.from_numpy(np.random.default_rng(num_earlier_rounds).random(len(fitted))).to(fitted.device)
    is_empty = ~head.prototypes.any(1)
    is_replaced = is_empty | (draws < 1 / (1 + max(1, num_earlier_rounds)))
    head.prototypes.copy_(torch.where(is_replaced[:, None], fitted, head.prototypes))


def new_head(channels: Sequence[int], seed: int) -> InstanceHead:
    """Returns an untrained head for feature maps with these channels. Its weights follow from the seed."""
    with torch.random.fork_rng([]):
        torch.manual_seed(seed)
        return InstanceHead(sum(channels))


class HeadTrainer:
    """An instance head with its optimiser. A step's batch follows from the seed and the step's number."""

    def __init__(
        self,
        head: InstanceHead,
        device: torch.device,
        num_steps: int,
        batch_size: int,
        seed: int,
        settings: HeadTrainingSettings = TRAINING,
        *,
        backward: Backpropagation = backpropagate,
    ):
        self._settings = settings
        self._backward = backward
        self.head = head.to(device, memory_format=torch.channels_last)  # type: ignore[call-overload]
        self.num_steps = num_steps
        self.optimizer = make_adamw(
            head.parameters(),
            settings.learning_rate,
            weight_decay=settings.weight_decay,
            fused=device.type == "cuda",
        )
        self._module = InstanceLoss(head)
        self._batch_size = batch_size
        self._seed = seed

    def step(self, step: int, samples_by_slot: Mapping[int, Sequence[HeadSample]]) -> dict[str, Scalar]:
        """Updates the head with a sample for each of this rank's slots in the batch; returns loss and gradient norm."""
        return run_step(
            self._module,
            self.optimizer,
            self._batch(step, samples_by_slot),
            learning_rate=self._learning_rate(step),
            max_gradient_norm=self._settings.max_gradient_norm,
            precision="float32",
            backward=self._backward,
        )

    def _batch(self, step: int, samples_by_slot: Mapping[int, Sequence[HeadSample]]) -> HeadBatch:
        """Draws the whole batch on every rank, so that the number of ranks changes nothing, and keeps its own slots."""
        random = np.random.default_rng([self._seed, 1, step])
        draws = random.random(self._batch_size)
        dropout_shape = self._batch_size, 1, 1, self.head.stem.in_channels
        is_kept = random.random(dropout_shape, np.float32) > self._settings.channel_dropout
        batch = [samples[int(draws[slot] * len(samples))] for slot, samples in samples_by_slot.items()]
        features = torch.stack([sample.features for sample in batch]).float()
        dropout = is_kept[[*samples_by_slot]] / np.float32(1 - self._settings.channel_dropout)
        features.mul_(upload([*dropout], features.device))
        fields = zip(*(sample.targets for sample in batch), strict=True)
        return HeadBatch(features.permute(0, 3, 1, 2), Targets(*map(torch.stack, fields)))

    def _learning_rate(self, step: int) -> float:
        return linear_schedule(
            self._settings.learning_rate,
            step,
            self.num_steps,
            warmup_steps=self._settings.warmup_share * self.num_steps,
            decay_steps=self._settings.decay_share * self.num_steps,
        )
