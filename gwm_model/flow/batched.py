"""The base of the flow networks that take a batch of frame pairs: the user's own, and those of ptlflow."""

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence

import torch
from jaxtyping import Float, UInt8
from torch import Tensor, nn

from gwm_model.config import Precision
from gwm_model.devices.memory import in_halves


class BatchedFlow(ABC):
    """Estimates the flow of `pairs_per_batch` frame pairs at once, or of fewer if memory is short."""

    def __init__(self, network: nn.Module, device: str, precision: Precision, pairs_per_batch: int):
        self.network = network.eval().requires_grad_(False).to(device)
        self.device = torch.device(device)
        # The error that bfloat16 adds was measured for RAFT alone.
        self.precision: Precision = "float32" if precision == "auto" else precision
        self.pairs_per_batch = pairs_per_batch

    def __call__(
        self, frames: UInt8[Tensor, "T 3 H W"], pairs: Sequence[tuple[int, int]]
    ) -> Iterator[Float[Tensor, "2 H W"]]:
        """Yields the optical flow [2, H, W], in pixels and on `device`, of each pair of frame indices, in order."""
        for start in range(0, len(pairs), self.pairs_per_batch):
            batch = torch.tensor(pairs[start : start + self.pairs_per_batch])
            for flows in in_halves(batch, lambda some: self._flow(frames[some])):
                yield from flows

    @abstractmethod
    def _flow(self, images: UInt8[Tensor, "P 2 3 H W"]) -> Float[Tensor, "P 2 H W"]:
        """Returns the flow from the first to the second image of each pair."""
