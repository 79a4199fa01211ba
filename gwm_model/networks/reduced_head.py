"""MaskFormer on the principal components of a frozen backbone's features, which a CPU trains in about a minute."""

import math

import torch
from jaxtyping import Float
from torch import Tensor, nn
from torch.nn import functional as F

from gwm_model.config import HeadSizes
from gwm_model.networks.heads import QueryDecoder, joined
from gwm_model.networks.initial_values import initial_values
from gwm_model.recipe import SMALLEST

WHITENING_POWER = 0.25
"""Each component is divided by this power of its variance: halfway to whitening, which would amplify noise."""
MIN_VARIANCE = 1e-6
"""Keeps constant channels, as of blank frames, from being divided by zero."""
FEATURE_DROPOUT = 0.15
"""The share of the components that a training frame lacks, so that the head cannot memorise the flow's mistakes."""
FRAME_OFFSET = 0.4
"""The deviation of a random vector that is added to all patches of a training frame. It makes it harder for the head
to recognise a video by its mean features, and to learn that its water moves with the object."""
EMBEDDING_CHANNELS = 8
"""The length of the embeddings of pixels and of masks."""
UPSAMPLING = 2
"""The masks have so many cells along each side of a patch."""
DECODED_SHARE = 0.2
"""The weight of the query decoder's output beside the learned query."""


def feature_moments(maps: list[Tensor]) -> Float[Tensor, "D D"]:
    """Returns the sums of all products of two channels over the patches of these maps; a last channel is always 1."""
    patches = joined(maps).transpose(0, 1).flatten(1).float()
    patches = F.pad(patches, (0, 0, 0, 1), value=1.0)
    return (patches @ patches.T).double()


class FeatureReduction(nn.Module):
    """Backbone maps -> one map of their leading principal components, which are fitted once before training."""

    def __init__(self, num_inputs: int, num_components: int):
        super().__init__()
        if num_components >= num_inputs:
            raise ValueError(f"reduced_channels must be fewer than the backbone's {num_inputs} channels.")
        self.mean = nn.Buffer(torch.zeros(num_inputs))
        self.axes = nn.Buffer(initial_values(nn.init.eye_, num_inputs, num_components))

    @property
    def is_new(self) -> bool:
        """Whether the components have not been fitted yet."""
        return not self.mean.any()

    def no_moments(self) -> Float[Tensor, "D D"]:
        """Returns the zeros to which `feature_moments` are added."""
        size = len(self.mean) + 1
        return torch.zeros(size, size, dtype=torch.float64, device=self.mean.device)

    def fit(self, moments: Float[Tensor, "D D"]) -> None:
        """Finds the principal components of the standardised channels, given a sum of `feature_moments`."""
        moments = moments / moments[-1, -1]
        mean = moments[-1, :-1]
        covariance = moments[:-1, :-1] - torch.outer(mean, mean)
        deviation = covariance.diagonal().clamp_min(MIN_VARIANCE).sqrt()
        variance, axes = torch.linalg.eigh(covariance / torch.outer(deviation, deviation))

        axes = axes * axes.sum(0).sign()  # the sign of an eigenvector would depend on rounding

        leading = slice(-self.axes.shape[1], None)
        variance = variance[leading].clamp_min(MIN_VARIANCE)
        scale = variance**-WHITENING_POWER
        scale /= (variance * scale**2).mean().sqrt()
        self.mean.copy_(mean)
        self.axes.copy_(axes[:, leading] * scale / deviation[:, None])

    def forward(self, maps: list[Tensor]) -> Float[Tensor, "B C h w"]:
        """Returns the components, with a mean variance of 1. A map that is already reduced is returned as it is."""
        if len(maps) == 1 and maps[0].shape[1] == self.axes.shape[1]:
            return maps[0]
        with torch.autocast(self.mean.device.type, enabled=False):
            return F.conv2d(joined(maps).float(), self.axes.T[..., None, None], -self.mean @ self.axes)


class ReducedMaskFormerHead(nn.Module):
    """Backbone maps -> K mask logits, as products of K mask embeddings with the embedding of each pixel."""

    def __init__(self, channels: list[int], sizes: HeadSizes):
        super().__init__()
        reduced = sizes.reduced_channels or SMALLEST.reduced_channels
        hidden = sizes.hidden_channels
        self.reduction = FeatureReduction(sum(channels), reduced)
        self.patches = nn.Sequential(nn.Dropout2d(FEATURE_DROPOUT), nn.Conv2d(reduced, hidden, 1), nn.ReLU())
        self.pixel_decoder = _subpixel_convolution(hidden, EMBEDDING_CHANNELS)
        self.query_decoder = QueryDecoder(hidden, EMBEDDING_CHANNELS, sizes.num_masks, sizes.decoder_layers)

    def forward(self, features: list[Tensor], images: object = None) -> Float[Tensor, "B K h w"]:  # noqa: ARG002
        """Returns mask logits at twice the resolution of the shallowest map."""
        return self.logits(*self.embeddings(features))

    def embeddings(self, features: list[Tensor]) -> tuple[Float[Tensor, "B K C"], Float[Tensor, "B C h w"]]:
        """Returns the embedding of each mask, and that of each pixel."""
        components = self.reduction(features)
        if self.training:
            components = components + FRAME_OFFSET * torch.randn_like(components[:, :, :1, :1])
        patches = self.patches(components)
        pixels = self.pixel_decoder(patches)
        decoded = self.query_decoder(F.avg_pool2d(patches, 2, ceil_mode=True))
        return self.query_decoder.queries + DECODED_SHARE * decoded, pixels

    @staticmethod
    def logits(queries: Float[Tensor, "B K C"], pixels: Float[Tensor, "B C h w"]) -> Float[Tensor, "B K h w"]:
        """Returns mask logits, as products of the masks' embeddings with those of the pixels."""
        return torch.einsum("bkc,bchw->bkhw", queries.to(pixels.dtype), pixels) / math.sqrt(
            EMBEDDING_CHANNELS
        )


def _subpixel_convolution(inputs: int, outputs: int) -> nn.Sequential:
    """Returns a learned upsampling. All cells of a patch start with the same weights, which avoids a chequerboard."""
    num_cells = UPSAMPLING**2
    convolution = nn.Conv2d(inputs, num_cells * outputs, 3, padding=1, padding_mode="replicate")
    weight, bias = convolution.parameters()
    with torch.no_grad():
        weight.copy_(weight[::num_cells].repeat_interleave(num_cells, 0))
        bias.zero_()
    return nn.Sequential(convolution, nn.PixelShuffle(UPSAMPLING))
