"""A kind of model that gwm does not know: its objects are the parts of an image that are brighter than a threshold."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import torch
from safetensors.numpy import load_file, save_file

from gwm_model.config import CONFIG_FILE, WEIGHTS_FILE
from gwm_model.detector.interface import DecodingRequest, DetectorOutput, NetworkOutput
from gwm_model.detector.objects import Instance, component_instances
from gwm_model.images import Downscaled, InputSize, as_pixels
from gwm_model.inference.predictor import Predictor, VideoPredictor
from gwm_model.models.interface import Capabilities

KEY = "brightness"
SIZE_PX = 64, 96
CONFIDENCE = 0.75


@dataclass(frozen=True)
class BrightParts:
    mask: np.ndarray

    def decode(self, request: DecodingRequest) -> list[Instance]:
        mask = cv2.resize(self.mask.view(np.uint8), request.size_px[::-1]) > 0
        return component_instances(mask, 0, CONFIDENCE)


@dataclass(frozen=True, kw_only=True)
class BrightObjects(Predictor):
    threshold: float
    inputs = InputSize(SIZE_PX, 1)

    def predict(self, images: Sequence[Downscaled], **_: Any) -> list[DetectorOutput]:
        return [DetectorOutput(BrightParts(as_pixels(image).mean(2) > self.threshold)) for image in images]


@dataclass(frozen=True, kw_only=True)
class BrightForeground(VideoPredictor):
    threshold: float
    inputs = InputSize(SIZE_PX, 1)
    finds_instances = False

    def predict(self, images: Sequence[Downscaled], *_: Any, **__: Any) -> list[NetworkOutput]:
        maps = [torch.from_numpy(as_pixels(image).mean(2) > self.threshold).float() for image in images]
        return [NetworkOutput(torch.stack([1 - each, each]), None, each, is_refined=True) for each in maps]


def capabilities(description: Mapping[str, Any]) -> Capabilities:
    has_foreground = description[KEY] == "foreground"
    return Capabilities(
        name="a brightness threshold", predicts_foreground=has_foreground, has_video_mode=has_foreground
    )


def load(folder: Path) -> Predictor:
    description = json.loads((folder / CONFIG_FILE).read_text())
    predictor = BrightForeground if description[KEY] == "foreground" else BrightObjects
    return predictor(threshold=load_file(folder / WEIGHTS_FILE)["threshold"].item())


def save(folder: Path, predicts: str) -> None:
    """Saves a model that predicts "objects", or only a "foreground"."""
    folder.mkdir()
    save_file({"threshold": np.array([128.0])}, folder / WEIGHTS_FILE)
    (folder / CONFIG_FILE).write_text(json.dumps({KEY: predicts}))
