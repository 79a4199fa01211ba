"""Fits a small network in seconds; on CPUs to the same bytes, however many cores there are."""

from collections.abc import Callable, Iterator, Sequence
from copy import deepcopy
from itertools import pairwise
from typing import TypeVar

import numpy as np
import torch
from jaxtyping import Float
from torch import Tensor, nn
from torch.nn import functional as F

from gwm_model.cores import Mapper

Batch = TypeVar("Batch")

CROPS, CROP_PX, LEARNING_RATE = 10, 64, 8e-3
SPECK_WEIGHT = 8.0
"""Of a false pixel in a crop without any object: it makes an event, and one at an edge does not."""
MINING_ROUNDS = 4
"""So often in a fit, the student's errors are looked for: crops then lie mostly there."""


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
    """AdamW in one cycle. A batch comes in two halves, one for each core: threads that share it would mostly wait."""
    weights = [each for each in network.parameters() if each.requires_grad]
    # The twin has batch statistics of its own.
    twin = deepcopy(network, {id(each): each for each in weights}).train(trains_norms)
    optimizer = torch.optim.AdamW(weights, fused=True)
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, learning_rate, num_steps, pct_start=0.1)

    @torch.enable_grad()
    def gradients(half: tuple[nn.Module, Batch]) -> Sequence[Tensor]:
        return torch.autograd.grad(loss(*half), weights)

    for halves in batches:
        network.train(trains_norms)
        first, second = mapper(gradients, zip((network, twin), halves, strict=True))
        for weight, one, other in zip(weights, first, second, strict=True):
            weight.grad = torch.add(one, other, out=torch.empty_like(weight))
        optimizer.step()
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
    """Fits a student to crops of its inputs, which have the mask as one more channel; `tick` hears of each step."""
    random = np.random.default_rng(len(samples))

    def half(centres: np.ndarray) -> Tensor:
        crops = torch.stack([_crop(samples[number], y, x) for number, y, x in centres.tolist()])
        return crops.flip([axis for axis in (2, 3) if random.random() < 0.25])

    def batches() -> Iterator[list[Tensor]]:
        for first, last in pairwise(np.linspace(0, num_steps, MINING_ROUNDS + 1).astype(int).tolist()):
            judge = student.eval() if first or not is_first else None
            for some in np.split(
                _centres(judge, samples, CROPS * (last - first), random, mapper), last - first
            ):
                tick()
                yield [*map(half, np.split(some, 2))]

    def loss(network: nn.Module, crops: Tensor) -> Tensor:
        logits = network(crops[:, :-1].to(torch.float32, memory_format=torch.channels_last))
        masks = crops[:, -1].float()
        is_empty = masks.amax((1, 2), keepdim=True) < 0.5
        return F.binary_cross_entropy_with_logits(
            logits, masks, 1 + SPECK_WEIGHT * is_empty * logits.detach().sigmoid()
        )

    # The statistics of a few crops are not those of inference, so later fits correct the student with frozen norms.
    rate = LEARNING_RATE if is_first else LEARNING_RATE / 4
    fit(student, loss, batches(), num_steps, rate, mapper, trains_norms=is_first)


def _centres(
    student: nn.Module | None,
    samples: Sequence[Tensor],
    count: int,
    random: np.random.Generator,
    mapper: Mapper,
) -> np.ndarray:
    """Sample, row and column of crops: a quarter anywhere, the others on objects and the student's errors."""
    cell = CROP_PX // 4

    @torch.no_grad()
    def objects_and_errors(sample: Tensor) -> Tensor:
        mask = sample[-1].float()
        found = 0.0 if student is None else student(sample[None, :-1].float())[0].sigmoid()
        return F.avg_pool2d(torch.stack([mask, abs(found - mask)]), cell)

    maps = torch.stack([*mapper(objects_and_errors, samples)], 1)
    objects, errors = np.sqrt(maps.cpu().numpy().astype(np.float64).round(2)) + 1e-9
    weights = 0.25 / objects.size + 0.4 * objects / objects.sum() + 0.35 * errors / errors.sum()
    places = np.stack(
        np.unravel_index(random.choice(weights.size, count, p=weights.ravel()), weights.shape), 1
    )
    places[:, 1:] = cell * places[:, 1:] + random.integers(-cell, 2 * cell, (count, 2))
    return places


def _crop(sample: Float[Tensor, "C h w"], y: int, x: int) -> Float[Tensor, "C i j"]:
    top, left = (
        max(0, min(at - CROP_PX // 2, side - CROP_PX))
        for at, side in zip((y, x), sample.shape[1:], strict=True)
    )
    return sample[:, top : top + CROP_PX, left : left + CROP_PX]
