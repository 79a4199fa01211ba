"""Lists the kinds of model, and finds the kind of a stored one. No other module knows which kinds there are."""

import json
from collections.abc import Mapping
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from gwm_model.config import CONFIG_FILE, require
from gwm_model.errors import first_line
from gwm_model.models.interface import Capabilities, ModelKind

if TYPE_CHECKING:  # it imports torch
    from gwm_model.inference.predictor import Predictor

KINDS = {"segmenter": "gwm_model.models.segmenter", "compact_detector": "gwm.extras.distill.detector.kind"}
"""The module of each kind of model, by the key of its section in segmenter.json. It is imported only for a model
of that kind."""


def load_model(folder: Path) -> "tuple[Predictor, Capabilities]":
    """Loads a model of any kind onto the CPU. Raises ValueError if the folder holds none, or a damaged one."""
    path = folder / CONFIG_FILE
    if not path.is_file():
        raise ValueError(f"{folder} holds no model: {CONFIG_FILE} is missing.")
    try:
        description = json.loads(path.read_text())
        kind = kind_of(description)
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{path} does not describe a model: {first_line(error)}.") from error
    predictor = kind.load(folder)
    capabilities = kind.capabilities(description)
    require(
        capabilities.has_video_mode or predictor.finds_instances,
        f"{capabilities.name} must either find instances or have a video mode.",
    )
    return predictor, capabilities


def kind_of(description: Any) -> ModelKind:
    """Returns the kind of the model with this segmenter.json. Raises ValueError if it is of no known kind."""
    for key, module in KINDS.items():
        if isinstance(description, Mapping) and key in description:
            return cast("ModelKind", import_module(module))
    raise ValueError(f"it has none of the sections that this version of gwm knows ({', '.join(KINDS)})")
