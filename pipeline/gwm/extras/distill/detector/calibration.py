"""Calibrates a trained compact detector: its threshold, and the scenes that it counts as familiar."""

import math
from collections.abc import Sequence
from dataclasses import replace
from statistics import mean

import numpy as np
import torch

from gwm.extras.distill.detector.labels import IGNORED_CONFIDENCE, LabelRule, boxes_of, split_at
from gwm.extras.distill.detector.model import CompactDetector
from gwm_model.config import MIN_CONFIDENCE
from gwm_model.detector.calibration import calibrated_threshold
from gwm_model.detector.metrics import ImageComparison, match_boxes
from gwm_model.detector.objects import Instance

SURE_CERTAINTY = 0.75
"""Without examples, a pseudo-label counts if it teaches at least this share of the full score."""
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


def threshold_without_examples(
    images: Sequence[tuple[ImageComparison, Sequence[Instance]]], rule: LabelRule
) -> float:
    """Returns the threshold that gives the count of the sure pseudo-labels. Objects on doubtful ones do not count.

    What motion has seen at rest may be an object or scenery, so the count gives a range. Within it, the best F1
    decides. That cuts such things off only if they score lower than the labels.

    Args:
        images: the detector's objects in each image, and its pseudo-labels of all confidences.
        rule: how these have been taught.
    """
    min_confidence = SURE_CERTAINTY * rule.full_confidence
    ignoring_rest = []
    counting_rest = []
    for image, objects in images:
        sure, doubtful = split_at(objects, min_confidence)
        not_at_rest = [instance for instance in doubtful if instance.confidence != IGNORED_CONFIDENCE]
        ignoring_rest.append(_against(image, sure, doubtful))
        counting_rest.append(_against(image, sure, not_at_rest))
    if not any(image.num_true for image in counting_rest):
        return MIN_CONFIDENCE
    lowest, highest = map(calibrated_threshold, (ignoring_rest, counting_rest))
    return round(float(np.clip(_score_with_best_f1(counting_rest), lowest, highest)), 4)


def _against(
    image: ImageComparison, labels: Sequence[Instance], ignored: Sequence[Instance]
) -> ImageComparison:
    """Compares the objects that were found in an image with other labels."""
    return replace(
        image, true=ImageComparison.of_boxes(image.size_px, boxes_of(labels), boxes_of(ignored), ()).true
    )


def _score_with_best_f1(images: Sequence[ImageComparison]) -> float:
    matches = sorted(
        (match for image in images for match in match_boxes(image)), key=lambda match: -match.score
    )
    if not matches:
        return 0.0
    num_right = np.cumsum([match.true_index is not None for match in matches])
    num_found = 1 + np.arange(len(matches))
    return matches[np.argmax(num_right / (num_found + sum(image.num_true for image in images)))].score


def threshold_from_examples(
    unseen: Sequence[ImageComparison], learned: Sequence[ImageComparison], inputs: Sequence[ImageComparison]
) -> float:
    """Returns the threshold of a detector without a teacher.

    A few examples leave a wide range of thresholds that give the true count of either the unseen or the learned ones.
    From the middle of that range, it goes halfway to the threshold at which the inputs have as many objects an image as
    the examples. That one is no more than a hint, because the examples may be emptier or fuller than the inputs.

    The unseen examples alone would not do: where they show only one to four objects, their threshold can give a count
    that is more than 50 % too high.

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
