"""The network that tells objects apart: each pixel of a mask votes for the whole box of its object.

Boxes are regressed as in FCOS (Tian et al., ICCV 2019). The weights beside this file have learned from drawn figures.
"""

from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import numpy as np
import torch
from jaxtyping import Float
from safetensors.numpy import load_file
from torch import Tensor, nn
from torch.nn import functional as F

from gwm_model.detector.loss import vote_losses
from gwm_model.extras.tracks.composites import OBJECT_PX
from gwm_model.learning.training import apply_gradients
from gwm_model.networks.small_unet import SmallUNet

WEIGHTS_FILE = Path(__file__).with_name("separator.safetensors")
BATCH_SIZE = 8


class Separator(nn.Module):
    """A masked frame -> the votes of every second pixel."""

    def __init__(self) -> None:
        super().__init__()
        self.network = SmallUNet(4, 5, (16, 32, 48, 64)).to(memory_format=torch.channels_last)

    def forward(self, maps: Float[Tensor, "B H W 4"]) -> Float[Tensor, "B h w 5"]:
        """Distances to the left, top, right and bottom of the box, and the logit of the IoU to be expected."""
        found = self.network(maps.permute(0, 3, 1, 2)).permute(0, 2, 3, 1)
        return torch.cat([F.softplus(found[..., :4]) * (OBJECT_PX / 2), found[..., 4:]], -1)

    @staticmethod
    def of(weights: Mapping[str, np.ndarray] | None = None) -> "Separator":
        """That with these weights, or the general one."""
        with torch.random.fork_rng([]):
            separator = Separator()
        separator.load_state_dict(
            {name: torch.tensor(each) for name, each in (weights or load_file(WEIGHTS_FILE)).items()}
        )
        return separator.eval()

    def weights(self) -> dict[str, np.ndarray]:
        """What `of` takes."""
        return {name: each.contiguous().numpy() for name, each in self.state_dict().items()}

    def votes(self, maps: Float[np.ndarray, "H W 4"]) -> Float[np.ndarray, "h w 5"]:
        """As `forward` for one frame, with the IoU itself. Few sizes are used, for each takes time and memory."""
        height, width = maps.shape[:2]
        with torch.inference_mode():
            found: Tensor = self(
                F.pad(torch.from_numpy(maps), (0, 0, 0, -width % 32, 0, -height % 32))[None]
            )[0]
            found[..., 4].sigmoid_()
        return found.numpy()

    def fit(
        self, sample: Callable[[], tuple[np.ndarray, np.ndarray]], steps: int, rate: float
    ) -> Iterator[float]:
        """Learns from composites; yields the loss of each step."""
        optimizer = torch.optim.AdamW(self.parameters(), rate, betas=(0.9, 0.98), fused=True)
        for step in range(steps):
            batch = zip(*(sample() for _ in range(BATCH_SIZE)), strict=True)
            maps, targets = (torch.from_numpy(np.stack(each)) for each in batch)
            inside = targets[..., 4] > 0
            distances, weights = targets[inside][:, :4], targets[inside][:, 4]
            votes = self(maps)[inside]
            loss = (vote_losses(votes[:, :4], votes[:, 4], distances) * weights).sum() / (
                weights.sum() + 1e-6
            )
            optimizer.zero_grad()
            loss.backward()  # type: ignore[no-untyped-call]
            scheduled = rate * min((step + 1) / 10, 1, 1.5 * (1 - step / steps))
            yield apply_gradients(optimizer, loss.detach(), scheduled, max_gradient_norm=1.0)["loss"]
