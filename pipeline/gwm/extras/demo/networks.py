"""Chooses the demo's networks by the weights that can be had."""

import os
from pathlib import Path

import torch
from torchvision.models import get_model_weights

from gwm.common.console import say
from gwm.common.errors import GwmError
from gwm.common.load_config import load_config
from gwm.common.torch_setup import usable_gpus
from gwm.config import PrepareConfig, TrainConfig
from gwm.engine.resources import flow_network
from gwm.formats.dataset import Dataset
from gwm.formats.model import fresh_segmenter
from gwm_model.config import BACKBONE_VARIABLE, RAFT_VARIABLE, BackboneConfig, SegmenterConfig
from gwm_model.errors import first_line
from gwm_model.flow.raft_weights import RaftName
from gwm_model.networks.hub import published_dinov2

VALUES = "conf/demo"
"""The folder with the commands' values."""
SEGMENTERS = {
    "residual": ("train_default.yaml", "the default one, a residual head on DINOv2 ViT-S/14"),
    "maskformer": ("train_backbone.yaml", "a decoder on DINOv2 ViT-S/14"),
    "unet": ("train.yaml", "a U-Net from scratch"),
}
"""By architecture: the file with the values of its training, and its description."""


def prepare_config(words: list[str]) -> PrepareConfig:
    """Flow by RAFT where a variable names its weights or torch's cache has them; else by DIS, which needs none."""
    best = flow_network(on_gpu=usable_gpus() > 0)
    networks: tuple[RaftName, ...] = (best, "raft_small", "raft_large")
    at_hand = [name for name in networks if os.environ.get(RAFT_VARIABLE) or is_cached(name)]
    chosen = [f"estimate_flow.estimator={name}" for name in at_hand[:1]]
    return load_config(PrepareConfig, f"{VALUES}/prepare.yaml", [*words, *chosen])


def is_cached(network: RaftName) -> bool:
    """Whether the weights that would be downloaded are there already."""
    url: str = get_model_weights(network)["DEFAULT"].url
    return Path(torch.hub.get_dir(), "checkpoints", Path(url).name).is_file()


def train_config(words: list[str]) -> TrainConfig:
    """The training of the segmenter with which the output was begun, or else of the best one that can be had."""
    output = load_config(TrainConfig, None, words).output
    architecture = begun_architecture(output) or available_architecture()
    return load_config(TrainConfig, f"{VALUES}/{SEGMENTERS[architecture][0]}", words)


def begun_architecture(output: str) -> str | None:
    """That of an earlier demo's model: a rerun continues it, whichever weights can be had by now."""
    begun = Dataset.found(output)
    architecture = begun.record.text("segmenter.architecture") if begun else None
    if architecture not in SEGMENTERS:
        return None
    if architecture != "residual":
        say(
            f"{output} was started with another architecture, and keeps it: use a new output for the default one."
        )
    return str(architecture)


def available_architecture() -> str:
    """The default one, for which DINOv2 is downloaded; else another one, and it says why."""
    if weights := os.environ.get(BACKBONE_VARIABLE):
        if "://" not in weights and not Path(weights).is_file():
            raise GwmError(f"{BACKBONE_VARIABLE} names no file: {weights}")
        architecture = fresh_segmenter(SegmenterConfig()).config.architecture
        if architecture != "residual":
            say(
                f"The default segmenter needs the published DINOv2, and {BACKBONE_VARIABLE} names other weights."
            )
        return architecture
    try:
        published_dinov2(BackboneConfig().name)
    except OSError as error:
        say(
            f"The default segmenter needs DINOv2, which cannot be downloaded ({first_line(error.__cause__ or error)}), "
            f"so a small U-Net takes its place; {BACKBONE_VARIABLE} may name a copy of the weights."
        )
        return "unet"
    return "residual"
