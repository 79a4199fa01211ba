"""Splits batches that are too large for a device's memory."""

from collections.abc import Callable, Iterator
from typing import TypeVar

import torch
from torch import Tensor

Batch = TypeVar("Batch", Tensor, range)
T = TypeVar("T")


def in_halves(batch: Batch, compute: Callable[[Batch], T]) -> Iterator[T]:
    """Applies `compute` to a batch; where memory runs out, to its halves, down to single elements.

    Raises torch.OutOfMemoryError where one element alone is too large.
    """
    result = None
    try:
        result = compute(batch)
    except torch.OutOfMemoryError:
        if len(batch) == 1:
            raise
    if result is not None:
        yield result
        return
    # Outside of the handler, whose traceback holds tensors.
    torch.cuda.empty_cache()
    middle = len(batch) // 2
    yield from in_halves(batch[:middle], compute)
    yield from in_halves(batch[middle:], compute)
