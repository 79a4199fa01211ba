"""Copies results from a GPU to the CPU."""

from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor

from gwm_model.inference.postprocess import NetworkOutput


def to_cpu(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Moves tensors of one dtype and any shapes to the CPU in a single copy, because each copy waits for the GPU."""
    if not tensors or tensors[0].device.type == "cpu":
        return [*tensors]
    parts = torch.split(
        torch.cat([each.flatten() for each in tensors]).cpu(), [each.numel() for each in tensors]
    )
    return [part.view(each.shape) for part, each in zip(parts, tensors, strict=True)]


def outputs_on_cpu(outputs: Sequence[NetworkOutput]) -> list[NetworkOutput]:
    """Moves the outputs' regions, probabilities and scores to the CPU; features stay on their device."""
    regions = to_cpu([each.regions for each in outputs])
    probabilities = to_cpu([each.probability for each in outputs])
    scores = iter(to_cpu([each.object_score for each in outputs if each.object_score is not None]))
    return [
        replace(
            each,
            regions=own,
            probability=probability,
            object_score=next(scores, None),
        )
        for each, own, probability in zip(outputs, regions, probabilities, strict=True)
    ]
