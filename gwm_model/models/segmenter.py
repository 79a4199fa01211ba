"""The segmenter as a kind of model: the built-in model, and those of `gwm train` and `gwm adapt`."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gwm_model import provenance
from gwm_model.detector.settings import HeadSettings
from gwm_model.models.interface import Capabilities

if TYPE_CHECKING:  # it imports torch
    from gwm_model.inference.predictor import Predictor

CAPABILITIES = Capabilities(
    name="a segmenter",
    predicts_foreground=True,
    has_video_mode=True,
    has_features=True,
    is_trainable=True,
    exporters={
        "onnx": "gwm_model.export:onnx_file",
        "torch_export": "gwm_model.export:program_file",
    },
)


def capabilities(description: Mapping[str, Any]) -> Capabilities:
    """Returns what a segmenter can do, which is the same for all architectures."""
    instance_labels = HeadSettings.from_description(description).labels
    return replace(CAPABILITIES, rests_on=provenance.of_segmenter(description, instance_labels))


def load(folder: Path) -> "Predictor":
    """Loads a segmenter onto the CPU."""
    from gwm_model.inference.object_finder import ObjectFinder
    from gwm_model.networks.segmenter import load_segmenter

    return ObjectFinder(segmenter=load_segmenter(folder))
