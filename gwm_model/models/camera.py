"""The per-camera network as a kind of model: those that `gwm segment` trains for the videos of a static camera."""

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gwm_model.config import WEIGHTS_FILE
from gwm_model.models.interface import Capabilities

if TYPE_CHECKING:  # it imports torch
    from gwm_model.inference.predictor import Predictor


def capabilities(description: Mapping[str, Any]) -> Capabilities:  # noqa: ARG001
    """Returns what a per-camera network can do."""
    return Capabilities(name="a per-camera network", predicts_foreground=True, has_video_mode=True)


def load(folder: Path) -> "Predictor":
    """Loads a per-camera network onto the CPU. Its weights say all about it, so it reads no description."""
    from safetensors import SafetensorError
    from safetensors.torch import load as load_tensors

    from gwm_model.extras.cameras.predictor import CameraPredictor
    from gwm_model.extras.cameras.student import Student

    try:
        student = Student.from_state_dict(load_tensors((folder / WEIGHTS_FILE).read_bytes()))
    except (SafetensorError, KeyError) as error:
        raise ValueError(f"{folder / WEIGHTS_FILE} holds no per-camera network.") from error
    return CameraPredictor(student=student)
