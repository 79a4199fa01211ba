"""Self-supervised image networks (DINOv2, and any of timm's with feature maps) as maps of patch features.

The published code reads the attention keys of DINO ViT-B/8, blocks 5, 7, 9 and 11, with the patch stride forced from
8 to 4; `BackboneConfig` says the same for any vision transformer, and block outputs instead of keys.
"""

import hashlib
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pickle import UnpicklingError
from typing import Any, cast

import torch
from jaxtyping import Float
from torch import Tensor, nn

from gwm_model import provenance
from gwm_model.config import BACKBONE_VARIABLE, BackboneConfig
from gwm_model.errors import first_line
from gwm_model.networks.dinov2 import (
    MEAN,
    PATCH_PX,
    SIZES,
    STD,
    TRAINED_ON,
    DinoV2,
    Size,
    up_to_keys,
    with_names_of_timm,
)
from gwm_model.networks.hub import cached_timm_weights, not_downloaded, published_dinov2, reach_hub
from gwm_model.networks.weights import PICKLED, limited_silence, read_weights

CNN_MULTIPLE_PX = 32
"""Pixels, along each side, of a cell in the deepest map of a convolutional network."""
TRANSFORMERS = ("vision_transformer", "deit", "eva")
"""The timm modules that define plain vision transformers."""
EXTRA_TOKENS = ("cls_token", "dist_token", "reg_token", "register_tokens", "storage_tokens")
"""Tokens that only some transformers have; without them, the other weights compute something else."""
DINOV2_DIGEST = "b6648320fff2290b"
"""The `weights_digest` of the default backbone."""
KNOWN_WEIGHTS = {
    "7cb9b683ffc4e707": (
        "they have DINOv2's shape, but were trained further, very probably on masks of salient objects: results with "
        "their last block are not learned without labels"
    )
}
"""Warnings about published weights, by their `weights_digest`.

A backbone that is not listed may still have learned from labels, as have those of timm whose names end in `ft_in1k` or
`tv_in1k`. DINO and DINOv2 learned from images alone.
"""


class Backbone(nn.Module):
    """Normalised RGB images -> feature maps, from shallow to deep."""

    def __init__(self, config: BackboneConfig):
        super().__init__()
        self.config = config
        self.channels: list[int]
        own = plain_dinov2(config)
        self.is_transformer = own is not None or is_vision_transformer(config.name)
        mean, std = (MEAN, STD) if own else normalization(config.name)
        self.network = cast("Any", own or create_network(_pinned(config), self.is_transformer))
        # The device is named, because no weights file has these values and `torch.device("meta")` would lose them.
        self.mean = nn.Buffer(torch.tensor(mean, device="cpu").view(3, 1, 1), persistent=False)
        self.std = nn.Buffer(torch.tensor(std, device="cpu").view(3, 1, 1), persistent=False)
        if self.is_transformer:
            if isinstance(self.network, DinoV2):
                self.patch_px = self.stride_px = PATCH_PX
                if config.features == "keys":
                    self.network.end_with_keys()
            else:
                self.prepare_transformer()
            self.channels = [self.network.embed_dim] * len(config.blocks)
        else:
            self.channels = list(self.network.feature_info.channels())
            self.try_another_size()
        self.multiple_px = int(self.patch_px) if self.is_transformer else CNN_MULTIPLE_PX
        if config.frozen:
            self.requires_grad_(False)

    def prepare_transformer(self) -> None:
        """Sets the patch stride, and removes the layers after the last feature.

        They would have no gradient.
        """
        embed, blocks = self.network.patch_embed, self.network.blocks
        if not all(0 <= block < len(blocks) for block in self.config.blocks):
            raise ValueError(
                f"{self.config.name} has blocks 0 to {len(blocks) - 1}; blocks={list(self.config.blocks)} do not fit."
            )
        self.patch_px = embed.patch_size[0]
        self.stride_px = self.config.patch_stride_px or self.patch_px
        embed.proj.stride = (self.stride_px, self.stride_px)
        with_keys = self.config.features == "keys"
        self.network.prune_intermediate_layers(list(self.config.blocks), prune_norm=with_keys)
        if with_keys:
            self.network.blocks[-1] = up_to_keys(self.network.blocks[-1])

    @torch.no_grad()
    def try_another_size(self) -> None:
        """Raises ValueError if the network accepts only one image size, as Swin and Hiera do."""
        try:
            self.network.eval()(torch.zeros(1, 3, 2 * CNN_MULTIPLE_PX, 3 * CNN_MULTIPLE_PX))
        except (AssertionError, RuntimeError) as error:
            raise ValueError(
                f"{self.config.name} takes images of one size only, but gwm needs a backbone for any size: choose "
                "another network."
            ) from error
        finally:
            self.network.train()

    def train(self, mode: bool = True) -> "Backbone":
        """Sets training mode, except that a frozen backbone stays in evaluation mode."""
        return super().train(mode and not self.config.frozen)

    def grid_of(self, size_px: tuple[int, ...]) -> list[int]:
        """Returns the rows and columns of a transformer's patches in an image of this height and width."""
        return [(side - self.patch_px) // self.stride_px + 1 for side in size_px]

    def forward(self, images: Float[Tensor, "B 3 H W"]) -> list[Tensor]:
        """Feature maps [B, C, h, w] of the configured blocks; RGB in [0, 1], sides a multiple of the patch."""
        images = (images - self.mean) / self.std
        with torch.set_grad_enabled(torch.is_grad_enabled() and not self.config.frozen):
            if not self.is_transformer:
                return list(self.network(images))
            grid = self.grid_of(images.shape[2:])
            if self.config.features == "keys":
                tokens = self.keys(images)
            elif isinstance(self.network, DinoV2):
                tokens = self.network(images, self.config.blocks)
            else:
                blocks = list(self.config.blocks)
                tokens = self.network.forward_intermediates(
                    images, indices=blocks, norm=True, output_fmt="NLC", intermediates_only=True
                )
            return [block.mT.reshape(block.shape[0], -1, *grid) for block in tokens]

    def keys(self, images: Float[Tensor, "B 3 H W"]) -> list[Tensor]:
        """Attention keys [B, N, C] of the configured blocks, heads concatenated, without class and register tokens.

        Blocks are called in turn, because a hook would also catch what other threads compute.
        """
        network = self.network
        if isinstance(network, DinoV2):
            return network.keys(images, self.config.blocks)
        tokens, rope = network._pos_embed(network.patch_embed(images)), None
        if isinstance(tokens, tuple):  # DINOv3 gives the positions to each block
            tokens, rope = tokens
        rope_of_block = getattr(network, "rope_mixed", False)
        tokens = network.norm_pre(tokens)
        width, prefix = network.embed_dim, network.num_prefix_tokens
        keys = {}
        for number, block in enumerate(network.blocks):
            if number in self.config.blocks:
                keys[number] = block.attn.qkv(block.norm1(tokens))[:, prefix:, width : 2 * width]
            if number < max(self.config.blocks):
                positions = {} if rope is None else {"rope": rope[number] if rope_of_block else rope}
                tokens = block(tokens, **positions)
        return [keys[number] for number in self.config.blocks]


def plain_dinov2(config: BackboneConfig) -> DinoV2 | None:
    """Returns gwm's own DINOv2 with its weights loaded, or None if the config needs a network from timm."""
    size = SIZES.get(config.name.removesuffix(TRAINED_ON))
    if size is None or config.patch_stride_px is not None or max(config.blocks) >= size.num_blocks:
        return None
    if config.features == "keys" and not config.frozen:  # checkpoints number its parameters in timm's order
        return None
    if config.weights == "none":
        return DinoV2(size, max(config.blocks) + 1)
    with torch.device("meta"):  # random weights would take time
        network = DinoV2(size, max(config.blocks) + 1)
    variable = weights_from_environment(config)
    weights = variable if config.weights == "pretrained" else config.weights
    weights = weights or _pinned_weights(config.name)
    # timm converts other checkpoints, or says what does not fit or is missing
    with suppress(ValueError, OSError, RuntimeError, KeyError):
        if _takes(network, size, read_weights(weights)):
            return network
    if config.weights == "pretrained" and not variable:
        raise ValueError(f"{os.path.realpath(weights)} is damaged: delete it, and it is downloaded again.")
    _takes(network, size, create_network(config, is_transformer=True).state_dict())
    return network


def _pinned(config: BackboneConfig) -> BackboneConfig:
    """Returns the config with the path of a DINOv2's pinned weights, where timm would download its own copy."""
    downloads = config.weights == "pretrained" and not weights_from_environment(config)
    if downloads and config.name.removesuffix(TRAINED_ON) in SIZES:
        return replace(config, weights=_pinned_weights(config.name))
    return config


def _pinned_weights(name: str) -> str:
    """Returns the path of a DINOv2's weights at their pinned commit. Raises ValueError if they cannot be had."""
    size = SIZES[name.removesuffix(TRAINED_ON)]
    try:
        return published_dinov2(name)
    except OSError as error:
        raise not_downloaded(name, size.repository, size.revision, error) from error


def _takes(network: DinoV2, size: Size, weights: Mapping[str, Tensor]) -> bool:
    """Loads the weights into the network; returns whether they fit its architecture."""
    unused = tuple(f"blocks.{number}." for number in range(len(network.blocks), size.num_blocks))
    own = {
        name: each.float()
        for name, each in with_names_of_timm(weights).items()
        if not name.startswith(unused)
    }
    return _misfit(network, own, assign=True) is None


def _misfit(network: nn.Module, weights: Mapping[str, Tensor], *, assign: bool = False) -> str | None:
    """Loads weights; returns why they belong to another architecture, or None if they fit.

    A checkpoint may have whole modules that the network lacks, such as a classifier or a CNN's last stages.
    """
    missing, unexpected = network.load_state_dict(weights, strict=False, assign=assign)
    modules = {name.partition(".")[0] for name in network.state_dict()}
    foreign = [name for name in unexpected if name.partition(".")[0] in modules or name in EXTRA_TOKENS]
    if missing:
        return f"it has no {missing[0]}"
    return f"it has {foreign[0]}, which the network lacks" if foreign else None


def weights_from_environment(config: BackboneConfig) -> str | None:
    """Returns the weights file in GWM_BACKBONE_WEIGHTS if it applies to this backbone, or else None.

    Offline setups put the default DINOv2 there. That file is ignored for other networks, such as the one that merges
    regions. Any other file applies, and has to fit.
    """
    weights = os.environ.get(BACKBONE_VARIABLE) if config.weights == "pretrained" else None
    default = BackboneConfig().name.removesuffix(TRAINED_ON)
    if not weights or config.name.removesuffix(TRAINED_ON) == default:
        return weights or None
    with torch.device("meta"):
        network = DinoV2(SIZES[default], SIZES[default].num_blocks)
    with suppress(ValueError, OSError, RuntimeError, KeyError):
        if _takes(network, SIZES[default], read_weights(weights)):
            return None
    return weights


def normalization(name: str) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """Returns the RGB mean and standard deviation with which a timm network was trained."""
    import timm  # takes longer than torch

    known = timm.get_pretrained_cfg(name)
    return (known.mean, known.std) if known else ((0.5,) * 3, (0.5,) * 3)


def is_vision_transformer(name: str) -> bool:
    """Returns whether timm builds this model as a plain vision transformer for any image size; names alone mislead."""
    import timm

    architecture = name.split(".", 1)[0]
    if not timm.is_model(architecture):
        return "vit_" in name  # of a repository
    return timm.model_entrypoint(architecture).__module__.rpartition(".")[2] in TRANSFORMERS


def create_network(config: BackboneConfig, is_transformer: bool) -> Any:
    """Builds a timm network with its weights; for `pretrained`, GWM_BACKBONE_WEIGHTS overrides timm's download.

    ValueError for an unknown name, and for weights that do not fit or are missing.
    """
    import timm

    variable = weights_from_environment(config)
    shape: dict[str, Any] = {"features_only": True, "out_indices": config.blocks}
    if is_transformer:
        shape = {"num_classes": 0, "dynamic_img_size": True}
    fetches = config.weights == "pretrained" and not variable
    repository = getattr(timm.get_pretrained_cfg(config.name), "hf_hub_id", None)
    source = None
    if fetches and repository and (cached := cached_timm_weights(repository)):  # timm would ask the hub first
        source = {"file": cached, "custom_load": False}
    try:
        if fetches and repository:
            reach_hub(repository)
        with limited_silence():  # a few of timm's weights are not on the hub
            network = timm.create_model(
                config.name, pretrained=fetches, pretrained_cfg_overlay=source, **shape
            )
    except OSError as error:
        raise not_downloaded(config.name, str(repository), "main", error) from error
    except RuntimeError as error:
        message = f"timm has no backbone {config.name}: {first_line(error)}"
        if isinstance(error.__cause__, UnpicklingError):
            message = f"The checkpoint of {config.name} {PICKLED}."
        raise ValueError(message) from error
    if variable:
        try:
            load_weights(network, config.name, variable, is_transformer)
        except (ValueError, OSError) as error:
            raise ValueError(f"{BACKBONE_VARIABLE}: {error}") from error
    elif config.weights not in ("pretrained", "none"):
        load_weights(network, config.name, config.weights, is_transformer)
    return network


def load_weights(network: Any, name: str, weights: str, is_transformer: bool) -> None:
    """Loads a checkpoint in the naming of timm or of the DINO releases; ValueError unless it fits the network."""
    from timm.models.vision_transformer import checkpoint_filter_fn

    state, misfit = read_weights(weights), None
    try:
        if is_transformer:
            state = with_names_of_timm(state)
            patches, own = state.get("patch_embed.proj.weight"), network.patch_embed.proj.weight
            if patches is not None and patches.ndim == own.ndim and patches.shape[2:] != own.shape[2:]:
                misfit = f"its patches have {patches.shape[2]} pixels, not {own.shape[2]}"  # timm would resample them
            state = checkpoint_filter_fn(state, network)
        misfit = misfit or _misfit(network, state)
    except (RuntimeError, AttributeError, KeyError) as error:
        raise ValueError(f"{weights} does not fit the backbone {name}: {first_line(error)}") from error
    if misfit:
        raise ValueError(f"{weights} does not fit the backbone {name}: {misfit}.")


def load_backbone(config: BackboneConfig) -> Backbone:
    """Returns the backbone with its configured weights, in evaluation mode."""
    return Backbone(config).eval()


def backbone_rests_on(backbone: Backbone) -> provenance.RestsOn:
    """Returns the entry of a backbone that has just been loaded, in a model's list of pretrained weights."""
    config = backbone.config
    if config.weights == "none":
        return frozenset()
    is_downloaded = config.weights == "pretrained" and not weights_from_environment(config)
    is_published = is_downloaded or weights_digest(backbone) == DINOV2_DIGEST
    return provenance.of_backbone(config.name, is_published=is_published)


def weights_digest(backbone: Backbone) -> str:
    """Returns 16 hex digits that identify a backbone's weights: the SHA-256 of its deepest matrix in float16.

    So weights keep their digest in a trained model, and when they are stored as float16. A transformer's deepest matrix
    is the `qkv` of the last block that a feature needs.
    """
    weights = backbone.state_dict()
    attention = [name for name in weights if name.endswith("attn.qkv.weight")]
    deepest = weights[(attention or [name for name in weights if weights[name].ndim > 1])[-1]]
    return hashlib.sha256(deepest.half().cpu().contiguous().numpy().tobytes()).hexdigest()[:16]
