"""Runs a per-camera network (*student*) through the interface that all kinds of model share."""

from collections.abc import Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from typing import Any, Self

import cv2
import numpy as np
import torch

from gwm.extras.recordings.algorithms.cameras.student import Student
from gwm_model.detector.interface import NetworkOutput
from gwm_model.images import Downscaled, InputSize, as_pixels
from gwm_model.inference.predictor import VideoPredictor


@dataclass(frozen=True, slots=True, kw_only=True)
class CameraPredictor(VideoPredictor):
    """Predicts the foreground in the frames of one static camera."""

    student: Student

    @property
    def inputs(self) -> InputSize:
        """The size of the student's backgrounds. It also takes frames of any other size, and resizes them itself."""
        height_px, width_px = self.student.backgrounds.shape[2:]
        return InputSize((height_px, width_px), multiple_px=2)

    def predict(self, images: Sequence[Downscaled], **_options: Any) -> list[NetworkOutput]:
        """Returns each frame's foreground. It needs no refinement, because the student has learned refined edges."""
        resized = [np.stack(cv2.split(as_pixels(image))) for image in images]
        foregrounds = map(torch.from_numpy, self.student.predict(resized))
        return [NetworkOutput(each[None], None, each, is_refined=True) for each in foregrounds]

    def to(self, device: str) -> Self:
        """Returns a copy on a device, which is faster and cannot be trained, because its batch norms are folded."""
        student = deepcopy(self.student).to(device)
        student.network.fuse()
        return replace(self, student=student)

    @property
    def device(self) -> torch.device:
        """The device that holds the student."""
        return self.student.backgrounds.device

    @property
    def finds_instances(self) -> bool:
        """False: its objects are the components of its masks."""
        return False
