"""Makes several training workers compute what one would: batch normalisation and losses see the whole batch.

GPUs get torch's SyncBatchNorm, whose fused kernels do not exist for CPUs.
"""

from typing import Any, cast

import torch
import torch.distributed
from jaxtyping import Float
from torch import Tensor, nn


def num_workers() -> int:
    """Returns the number of processes that train together."""
    return torch.distributed.get_world_size() if torch.distributed.is_initialized() else 1


class _SumOverWorkers(torch.autograd.Function):
    @staticmethod
    def forward(_: Any, values: Tensor) -> Tensor:
        total = values.clone(memory_format=torch.contiguous_format)
        torch.distributed.all_reduce(total)
        return total

    @staticmethod
    def backward(_: Any, gradient: Tensor) -> Tensor:
        return sum_over_workers(gradient)


def sum_over_workers(values: Tensor) -> Tensor:
    """Returns the differentiable sum of a tensor over all workers, each of which must call this."""
    if num_workers() == 1:
        return values
    return cast("Tensor", _SumOverWorkers.apply(values))


class SharedBatchNorm(nn.BatchNorm2d):
    """Normalises by the statistics of all workers' batches, which must have one size."""

    def forward(self, features: Float[Tensor, "B C h w"]) -> Tensor:
        """Returns the normalised features."""
        if not self.training:
            return super().forward(features)
        values = features.float()
        count = num_workers() * values[:, 0].numel()
        sums = torch.stack([values.sum((0, 2, 3)), values.square().sum((0, 2, 3))])
        mean, mean_square = sum_over_workers(sums) / count
        variance = (mean_square - mean.square()).clamp(min=0)
        with torch.no_grad():
            momentum = cast("float", self.momentum)
            self.get_buffer("running_mean").lerp_(mean, momentum)
            self.get_buffer("running_var").lerp_(variance * count / (count - 1), momentum)
        factor = self.weight * (variance + self.eps).rsqrt()
        shift = self.bias - mean * factor
        return torch.addcmul(shift[:, None, None], values, factor[:, None, None]).to(features.dtype)


def share_batch_norm(network: nn.Module) -> None:
    """Replaces each batch normalisation of a network by a shared one with the same weights."""
    if next(network.parameters()).is_cuda:
        nn.SyncBatchNorm.convert_sync_batchnorm(network)  # type: ignore[no-untyped-call]
        return
    for parent in [*network.modules()]:
        for name, layer in parent.named_children():
            if isinstance(layer, nn.BatchNorm2d):
                shared = SharedBatchNorm(layer.num_features, layer.eps, layer.momentum)
                shared.load_state_dict(layer.state_dict())
                setattr(parent, name, shared.requires_grad_(layer.weight.requires_grad))
