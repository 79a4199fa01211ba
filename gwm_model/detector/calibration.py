"""Chooses the score above which a detector's objects are as many as the true ones, on images that were held out."""

from collections.abc import Iterable, Sequence
from itertools import chain

import numpy as np

from gwm_model.detector.labels.image import IGNORED, LabelledImage
from gwm_model.detector.metrics import ImageComparison, count_error, match_boxes
from gwm_model.detector.objects import Instance

MIN_THRESHOLD = 0.2
"""Labels include objects that no head finds, and reaching their count with lower scores would add only false ones."""
MAX_THRESHOLD = 0.7
NEW_SCENE_FACTOR = 0.85
"""Objects in new scenes score lower than those in held-out frames of the training videos."""


def calibrated_threshold(
    images: Sequence[ImageComparison], *, for_new_scenes: bool = False, highest: float = MAX_THRESHOLD
) -> float:
    """Returns the score above which as many objects are found as there are true ones. Empty images count too."""
    scores = [match.score for image in images for match in match_boxes(image)]
    return _threshold(
        scores, sum(image.num_true for image in images), for_new_scenes=for_new_scenes, highest=highest
    )


def _threshold(
    scores: Iterable[float], num_true: int, *, for_new_scenes: bool = False, highest: float = MAX_THRESHOLD
) -> float:
    """Returns the threshold that keeps `num_true` of the scores, within its limits."""
    padded = [1.0, *sorted(scores, reverse=True), *[0.0] * (num_true + 1)]
    last_kept, first_dropped = padded[num_true : num_true + 2]
    threshold = min((last_kept + first_dropped) / 2, highest)
    if for_new_scenes:
        threshold *= NEW_SCENE_FACTOR
    return round(max(threshold, MIN_THRESHOLD), 4)


def compare_with_frame(detections: Sequence[Instance], frame: LabelledImage) -> ImageComparison:
    """Compares objects with a frame's labels. One that matches none and lies on ignored pixels does not count."""
    is_ignored = frame.objects == IGNORED
    ignored = [found.box for found in detections if is_ignored[found.place][found.mask].mean() >= 0.5]
    return ImageComparison.of_boxes(
        frame.size_px, frame.used_boxes(), np.reshape(ignored, (-1, 4)), detections
    )


def count_at(image: ImageComparison, threshold: float) -> int:
    """Returns the number of an image's found objects from a score on, without those in ignored regions."""
    return sum(match.score >= threshold for match in match_boxes(image))


def count_error_at(images: Sequence[ImageComparison], threshold: float) -> float:
    """Returns the count error of some images, if their objects count from this score on."""
    return count_error([count_at(image, threshold) for image in images], [image.num_true for image in images])


def expected_count_error(images: Sequence[ImageComparison], scored: slice = slice(None)) -> float:
    """Returns the count error to expect on new images: each scored one is counted at the threshold of all others."""
    scores_by_image = [[match.score for match in match_boxes(image)] for image in images]
    true_counts = [image.num_true for image in images]
    counts = []
    for index, scores in enumerate(scores_by_image):
        other_scores = chain(*scores_by_image[:index], *scores_by_image[index + 1 :])
        threshold = _threshold(other_scores, sum(true_counts) - true_counts[index])
        counts.append(sum(score >= threshold for score in scores))
    return count_error(counts[scored], true_counts[scored])
