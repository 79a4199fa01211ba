"""The instance head, a small network that tells objects apart from the features of the frozen backbone.

Its grid has four cells for each patch of the backbone. Each cell says whether it belongs to an object, votes for that
object's whole box, and estimates the IoU of its vote. Cells that vote alike become one object in `decoding/`.
"""

from typing import NamedTuple

import torch
from jaxtyping import Float
from torch import Tensor, nn
from torch.nn import functional as F

from gwm_model.detector.settings import HeadSettings
from gwm_model.networks.appearance import unit_patches
from gwm_model.networks.prototypes import NUM_PROTOTYPES

CELLS_PER_PATCH = 2
"""The number of cells along each side of a patch."""
HIDDEN_CHANNELS = 64
NORM_GROUPS = 8
DILATIONS = (1, 2, 4, 1)
"""The dilation of each residual block."""
OUTPUT_CHANNELS = (4, 1, 1)
"""The number of channels of each field of `HeadOutput`."""
INITIAL_DISTANCE_CELLS = 3.0
"""The distance from a cell to the sides of its box, before training."""
MIN_LOG_DISTANCE = -3.0
MAX_LOG_DISTANCE = 3.3
"""The limits of the logarithm of a distance, relative to the initial one."""
INITIAL_OBJECTNESS_LOGIT = -2.0


class HeadOutput(NamedTuple):
    """What the head predicts for each cell."""

    distances: Float[Tensor, "B 4 h w"]
    """The distances from the cell's centre to the left, top, right and bottom side of its object's box, in cells."""
    iou_logit: Float[Tensor, "B h w"]
    """The logit of the IoU that this box is expected to have with the true one."""
    objectness_logit: Float[Tensor, "B h w"]
    """The logit of the cell's being part of an object."""


class InstanceHead(nn.Module):
    """Predicts a `HeadOutput` from a backbone's concatenated feature maps."""

    def __init__(self, channels: int):
        super().__init__()
        self.stem = nn.Conv2d(channels, HIDDEN_CHANNELS, 1)
        self.blocks = nn.ModuleList(_residual_block(dilation) for dilation in DILATIONS)
        self.output = nn.Sequential(
            nn.GELU(),
            nn.Conv2d(HIDDEN_CHANNELS, CELLS_PER_PATCH**2 * sum(OUTPUT_CHANNELS), 1),
            nn.PixelShuffle(CELLS_PER_PATCH),
        )
        self.settings = HeadSettings()
        self.prototypes: Tensor | None
        """The k-means centres of its objects' deepest features, if it knows other objects than those that move."""
        self.register_buffer("prototypes", None)

    def add_prototypes(self, channels: int) -> None:
        """Gives the head empty prototypes, unless it has some."""
        if self.prototypes is None:
            self.prototypes = self.stem.weight.new_zeros(NUM_PROTOTYPES, channels)

    def forward(self, features: Float[Tensor, "B C i j"]) -> HeadOutput:
        """Returns each cell's box and logits, in float32."""
        hidden = self.stem(features)
        for block in self.blocks:
            hidden = hidden + block(hidden)
        log_distances, iou_logit, objectness_logit = torch.split(
            self.output(hidden).float(), [*OUTPUT_CHANNELS], 1
        )
        return HeadOutput(
            distances=INITIAL_DISTANCE_CELLS * log_distances.clamp(MIN_LOG_DISTANCE, MAX_LOG_DISTANCE).exp(),
            iou_logit=iou_logit[:, 0],
            objectness_logit=objectness_logit[:, 0] + INITIAL_OBJECTNESS_LOGIT,
        )

    def cells(
        self, features: Float[Tensor, "B C i j"], moving_prototypes: Float[Tensor, "K D"] | None
    ) -> Float[Tensor, "B 7 h w"]:
        """Returns all that decoding needs, in the order of the fields of `View`, as one tensor for one copy.

        The trained objects are those of the head's own prototypes, and those that the segmenter has seen moving.
        """
        output: HeadOutput = self(features)
        scores = torch.stack([output.iou_logit, output.objectness_logit], 1).sigmoid()
        known = [prototypes for prototypes in (self.prototypes, moving_prototypes) if prototypes is not None]
        return torch.cat([output.distances, scores, _likeness(features, torch.cat(known))], 1)


def _residual_block(dilation: int) -> nn.Module:
    return nn.Sequential(
        nn.GroupNorm(NORM_GROUPS, HIDDEN_CHANNELS),
        nn.GELU(),
        nn.Conv2d(HIDDEN_CHANNELS, HIDDEN_CHANNELS, 3, padding=dilation, dilation=dilation),
    )


def _likeness(
    features: Float[Tensor, "B C i j"], prototypes: Float[Tensor, "K D"]
) -> Float[Tensor, "B 1 h w"]:
    """Returns the cosine similarity of each cell's deepest features to the nearest prototype."""
    deepest = features[:, -prototypes.shape[1] :]
    similarity = (unit_patches(deepest) @ prototypes.T).amax(2)
    return F.interpolate(similarity.reshape(features[:, :1].shape), scale_factor=float(CELLS_PER_PATCH))
