"""The compact detector as a kind of model: those of `gwm distill`."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gwm_model.config import COMPACT_KEY
from gwm_model.detector.compact.recipes import LIGHT
from gwm_model.detector.compact.scale import BilinearResizer, Pyramid
from gwm_model.models.interface import Capabilities

if TYPE_CHECKING:  # it imports torch
    from gwm_model.inference.predictor import Predictor


def capabilities(description: Mapping[str, Any]) -> Capabilities:
    """Returns what a compact detector can do."""
    of_resnet = Capabilities(
        name="a compact detector",
        own_scale=Pyramid(**description[COMPACT_KEY]["pyramid"]),
        exporters={"onnx": "gwm_model.extras.export_compact:onnx_file"},
    )
    if description[COMPACT_KEY].get("network") != LIGHT.name:
        return of_resnet
    return replace(
        of_resnet,
        own_resizer=BilinearResizer,
        describes_objects=True,
        exporters={
            **of_resnet.exporters,
            "onnx_network": "gwm_model.extras.export_compact:onnx_network_file",
        },
    )


def load(folder: Path) -> "Predictor":
    """Loads a compact detector onto the CPU."""
    from gwm_model.detector.compact.model import load_compact_detector
    from gwm_model.inference.compact_predictor import CompactPredictor

    detector = load_compact_detector(folder)
    return CompactPredictor(detector=detector, network=detector.network)
