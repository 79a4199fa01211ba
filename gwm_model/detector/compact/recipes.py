"""The two recipes of a compact detector: its network, and what differs in its training and decoding.

A detector stores the name of its recipe. This module needs no torch.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Recipe:
    """A network with its tuned values."""

    name: str
    """The network's name in segmenter.json."""
    backbone: str
    """The pretrained weights, as timm names them."""
    channels: int
    """The width of the feature pyramid."""
    margin_px: int
    """The context around a window. It covers the receptive field, so that windows change no result."""
    embedded_stage: int
    """The backbone's stage whose mean features describe a scene. Training leaves the light network's last stage with
    about the same mean for all scenes, and its frozen first stage hardly notices how many objects there are."""
    learning_rate: float
    separates_classes: bool
    """Whether mirrored crops teach no class, each class is trained at its own size, and objects of different classes
    may lie on each other."""


RESNET = Recipe(
    name="resnet18",
    backbone="resnet18.a1_in1k",
    channels=64,
    margin_px=144,
    embedded_stage=2,
    learning_rate=2e-3,
    separates_classes=False,
)
LIGHT = Recipe(
    name="mobilenetv3",
    backbone="mobilenetv3_large_100.ra_in1k",
    channels=32,
    margin_px=176,
    embedded_stage=0,
    learning_rate=6e-3,
    separates_classes=True,
)
RECIPES = {recipe.name: recipe for recipe in (RESNET, LIGHT)}
