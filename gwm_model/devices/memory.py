"""Splits batches that are too large for a device's memory."""

from collections.abc import Callable, Iterator
from typing import TypeVar

import torch
from torch import Tensor

from gwm_model.errors import lacks_gpu_memory

Batch = TypeVar("Batch", Tensor, range, list[int])
T = TypeVar("T")

MAX_PAIRS = 2**25
"""The affinities of so many pairs of patches are held at once, which take 134 MB."""


def in_bounded_batches(compute: Callable[..., Tensor], *batches: Tensor, pairs_per_image: int) -> Tensor:
    """Applies `compute` to as many images at a time as have MAX_PAIRS, and at least one; joins its results.

    An exported graph has no loop, and takes the whole batch.
    """
    if torch.compiler.is_exporting():
        return compute(*batches)
    num_images = max(1, MAX_PAIRS // max(1, pairs_per_image))
    parts = zip(*(torch.split(batch, num_images) for batch in batches), strict=True)
    return torch.cat([compute(*part) for part in parts])


def in_halves(batch: Batch, compute: Callable[[Batch], T]) -> Iterator[T]:
    """Applies `compute` to a batch; where memory runs out, to its halves, down to single elements.

    Raises the device's error where one element alone is too large.
    """
    result = None
    try:
        result = compute(batch)
    except RuntimeError as error:
        if len(batch) == 1 or not lacks_gpu_memory(error):
            raise
    if result is not None:
        yield result
        return
    # Outside of the handler, whose traceback holds tensors.
    torch.cuda.empty_cache()
    middle = len(batch) // 2
    yield from in_halves(batch[:middle], compute)
    yield from in_halves(batch[middle:], compute)
