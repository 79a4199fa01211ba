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
from gwm.common.torch_setup import set_up_torch
from gwm.config import DecodeLimits, EvaluateConfig
from gwm.engine.executor import Executor
from gwm.engine.resolve import with_original_decoding
from gwm.engine.stage import Stage
from gwm.extras.evaluate.layouts import (
    AUTO,
    GroundTruth,
    Layout,
    dataset_mean,
    fitting_layouts,
    found_layout,
    read_layout,
)
from gwm.extras.evaluate.objects.scores import ComparedImage, compare, object_scores
from gwm.extras.evaluate.objects.stages import AT_ONCE, ImagesToCompare, segmented
from gwm.extras.evaluate.objects.truth import find_object_truth, with_images
from gwm.extras.evaluate.own_examples import new_frames, new_objects
from gwm.extras.evaluate.plan import FramesToScore, image_files, plan_scores
from gwm.extras.evaluate.score_model import ModelScorer, ScoredFrame
from gwm.formats.comparison import suggested_threshold
from gwm.formats.gain import gain_interval, gain_metrics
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
        return metrics | gain_metrics("validation", self.scores)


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
        finders = {
            name: ObjectFinder(segmenter=segmenter, tiles=segmenter.default_tiles)
            for name, segmenter in (("builtin", self.builtin), ("trained", trained))
        }
        if isinstance(self.truth, ObjectTruth):
            return _score_objects(self.truth, finders, self.config.decode)
        with (
            _naming_unreadable_image(),
            Progress("validation", unit="images", total=self.num_images) as progress,
        ):
            return self._score_masks(self.truth, finders, progress)

    def _score_masks(
        self, truth: GroundTruth, finders: Mapping[str, ObjectFinder], progress: Progress
    ) -> Validated:
        j = {name: defaultdict[str, list[float]](list) for name in finders}
        likeness, samples = list[float | None](), list[Sample]()
        # By sequence and, unless that is a video, by image.
        gains = defaultdict[tuple[str, str], list[float]](list)
        for unit in self.planned:
            scored = [ModelScorer(self.config, finder).frames(unit) for finder in finders.values()]
            for number, of_models in enumerate(zip(*scored, strict=True)):
                for name, each in zip(finders, of_models, strict=True):
                    j[name][unit.sequence].append(float(each.scores["j"]))
                    likeness += [each.prediction.object_score] if each.truth.any() else []
                    samples += [_sample(unit, number, each)] if each.prediction.instances is not None else []
                gain = j["trained"][unit.sequence][-1] - j["builtin"][unit.sequence][-1]
                gains[unit.sequence, "" if unit.is_video else unit.names[number]].append(gain)
                progress.advance()
        means = {name: round(dataset_mean(truth.layout, own), 4) for name, own in j.items()}
        units = [(sequence, own) for (sequence, _), own in gains.items()]
        interval = gain_interval(
            means["trained"] - means["builtin"], units, partial(_mean_gain, truth.layout)
        )
        return Validated(
            {**means, "gain_interval": interval, "min_object_score": suggested_threshold(likeness)}, samples
        )


def _mean_gain(layout: Layout, units: Sequence[tuple[str, Sequence[float]]]) -> float:
    """Averages the gains in the frames of some videos or images, each with the name of its sequence, as J is."""
    by_sequence = defaultdict[str, list[float]](list)
    for sequence, gains in units:
        by_sequence[sequence] += gains
    return dataset_mean(layout, by_sequence)


class ModelResults(NamedTuple):
    """What one model has found in some images."""

    images: list[ComparedImage]
    object_scores: list[float | None]
    """The `object_score` of each image that shows a true object."""


class CompareModels(Stage[ImagesToCompare, tuple[int, dict[str, ModelResults]]]):
    """The stage that runs each model on some validation images, and pairs its objects with the true ones."""

    has_network = True

    def __init__(self, load_models: LoadModels, limits: DecodeLimits) -> None:
        self._load_models = load_models
        self._limits = limits

    def load(self, device: str, num_threads: int) -> None:
        """Loads the models, so that they find objects of any confidence."""
        set_up_torch(num_threads, device)
        self._models = {
            role: replace(model, min_confidence=0.0) for role, model in self._load_models(device).items()
        }

    def work(self, unit: ImagesToCompare) -> Iterator[tuple[int, dict[str, ModelResults]]]:
        """Yields the position of the first image, and the results by role."""
        with _naming_unreadable_image():
            results = {role: self._results_of(model, unit) for role, model in self._models.items()}
        yield unit.first, results

    def _results_of(self, model: Predictor, unit: ImagesToCompare) -> ModelResults:
        rows = segmented(model, [image.path for image in unit.images], self._limits)
        pairs = list(zip(unit.images, rows, strict=True))
        return ModelResults(
            [compare(image, row, self._limits, with_masks=unit.with_masks) for image, row in pairs],
            [row.object_score for image, row in pairs if image.objects],
        )


def compare_models(
    executor: Executor, stage: CompareModels, truth: ObjectTruth, *, with_masks: bool
) -> dict[str, ModelResults]:
    """Runs the stage on all images; returns the results by role, in the order of the images."""
    images = truth.images
    left = {
        first: ImagesToCompare(first=first, images=images[first : first + AT_ONCE], with_masks=with_masks)
        for first in range(0, len(images), AT_ONCE)
    }
    done = {}
    with Progress("validation", unit="images", total=len(images)) as progress:
        for first, results in executor.run([stage], lambda: list(left.values())):
            done[first] = results
            progress.advance(len(left.pop(first).images))
    joined = {role: ModelResults([], []) for role in done[0]}
    for first in sorted(done):
        for role, results in done[first].items():
            joined[role].images.extend(results.images)
            joined[role].object_scores.extend(results.object_scores)
    return joined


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
    stage = CompareModels(lambda _device: finders, limits)
    results = compare_models(Executor(), stage, truth, with_masks=truth.has_masks)  # on the driver's CPUs
    likeness = [score for own in results.values() for score in own.object_scores]
    scored = {name: object_scores(own.images, with_masks=truth.has_masks) for name, own in results.items()}
    means = {name: own.rounded_means for name, own in scored.items()}
    scores: dict[str, Any] = {name: own["ap50"] for name, own in means.items()}
    pairs = [
        *zip(*(map(_Detections.of, results[name].images) for name in ("builtin", "trained")), strict=True)
    ]
    scores["gain_interval"] = gain_interval(scores["trained"] - scores["builtin"], pairs, _precision_gain)
    scores |= {**truth.summary(), "classes": scored["trained"].classes}
    shown = zip(results["trained"].images, truth.short_names(), scored["trained"].images, strict=True)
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
