"""Calibrates a trained compact detector: its threshold, and the scenes that it counts as familiar."""

import math
from collections.abc import Sequence
from dataclasses import replace
from statistics import mean

import numpy as np
import torch

from gwm_model.config import MIN_CONFIDENCE
from gwm_model.detector.calibration import calibrated_threshold
from gwm_model.detector.compact.model import CompactDetector
from gwm_model.detector.metrics import ImageComparison, match_boxes

MAX_WITHOUT_TEACHER = 0.85
"""The highest threshold without a teacher. No doubtful label then lowers the scores of look-alikes."""
FAMILIAR_DISTANCE = 0.05
"""An image within this cosine distance of a training image is always familiar."""
HELD_OUT_QUANTILE = 0.95
HELD_OUT_MARGIN = 1.5
"""So is one within this many times the distance that the held-out images have at that quantile."""


def choose_threshold(
    pseudo_labelled: Sequence[ImageComparison], examples: Sequence[ImageComparison]
) -> float:
    """Returns the mean of the thresholds that give the teacher's count and the count of the examples.

    The first repeats the teacher's bias. The second is too high for new images, as the detector knows the examples.
    """
    with_objects = [
        images for images in (pseudo_labelled, examples) if any(image.num_true for image in images)
    ]
    return round(mean(map(calibrated_threshold, with_objects)), 4) if with_objects else MIN_CONFIDENCE


def threshold_from_examples(
    unseen: Sequence[ImageComparison], learned: Sequence[ImageComparison], inputs: Sequence[ImageComparison]
) -> float:
    """Returns the threshold of a detector without a teacher.

    A few examples leave a wide range of thresholds that give the true count of either the unseen or the learned ones.
    From the middle of that range, it goes halfway to the threshold at which the inputs have as many objects an image as
    the examples. That one is no more than a hint, because the examples may be emptier or fuller than the inputs.

    Args:
        unseen: the examples that were left out at first, with the objects that the network found in them then.
        learned: all examples, with the objects of the final network.
        inputs: unlabelled images that it has never learned, with its objects.
    """
    of_unseen = calibrated_threshold(
        unseen or learned, for_new_scenes=not unseen, highest=MAX_WITHOUT_TEACHER
    )
    if not inputs:
        return of_unseen
    num_true = sum(image.num_true for image in learned)
    lowest = min(of_unseen, calibrated_threshold(learned, highest=MAX_WITHOUT_TEACHER))
    highest = max(of_unseen, min(_score_at_rank(learned, num_true), MAX_WITHOUT_TEACHER))
    of_inputs = _score_at_rank(inputs, math.ceil(len(inputs) * num_true / len(learned)))
    middle = (lowest + highest) / 2
    return round((middle + float(np.clip(of_inputs, lowest, highest))) / 2, 4)


def _score_at_rank(images: Sequence[ImageComparison], rank: int) -> float:
    """Returns the lowest score among so many of the most confident objects, or 0 if there are fewer."""
    scores = sorted((match.score for image in images for match in match_boxes(image)), reverse=True)
    return scores[rank - 1] if 0 < rank <= len(scores) else 0.0


def with_scenes(
    detector: CompactDetector, trained_on: Sequence[np.ndarray], held_out: Sequence[np.ndarray]
) -> CompactDetector:
    """Gives a detector the embeddings of its images. Where held-out ones are less alike, it expects less of others."""
    scenes = np.stack(trained_on)
    distances = [1 - float((scenes @ embedding).max()) for embedding in held_out]
    usual_distance = float(np.quantile(distances, HELD_OUT_QUANTILE)) if distances else 0.0
    return replace(
        detector,
        scenes=torch.from_numpy(np.stack([*trained_on, *held_out])),
        min_resemblance=round(1 - max(FAMILIAR_DISTANCE, HELD_OUT_MARGIN * usual_distance), 4),
    )
