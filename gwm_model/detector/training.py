"""The samples and the steps of the instance head's training, which videos and examples share."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple, cast

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from gwm_model.cores import in_lists, one_thread_each
from gwm_model.detector.labels import LabelledFrame
from gwm_model.detector.loss import InstanceLoss, cell_targets
from gwm_model.detector.network import InstanceHead
from gwm_model.detector.tiles import FeatureExtractor
from gwm_model.images import Image
from gwm_model.learning.ridge import moments_of, solve_ridge
from gwm_model.learning.training import apply_gradients
from gwm_model.networks.backbone import Backbone
from gwm_model.networks.prototypes import fit_prototypes

LEARNING_RATE, WEIGHT_DECAY, MAX_GRADIENT_NORM, DROPOUT = 3e-3, 0.05, 2.0, 0.2
LOOKALIKE, LOOKALIKE_RIDGE = 0.35, 1.0
"""Background is left out of the loss where a linear probe gives it this share of what it gives the objects."""
PATCHES_OF_A_SAMPLE = 32


class Sample(NamedTuple):
    """One training example on the device: an image's backbone features, and its `cell_targets`."""

    maps: Tensor
    """The features [i, j, C] in float16."""
    targets: Tensor

    @staticmethod
    def of(maps: Tensor, targets: np.ndarray) -> "Sample":
        """Pairs features [C, i, j] with their targets."""
        on_device = torch.from_numpy(targets).to(maps.device, non_blocking=True)
        return Sample(maps.permute(1, 2, 0).half().contiguous(), on_device)


def make_samples(
    extractor: FeatureExtractor, frame_of: Callable[[int], LabelledFrame], indices: Sequence[int]
) -> Iterator[Sample]:
    """Yields the samples of composites of one size. Threads make them ahead, while a GPU takes them in batches."""
    backbone = cast("Backbone", extractor.segmenter.backbone)

    def drawn(index: int) -> tuple[Image, np.ndarray]:
        image, objects, boxes, _ = frame_of(index)
        rows, columns = backbone.grid_of(objects.shape)
        return image, cell_targets(objects, (2 * rows, 2 * columns), boxes)

    def seen(batch: Sequence[tuple[Image, np.ndarray]]) -> list[Sample]:
        images, targets = zip(*batch, strict=True)
        return [*map(Sample.of, extractor(images), targets)]

    with one_thread_each(torch.device("cpu")) as on_cores:
        if extractor.device.type == "cpu":
            yield from on_cores(lambda index: seen([drawn(index)])[0], indices)
        else:
            for batch in in_lists(on_cores(drawn, indices), extractor.batch_size):
                yield from seen(batch)


def ignore_lookalikes(samples: Sequence[Sample], summed: Callable[[Tensor], Tensor]) -> None:
    """Leaves background that resembles the objects out of the loss, since it may be an object at rest.

    `summed` adds up a tensor over all ranks.
    """
    channels = samples[0].maps.shape[2]
    moments = torch.zeros(channels + 2, channels + 2, dtype=torch.float64, device=samples[0].maps.device)
    for maps, targets in samples:
        covered, known = F.avg_pool2d(targets[5:], 2).flatten(1)[:, ::3]
        moments += moments_of(maps.flatten(0, 1)[::3][known > 0.9].T, covered[known > 0.9][None])
    slope, bias = solve_ridge(moments := summed(moments), LOOKALIKE_RIDGE)
    of_objects = moments[:-2, -1] @ slope / moments[-2, -1].clamp_min(1) + bias
    for maps, targets in samples:
        scores = F.interpolate(
            (maps.float() @ slope.float() + bias)[None, None], scale_factor=2, mode="bilinear"
        )
        targets[6] *= (scores[0, 0] <= LOOKALIKE * of_objects) | (
            F.max_pool2d(targets[5:6], 3, 1, 1)[0] >= 0.5
        )


def object_patches(samples: Sequence[Sample], channels: int) -> Tensor:
    """Returns the last `channels` features of some patches of the samples' objects, normalised and on the CPU."""
    own = (maps[..., -channels:][F.max_pool2d(targets[5:6], 2)[0] > 0.7] for maps, targets in samples)
    return F.normalize(
        torch.cat([each[:: 1 + len(each) // PATCHES_OF_A_SAMPLE] for each in own]).float().cpu()
    )


def learn_prototypes(head: InstanceHead, patches: Tensor, num_earlier: int) -> None:
    """Gives these patches the same share of the head's prototypes as each of the earlier rounds has."""
    if head.prototypes is not None and len(patches):
        # They are fitted on the CPU, because a GPU would sum in any order.
        new = fit_prototypes(patches, torch.zeros(1, 1)).to(head.prototypes.device)
        drawn = torch.from_numpy(np.random.default_rng(num_earlier).random(len(new))).to(new.device)
        is_replaced = (drawn < 1 / (1 + max(1, num_earlier))) | ~head.prototypes.any(1)
        head.prototypes.copy_(torch.where(is_replaced[:, None], new, head.prototypes))


def new_head(channels: Sequence[int], seed: int) -> InstanceHead:
    """Returns an untrained head, whose weights follow from the seed."""
    with torch.random.fork_rng([]):
        torch.manual_seed(seed)
        return InstanceHead(sum(channels))


class HeadTrainer:
    """An instance head with its optimiser. A step's batch follows from the seed and the step's number."""

    def __init__(self, head: InstanceHead, device: torch.device, num_steps: int, batch_size: int, seed: int):
        self.head, self.num_steps, self._batch_size, self._seed = head, num_steps, batch_size, seed
        head.to(device, memory_format=torch.channels_last)  # type: ignore[call-overload]
        self.optimizer = torch.optim.AdamW(head.parameters(), LEARNING_RATE, weight_decay=WEIGHT_DECAY)
        self.module: nn.Module = InstanceLoss(head)

    def step(self, step: int, samples: Mapping[int, Sequence[Sample]]) -> dict[str, float]:
        """Updates the head with one of the samples of each place of the batch; returns loss and gradient norm.

        The rate rises for a tenth of the steps, and falls to zero in the last 70 %.
        """
        random, steps = np.random.default_rng([self._seed, 1, step]), self.num_steps
        drawn = random.random(self._batch_size)
        kept = random.random((self._batch_size, 1, 1, self.head.stem.in_channels), np.float32) > DROPOUT
        own = [samples[place][int(drawn[place] * len(samples[place]))] for place in samples]
        maps, targets = map(torch.stack, zip(*own, strict=True))
        dropout = torch.from_numpy(kept[[*samples]] / np.float32(1 - DROPOUT)).to(
            maps.device, non_blocking=True
        )
        self.optimizer.zero_grad()
        (loss := self.module(maps.float().mul_(dropout).permute(0, 3, 1, 2), targets)).backward()
        rate = LEARNING_RATE * min(1.0, (step + 1) / (0.1 * steps), (steps - step) / (0.7 * steps))
        return apply_gradients(self.optimizer, loss.detach(), rate, MAX_GRADIENT_NORM)
