"""Calibrates a trained compact detector: its threshold, and the scenes that it counts as familiar."""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import torch

from gwm_model.detector.calibration import calibrated_threshold
from gwm_model.detector.compact.model import CompactDetector
from gwm_model.detector.metrics import Comparison

MIN_RESEMBLANCE = 0.9


def choose_threshold(held_out: Sequence[Comparison], examples: Sequence[Comparison]) -> float:
    """Returns the score from which a detector's objects count."""
    return calibrated_threshold([*held_out, *examples])


def with_scenes(
    detector: CompactDetector, trained_on: Sequence[np.ndarray], held_out: Sequence[np.ndarray]
) -> CompactDetector:
    """Gives a detector the embeddings of its images. Where held-out ones are less alike, it expects less of others."""
    scenes = np.stack(trained_on)
    resemblances = [float((scenes @ embedding).max()) for embedding in held_out]
    return replace(
        detector,
        scenes=torch.from_numpy(np.stack([*trained_on, *held_out])),
        min_resemblance=round(min([MIN_RESEMBLANCE, *resemblances]), 4),
    )
