"""Measures the visual similarity of patches, which tells an object from things that only move with it."""

from collections.abc import Sequence
from typing import Self

import torch
from jaxtyping import Float
from torch import Tensor, nn
from torch.nn import functional as F

from gwm_model.networks.initial_values import initial_values

LEAST_COSINE = 0.3
"""Patches whose features have a smaller cosine count as unrelated, as in TokenCut (CVPR 2022)."""
REGULARISATION = 0.05
"""Added to the variance in every direction, as a fraction of its mean: directions that hardly vary are mostly noise."""


class Appearance(nn.Module):
    """Partially whitens a backbone's feature map, so that patches are similar only if they show the same thing.

    The features of all patches vary most in a few directions, whatever the patches show, and there a bird resembles its
    bow wave. So the mean is subtracted, and the standard deviation along each principal axis becomes its square root.
    That is halfway to whitening; full whitening amplifies noise. Before `learn`, it is the identity.

    It is fitted to frames of many videos, without labels. Fitted to one video alone, it loses an animal that fills
    the frames, because that is then what all patches have in common.
    """

    def __init__(self, channels: int):
        super().__init__()
        self.mean = nn.Buffer(torch.zeros(channels))
        self.matrix = nn.Buffer(initial_values(nn.init.eye_, channels, channels))

    @classmethod
    def of(cls, features: Float[Tensor, "B C h w"]) -> Self:
        """Returns a whitening that is fitted to these feature maps alone."""
        appearance = cls(features.shape[1]).to(features.device)
        appearance.learn([features])
        return appearance

    @property
    def is_new(self) -> bool:
        """Whether the whitening has not been fitted yet."""
        return not self.mean.any()

    @torch.no_grad()
    def learn(self, maps: Sequence[Float[Tensor, "B C h w"]]) -> None:
        """Fits the whitening to the mean and the principal axes of all patches of these maps."""
        patches = torch.cat([features.transpose(0, 1).flatten(1) for features in maps], 1).double()
        variance, axes = torch.linalg.eigh(torch.cov(patches))
        scale = (variance.clamp_min(0) + REGULARISATION * variance.mean()).clamp_min(1e-12) ** -0.25
        self.mean.copy_(patches.mean(1))
        self.matrix.copy_((axes * scale) @ axes.T)

    def forward(self, features: Float[Tensor, "B C h w"]) -> Float[Tensor, "B C h w"]:
        """Returns the whitened feature map, of the same shape, in float32 and without a gradient."""
        with torch.no_grad(), torch.autocast(features.device.type, enabled=False):
            patches = features.float().flatten(2) - self.mean[:, None]
            return (self.matrix @ patches).view(features.shape)


def unit_patches(features: Float[Tensor, "B C h w"]) -> Float[Tensor, "B P C"]:
    """Flattens a feature map into one L2-normalised vector per patch."""
    return F.normalize(features.float(), dim=1).flatten(2).mT


def affinity_of(left: Float[Tensor, "*B N C"], right: Float[Tensor, "*G M C"]) -> Float[Tensor, "*B N M"]:
    """Returns the pairwise affinity of unit patch features: their cosine minus LEAST_COSINE, clamped at 0."""
    return (left @ right.mT - LEAST_COSINE).clamp_min_(0.0)


def appearance_cut(masks: Float[Tensor, "B K H W"], features: Float[Tensor, "B C h w"]) -> Float[Tensor, ""]:
    """Returns the regions' mean soft normalised cut, 0 to K - 1, which is high if they separate similar patches.

    sum_k cut(k, rest) / assoc(k, all) over the patches of the feature map, with the masks averaged on each patch (Shi
    and Malik, PAMI 2000). Two motion models explain parallax, near ground before far ground, as well as an object
    before its background; only appearance says that the grounds belong together. The features get no gradient.
    """
    with torch.autocast(masks.device.type, enabled=False):
        patches = unit_patches(features.detach())
        affinity = affinity_of(patches, patches)
        fractions = F.adaptive_avg_pool2d(masks.float(), (features.shape[2], features.shape[3])).flatten(2)
        degree = affinity.sum(2)
        within = ((fractions @ affinity) * fractions).sum(2)
        total = (fractions @ degree[..., None])[..., 0]
        floor = 1e-3 * degree.sum(1, keepdim=True)  # an empty region has no cut to speak of
        return (1.0 - within / (total + floor)).sum(1).mean()
