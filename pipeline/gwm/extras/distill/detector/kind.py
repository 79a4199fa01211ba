"""The compact detector as a kind of model: those of `gwm distill`."""

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gwm.extras.distill.detector.recipes import COMPACT_KEY, RECIPES, RESNET, rests_on_of
from gwm.extras.distill.detector.scale import BilinearResizer, Pyramid
from gwm_model.models.interface import Capabilities
from gwm_model.stills import Downscaler

if TYPE_CHECKING:  # it imports torch
    from gwm_model.inference.predictor import Predictor


def capabilities(description: Mapping[str, Any]) -> Capabilities:
    """Returns what a compact detector can do."""
    settings = description[COMPACT_KEY]
    recipe = RECIPES.get(settings.get("network"), RESNET)  # `load` refuses a network that it does not know
    exporters = {"onnx": "gwm.extras.distill.detector.export:onnx_file"}
    if recipe.has_onnx_network:
        exporters["onnx_network"] = "gwm.extras.distill.detector.export:onnx_network_file"
    return Capabilities(
        name="a compact detector",
        own_downscaler=partial(_downscaler, Pyramid(**settings["pyramid"])),
        describes_objects=True,
        exporters=exporters,
        rests_on=rests_on_of(description, recipe),
        advice_if_unfamiliar="run gwm distill on inputs that include such images, or use the teacher for them",
    )


def _downscaler(pyramid: Pyramid, zoom: float) -> Downscaler:
    return BilinearResizer(pyramid.zoomed(zoom).side_px)


def load(folder: Path) -> "Predictor":
    """Loads a compact detector onto the CPU."""
    from gwm.extras.distill.detector.model import load_compact_detector
    from gwm.extras.distill.detector.predictor import CompactPredictor

    detector = load_compact_detector(folder)
    return CompactPredictor(detector=detector, network=detector.network)
