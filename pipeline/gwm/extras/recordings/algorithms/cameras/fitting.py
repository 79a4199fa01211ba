"""Trains a small network in seconds. On CPUs, its weights are the same for any number of cores."""

from collections.abc import Callable, Iterator, Sequence
from copy import deepcopy
from functools import partial
from itertools import pairwise
from typing import TypeVar

import numpy as np
import torch
from jaxtyping import Float, Int
from torch import Tensor, nn
from torch.nn import functional as F

from gwm_model.cores import Mapper
from gwm_model.learning.optimisation import gradients_of, make_adamw, one_cycle_schedule, update_weights

Batch = TypeVar("Batch")

WARMUP_SHARE = 0.1
"""The learning rate rises during this first share of the steps."""
LEARNING_RATE = 8e-3
"""The peak learning rate of a student's first training."""
FINE_TUNING_RATE = 2e-3
"""That of its later trainings."""
CROPS_PER_BATCH = 10
CROP_PX = 64
FLIP_PROBABILITY = 0.25
"""The probability that half a batch is mirrored, for each of the two axes."""
FALSE_ALARM_WEIGHT = 8.0
"""The extra weight of a false pixel in a crop without any object. It would start an event, unlike one at an edge."""
MINING_ROUNDS = 4
"""The student's errors are measured this many times in a training, and the next crops are drawn towards them."""
MINING_CELL_PX = CROP_PX // 4
"""Objects and errors are averaged in cells of this size."""
UNIFORM_SHARE = 0.25
"""The share of crops that lie anywhere."""
OBJECT_SHARE = 0.4
"""The share of crops that lie on objects."""
ERROR_SHARE = 0.35
"""The share of crops that lie on the student's errors."""


def fit(
    network: nn.Module,
    loss: Callable[[nn.Module, Batch], Tensor],
    batches: Iterator[Sequence[Batch]],
    num_steps: int,
    learning_rate: float,
    mapper: Mapper,
    *,
    trains_norms: bool = True,
) -> None:
    """Trains a network with a one-cycle schedule, and leaves it in evaluation mode.

    Args:
        network: the network to train.
        loss: returns a network's loss on half a batch.
        batches: yields each batch as two halves, one for each core, because threads that share one would mostly wait.
        num_steps: the number of batches.
        learning_rate: the peak of the schedule.
        mapper: maps a function over the two halves, possibly in parallel.
        trains_norms: whether batch normalisation updates its statistics.
    """
    weights = [weight for weight in network.parameters() if weight.requires_grad]
    # The second half goes through a replica, which shares the weights but has its own batch statistics.
    replica = deepcopy(network, {id(weight): weight for weight in weights}).train(trains_norms)
    optimizer = make_adamw(weights, learning_rate, fused=True)
    schedule = one_cycle_schedule(optimizer, learning_rate, num_steps, warmup_share=WARMUP_SHARE)

    @torch.enable_grad()
    def gradients(network_and_half: tuple[nn.Module, Batch]) -> Sequence[Tensor]:
        return gradients_of(loss(*network_and_half), weights)

    def forward_backward(halves: Sequence[Batch]) -> dict[str, Tensor]:
        of_first_half, of_second_half = mapper(gradients, zip((network, replica), halves, strict=True))
        for weight, first, second in zip(weights, of_first_half, of_second_half, strict=True):
            weight.grad = torch.add(first, second, out=torch.empty_like(weight))
        return {}

    for halves in batches:
        network.train(trains_norms)  # drawing the batch may have put it into evaluation mode
        update_weights(network, optimizer, partial(forward_backward, halves), max_gradient_norm=None)
        schedule.step()
    network.eval().zero_grad()


def fit_student(
    student: nn.Module,
    samples: Sequence[Float[Tensor, "7 h w"]],
    num_steps: int,
    mapper: Mapper,
    *,
    is_first: bool,
    tick: Callable[[], None] = lambda: None,
) -> None:
    """Trains a student on random crops, most of which show objects or its errors.

    Args:
        student: the network to train.
        samples: its inputs for some frames, each with the true mask as the last channel.
        num_steps: the number of steps.
        mapper: maps a function over items, possibly in parallel.
        is_first: whether the student is untrained so far.
        tick: is called once for each step.
    """
    random = np.random.default_rng(len(samples))

    def half_batch(centres: Int[np.ndarray, "N 3"]) -> Tensor:
        crops = torch.stack([_crop(samples[index], y, x) for index, y, x in centres.tolist()])
        return crops.flip([axis for axis in (2, 3) if random.random() < FLIP_PROBABILITY])

    def batches() -> Iterator[list[Tensor]]:
        round_starts = np.linspace(0, num_steps, MINING_ROUNDS + 1).astype(int).tolist()
        for start, stop in pairwise(round_starts):
            is_untrained = is_first and start == 0
            trained_student = None if is_untrained else student.eval()
            num_crops = CROPS_PER_BATCH * (stop - start)
            centres = _draw_centres(trained_student, samples, num_crops, random, mapper)
            for batch_centres in np.split(centres, stop - start):
                tick()
                yield [half_batch(half) for half in np.split(batch_centres, 2)]

    learning_rate = LEARNING_RATE if is_first else FINE_TUNING_RATE
    # The statistics of a few crops are not those of inference, so later trainings freeze the batch normalisation.
    fit(student, _student_loss, batches(), num_steps, learning_rate, mapper, trains_norms=is_first)


def _student_loss(student: nn.Module, crops: Float[Tensor, "B 7 h w"]) -> Float[Tensor, ""]:
    """Returns the cross entropy of a student's masks, in which false pixels of empty crops count more."""
    logits = student(crops[:, :-1].to(torch.float32, memory_format=torch.channels_last))
    masks = crops[:, -1].float()
    is_empty = masks.amax((1, 2), keepdim=True) < 0.5
    pixel_weights = 1 + FALSE_ALARM_WEIGHT * is_empty * logits.detach().sigmoid()
    return F.binary_cross_entropy_with_logits(logits, masks, pixel_weights)


def _draw_centres(
    student: nn.Module | None,
    samples: Sequence[Tensor],
    count: int,
    random: np.random.Generator,
    mapper: Mapper,
) -> Int[np.ndarray, "N 3"]:
    """Draws the centres of crops, each as a sample's index, a row and a column.

    Without a student, every pixel of an object counts as an error.
    """

    @torch.no_grad()
    def objects_and_errors(sample: Tensor) -> Float[Tensor, "2 i j"]:
        mask = sample[-1].float()
        predicted = 0.0 if student is None else student(sample[None, :-1].float())[0].sigmoid()
        return F.avg_pool2d(torch.stack([mask, abs(predicted - mask)]), MINING_CELL_PX)

    shares = torch.stack([*mapper(objects_and_errors, samples)], 1).cpu().numpy()
    # Rounding keeps tiny numerical differences from changing the draw, and the root favours small objects.
    objects, errors = np.sqrt(shares.astype(np.float64).round(2)) + 1e-9
    probabilities = (
        UNIFORM_SHARE / objects.size
        + OBJECT_SHARE * objects / objects.sum()
        + ERROR_SHARE * errors / errors.sum()
    )
    cells = random.choice(probabilities.size, count, p=probabilities.ravel())
    centres = np.stack(np.unravel_index(cells, probabilities.shape), 1)
    jitter_px = random.integers(-MINING_CELL_PX, 2 * MINING_CELL_PX, (count, 2))
    centres[:, 1:] = MINING_CELL_PX * centres[:, 1:] + jitter_px
    return centres


def _crop(sample: Float[Tensor, "C h w"], y: int, x: int) -> Float[Tensor, "C i j"]:
    """Returns the square around a pixel, moved so that it lies inside the sample."""
    height, width = sample.shape[1:]
    top = max(0, min(y - CROP_PX // 2, height - CROP_PX))
    left = max(0, min(x - CROP_PX // 2, width - CROP_PX))
    return sample[:, top : top + CROP_PX, left : left + CROP_PX]
