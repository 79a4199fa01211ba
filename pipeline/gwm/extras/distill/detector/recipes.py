"""The two recipes of a compact detector: its network, with its tuned values.

Only LIGHT is trained. RESNET loads the detectors that earlier versions have stored. This module needs no torch.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from gwm_model import provenance
from gwm_model.config import MOBILENET

COMPACT_KEY = "compact_detector"
"""The key of a compact detector's section in segmenter.json."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Recipe:
    """A network with its tuned values."""

    name: str | None
    """The network's name in segmenter.json. The first network has none, and one would change its models' digests."""
    backbone: str
    """The pretrained weights, as timm names them."""
    channels: int
    """The width of the feature pyramid. In short trainings, the light network scores lower with 64 than with 32."""
    margin_px: int
    """The context around a window. It covers the receptive field, so that windows change no result."""
    embedded_stage: int
    """The backbone's stage whose mean features describe a scene. Training leaves the light network's last stage with
    about the same mean for all scenes, and its frozen first stage hardly notices how many objects there are."""
    has_onnx_network: bool
    """Whether gwm can build the bare network as an ONNX graph, which it runs on CPUs and exports."""


RESNET = Recipe(
    name=None,
    backbone="resnet18.a1_in1k",
    channels=64,
    margin_px=144,
    embedded_stage=2,
    has_onnx_network=False,
)
LIGHT = Recipe(
    name="mobilenetv3",
    backbone=MOBILENET,
    channels=32,
    margin_px=176,
    embedded_stage=0,
    has_onnx_network=True,
)
RECIPES = {recipe.name: recipe for recipe in (RESNET, LIGHT)}


def rests_on_of(description: Mapping[str, Any], recipe: Recipe) -> provenance.RestsOn:
    """Returns the pretrained weights that a detector's segmenter.json lists. Without a list, its backbone is known."""
    recorded = provenance.recorded_in(description)
    return provenance.of_backbone(recipe.backbone) | {provenance.UNRECORDED} if recorded is None else recorded
