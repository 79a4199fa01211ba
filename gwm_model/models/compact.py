"""The compact detector as a kind of model: those of `gwm distill`."""

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gwm_model import provenance
from gwm_model.config import COMPACT_KEY
from gwm_model.detector.compact.recipes import RECIPES, RESNET
from gwm_model.detector.compact.scale import Pyramid
from gwm_model.models.interface import Capabilities

if TYPE_CHECKING:  # it imports torch
    from gwm_model.inference.predictor import Predictor


def capabilities(description: Mapping[str, Any]) -> Capabilities:
    """Returns what a compact detector can do."""
    settings = description[COMPACT_KEY]
    recipe = RECIPES.get(settings.get("network"), RESNET)  # `load` refuses a network that it does not know
    exporters = {"onnx": "gwm_model.extras.export_compact:onnx_file"}
    if recipe.has_onnx_network:
        exporters["onnx_network"] = "gwm_model.extras.export_compact:onnx_network_file"
    return Capabilities(
        name="a compact detector",
        own_scale=Pyramid(**settings["pyramid"]),
        own_resizer=recipe.resizer,
        describes_objects=recipe.describes_objects,
        exporters=exporters,
        rests_on=provenance.of_detector(description, recipe.backbone),
    )


def load(folder: Path) -> "Predictor":
    """Loads a compact detector onto the CPU."""
    from gwm_model.detector.compact.model import load_compact_detector
    from gwm_model.inference.compact_predictor import CompactPredictor

    detector = load_compact_detector(folder)
    return CompactPredictor(detector=detector, network=detector.network)
