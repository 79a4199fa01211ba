"""Scores a trained and the built-in model against the true masks or objects in `validation=` of `gwm train`."""

import posixpath
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import count
from typing import Any, NamedTuple

from gwm.common.console import Progress, say
from gwm.common.errors import GwmError, UnitError, as_gwm_error
from gwm.config import DecodeLimits, EvaluateConfig
from gwm.engine.resolve import with_original_decoding
from gwm.extras.evaluate.layouts import (
    AUTO,
    GroundTruth,
    dataset_mean,
    fitting_layouts,
    found_layout,
    read_layout,
)
from gwm.extras.evaluate.objects.scores import ComparedImage, object_scores
from gwm.extras.evaluate.objects.stages import compare_models
from gwm.extras.evaluate.objects.truth import find_object_truth, with_images
from gwm.extras.evaluate.plan import FramesToScore, image_files, plan_scores
from gwm.extras.evaluate.score_model import ModelScorer, ScoredFrame
from gwm.extras.export.changes import without_log_messages
from gwm.formats.comparison import suggested_threshold
from gwm.formats.model import builtin_segmenter
from gwm.formats.objects import ObjectList
from gwm.labels.truth.objects import ObjectTruth
from gwm.labels.truth.pictures import image_at
from gwm.report.page import Sample
from gwm_model import ObjectFinder, Segmenter
from gwm_model.images import anchor_positions

MAX_IMAGES = 200
"""The driver scores at most this many images, on its CPUs."""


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
        return {f"validation_{name}_{model}": own[name] for model, own in by_model.items() for name in own}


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
            truth = find_object_truth(AUTO, data, classes) or read_layout(_layout_of(data), data)
            planned = _some_of(plan_scores(config, truth, None)) if isinstance(truth, GroundTruth) else []
            files = [*image_files(planned)]
            if isinstance(truth, ObjectTruth):
                truth = with_images(evenly_sampled(truth), config)
                files = [image_at(each.url) for each in truth.images]
                say(f"gwm: the validation scores {truth.in_words()}")
        with without_log_messages():
            config = with_original_decoding(config, files, None)
        return ValidationImages(config, builtin_segmenter(), truth, planned)

    def score(self, trained: Segmenter) -> Validated:
        """Scores the trained and the built-in model on the validation images, as `gwm evaluate` does."""
        finders = {
            "builtin": ObjectFinder(segmenter=self.builtin),
            "trained": ObjectFinder(segmenter=trained),
        }
        if isinstance(self.truth, ObjectTruth):
            total = len(self.truth.images)
            score = partial(_score_objects, self.truth, finders, self.config.decode)
        else:
            total = sum(len(each.names) for each in self.planned)
            score = partial(self._score_masks, self.truth, finders)
        try:
            with Progress("validation", unit="images", total=total) as progress:
                scores, samples = score(progress)
        except (UnitError, GwmError) as error:
            raise GwmError(
                f"The model is written, but a validation image cannot be read: {str(error).rstrip('.')}. Correct it, "
                "or score the model with gwm evaluate, which has the options of decode."
            ) from error
        return Validated({**scores, "images": total}, sorted(samples, key=lambda each: each.score or 0.0))

    def _score_masks(
        self, truth: GroundTruth, finders: Mapping[str, ObjectFinder], progress: Progress
    ) -> Validated:
        j = {name: defaultdict[str, list[float]](list) for name in finders}
        likeness, samples = list[float | None](), list[Sample]()
        for unit in self.planned:
            scored = [ModelScorer(self.config, finder).frames(unit) for finder in finders.values()]
            for number, of_models in enumerate(zip(*scored, strict=True)):
                for name, each in zip(finders, of_models, strict=True):
                    j[name][unit.sequence].append(float(each.scores["j"]))
                    likeness += [each.prediction.object_score] if each.truth.any() else []
                    samples += [_sample(unit, number, each)] if each.prediction.instances is not None else []
                progress.advance()
        means = {name: round(dataset_mean(truth.layout, own), 4) for name, own in j.items()}
        return Validated({**means, "min_object_score": suggested_threshold(likeness)}, samples)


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


def evenly_sampled(truth: ObjectTruth) -> ObjectTruth:
    """Returns the ground truth of up to MAX_IMAGES evenly spaced images."""
    positions = anchor_positions(len(truth.images), MAX_IMAGES)
    return replace(truth, images=[truth.images[position] for position in positions])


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
    truth: ObjectTruth, finders: Mapping[str, ObjectFinder], limits: DecodeLimits, progress: Progress
) -> Validated:
    compared: dict[str, list[ComparedImage]] = {name: [] for name in finders}
    likeness = []
    as_evaluated = {
        name: replace(finder, min_confidence=0.0, tiles=finder.segmenter.default_tiles)
        for name, finder in finders.items()
    }
    for name, row, image in compare_models(as_evaluated, truth.images, limits, with_masks=truth.has_masks):
        if truth.images[len(compared[name])].objects:
            likeness.append(row.object_score)
        compared[name].append(image)
        if name == "trained":
            progress.advance()
    scored = {name: object_scores(images, with_masks=truth.has_masks) for name, images in compared.items()}
    means = {name: own.rounded_means for name, own in scored.items()}
    scores: dict[str, Any] = {name: own["ap50"] for name, own in means.items()}
    scores |= {**truth.summary(), "classes": scored["trained"].classes}
    shown = zip(compared["trained"], truth.short_names(), scored["trained"].images, strict=True)
    return Validated(
        {**scores, "objects": means, "min_object_score": suggested_threshold(likeness)},
        [image.sample(name, counts["f1"]) for image, name, counts in shown],
    )
