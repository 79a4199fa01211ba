"""Copies results from a GPU to the CPU."""

from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor

from gwm_model.detector.interface import NetworkOutput


def to_cpu(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Moves tensors of one dtype and any shapes to the CPU in a single copy, because each copy waits for the GPU."""
    if not tensors or tensors[0].device.type == "cpu":
        return [*tensors]
    joined = torch.cat([tensor.flatten() for tensor in tensors]).cpu()
    parts = torch.split(joined, [tensor.numel() for tensor in tensors])
    return [part.view(tensor.shape) for part, tensor in zip(parts, tensors, strict=True)]


def outputs_on_cpu(outputs: Sequence[NetworkOutput]) -> list[NetworkOutput]:
    """Moves the outputs' regions, probabilities and scores to the CPU; features stay on their device."""
    regions = to_cpu([output.regions for output in outputs])
    probabilities = to_cpu([output.probability for output in outputs])
    # A model gives a score to all images or to none.
    scores = to_cpu([output.object_score for output in outputs if output.object_score is not None])
    return [
        replace(
            output,
            regions=regions[index],
            probability=probabilities[index],
            object_score=scores[index] if scores else None,
        )
        for index, output in enumerate(outputs)
    ]
