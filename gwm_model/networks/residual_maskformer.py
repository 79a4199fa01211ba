"""The default head: the paper's MaskFormer, whose logits are added to those of the built-in model.

Every region but the first starts as the built-in model's mask, so region 0 is the background from the first step on.
Training then gives region 1 the scenery that is salient or near, and the others what moves by itself.
"""

import math
from typing import Self

import torch
from jaxtyping import Float
from torch import Tensor, nn
from torch.nn import functional as F

from gwm_model.config import HeadSizes
from gwm_model.networks.heads import LinearProbe, joined
from gwm_model.networks.reduced_head import EMBEDDING_CHANNELS, ReducedMaskFormerHead
from gwm_model.networks.residual_head import ResidualHead

SPARE_LOGIT = -2.0
"""Added to the scenery's region and to all moving regions but the first, which so starts with most of the object."""
MIN_SCENE_WEIGHT = 1e-6
"""Keeps the logarithm of a closed scene gate finite."""


def first_moving_region(num_regions: int) -> int:
    """Returns the index from which regions hold what moves. With only two regions, scenery has none of its own."""
    return min(2, num_regions - 1)


def moving_logits(logits: Float[Tensor, "B K h w"]) -> Float[Tensor, "B h w"]:
    """Returns the logit of all moving regions together, against the background and the scenery."""
    first = first_moving_region(logits.shape[1])
    return logits[:, first:].logsumexp(1) - logits[:, :first].logsumexp(1)


class ColourSkip(nn.Module):
    """Doubles the resolution of pixel embeddings, and sharpens them by the image's colours."""

    def __init__(self) -> None:
        super().__init__()
        self.colours = nn.Conv2d(3, EMBEDDING_CHANNELS, 3, padding=1)
        self.output = nn.Conv2d(EMBEDDING_CHANNELS, EMBEDDING_CHANNELS, 3, padding=1)

    def forward(
        self, pixels: Float[Tensor, "B C i j"], images: Float[Tensor, "B 3 H W"]
    ) -> Float[Tensor, "B C h w"]:
        """Returns the finer embeddings; images are RGB in [0, 1]."""
        pixels = F.interpolate(pixels, scale_factor=2.0, mode="bilinear")
        small = F.interpolate(images, pixels.shape[2:], mode="bilinear", antialias=True)
        sharpened: Tensor = pixels + self.output(F.relu(pixels + self.colours(4 * small - 2)))
        return sharpened


class ResidualMaskFormer(ResidualHead):
    """Backbone maps and the image -> logits of K regions, at 4 times the maps' resolution."""

    def __init__(self, channels: list[int], sizes: HeadSizes, prior: LinearProbe):
        super().__init__(channels, prior)
        self.maskformer = ReducedMaskFormerHead(channels, sizes)
        self.skip = ColourSkip()
        self.maskformer.eval()

    def train(self, mode: bool = True) -> Self:
        """Sets training mode, but without MaskFormer's dropout.

        This head gains nothing by it, and so learns the same with any number of workers.
        """
        super().train(mode)
        self.maskformer.eval()
        return self

    def forward(self, features: list[Tensor], images: Float[Tensor, "B 3 H W"]) -> Float[Tensor, "B K h w"]:
        """Returns the regions' logits. On unfamiliar images, only the built-in model and the gated probe are left."""
        maps = joined(features)
        base, in_scene = self.gated_base(maps, features[-1])
        return self.regions(maps, images, base, in_scene)

    def regions(
        self,
        maps: Float[Tensor, "B C i j"],
        images: Float[Tensor, "B 3 H W"],
        base: Float[Tensor, "B 1 h w"],
        in_scene: Float[Tensor, "B 1 1 1"] | None = None,
    ) -> Float[Tensor, "B K h w"]:
        """Adds MaskFormer's logits to the object logits `base`, weighted by the scene gate if that is given."""
        if in_scene is None:
            in_scene = torch.ones_like(base[:, :, :1, :1])
        queries, pixels = self.maskformer.embeddings([maps])
        learned = self.maskformer.logits(queries, self.skip(pixels, images))
        return _initial_logits(base, in_scene, learned.shape[1]) + in_scene * learned


def _initial_logits(
    base: Float[Tensor, "B 1 h w"], in_scene: Float[Tensor, "B 1 1 1"], num_regions: int
) -> Float[Tensor, "B K h w"]:
    """Divides object logits among the moving regions, which together keep them. Only familiar scenes have scenery."""
    first_moving = first_moving_region(num_regions)
    scenery = base + SPARE_LOGIT + in_scene.clamp_min(MIN_SCENE_WEIGHT).log()
    moving = [base, *[base + SPARE_LOGIT] * (num_regions - first_moving - 1)]
    total_share = 1 + (len(moving) - 1) * math.exp(SPARE_LOGIT)
    shared = torch.cat(moving, 1) - math.log(total_share)
    return torch.cat([torch.zeros_like(base), *[scenery] * (first_moving - 1), shared], 1)
