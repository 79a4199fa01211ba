"""Calibrates the trained detector on held-out images, and compares it there with its teacher, on a worker."""

import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import cycle, islice
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from gwm.common.console import Progress
from gwm.common.torch_setup import set_up_torch
from gwm.config import SegmentConfig
from gwm.engine.stage import Stage
from gwm.extras.distill.differences import Difference, largest_differences
from gwm.extras.distill.plan import DistillPlan
from gwm.extras.distill.teacher import LabelledSample
from gwm.extras.distill.training import INTERIM, TRAINED, left_out_examples
from gwm.extras.distill.training_set import instances_of
from gwm.formats.masks import MaskRow
from gwm.formats.model import Model, open_predictor
from gwm.formats.validation import read_validation
from gwm_model.config import MIN_CONFIDENCE
from gwm_model.detector.calibration import MIN_THRESHOLD, count_error_at
from gwm_model.detector.compact.calibration import choose_threshold, with_scenes
from gwm_model.detector.compact.labels import boxes_of, split_at
from gwm_model.detector.compact.model import CompactDetector
from gwm_model.detector.interface import DecodingRequest
from gwm_model.detector.metrics import ImageComparison, ap50
from gwm_model.images import anchor_positions
from gwm_model.inference.compact_predictor import CompactPredictor

if TYPE_CHECKING:
    from gwm_model.inference.predictor import Predictor

MAX_SCENES = 512
"""The detector remembers the embeddings of up to so many training images."""
MIN_CALIBRATION_OBJECTS = 10
"""If the held-out images have fewer objects, the threshold is chosen on training images too."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Assessment:
    """The calibrated detector, and how it compares with its teacher."""

    detector: CompactDetector
    figures: dict[str, Any]
    """The summary's `seconds_per_image`, and `agreement` and `left_out_examples` if there are such images."""
    differences: Sequence[Difference]
    """The held-out images on which the two differ most."""


class _Seen(NamedTuple):
    comparison: ImageComparison
    embedding: np.ndarray


class Assess(Stage[LabelledSample, Assessment]):
    """The stage that follows the training."""

    has_network = True

    def __init__(self, plan: DistillPlan, teacher: Model) -> None:
        self._config = plan.config
        self._teacher = teacher
        self._trained_url = plan.work_url(TRAINED)
        self._interim_url = plan.work_url(INTERIM)

    def load(self, device: str, num_threads: int) -> None:
        """Sets up torch."""
        set_up_torch(num_threads, device)
        self._device = device

    def work(self, unit: LabelledSample) -> Iterator[Assessment]:
        """Yields the assessment of the detector that was trained on this sample."""
        held_out = sorted(unit.held_out)
        trained_on = sorted(unit.titles.keys() - held_out)
        positions = anchor_positions(len(trained_on), MAX_SCENES)
        scenes = [*unit.examples, *(trained_on[position] for position in positions)]
        trained = Model.open(self._trained_url)
        seen = self._see(trained, unit, [*held_out, *scenes])
        compared = {name: seen[name].comparison for name in held_out}
        threshold = _threshold(unit, seen)
        detector = with_scenes(
            replace(trained.compact_detector(), threshold=threshold),
            [seen[name].embedding for name in scenes],
            [seen[name].embedding for name in held_out],
        )
        figures: dict[str, Any] = {"seconds_per_image": self._speeds(detector, unit, held_out or scenes)}
        if any(image.num_true for image in compared.values()):
            figures["agreement"] = {"images": len(compared), **_scores([*compared.values()], threshold)}
        if left_out := left_out_examples(unit):
            figures["left_out_examples"] = self._left_out_scores(unit, left_out)
        differences = [
            *islice(largest_differences(unit, compared, threshold), self._config.report.num_samples)
        ]
        yield Assessment(detector=detector, figures=figures, differences=differences)

    def _see(self, model: Model, sample: LabelledSample, names: Sequence[str]) -> dict[str, _Seen]:
        """Runs an uncalibrated detector on some images of the sample, and compares it with their labels."""
        finder = CompactPredictor.of(model.compact_detector(), self._device)
        wanted = {*names}
        scored = sample.held_out | sample.examples.keys()
        seen = {}
        for row in (row for row in sample.rows() if row.source in wanted):
            (output,) = finder.raw_objects([finder.downscaler(sample.image(row.source))])
            lowest = 0 if row.source in scored else MIN_THRESHOLD
            found = output.decode(DecodingRequest(size_px=row.size_px, min_confidence=lowest))
            seen[row.source] = _Seen(
                ImageComparison.of_boxes(row.size_px, *_labels(sample, row), found), output.embedding
            )
            Progress.within_unit(len(seen) / len(wanted))
        return seen

    def _left_out_scores(self, sample: LabelledSample, left_out: Sequence[str]) -> dict[str, Any]:
        """Scores the interim detector on the examples that it has not seen, beside the teacher's head without them."""
        held_out = sorted(sample.held_out)
        seen = self._see(Model.open(self._interim_url), sample, [*held_out, *sample.examples])
        threshold = _threshold(sample, {name: seen[name] for name in seen if name not in left_out})
        images = [seen[name].comparison for name in left_out]
        scores = {
            "images": len(images),
            "true_objects": sum(image.num_true for image in images),
            "detector": _scores(images, threshold),
        }
        of_fit = read_validation(self._teacher.url).get("examples", {})
        if of_fit.get("last_fold_ap50") is not None:  # earlier versions did not record it
            scores["teacher"] = {
                name: round(of_fit[f"last_fold_{name}"], 4) for name in ("ap50", "count_error")
            }
        return scores

    def _speeds(
        self, detector: CompactDetector, sample: LabelledSample, names: Sequence[str]
    ) -> dict[str, float]:
        """Measures the seconds that each model takes for an image, with its masks."""
        finders = both_finders(self._teacher, self._config.tiles, Model.of(detector, "", ""), self._device)
        seconds = {}
        for role, finder in finders.items():
            originals = map(sample.image, islice(cycle(names), finder.batch_size))
            images, sizes_px = zip(
                *((finder.downscaler(image), image.shape[:2]) for image in originals), strict=True
            )
            warm_up = slice(1 if self._device == "cpu" else None)
            finder.segment(images[warm_up], sizes_px[warm_up])
            began_s = time.perf_counter()
            finder.segment(images, sizes_px)
            seconds[role] = round((time.perf_counter() - began_s) / len(images), 5)
        return seconds


def both_finders(teacher: Model, tiles: int | None, detector: Model, device: str) -> "dict[str, Predictor]":
    """Opens the teacher with its tiles, and the detector, as `gwm segment write_objects=true` would."""
    config = SegmentConfig(images="", output="", write_objects=True)
    return {
        "teacher": open_predictor(replace(config, tiles=tiles), teacher, device),
        "detector": open_predictor(config, detector, device),
    }


def _labels(sample: LabelledSample, row: MaskRow) -> tuple[np.ndarray, np.ndarray]:
    """Returns an image's boxes and its ignored regions: those of the user, or else those of the teacher."""
    if example := sample.examples.get(row.source):
        return example.boxes, example.ignored
    labels, ignored = split_at(instances_of(row), MIN_CONFIDENCE)
    return boxes_of(labels), boxes_of(ignored)


def _threshold(sample: LabelledSample, seen: Mapping[str, _Seen]) -> float:
    pseudo_labelled = [seen[name].comparison for name in sample.held_out]
    if sum(image.num_true for image in pseudo_labelled) < MIN_CALIBRATION_OBJECTS:
        pseudo_labelled = [seen[name].comparison for name in seen if name in sample.titles]
    return choose_threshold(
        pseudo_labelled, [seen[name].comparison for name in seen if name in sample.examples]
    )


def _scores(images: Sequence[ImageComparison], threshold: float) -> dict[str, float]:
    error = count_error_at(images, threshold)
    return {"ap50": round(ap50(images), 4), "count_error": round(error, 4)}
