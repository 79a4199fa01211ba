"""Copies results from a GPU to the CPU."""

from collections.abc import Sequence

import torch
from torch import Tensor


def to_cpu(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Moves tensors of one dtype and any shapes to the CPU in a single copy, because each copy waits for the GPU."""
    if not tensors or tensors[0].device.type == "cpu":
        return [*tensors]
    parts = torch.split(
        torch.cat([each.flatten() for each in tensors]).cpu(), [each.numel() for each in tensors]
    )
    return [part.view(each.shape) for part, each in zip(parts, tensors, strict=True)]
