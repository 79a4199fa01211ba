"""Builds the head of a segmenter's architecture, and tells which optional parts stored weights have."""

from collections.abc import Container
from typing import NamedTuple

from gwm_model.config import SegmenterConfig
from gwm_model.networks.heads import LinearProbe, MaskFormerHead, UNet
from gwm_model.networks.reduced_head import ReducedMaskFormerHead
from gwm_model.networks.residual_head import ResidualHead
from gwm_model.networks.residual_maskformer import ResidualMaskFormer

Head = UNet | LinearProbe | ResidualHead | ReducedMaskFormerHead | MaskFormerHead


def build_head(config: SegmenterConfig, channels: list[int], prior: LinearProbe | None) -> Head:
    """Returns an untrained head for feature maps with these channels. `prior` is the built-in model's probe."""
    sizes = config.head_sizes()
    match config.architecture:
        case "unet":
            return UNet(sizes.num_masks, sizes.hidden_channels)
        case "linear":
            return LinearProbe(sum(channels))
        case "residual":  # without a prior, a saved model's weights follow, or a training fits one
            return ResidualMaskFormer(channels, sizes, prior or LinearProbe(sum(channels)))
        case _ if sizes.reduced_channels:
            return ReducedMaskFormerHead(channels, sizes)
        case _:
            return MaskFormerHead(
                channels,
                hidden=sizes.hidden_channels,
                num_masks=sizes.num_masks,
                num_layers=sizes.decoder_layers,
                image_skip=config.image_skip,
            )


class OptionalParts(NamedTuple):
    """Which of the parts that trainings add or replace a stored segmenter has.

    segmenter.json does not list them, and cannot begin to, because outputs know a model by the hash of its files.
    """

    two_region_head: bool
    """The residual head of earlier versions."""
    peaked_probe: bool
    object_probe: bool
    appearance: bool
    instance_head: bool
    instance_prototypes: bool

    @staticmethod
    def among(weight_names: Container[str]) -> "OptionalParts":
        """Finds each part by a weight that no other part has."""
        return OptionalParts(
            two_region_head="head.output.1.weight" in weight_names,
            peaked_probe="head.least_peak" in weight_names,
            object_probe="head.probe.weight" in weight_names,
            appearance="appearance.mean" in weight_names,
            instance_head="instance_head.stem.weight" in weight_names,
            instance_prototypes="instance_head.prototypes" in weight_names,
        )
