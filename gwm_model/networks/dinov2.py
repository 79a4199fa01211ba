"""DINOv2's vision transformers, as timm computes them and names their weights, but in plain torch.

It is the network of nearly every model, and to import timm for it takes longer than to import torch. timm is the
reference in the tests.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import torch
from jaxtyping import Float
from torch import Tensor, nn
from torch.nn import functional as F

from gwm_model.networks.attention import self_attention
from gwm_model.networks.int8 import computes_in_int8, version_of
from gwm_model.networks.weights import renamed

PATCH_PX = 14
TRAINED_GRID = 37
"""Side length, in patches, of the grid on which the position embeddings were trained."""
KNOWN_GRIDS = 12
"""The position embeddings of this many grids are cached, which is enough for the shapes of stills and their crops."""
MEAN, STD = (0.485, 0.456, 0.406), (0.229, 0.224, 0.225)
"""RGB mean and standard deviation with which DINOv2's input is normalised."""


class Size(NamedTuple):
    """The dimensions of one DINOv2 variant, and where its weights are published."""

    channels: int
    num_blocks: int
    num_heads: int
    repository: str
    """The Hugging Face repository with the official weights."""
    revision: str = "main"
    """The commit that is downloaded."""


SIZES = {
    "vit_small_patch14_dinov2": Size(
        384, 12, 6, "facebook/dinov2-small", "ed25f3a31f01632728cabb09d1542f84ab7b0056"
    ),
    "vit_base_patch14_dinov2": Size(
        768, 12, 12, "facebook/dinov2-base", "f9e44c814b77203eaa57a6bdbbd535f21ede1415"
    ),
    "vit_large_patch14_dinov2": Size(
        1024, 24, 16, "facebook/dinov2-large", "47b73eefe95e8d44ec3623f8890bd894b6ea2d6c"
    ),
}
"""The DINOv2 variants implemented here, by timm's names; others, such as those with registers, are left to timm."""
TRAINED_ON = ".lvd142m"
"""The suffix of timm's names for the pretrained DINOv2 weights."""
MAKERS_NAMES = {
    r"^embeddings\.position_embeddings$": "pos_embed",
    r"^embeddings\.patch_embeddings\.projection\.": "patch_embed.proj.",
    r"^embeddings\.": "",
    r"^layernorm\.": "norm.",
    r"^encoder\.layer\.": "blocks.",
    r"\.attention\.output\.dense\.": ".attn.proj.",
    r"\.layer_scale([12])\.lambda1$": r".ls\1.gamma",
}
"""Regex substitutions from the official weight names (as in the package transformers) to timm's."""


class Attention(nn.Module):
    """Multi-head self-attention."""

    def __init__(self, size: Size):
        super().__init__()
        self.num_heads = size.num_heads
        self.qkv = nn.Linear(size.channels, 3 * size.channels)
        self.proj = nn.Linear(size.channels, size.channels)

    def after_projection(self, qkv: Float[Tensor, "B N D"]) -> Float[Tensor, "B N C"]:
        """Applies attention, given the tokens' concatenated queries, keys and values."""
        mixed: Tensor = self.proj(self_attention(qkv, self.num_heads))
        return mixed


class TransformerBlock(nn.Module):
    """A transformer block with LayerScale."""

    def __init__(self, size: Size):
        super().__init__()
        width = size.channels
        self.norm1, self.norm2 = nn.LayerNorm(width, eps=1e-6), nn.LayerNorm(width, eps=1e-6)
        self.attn = Attention(size)
        self.mlp = nn.ModuleDict({"fc1": nn.Linear(width, 4 * width), "fc2": nn.Linear(4 * width, width)})
        self.ls1, self.ls2 = (nn.ParameterDict({"gamma": nn.Parameter(torch.ones(width))}) for _ in range(2))

    def forward(self, x: Float[Tensor, "B N C"]) -> Float[Tensor, "B N C"]:
        """Applies the block to the tokens."""
        return self.after_projection(x, self.attn.qkv(self.norm1(x)))

    def after_projection(
        self, x: Float[Tensor, "B N C"], qkv: Float[Tensor, "B N D"]
    ) -> Float[Tensor, "B N C"]:
        """Applies the block to tokens whose queries, keys and values are already computed."""
        x = torch.addcmul(x, self.attn.after_projection(qkv), self.ls1["gamma"])
        hidden = F.gelu(self.mlp["fc1"](self.norm2(x)))
        return torch.addcmul(x, self.mlp["fc2"](hidden), self.ls2["gamma"])


def up_to_keys(block: Any) -> nn.Module:
    """Returns the layers of a transformer block that compute its keys; their weights keep their names."""
    return nn.ModuleDict({"norm1": block.norm1, "attn": nn.ModuleDict({"qkv": block.attn.qkv})})


class DinoV2(nn.Module):
    """Normalised images -> patch tokens or attention keys of some of the blocks."""

    def __init__(self, size: Size, num_blocks: int):
        super().__init__()
        self.embed_dim = size.channels
        self.patch_embed = nn.ModuleDict({"proj": nn.Conv2d(3, size.channels, PATCH_PX, stride=PATCH_PX)})
        self.cls_token = nn.Parameter(torch.zeros(1, 1, size.channels))
        self.pos_embed = nn.Parameter(torch.zeros(1, 1 + TRAINED_GRID**2, size.channels))
        self.blocks = nn.ModuleList(TransformerBlock(size) for _ in range(num_blocks))
        self.norm = nn.LayerNorm(size.channels, eps=1e-6)
        self._known_positions: dict[object, Tensor] = {}

    def forward(
        self, images: Float[Tensor, "B 3 H W"], after: tuple[int, ...]
    ) -> list[Float[Tensor, "B N C"]]:
        """Returns the layer-normalised patch tokens of the blocks listed in `after`, from shallow to deep."""
        return [tokens[:, 1:] for tokens in self._run(self._outputs, images, after)]

    def keys(self, images: Float[Tensor, "B 3 H W"], blocks: tuple[int, ...]) -> list[Float[Tensor, "B N C"]]:
        """Returns the patches' attention keys in these blocks, in the given order and with the heads concatenated."""
        projections = dict(zip(sorted({*blocks}), self._run(self._projections, images, blocks), strict=True))
        keys = slice(self.embed_dim, 2 * self.embed_dim)
        return [projections[number][:, 1:, keys].contiguous() for number in blocks]

    def _run(
        self, features: Callable[..., list[Tensor]], images: Float[Tensor, "B 3 H W"], blocks: tuple[int, ...]
    ) -> list[Tensor]:
        """Embeds the images, and computes the `features` of these blocks, inside `int8_products` in int8."""
        tokens = self._embedded(images)
        if torch.compiler.is_compiling() or not computes_in_int8():
            return features(tokens, blocks)
        from gwm_model.networks.int8_graph import in_int8

        # Quantised, the first MLP alone would cause more error than all other layers together.
        exact = getattr(self.blocks[0], "mlp", nn.Identity())
        return in_int8(self, (features.__name__, blocks), partial(features, blocks=blocks), tokens, exact)

    def _outputs(self, x: Float[Tensor, "B N C"], blocks: tuple[int, ...]) -> list[Float[Tensor, "B N C"]]:
        """Returns the layer-normalised tokens after these blocks, from shallow to deep."""
        outputs = []
        for number, block in enumerate(self.blocks):
            x = block(x)
            if number in blocks:
                outputs.append(self.norm(x))
        return outputs

    def _projections(
        self, x: Float[Tensor, "B N C"], blocks: tuple[int, ...]
    ) -> list[Float[Tensor, "B N D"]]:
        """Returns the concatenated queries, keys and values in these blocks, from shallow to deep."""
        projections = []
        block: Any
        for number, block in enumerate(self.blocks):
            qkv = block.attn.qkv(block.norm1(x))
            if number in blocks:
                projections.append(qkv)
            if number < max(blocks):
                x = block.after_projection(x, qkv)
        return projections

    def end_with_keys(self) -> None:
        """Removes the layers after the last block's keys. Only `keys` works then."""
        self.blocks[-1] = up_to_keys(self.blocks[-1])
        del self.norm

    def _embedded(self, images: Float[Tensor, "B 3 H W"]) -> Float[Tensor, "B N C"]:
        """Returns the class token and the patch tokens, with their positions."""
        patches = self.patch_embed["proj"](images)
        first = self.cls_token.expand(images.shape[0], -1, -1)
        return torch.cat([first, patches.flatten(2).mT], 1) + self.positions(
            patches.shape[2], patches.shape[3]
        )

    def positions(self, height: int, width: int) -> Float[Tensor, "1 N C"]:
        """Returns position embeddings for this grid. Frozen ones are cached, which saves 3 % on a CPU."""
        if torch.compiler.is_compiling() or self.pos_embed.requires_grad:
            return self._interpolated_positions(height, width)
        key = height, width, version_of(self.pos_embed)
        known = self._known_positions
        if key not in known:
            recent = dict([*known.items()][1 - KNOWN_GRIDS :])  # a new one, since other threads read the old
            self._known_positions = known = recent | {
                key: self._interpolated_positions(height, width).detach()
            }
        return known[key]

    def _interpolated_positions(self, height: int, width: int) -> Float[Tensor, "1 N C"]:
        if not torch.compiler.is_exporting() and (height, width) == (TRAINED_GRID, TRAINED_GRID):
            return self.pos_embed
        learned = self.pos_embed[:, 1:].view(1, TRAINED_GRID, TRAINED_GRID, -1).permute(0, 3, 1, 2)
        resized = F.interpolate(learned, (height, width), mode="bicubic", antialias=True)
        return torch.cat([self.pos_embed[:, :1], resized.flatten(2).mT], 1)


def with_names_of_timm(weights: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Renames and fuses the official DINOv2 weights to match timm's layout; other weights are left unchanged."""
    named = {}
    for name, tensor in weights.items():
        if ".attention.attention.query." in name:  # timm has queries, keys and values in one
            parts = [weights[name.replace("query", part)] for part in ("query", "key", "value")]
            named[name.replace("attention.attention.query", "attn.qkv")] = torch.cat(parts)
        elif ".attention.attention." not in name:
            named[name] = tensor
    return renamed(named, MAKERS_NAMES.items())
