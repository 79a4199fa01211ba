"""Chooses the demo's networks according to the pretrained weights that are available."""

import os
from collections.abc import Sequence
from dataclasses import dataclass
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
from gwm_model.flow.raft_weights import RaftName, downloaded_checkpoint
from gwm_model.networks.hub import published_dinov2
from gwm_model.networks.weights import impatient_downloads
from gwm_model.postprocessing.sam import published_sam

VALUES = "conf/demo"
"""The folder with the config files of the demo's commands."""
SEGMENTERS = {
    "residual": ("train_default.yaml", "the default one, a residual head on DINOv2 ViT-S/14"),
    "maskformer": ("train_backbone.yaml", "a decoder on DINOv2 ViT-S/14"),
    "unet": ("train.yaml", "a U-Net from scratch"),
}
"""The training config file and the description of each segmenter, by architecture."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Choice:
    """A network that `gwm demo --paper` can use, with the options or the config that select it."""

    description: str
    options: Sequence[str] = ()
    config: str | None = None
    """A config that replaces the paper's."""
    warning: str = ""
    """The warning to show if this network stands in for the paper's."""


FLOW_NETWORKS = {
    "raft_large": Choice(description="RAFT"),
    "raft_small": Choice(description="the small RAFT", options=["estimate_flow.estimator=raft_small"]),
    "dis": Choice(
        description="DIS at 240 px",
        options=["estimate_flow.estimator=dis", "decode.short_side_px=240"],
        warning="RAFT's weights could not be downloaded, so the flow is that of DIS, which gives worse masks. For "
        f"RAFT, name a copy of its weights in {RAFT_VARIABLE}, and give another --output.",
    ),
}
MASKFORMER = Choice(description="MaskFormer on DINOv2 ViT-S/14")
UNET = Choice(
    description=SEGMENTERS["unet"][1],
    config=f"{VALUES}/{SEGMENTERS['unet'][0]}",
    warning="DINOv2 could not be downloaded, so a small U-Net takes MaskFormer's place, and there is no DINO merging. "
    f"For MaskFormer, name a copy of the weights in {BACKBONE_VARIABLE}, and give another --output.",
)


def paper_flow(output: str, *, are_rendered: bool) -> Choice:
    """Returns the flow network that an output was started with, or else RAFT. Rendered videos can do with DIS."""
    estimator = _recorded(output, "estimate_flow.estimator")
    if estimator is None:
        estimator = _available_flow_network() if are_rendered else flow_network(on_gpu=True)
    return _announced(FLOW_NETWORKS.get(estimator, FLOW_NETWORKS["raft_large"]))


def _recorded(output: str, option: str) -> str | None:
    """Returns the value of an option with which an output was started, or None if it was not."""
    begun = Dataset.found(output)
    return begun.record.text(option) if begun else None


def _why_no_dinov2(*, are_rendered: bool) -> str | None:
    """Downloads DINOv2 unless it is cached. If that fails, returns the reason; raises GwmError for a user's videos."""
    try:
        published_dinov2(BackboneConfig().name)
    except OSError as error:
        reason = first_line(error.__cause__ or error)
        if are_rendered:
            return reason
        raise GwmError(
            f"Training on your videos needs DINOv2, which cannot be downloaded ({reason}); {BACKBONE_VARIABLE} may "
            "name a copy of the weights."
        ) from error
    return None


def _available_flow_network() -> str:
    try:
        with impatient_downloads():
            downloaded_checkpoint("raft_large", "pretrained")
    except OSError as error:
        say(f"gwm: the download failed ({first_line(error)}).")
        return "dis"
    return flow_network(on_gpu=True)  # the large one, unless the user's weights are the small one's


def paper_segmenter(output: str, *, are_rendered: bool) -> Choice:
    """Returns the segmenter that an output was started with, or else MaskFormer. Rendered videos may get a U-Net."""
    if architecture := _recorded(output, "segmenter.architecture"):
        return _announced(UNET if architecture == "unet" else MASKFORMER)
    if not os.environ.get(BACKBONE_VARIABLE) and (reason := _why_no_dinov2(are_rendered=are_rendered)):
        say(f"gwm: the download failed ({reason}).")
        return _announced(UNET)
    return MASKFORMER


def _announced(choice: Choice) -> Choice:
    if choice.warning:
        say(f"gwm: warning: {choice.warning}")
    return choice


def prepare_config(words: list[str]) -> PrepareConfig:
    """Returns the demo's config for `gwm prepare`, with the overrides in `words`.

    It uses RAFT if an environment variable names its weights or torch's cache has them, and otherwise DIS, which needs
    no weights.
    """
    best = flow_network(on_gpu=usable_gpus() > 0)
    networks: tuple[RaftName, ...] = (best, "raft_small", "raft_large")
    at_hand = [name for name in networks if os.environ.get(RAFT_VARIABLE) or is_cached(name)]
    chosen = [f"estimate_flow.estimator={name}" for name in at_hand[:1]]
    return load_config(PrepareConfig, f"{VALUES}/prepare.yaml", [*words, *chosen])


def is_cached(network: RaftName) -> bool:
    """Returns whether a RAFT network's pretrained weights are already in torch's cache."""
    url: str = get_model_weights(network)["DEFAULT"].url
    return Path(torch.hub.get_dir(), "checkpoints", Path(url).name).is_file()


def train_config(words: list[str], *, are_rendered: bool) -> TrainConfig:
    """Returns the demo's config for `gwm train`, with the overrides in `words`.

    It trains the architecture that the output was started with, or else the best one that is available.
    """
    output = load_config(TrainConfig, None, words).output
    architecture = begun_architecture(output) or available_architecture(are_rendered=are_rendered)
    if are_rendered and architecture == "residual":
        words = [*words, f"instance_labels={_instance_labels(output)}"]
    return load_config(TrainConfig, f"{VALUES}/{SEGMENTERS[architecture][0]}", words)


def _instance_labels(output: str) -> str:
    """Returns the instance labels that an output was started with, or else the best that are available."""
    if Dataset.found(output):
        return _recorded(output, "instance_labels") or "auto"
    try:
        published_sam()
    except OSError as error:
        say(f"SAM 2 cannot be downloaded ({first_line(error)}), so objects are learned from motion alone.")
        return "components"
    return "auto"


def begun_architecture(output: str) -> str | None:
    """Returns the architecture of the model that an earlier demo started in `output`, or None if there is none.

    A rerun resumes that model, whichever weights are available by then.
    """
    architecture = _recorded(output, "segmenter.architecture")
    if architecture not in SEGMENTERS:
        return None
    if architecture != "residual":
        say(
            f"{output} was started with another architecture, and keeps it: use a new output for the default one."
        )
    return str(architecture)


def available_architecture(*, are_rendered: bool) -> str:
    """Returns the default architecture if DINOv2 is available; else, for rendered videos, a fallback, and says why.

    DINOv2 is downloaded unless an environment variable names the backbone's weights.
    """
    if weights := os.environ.get(BACKBONE_VARIABLE):
        if "://" not in weights and not Path(weights).is_file():
            raise GwmError(f"{BACKBONE_VARIABLE} names no file: {weights}")
        architecture = fresh_segmenter(SegmenterConfig()).config.architecture
        if architecture != "residual":
            say(
                f"The default segmenter needs the published DINOv2, and {BACKBONE_VARIABLE} names other weights."
            )
        return architecture
    if reason := _why_no_dinov2(are_rendered=are_rendered):
        say(
            f"The default segmenter needs DINOv2, which cannot be downloaded ({reason}), "
            f"so a small U-Net takes its place; {BACKBONE_VARIABLE} may name a copy of the weights."
        )
        return "unet"
    return "residual"
