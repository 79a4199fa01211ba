"""Calibrates the trained detector on held-out images, and compares it there with any teacher, on a worker."""

import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import cycle, islice
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from gwm.common.console import Progress
from gwm.common.torch_setup import set_up_torch
from gwm.config import SegmentConfig
from gwm.engine.stage import Stage
from gwm.extras.distill.classes import scores_by_class
from gwm.extras.distill.detector.calibration import (
    choose_threshold,
    threshold_from_examples,
    threshold_without_examples,
    with_scenes,
)
from gwm.extras.distill.detector.labels import WITH_EXAMPLES, boxes_of, pseudo_labelled, split_at
from gwm.extras.distill.detector.model import CompactDetector
from gwm.extras.distill.detector.naming import fit_class_probe
from gwm.extras.distill.detector.predictor import CompactPredictor
from gwm.extras.distill.differences import Difference, largest_differences
from gwm.extras.distill.models import detector_of, unsaved_model
from gwm.extras.distill.motion_check import check_by_motion
from gwm.extras.distill.plan import DistillPlan
from gwm.extras.distill.separation_check import check_separation
from gwm.extras.distill.teacher import LabelledSample, decoded
from gwm.extras.distill.training import INTERIM, TRAINED, left_out_examples
from gwm.extras.evaluate.objects.scores import ComparedImage
from gwm.formats.masks import MaskRow
from gwm.formats.model import Model, open_predictor
from gwm.formats.validation import read_validation
from gwm.labels.label_files.labelme import IGNORE_LABEL
from gwm_model.config import MIN_CONFIDENCE
from gwm_model.detector.calibration import MIN_THRESHOLD, count_error_at
from gwm_model.detector.interface import DecodingRequest
from gwm_model.detector.labels.image import UNKNOWN_CLASS
from gwm_model.detector.metrics import ImageComparison, ap50, match_boxes
from gwm_model.images import anchor_positions
from gwm_model.postprocessing.sam import Sam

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
    """The summary's `seconds_per_image`, and any `agreement`, `left_out_examples`, `training_examples`,
    `motion_check` and `separation_check`."""
    differences: Sequence[Difference]
    """The held-out images on which the two differ most."""


class _Seen(NamedTuple):
    comparison: ImageComparison
    embedding: np.ndarray
    found_classes: Sequence[str]
    """The class of each found object; empty if the detector has no classes."""


class Assess(Stage[LabelledSample, Assessment]):
    """The stage that follows the training."""

    has_network = True

    def __init__(self, plan: DistillPlan, teacher: Model | None, sam: Sam | None = None) -> None:
        self._sam = sam
        self._config = plan.config
        self._uses_motion = plan.uses_motion
        self._teacher = teacher
        self._trained_url = plan.work_url(TRAINED)
        self._interim_url = plan.work_url(INTERIM)

    def load(self, device: str, num_threads: int) -> None:
        """Sets up torch."""
        set_up_torch(num_threads, device)
        self._device = device

    def work(self, unit: LabelledSample) -> Iterator[Assessment]:
        """Yields the assessment of the detector that was trained on this sample."""
        labelled = {row.source for row in unit.rows()}  # an image on which the teacher has failed has no row
        held_out = sorted(unit.held_out & labelled)
        trained_on = sorted((unit.titles.keys() - unit.held_out) & labelled)
        examples = [name for name in unit.examples if name in labelled]
        positions = anchor_positions(len(trained_on), MAX_SCENES)
        scenes = [*examples, *(trained_on[position] for position in positions)]
        trained = Model.open(self._trained_url)
        seen = self._see(trained, unit, [*held_out, *scenes])
        compared = {name: seen[name].comparison for name in held_out}
        left_out = [name for name in left_out_examples(unit) if name in labelled]
        threshold = self._final_threshold(unit, seen, left_out)
        detector = with_scenes(
            replace(detector_of(trained), threshold=threshold),
            [seen[name].embedding for name in scenes],
            [seen[name].embedding for name in held_out],
        )
        figures: dict[str, Any] = {"seconds_per_image": self._speeds(detector, unit, held_out or scenes)}
        class_names = [category.name for category in detector.classes]
        for key, names in (("agreement", held_out), ("training_examples", examples)):
            images = {name: seen[name] for name in names}
            if any(image.comparison.num_true for image in images.values()):
                figures[key] = {
                    **_sizes(images.values()),
                    **_scores([image.comparison for image in images.values()], threshold),
                    **self._class_figures(unit, images, class_names, threshold),
                }
        if left_out:
            figures["left_out_examples"] = self._left_out_scores(unit, left_out, class_names)
        if "agreement" in figures and unit.corrections:
            figures["agreement"]["teacher"] = _teachers_scores(unit, held_out)
        finder = CompactPredictor.of(detector, self._device)
        if motion := check_by_motion(finder, unit):
            figures["motion_check"] = motion._asdict()
        if self._sam and (separation := check_separation(finder, self._sam.to(self._device), unit)):
            figures["separation_check"] = separation._asdict()
        differences = [
            *islice(largest_differences(unit, compared, threshold), self._config.report.num_samples)
        ]
        yield Assessment(detector=detector, figures=figures, differences=differences)

    def _see(self, model: Model, sample: LabelledSample, names: Sequence[str]) -> dict[str, _Seen]:
        """Runs an uncalibrated detector on some images of the sample, and compares it with their labels."""
        finder = CompactPredictor.of(detector_of(model), self._device)
        wanted = {*names}
        scored = sample.held_out | sample.examples.keys()
        seen = {}
        for row in (row for row in sample.rows() if row.source in wanted):
            (output,) = finder.raw_objects([finder.downscaler(sample.image(row.source))])
            lowest = 0 if row.source in scored else MIN_THRESHOLD
            found = output.decode(DecodingRequest(size_px=row.size_px, min_confidence=lowest))
            seen[row.source] = _Seen(
                ImageComparison.of_boxes(row.size_px, *_labels(sample, row), found),
                output.embedding,
                [instance.category.name for instance in found if instance.category],
            )
            Progress.within_unit(len(seen) / len(wanted))
        return seen

    def _final_threshold(
        self, sample: LabelledSample, seen: Mapping[str, _Seen], left_out: Sequence[str]
    ) -> float:
        """Returns the detector's threshold. Without a teacher, the interim detector scores the left-out examples."""
        if self._uses_motion:
            names = {*_calibration_images(sample, seen)}
            rows = (row for row in sample.rows() if row.source in names)
            images = [(seen[row.source].comparison, sample.objects_of(row)) for row in rows]
            return threshold_without_examples(images, sample.label_rule())
        if self._teacher:
            return _threshold(sample, seen)
        by_interim = self._see(Model.open(self._interim_url), sample, left_out) if left_out else {}
        return threshold_from_examples(
            unseen=[image.comparison for image in by_interim.values()],
            learned=[seen[name].comparison for name in sample.examples],
            inputs=[seen[name].comparison for name in sample.titles],
        )

    def _left_out_scores(
        self, sample: LabelledSample, left_out: Sequence[str], class_names: Sequence[str]
    ) -> dict[str, Any]:
        """Scores the interim detector on the examples that it has not seen, beside the teacher's head without them."""
        held_out = sorted(sample.held_out) if self._teacher else []
        seen = self._see(Model.open(self._interim_url), sample, [*held_out, *sample.examples])
        threshold = _threshold(sample, {name: seen[name] for name in seen if name not in left_out})
        images = {name: seen[name] for name in left_out}
        scores = {
            **_sizes(images.values()),
            "detector": _scores([image.comparison for image in images.values()], threshold),
            **self._class_figures(sample, images, class_names, threshold),
        }
        of_fit = read_validation(self._teacher.url).get("examples", {}) if self._teacher else {}
        if of_fit.get("last_fold_ap50") is not None:  # earlier versions did not record it
            scores["teacher"] = {
                name: round(of_fit[f"last_fold_{name}"], 4) for name in ("ap50", "count_error")
            }
        return scores

    def _class_figures(
        self, sample: LabelledSample, seen: Mapping[str, _Seen], class_names: Sequence[str], threshold: float
    ) -> dict[str, Any]:
        """Returns the `classes` of the scores on some examples, or on held-out images; nothing without classes."""
        if not class_names:
            return {}
        if seen.keys() <= sample.examples.keys():
            true_classes = {name: sample.examples[name].categories for name in seen}
        else:
            true_classes = self._name_teachers_objects(sample, seen, class_names)
        images = [_with_classes(seen[name], true_classes[name], threshold) for name in seen]
        return {"classes": scores_by_class(images, class_names)}

    def _name_teachers_objects(
        self, sample: LabelledSample, names: Collection[str], class_names: Sequence[str]
    ) -> dict[str, Sequence[str]]:
        """Returns the classes that the training's probe gives to each image's labels, or IGNORE_LABEL if it doubts."""
        if self._teacher is None or (backbone := self._teacher.segmenter(self._device).backbone) is None:
            raise ValueError("a teacher that was fitted to boxes has a backbone")
        probe = fit_class_probe(backbone, [*sample.examples.values()], class_names)
        name_by_index = {UNKNOWN_CLASS: IGNORE_LABEL, **dict(enumerate(class_names))}
        classes: dict[str, Sequence[str]] = {}
        for row in (row for row in sample.rows() if row.source in names):
            labels, _ = split_at(sample.objects_of(row), MIN_CONFIDENCE)
            image = pseudo_labelled(sample.image(row.source), labels, WITH_EXAMPLES)
            class_indices = probe.classify(backbone, image).classes.tolist()
            by_box = dict(
                zip(map(tuple, image.boxes.tolist()), class_indices, strict=True)
            )  # in another order
            classes[row.source] = [name_by_index[by_box[tuple(label.box)]] for label in labels]
        return classes

    def _speeds(
        self, detector: CompactDetector, sample: LabelledSample, names: Sequence[str]
    ) -> dict[str, float]:
        """Measures the seconds that each model takes for an image, with its masks."""
        finders = both_finders(self._teacher, self._config.tiles, unsaved_model(detector), self._device)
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


def both_finders(
    teacher: Model | None, tiles: int | None, detector: Model, device: str
) -> "dict[str, Predictor]":
    """Opens any teacher with its tiles, and the detector, as `gwm segment write_objects=true` would."""
    config = SegmentConfig(images="", output="", write_objects=True)
    finders = {"teacher": open_predictor(replace(config, tiles=tiles), teacher, device)} if teacher else {}
    return finders | {"detector": open_predictor(config, detector, device)}


def _labels(sample: LabelledSample, row: MaskRow) -> tuple[np.ndarray, np.ndarray]:
    """Returns an image's boxes and its ignored regions: those of the user, or else those of the teacher."""
    if example := sample.examples.get(row.source):
        return example.boxes, example.ignored
    labels, ignored = split_at(sample.objects_of(row), MIN_CONFIDENCE)
    return boxes_of(labels), boxes_of(ignored)


def _calibration_images(sample: LabelledSample, seen: Mapping[str, _Seen]) -> list[str]:
    """Returns the held-out images, or all copies of inputs if these have too few objects."""
    held_out = [name for name in sample.held_out if name in seen]
    if sum(seen[name].comparison.num_true for name in held_out) >= MIN_CALIBRATION_OBJECTS:
        return held_out
    return [name for name in seen if name in sample.titles]


def _threshold(sample: LabelledSample, seen: Mapping[str, _Seen]) -> float:
    of_teacher = [seen[name].comparison for name in _calibration_images(sample, seen)]
    return choose_threshold(of_teacher, [seen[name].comparison for name in seen if name in sample.examples])


def _sizes(seen: Collection[_Seen]) -> dict[str, int]:
    return {"images": len(seen), "true_objects": sum(image.comparison.num_true for image in seen)}


def _teachers_scores(sample: LabelledSample, names: Collection[str]) -> dict[str, float]:
    """Scores the teacher's own objects against the corrected labels, as the detector's are."""
    images = [
        ImageComparison.of_boxes(row.size_px, *_labels(sample, row), decoded(row.objects))
        for row in sample.rows()
        if row.source in names
    ]
    return _scores(images, MIN_CONFIDENCE)


def _scores(images: Sequence[ImageComparison], threshold: float) -> dict[str, float]:
    matches = [match for image in images for match in match_boxes(image) if match.true_index is not None]
    num_matched = sum(match.score >= threshold for match in matches)
    return {
        "ap50": round(ap50(images), 4),
        "count_error": round(count_error_at(images, threshold), 4),
        "recall": round(num_matched / max(1, sum(image.num_true for image in images)), 4),
    }


def _with_classes(seen: _Seen, true_classes: Sequence[str], threshold: float) -> ComparedImage:
    """Returns an image as `gwm evaluate` scores it by class, with the threshold as the default confidence."""
    image = seen.comparison
    of_ignored = [IGNORE_LABEL] * (len(image.true) - len(true_classes))
    true = [
        label | {"class": name, "iscrowd": int(name == IGNORE_LABEL)}
        for label, name in zip(image.true, [*true_classes, *of_ignored], strict=True)
    ]
    found = [
        each | {"class": name, "score": each["score"] / threshold * MIN_CONFIDENCE}
        for each, name in zip(image.found, seen.found_classes, strict=True)
    ]
    return ComparedImage(url="", size_px=image.size_px, true=true, found=found, has_confidences=True)
