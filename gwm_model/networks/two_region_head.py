"""The head of the default models that gwm 0.1.0 stored. They load and segment, but nothing trains this head."""

from jaxtyping import Float
from torch import Tensor, nn
from torch.nn import functional as F

from gwm_model.networks.heads import IMAGE_CHANNELS, LinearProbe, as_regions, joined
from gwm_model.networks.residual_head import ResidualHead

CORRECTION_GAIN = 4.0
"""The factor of the correction with which these models were trained."""


class TwoRegionHead(ResidualHead):
    """Backbone maps and the image -> logits of background and object, corrected by a small convolutional network."""

    def __init__(self, channels: list[int], hidden: int):
        super().__init__(channels, LinearProbe(sum(channels)))
        self.patches = nn.Sequential(
            nn.Conv2d(sum(channels), hidden, 1),
            nn.ReLU(),
            nn.Conv2d(hidden, hidden, 3, padding=1),
            nn.ReLU(),
            nn.Conv2d(hidden, 4 * IMAGE_CHANNELS, 1),
            nn.PixelShuffle(2),
            nn.Upsample(scale_factor=2.0, mode="bilinear"),
        )
        self.colours = nn.Conv2d(3, IMAGE_CHANNELS, 3, padding=1)
        self.output = nn.Sequential(
            nn.ReLU(),
            nn.Conv2d(IMAGE_CHANNELS, IMAGE_CHANNELS, 3, padding=1),
            nn.ReLU(),
            nn.Conv2d(IMAGE_CHANNELS, 1, 1),
        )

    def forward(self, features: list[Tensor], images: Float[Tensor, "B 3 H W"]) -> Float[Tensor, "B 2 h w"]:
        """Returns the logits of background (0) and object. The correction fades on unfamiliar images."""
        maps = joined(features)
        base, in_scene = self.gated_base(maps, features[-1])
        small = F.interpolate(images, base.shape[2:], mode="bilinear", antialias=True)
        correction = CORRECTION_GAIN * self.output(self.patches(maps) + self.colours(4 * small - 2))
        return as_regions(base + in_scene * correction)
