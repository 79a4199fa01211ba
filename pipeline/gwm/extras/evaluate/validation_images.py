"""Compares models on the true masks or objects in `validation=`, as `gwm evaluate` would score them.

`gwm train` compares the trained model with the built-in one, and `gwm distill` the detector with its teacher.
"""

import posixpath
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import count
from typing import Any, NamedTuple

import numpy as np

from gwm.common.console import Progress, say
from gwm.common.errors import GwmError, UnitError, as_gwm_error
from gwm.config import DecodeLimits, EvaluateConfig
from gwm.engine.executor import Executor
from gwm.engine.resolve import with_original_decoding
from gwm.extras.evaluate.layouts import (
    AUTO,
    GroundTruth,
    Layout,
    dataset_mean,
    fitting_layouts,
    found_layout,
    read_layout,
)
from gwm.extras.evaluate.objects.scores import ComparedImage, object_scores
from gwm.extras.evaluate.objects.stages import AT_ONCE, ImagesToCompare, compare_model, units_of
from gwm.extras.evaluate.objects.truth import find_object_truth, with_images
from gwm.extras.evaluate.own_examples import new_frames, new_objects
from gwm.extras.evaluate.plan import FramesToScore, image_files, plan_scores
from gwm.extras.evaluate.score_model import ModelScorer, ScoredFrame
from gwm.extras.evaluate.scoring_stage import PredictAndScore, by_role, score_units
from gwm.formats.comparison import suggested_threshold
from gwm.formats.gain import Gain, gain_interval
from gwm.formats.model import builtin_segmenter
from gwm.formats.objects import ObjectList
from gwm.labels.truth.objects import ObjectTruth
from gwm.labels.truth.pictures import image_at
from gwm.report.page import Sample
from gwm.resume.input_changes import without_log_messages
from gwm_model import ObjectFinder, Segmenter
from gwm_model.detector.metrics import match_boxes
from gwm_model.images import anchor_positions
from gwm_model.inference.predictor import Predictor

MAX_IMAGES = 200
"""At most this many images are scored."""

LoadModels = Callable[[str], Mapping[str, Predictor]]
"""Returns the models to compare, by their roles, on a device."""


class Validated(NamedTuple):
    """The scores and report samples from validating a trained model."""

    scores: dict[str, Any]
    """The summary's entry `validation`. Its `builtin` and `trained` are J, or box AP50 if it has the key `objects`."""
    samples: list[Sample]
    """The images with the trained model's objects, from the worst to the best; none if there are no objects to show."""

    @property
    def metrics(self) -> dict[str, float]:
        """The validation scores by their metric names in MLflow."""
        by_model = self.scores.get("objects") or {
            name: {"j": self.scores[name]} for name in ("trained", "builtin")
        }
        metrics = {f"validation_{name}_{model}": own[name] for model, own in by_model.items() for name in own}
        return metrics | Gain.of(self.scores).metrics("validation")


@dataclass(frozen=True, slots=True)
class ValidationImages:
    """A validation set with true masks or true objects, and the built-in model to compare with."""

    config: EvaluateConfig
    """The options with which `gwm evaluate` scores this ground truth by default."""
    builtin: Segmenter
    truth: GroundTruth | ObjectTruth
    planned: Sequence[FramesToScore] = ()

    @staticmethod
    def open(data: str, classes: Sequence[str] = ()) -> "ValidationImages":
        """Finds the validation images and their ground truth, so that a wrong path is refused before training."""
        config = EvaluateConfig(data=data, output="")
        with as_gwm_error(GwmError, f"validation={data} cannot be used"):
            truth = find_validation_objects(data, classes) or read_layout(_layout_of(data), data)
            planned = _some_of(plan_scores(config, truth, None)) if isinstance(truth, GroundTruth) else []
            files = [*image_files(planned)]
            if isinstance(truth, ObjectTruth):
                files = [image_at(each.url) for each in truth.images]
                say(f"gwm: the validation scores {truth.in_words()}")
        with without_log_messages():
            config = with_original_decoding(config, files, None)
        return ValidationImages(config, builtin_segmenter(), truth, planned)

    @property
    def num_images(self) -> int:
        """The number of images to score."""
        if isinstance(self.truth, ObjectTruth):
            return len(self.truth.images)
        return sum(len(unit.names) for unit in self.planned)

    def score(self, trained: Segmenter) -> Validated:
        """Scores the trained and the built-in model as `gwm evaluate` does, without the trained one's examples."""
        with as_gwm_error(GwmError, "The model is written, but it is not scored"):
            new = self._without(trained.example_images)
        scores, samples = new._compare_with(trained)
        counts = {"images": new.num_images, "examples_left_out": self.num_images - new.num_images}
        return Validated(scores | counts, sorted(samples, key=lambda each: each.score or 0.0))

    def _without(self, examples: Mapping[str, str]) -> "ValidationImages":
        data = f"validation={self.config.data}"
        if isinstance(self.truth, ObjectTruth):
            truth, _ = new_objects(self.truth, examples, data)
            return replace(self, truth=truth)
        return replace(self, planned=new_frames(self.planned, examples, data))

    def _compare_with(self, trained: Segmenter) -> Validated:
        with_objects = isinstance(self.truth, ObjectTruth)
        finders = {
            name: ObjectFinder(
                segmenter=segmenter, tiles=segmenter.calibration.default_tiles(with_objects=with_objects)
            )
            for name, segmenter in (("builtin", self.builtin), ("trained", trained))
        }
        if isinstance(self.truth, ObjectTruth):
            return _score_objects(self.truth, finders, self.config.decode)
        return self._score_masks(self.truth, finders)

    def _score_masks(self, truth: GroundTruth, finders: Mapping[str, ObjectFinder]) -> Validated:
        scorers = {role: ModelScorer(self.config, finder) for role, finder in finders.items()}
        stage = PredictAndScore(lambda _device: scorers, partial(by_role, _validated_frames))
        units = [
            unit.part(first, first + AT_ONCE)
            for unit in self.planned
            for first in range(0, len(unit.names), AT_ONCE)
        ]
        with Progress("validation", unit="images", total=self.num_images) as progress:
            scored = score_units(Executor(), stage, units, lambda unit: progress.advance(len(unit.names)))
        frames = {role: [frame for of_unit in scored for frame in of_unit[role]] for role in finders}
        means = {role: round(_mean_j(truth.layout, own), 4) for role, own in frames.items()}
        gains = defaultdict[tuple[str, str], list[float]](list)
        for builtin, trained in zip(frames["builtin"], frames["trained"], strict=True):
            gains[trained.sequence, trained.image].append(trained.j - builtin.j)
        interval = gain_interval(
            means["trained"] - means["builtin"],
            [(sequence, own) for (sequence, _), own in gains.items()],
            partial(_mean_by_sequence, truth.layout),
        )
        every = [*frames["builtin"], *frames["trained"]]
        threshold = suggested_threshold([frame.object_score for frame in every])
        samples = [frame.sample for frame in every if frame.sample]
        return Validated({**means, "gain_interval": interval, "min_object_score": threshold}, samples)


class _ValidatedFrame(NamedTuple):
    """What a validation keeps of one model's mask of a frame or image."""

    sequence: str
    image: str
    """The name of a single image; empty for a frame, since the frames of a video are not independent."""
    j: float
    object_score: float | None
    """None also if the frame shows no true object."""
    sample: Sample | None


def _validated_frames(scorer: ModelScorer, unit: FramesToScore) -> list[_ValidatedFrame]:
    with _naming_unreadable_image():
        return [
            _ValidatedFrame(
                sequence=unit.sequence,
                image="" if unit.is_video else unit.names[number],
                j=float(frame.scores["j"]),
                object_score=frame.prediction.object_score if frame.truth.any() else None,
                sample=None if frame.prediction.instances is None else _sample(unit, number, frame),
            )
            for number, frame in enumerate(scorer.frames(unit))
        ]


def _mean_j(layout: Layout, frames: Sequence[_ValidatedFrame]) -> float:
    return _mean_by_sequence(layout, [(frame.sequence, [frame.j]) for frame in frames])


def _mean_by_sequence(layout: Layout, units: Sequence[tuple[str, Sequence[float]]]) -> float:
    """Averages values of the frames of some videos or images, each with the name of its sequence, as J is averaged."""
    by_sequence = defaultdict[str, list[float]](list)
    for sequence, values in units:
        by_sequence[sequence] += values
    return dataset_mean(layout, by_sequence)


def compare_models(
    executor: Executor, load: LoadModels, truth: ObjectTruth, limits: DecodeLimits, *, with_masks: bool
) -> dict[str, list[ComparedImage]]:
    """Runs models on all validation images; returns by role the true and the found objects of each image."""
    stage = PredictAndScore(load, partial(by_role, partial(_validated_objects, limits)))
    units = units_of(truth, AT_ONCE, with_masks=with_masks)
    with Progress("validation", unit="images", total=len(truth.images)) as progress:
        scored = score_units(executor, stage, units, lambda unit: progress.advance(len(unit.images)))
    return {role: [image for of_unit in scored for image in of_unit[role]] for role in scored[0]}


def _validated_objects(limits: DecodeLimits, finder: Predictor, unit: ImagesToCompare) -> list[ComparedImage]:
    with _naming_unreadable_image():
        return compare_model(limits, finder, unit)


@contextmanager
def _naming_unreadable_image() -> Iterator[None]:
    try:
        yield
    except (UnitError, GwmError) as error:
        raise GwmError(
            f"The model is written, but a validation image cannot be read: {str(error).rstrip('.')}. Correct it, "
            "or score the model with gwm evaluate, which has the options of decode."
        ) from error


def _layout_of(data: str) -> str:
    """Returns the name of the layout that `data` has, and fbms59 if both it and segtrackv2 fit.

    These two share their folders and give equal scores, and `gwm train` has no option to choose. In fbms59, frames may
    lack ground truth.
    """
    try:
        return found_layout(data)
    except GwmError:
        if "fbms59" not in fitting_layouts(data):
            raise
        return "fbms59"


def find_validation_objects(
    data: str, classes: Sequence[str], inputs: str | None = None
) -> ObjectTruth | None:
    """Returns the true objects of up to MAX_IMAGES evenly spaced images, or None if `data` has no objects.

    If an image does not lie beside its labels, the images are sought among `inputs`.
    """
    truth = find_object_truth(AUTO, data, classes)
    if truth is None:
        return None
    images = [truth.images[position] for position in anchor_positions(len(truth.images), MAX_IMAGES)]
    among = None if all(image.url for image in images) else inputs
    return with_images(replace(truth, images=images), EvaluateConfig(data=data, images=among, output=""))


def _some_of(planned: Sequence[FramesToScore]) -> list[FramesToScore]:
    """Returns up to MAX_IMAGES evenly spaced frames of those that `gwm evaluate` scores by default."""
    counted = [unit.where(unit.in_official) for unit in planned]
    chosen = {*anchor_positions(sum(len(unit.names) for unit in counted), MAX_IMAGES)}
    numbers = count()
    some = [unit.where([next(numbers) in chosen for _ in unit.names]) for unit in counted]
    return [unit for unit in some if unit.names]


def _sample(unit: FramesToScore, number: int, scored: ScoredFrame) -> Sample:
    image = unit.images.pick([unit.frame_index[number]])
    return Sample(
        name=posixpath.basename(image.urls[0]),
        score=float(scored.scores["j"]),
        image=image,
        size=(scored.truth.shape[0], scored.truth.shape[1]),
        objects=ObjectList.of(scored.prediction),
        truth_url=unit.truth_urls[number],
    )


def _score_objects(
    truth: ObjectTruth, finders: Mapping[str, ObjectFinder], limits: DecodeLimits
) -> Validated:
    on_driver = Executor()
    results = compare_models(on_driver, lambda _device: finders, truth, limits, with_masks=truth.has_masks)
    likeness = [image.object_score for images in results.values() for image in images if image.true]
    scored = {name: object_scores(images, with_masks=truth.has_masks) for name, images in results.items()}
    means = {name: own.rounded_means for name, own in scored.items()}
    scores: dict[str, Any] = {name: own["ap50"] for name, own in means.items()}
    pairs = [*zip(*(map(_Detections.of, results[name]) for name in ("builtin", "trained")), strict=True)]
    scores["gain_interval"] = gain_interval(scores["trained"] - scores["builtin"], pairs, _precision_gain)
    scores |= {**truth.summary(), "classes": scored["trained"].classes}
    shown = zip(results["trained"], truth.short_names(), scored["trained"].images, strict=True)
    return Validated(
        {**scores, "objects": means, "min_object_score": suggested_threshold(likeness)},
        [image.sample(name, counts["f1"]) for image, name, counts in shown],
    )


class _Detections(NamedTuple):
    """The objects that a model has found in an image, matched once with the true ones."""

    scores: np.ndarray
    is_right: np.ndarray
    num_true: int

    @staticmethod
    def of(image: ComparedImage) -> "_Detections":
        matches = match_boxes(image)
        is_right = [match.true_index is not None for match in matches]
        return _Detections(
            np.array([match.score for match in matches]), np.array(is_right, bool), image.num_true
        )


def _precision_gain(pairs: Sequence[tuple[_Detections, _Detections]]) -> float:
    builtin, trained = zip(*pairs, strict=True)
    return _average_precision(trained) - _average_precision(builtin)


def _average_precision(images: Sequence[_Detections]) -> float:
    """Returns AP50 without COCO's interpolation. It varies as that does, and pycocotools would match all boxes anew."""
    scores, is_right, num_true = zip(*images, strict=True)
    ranked = np.concatenate(is_right)[np.argsort(-np.concatenate(scores), kind="stable")]
    precisions = ranked.cumsum() / np.arange(1, len(ranked) + 1)
    return float(precisions[ranked].sum() / max(1, sum(num_true)))
