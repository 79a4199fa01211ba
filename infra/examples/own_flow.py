"""A flow network of your own: `estimate_flow.estimator=own_flow:Raft estimate_flow.weights=raft_small.pth`."""

import torch
from torch.nn.functional import pad
from torchvision.models.optical_flow import raft_small  # type: ignore[import-untyped, unused-ignore]


class Raft(torch.nn.Module):
    """torchvision's RAFT, which takes values from -1 to 1, and sides that are multiples of 8 and at least 128."""

    def __init__(self, weights: str) -> None:
        super().__init__()
        self.raft = raft_small(weights="DEFAULT" if weights == "pretrained" else None)
        if weights != "pretrained":
            self.raft.load_state_dict(torch.load(weights))

    def forward(self, first: torch.Tensor, second: torch.Tensor) -> torch.Tensor:
        """Returns the flow [B, 2, H, W] between RGB frames [B, 3, H, W] with values from 0 to 1."""
        height, width = first.shape[2:]
        margin = (0, max(-width % 8, 128 - width), 0, max(-height % 8, 128 - height))
        flows: list[torch.Tensor] = self.raft(*(pad(2 * x - 1, margin, "replicate") for x in (first, second)))
        return flows[-1][:, :, :height, :width]
