"""Trains the fallback model: the default head, fitted in seconds to the masks of per-camera networks.

It is trained on the frames whose backbone features were already computed for those networks' pseudo-labels.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from gwm.extras.recordings.algorithms.cameras.fitting import fit
from gwm.extras.recordings.algorithms.cameras.teacher import FrameFeatures
from gwm_model.cores import one_thread_each
from gwm_model.learning.pseudo_labels import DICE_CELLS, DICE_WEIGHT
from gwm_model.networks.appearance import unit_patches
from gwm_model.networks.reduced_head import feature_moments
from gwm_model.networks.residual_head import enlarged
from gwm_model.networks.residual_maskformer import ResidualMaskFormer, moving_logits
from gwm_model.scene.background import Map

CameraExamples = Mapping[str, Tensor]
"""The training frames of one camera: `images`, `masks`, and feature `maps` [frames, layers, channels, h, w]."""

STEPS_FOR_ONE_CAMERA = 100
"""The number of steps grows with the square root of the number of cameras."""
LEARNING_RATE = 2e-2
GATE_PATCHES = 128
"""The head's gate is fitted to this many random patches of each frame."""


def stack_examples(examples: Sequence[tuple[FrameFeatures, Map]]) -> dict[str, Tensor]:
    """Stacks one camera's frames, features and masks into the `CameraExamples` that are stored."""
    tensors = {
        "images": torch.cat([features.image for features, _ in examples]),
        "maps": torch.cat([torch.stack(list(features.maps), 1) for features, _ in examples]),
        "masks": torch.from_numpy(np.stack([mask for _, mask in examples])).half(),
    }
    return {name: tensor.cpu().contiguous() for name, tensor in tensors.items()}


def num_steps(num_cameras: int) -> int:
    """Returns the number of training steps that `fit_head` takes."""
    return round(STEPS_FOR_ONE_CAMERA * float(np.sqrt(num_cameras)))


def fit_head(
    head: ResidualMaskFormer, cameras: Sequence[CameraExamples], on_step: Callable[[], None] = lambda: None
) -> None:
    """Fits a fresh head and its gate to the cameras' examples, on the CPU, with two frames in each step."""
    frames = [
        frame
        for examples in cameras
        for frame in zip(examples["images"], examples["maps"], examples["masks"], strict=True)
    ]
    random = np.random.default_rng(0)
    steps = num_steps(len(cameras))

    def batches() -> Iterator[list[int]]:
        num_epochs = 1 + 2 * steps // len(frames)
        order = np.concatenate([random.permutation(len(frames)) for _ in range(num_epochs)])
        for pair in order[: 2 * steps].reshape(steps, 2).tolist():
            on_step()
            yield pair

    def loss(network: Any, index: int) -> Tensor:
        """Returns the cross-entropy plus the weighted Dice loss of one frame."""
        image, maps, mask = (tensor[None].float() for tensor in frames[index])
        features = maps.flatten(1, 2).contiguous(memory_format=torch.channels_last)
        base = enlarged(network.prior.linear(features))
        logits = moving_logits(network.regions(features, image / 255, base))
        target = F.adaptive_avg_pool2d(mask, (logits.shape[1], logits.shape[2]))
        probability = logits.sigmoid()
        overlap = (probability * target).sum()
        dice: Tensor = 1 - (2 * overlap + DICE_CELLS) / ((probability + target).sum() + DICE_CELLS)
        return F.binary_cross_entropy_with_logits(logits, target) + DICE_WEIGHT * dice

    with one_thread_each(torch.device("cpu")) as mapper:
        reduction = head.maskformer.reduction
        moments = reduction.no_moments()
        sampled_patches = []
        for _, maps, _ in frames:
            moments += feature_moments([maps.flatten(0, 1)[None]])
            patches = unit_patches(maps[-1:])[0]
            sampled_patches.append(patches[random.choice(len(patches), GATE_PATCHES)])
        head.gate.learn(torch.stack(sampled_patches))
        reduction.fit(moments)
        fit(head, loss, batches(), steps, LEARNING_RATE, mapper)
