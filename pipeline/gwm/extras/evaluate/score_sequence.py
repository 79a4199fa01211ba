"""Scores existing masks of a sequence's frames, or of single images, against their ground truth."""

from collections.abc import Sequence
from typing import Any

import cv2
import numpy as np

from gwm.config import EvaluateConfig
from gwm.engine.job import Job
from gwm.extras.evaluate.metrics import Scores, image_scores, mask_scores, truth_checks
from gwm.extras.evaluate.plan import FramesToScore, ScoredFrames
from gwm.extras.evaluate.predictions import Predictions, read_predictions
from gwm.extras.evaluate.scoring_stage import ScoreSequence
from gwm.formats.rle import encode_mask
from gwm.labels.mask_files import Map, read_truth
from gwm.media.images import Mask
from gwm.report.page import Sample


class ScoreMasks(ScoreSequence[FramesToScore, ScoredFrames]):
    """Scores existing masks with J and F, and single images also with pixel accuracy and F_beta.

    A mask of another size than its ground truth is sampled at the centres of the truth's pixels. A missing mask
    counts as an empty one.
    """

    def __init__(self, job: Job[EvaluateConfig], predictions: Predictions) -> None:
        self._limits, self._num_samples = job.config.decode, job.config.report.num_samples
        self._url, self._kind = predictions.url, predictions.kind

    def score(self, unit: FramesToScore) -> ScoredFrames:
        """Reads the masks of a unit's frames, and returns their scores."""
        score = mask_scores if unit.is_video else image_scores
        places = filter(None, unit.masks)
        masks = read_predictions(self._url, self._kind, places, self._limits, soft=not unit.is_video)
        scores, samples, num_resized = list[Scores](), list[Sample](), 0
        for number, (place, truth_url) in enumerate(zip(unit.masks, unit.truth_urls, strict=True)):
            truth, void = read_truth(truth_url, self._limits)
            mask = next(masks) if place else np.zeros_like(truth)
            num_resized += mask.shape != truth.shape
            mask = _resized(mask, truth.shape)
            scores.append(score(mask, truth, void) | truth_checks(mask > 0.5, truth, void))
            if self._num_samples:
                samples.append(sample_of(unit, number, mask > 0.5))
        kept = extremes(samples, [each["j"] for each in scores], self._num_samples)
        return ScoredFrames(frames=unit, scores=scores, samples=kept, num_resized=num_resized)


def sample_of(unit: FramesToScore, number: int, mask: Mask, regions: Sequence[Mask] = ()) -> Sample:
    """Returns a frame as a report sample, with its mask and its regions."""
    position = int(unit.frame_index[number])
    return Sample(
        name=unit.sequence if unit.is_video else unit.names[number],
        frame_index=position if unit.is_video else None,
        image=unit.images.pick([position]),
        size=(mask.shape[0], mask.shape[1]),
        masks={"mask": encode_mask(mask)},
        regions=[*map(encode_mask, regions)],
        truth_url=unit.truth_urls[number],
    )


def extremes(samples: list[Sample], j: Sequence[Any], num_samples: int) -> list[Sample | None]:
    """Keeps the samples with the lowest and the highest J, half of `num_samples` each, and sets the others to None.

    Frames with equal scores keep their order, as they do when the report chooses among all frames.
    """
    counted = [number for number in np.argsort(j, kind="stable") if not np.isnan(j[number])]
    half = (num_samples + 1) // 2
    kept = {*counted[:half], *counted[-half:]} if half else set()
    return [samples[number] if number in kept else None for number in range(len(j))]


def _resized(mask: Map, shape: tuple[int, ...]) -> Map:
    if mask.shape == shape:
        return mask
    resized: Map = cv2.resize(mask.astype(np.float32), shape[::-1], interpolation=cv2.INTER_NEAREST_EXACT)
    return resized
