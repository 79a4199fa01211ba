"""The instance head: it tells objects apart, from the frozen backbone's features.

Each cell, a quarter of a patch, says whether it belongs to an object, votes for that object's whole box, and estimates
the IoU of its vote. Cells that vote alike are one object (`postprocessing/instances.py`).
"""

import torch
from jaxtyping import Float
from torch import Tensor, nn

from gwm_model.config import Calibration
from gwm_model.networks.prototypes import NUM_PROTOTYPES

WIDTH = 64
DILATIONS = (1, 2, 4, 1)
USUAL_DISTANCE = 3.0
"""From a cell to a side of its box, in cells, before training."""
OBJECT_PRIOR = -2.0


class InstanceHead(nn.Module):
    """Predicts an object's box and two scores at each cell of a grid that is twice as fine as the backbone's features.

    They are the distances to the left, top, right and bottom of the box in cells, and the logits of the box's IoU and
    of being part of an object.
    """

    def __init__(self, channels: int):
        super().__init__()
        self.stem = nn.Conv2d(channels, WIDTH, 1)
        self.blocks = nn.ModuleList(
            nn.Sequential(
                nn.GroupNorm(8, WIDTH), nn.GELU(), nn.Conv2d(WIDTH, WIDTH, 3, padding=step, dilation=step)
            )
            for step in DILATIONS
        )
        self.output = nn.Sequential(nn.GELU(), nn.Conv2d(WIDTH, 4 * 6, 1), nn.PixelShuffle(2))
        self.calibration = Calibration()
        self.prototypes: Tensor | None
        """The k-means centres of its objects' deepest features, if it knows other objects than those that move."""
        self.register_buffer("prototypes", None)

    def add_prototypes(self, channels: int) -> None:
        """Gives the head empty prototypes, unless it has some."""
        if self.prototypes is None:
            self.prototypes = self.stem.weight.new_zeros(NUM_PROTOTYPES, channels)

    def forward(self, maps: Float[Tensor, "B C i j"]) -> Float[Tensor, "B 6 h w"]:
        """Maps concatenated backbone features to 4 box distances, an IoU logit and an objectness logit per cell."""
        hidden = self.stem(maps)
        for block in self.blocks:
            hidden = hidden + block(hidden)
        distances, quality, objectness = torch.split(self.output(hidden).float(), [4, 1, 1], 1)
        return torch.cat(
            [USUAL_DISTANCE * distances.clamp(-3.0, 3.3).exp(), quality, objectness + OBJECT_PRIOR], 1
        )
