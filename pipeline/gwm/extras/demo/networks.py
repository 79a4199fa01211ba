"""Chooses the demo's networks according to the pretrained weights that are available."""

import os
from collections.abc import Sequence
from dataclasses import dataclass

from gwm.common.console import say
from gwm.common.errors import GwmError
from gwm.engine.resources import flow_network
from gwm.formats.dataset import Dataset
from gwm_model.config import BACKBONE_VARIABLE, RAFT_VARIABLE, BackboneConfig
from gwm_model.errors import first_line
from gwm_model.flow.raft_weights import downloaded_checkpoint
from gwm_model.networks.hub import published_dinov2
from gwm_model.networks.weights import impatient_downloads

VALUES = "conf/demo"
"""The folder with the config files of the demo's commands."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Choice:
    """A network that `gwm demo` can use, with the options or the config that select it."""

    description: str
    options: Sequence[str] = ()
    config: str = ""
    """A segmenter's config for rendered videos, in the folder VALUES."""
    warning: str = ""
    """The warning to show if this network stands in for the default one."""


FLOW_NETWORKS = {
    "raft_large": Choice(description="RAFT"),
    "raft_small": Choice(description="the small RAFT", options=["estimate_flow.estimator=raft_small"]),
    "dis": Choice(
        description="DIS at 360 px",
        options=["estimate_flow.estimator=dis", "decode.short_side_px=360"],
        warning="RAFT's weights could not be downloaded, so the flow is that of DIS, which gives worse masks. For "
        f"RAFT, name a copy of its weights in {RAFT_VARIABLE}, and give another --output.",
    ),
}
MASKFORMER = Choice(description="MaskFormer on DINOv2 ViT-S/14", config="train.yaml")
UNET = Choice(
    description="a U-Net from scratch",
    config="train_unet.yaml",
    warning="DINOv2 could not be downloaded, so a small U-Net takes MaskFormer's place, and there is no DINO merging. "
    f"For MaskFormer, name a copy of the weights in {BACKBONE_VARIABLE}, and give another --output.",
)


def flow_choice(output: str, *, are_rendered: bool) -> Choice:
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


def segmenter_choice(output: str, *, are_rendered: bool) -> Choice:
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
