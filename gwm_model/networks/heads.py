"""The networks that turn an image into K mask logits, one for each region.

`MaskFormerHead` (Cheng et al., 2021; Guess What Moves, Fig. 2) stands on a backbone's feature maps: a pixel decoder
and K queries. As in the published code: a top-down pixel decoder, two upsamplings by 2, a query decoder without
encoder layers, mask logits as products of query embeddings and pixel embeddings, and no classification. The optional
image skip brings in the image itself at mask resolution: the patch features are too coarse for sharp boundaries.

`UNet` is the paper's small alternative, trained from scratch. The paper gives no widths, so the first level's is a
setting.

`LinearProbe` is one linear layer on the same feature maps, trained on still images (by `gwm adapt`). Its two
regions are the background and the object, in this order.
"""

import math

import torch
from jaxtyping import Float
from torch import Tensor, nn
from torch.nn import functional as F

from gwm_model.networks.initial_values import initial_values

NORM_GROUPS = 8
NUM_HEADS = 8
"""Attention heads of the query decoder."""
UPSAMPLINGS = 2
"""The pixel decoder doubles its resolution this many times."""
IMAGE_CHANNELS = 16
UNET_LEVELS = 5
UNET_MULTIPLE_PX = 2 ** (UNET_LEVELS - 1)
"""Input sides that are multiples of this halve evenly at each U-Net level; other sizes work too, with rounding."""


def convolution(inputs: int, outputs: int, size: int) -> nn.Sequential:
    """A convolution with group normalisation and ReLU, keeping the resolution."""
    return nn.Sequential(
        nn.Conv2d(inputs, outputs, size, padding=size // 2, bias=False),
        nn.GroupNorm(NORM_GROUPS, outputs),
        nn.ReLU(inplace=True),
    )


class PixelDecoder(nn.Module):
    """Backbone maps, shallow to deep, and the image -> pixel embeddings at 4 times the shallowest map's resolution."""

    def __init__(self, channels: list[int], hidden: int, image_skip: bool):
        super().__init__()
        self.deepest = convolution(channels[-1], hidden, 3)
        self.lateral = nn.ModuleList(
            nn.Sequential(nn.Conv2d(width, hidden, 1, bias=False), nn.GroupNorm(NORM_GROUPS, hidden))
            for width in channels[-2::-1]
        )
        self.smooth = nn.ModuleList(convolution(hidden, hidden, 3) for _ in channels[1:])
        self.tower = nn.ModuleList(convolution(hidden, hidden, 3) for _ in range(UPSAMPLINGS))
        self.image_skip = nn.ModuleList(
            nn.Sequential(convolution(3, IMAGE_CHANNELS, 3), convolution(IMAGE_CHANNELS, hidden, 3))
            for _ in range(UPSAMPLINGS if image_skip else 0)
        )
        self.output = nn.Conv2d(hidden, hidden, 1)

    def forward(self, features: list[Tensor], images: Float[Tensor, "B 3 H W"]) -> Float[Tensor, "B C h w"]:
        """Returns per-pixel embeddings at 4 times the resolution of the shallowest feature map."""
        x = self.deepest(features[-1])
        for lateral, smooth, feature in zip(self.lateral, self.smooth, features[-2::-1], strict=True):
            x = smooth(lateral(feature) + F.interpolate(x, size=feature.shape[2:], mode="nearest"))
        for level, tower in enumerate(self.tower):
            x = F.interpolate(x, scale_factor=2.0, mode="bilinear", align_corners=False)
            if self.image_skip:
                small = F.interpolate(images, x.shape[2:], mode="bilinear", antialias=True)
                x = x + self.image_skip[level](small)
            x = tower(x)
        embeddings: Tensor = self.output(x)
        return embeddings


class QueryLayer(nn.Module):
    """One layer of the query decoder: queries attend to each other, then to the image, then pass a small network."""

    def __init__(self, hidden: int):
        super().__init__()
        self.self_attention = nn.MultiheadAttention(hidden, NUM_HEADS, dropout=0.1, batch_first=True)
        self.cross_attention = nn.MultiheadAttention(hidden, NUM_HEADS, dropout=0.1, batch_first=True)
        self.network = nn.Sequential(nn.Linear(hidden, 4 * hidden), nn.ReLU(), nn.Linear(4 * hidden, hidden))
        self.norms = nn.ModuleList(nn.LayerNorm(hidden) for _ in range(3))

    def forward(self, x: Tensor, queries: Tensor, memory: Tensor, position: Tensor) -> Tensor:
        """Returns the updated query states [B, K, C]; `queries` and `position` are added as positional embeddings."""
        attended = self.self_attention(x + queries, x + queries, x, need_weights=False)[0]
        x = self.norms[0](x + attended)
        x = self.norms[1](x + attend(self.cross_attention, x + queries, memory + position, memory))
        result: Tensor = self.norms[2](x + self.network(x))
        return result


def attend(attention: nn.MultiheadAttention, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
    """Applies attention. For export it is spelled out: torch's, traced with a dynamic length, refuses a batch of 1."""
    if not torch.compiler.is_exporting():
        return attention.forward(query, key, value, need_weights=False)[0]
    width = attention.embed_dim
    weights, biases = (
        [each[first : first + width] for first in range(0, 3 * width, width)]
        for each in (attention.in_proj_weight, attention.in_proj_bias)
    )
    parts = zip((query, key, value), weights, biases, strict=True)
    query, key, value = (
        torch.unflatten(F.linear(*part), 2, (attention.num_heads, -1)).transpose(1, 2) for part in parts
    )
    return attention.out_proj.forward(
        F.scaled_dot_product_attention(query, key, value).transpose(1, 2).flatten(2)
    )


class QueryDecoder(nn.Module):
    """Deepest backbone map -> K mask embeddings [B, K, C]."""

    def __init__(self, channels: int, hidden: int, num_masks: int, num_layers: int):
        super().__init__()
        self.project = nn.Conv2d(channels, hidden, 1) if num_layers else None
        self.queries = nn.Parameter(initial_values(nn.init.normal_, num_masks, hidden))
        self.layers = nn.ModuleList(QueryLayer(hidden) for _ in range(num_layers))
        self.norm = nn.LayerNorm(hidden)
        self.mask_embedding = nn.Sequential(
            nn.Linear(hidden, hidden),
            nn.ReLU(),
            nn.Linear(hidden, hidden),
            nn.ReLU(),
            nn.Linear(hidden, hidden),
        )

    def forward(self, feature: Float[Tensor, "B C h w"]) -> Float[Tensor, "B K D"]:
        """Returns one mask embedding for each of the K queries."""
        x = queries = self.queries[None].expand(feature.shape[0], -1, -1)
        if self.project is not None:
            memory = self.project(feature)
            position = sine_position(*memory.shape[1:], device=memory.device).flatten(1).T[None]
            memory = memory.flatten(2).mT
            x = torch.zeros_like(queries)
            for layer in self.layers:
                x = layer(x, queries, memory, position)
        embeddings: Tensor = self.mask_embedding(self.norm(x))
        return embeddings


def sine_position(channels: int, height: int, width: int, *, device: torch.device) -> Float[Tensor, "C h w"]:
    """Sine position encoding, half of the channels for the row and half for the column, normalised to one period."""
    frequencies = 10000.0 ** (-torch.arange(0, channels // 4, device=device) / (channels // 4))
    encoded = []
    for length in (height, width):
        phase = (torch.arange(length, device=device) + 0.5)[:, None] / length * 2 * math.pi * frequencies
        encoded.append(torch.cat([phase.sin(), phase.cos()], 1).T)
    rows, columns = encoded
    return torch.cat([rows[:, :, None].expand(-1, -1, width), columns[:, None, :].expand(-1, height, -1)])


class MaskFormerHead(nn.Module):
    """Backbone maps and the image -> K mask logits."""

    def __init__(
        self, channels: list[int], *, hidden: int, num_masks: int, num_layers: int, image_skip: bool
    ):
        super().__init__()
        self.pixel_decoder = PixelDecoder(channels, hidden, image_skip)
        self.query_decoder = QueryDecoder(channels[-1], hidden, num_masks, num_layers)

    def forward(self, features: list[Tensor], images: Float[Tensor, "B 3 H W"]) -> Float[Tensor, "B K h w"]:
        """Mask logits at 4 times the resolution of the shallowest map; images are RGB in [0, 1]."""
        pixels = self.pixel_decoder(features, images)
        queries = self.query_decoder(features[-1])
        return torch.einsum("bkc,bchw->bkhw", queries, pixels) / math.sqrt(pixels.shape[1])


class LinearProbe(nn.Module):
    """Backbone maps -> logits of background and object."""

    def __init__(self, channels: int):
        super().__init__()
        self.linear = nn.Conv2d(channels, 1, 1)

    def forward(self, features: list[Tensor], images: object = None) -> Float[Tensor, "B 2 h w"]:  # noqa: ARG002
        """Mask logits at twice the resolution of the shallowest map; the background's are 0."""
        return self.regions(self.linear(joined(features)))

    @staticmethod
    def regions(patches: Float[Tensor, "B 1 i j"]) -> Float[Tensor, "B 2 h w"]:
        """Turns object logits per patch into two-region logits at twice the size; bicubic keeps thin parts."""
        return as_regions(F.interpolate(patches, scale_factor=2.0, mode="bicubic"))


class PeakedProbe(LinearProbe):
    """A linear probe for images that all show an object: their logits are raised until the highest is `least_peak`."""

    def __init__(self, channels: int, least_peak: float = 0.0):
        super().__init__(channels)
        self.least_peak = nn.Buffer(torch.tensor(least_peak))

    def forward(self, features: list[Tensor], images: object = None) -> Float[Tensor, "B 2 h w"]:  # noqa: ARG002
        """Returns background and object logits, with the object's shifted up to peak at `least_peak` or more."""
        patches = self.linear(joined(features)).float()
        return self.regions(patches + (self.least_peak - patches.amax((2, 3), keepdim=True)).clamp_min(0))


def as_regions(logits: Float[Tensor, "B 1 h w"]) -> Float[Tensor, "B 2 h w"]:
    """Turns object logits into two-region logits, by prepending a background logit of 0."""
    return torch.cat([torch.zeros_like(logits), logits], 1)


def joined(features: list[Tensor]) -> Float[Tensor, "B C h w"]:
    """Concatenates feature maps along the channels, resized to the grid of the shallowest."""
    if len(features) == 1:
        return features[0]
    grid = features[0].shape[2:]
    return torch.cat(
        [each if each.shape[2:] == grid else F.interpolate(each, grid, mode="bilinear") for each in features],
        1,
    )


def two_convolutions(inputs: int, outputs: int) -> nn.Sequential:
    """Returns one level of the U-Net: two 3x3 convolution blocks."""
    return nn.Sequential(*convolution(inputs, outputs, 3), *convolution(outputs, outputs, 3))


class UNet(nn.Module):
    """RGB images -> K mask logits at the input's size."""

    def __init__(self, num_masks: int, hidden_channels: int):
        super().__init__()
        widths = [hidden_channels * min(2**level, 8) for level in range(UNET_LEVELS)]
        self.down = nn.ModuleList(
            two_convolutions(inputs, outputs)
            for inputs, outputs in zip([3, *widths[:-1]], widths, strict=True)
        )
        self.up = nn.ModuleList(
            two_convolutions(deep + skip, skip)
            for deep, skip in zip(widths[:0:-1], widths[-2::-1], strict=True)
        )
        self.output = nn.Conv2d(widths[0], num_masks, 1)

    def forward(
        self, images: Float[Tensor, "B 3 H W"]
    ) -> tuple[Float[Tensor, "B K H W"], Float[Tensor, "B C h w"]]:
        """Mask logits, and the deepest features; images are RGB in [0, 1]."""
        x = images * 2.0 - 1.0
        skips = []
        for level, block in enumerate(self.down):
            x = block(x if level == 0 else F.max_pool2d(x, 2))
            skips.append(x)
        x = deepest = skips.pop()
        for block in self.up:
            skip = skips.pop()
            upsampled = F.interpolate(x, size=skip.shape[2:], mode="bilinear", align_corners=False)
            x = block(torch.cat([upsampled, skip], 1))
        return self.output(x), deepest
