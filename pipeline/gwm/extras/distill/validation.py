"""Scores the detector and its teacher on the `validation` images, as `gwm evaluate` does."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from gwm.common.console import Progress
from gwm.common.errors import GwmError, UnitError, as_gwm_error
from gwm.common.local_ray import is_one_machine
from gwm.common.torch_setup import set_up_torch
from gwm.config import DecodeLimits, DistillConfig, EvaluateConfig
from gwm.engine.executor import Executor
from gwm.engine.run import Run
from gwm.engine.stage import Stage
from gwm.engine.workload import Workload
from gwm.extras.distill.assessment import both_finders
from gwm.extras.distill.classes import scores_by_class
from gwm.extras.evaluate.layouts import AUTO
from gwm.extras.evaluate.objects.classes import PairedClasses
from gwm.extras.evaluate.objects.scores import ComparedImage, object_scores
from gwm.extras.evaluate.objects.stages import AT_ONCE, ImagesToCompare, compare_models
from gwm.extras.evaluate.objects.truth import find_object_truth, with_images
from gwm.extras.evaluate.own_examples import new_objects
from gwm.extras.evaluate.validation_images import evenly_sampled
from gwm.formats.model import Model
from gwm.io import storage
from gwm.labels.truth.objects import ObjectTruth
from gwm_model.detector.objects import Category

Compared = dict[str, list[ComparedImage]]
"""Some images with their true and their found objects, by the role of the model that has found these."""


class CompareBothModels(Stage[ImagesToCompare, tuple[int, Compared]]):
    """The stage that runs the detector and any teacher on validation images."""

    has_network = True

    def __init__(
        self, teacher: Model | None, tiles: int | None, detector: Model, limits: DecodeLimits
    ) -> None:
        self._teacher = teacher
        self._tiles = tiles
        self._detector = detector
        self._limits = limits

    def load(self, device: str, num_threads: int) -> None:
        """Loads both models, so that they find objects of any confidence."""
        set_up_torch(num_threads, device)
        finders = both_finders(self._teacher, self._tiles, self._detector, device)
        self._finders = {role: replace(finder, min_confidence=0.0) for role, finder in finders.items()}

    def work(self, unit: ImagesToCompare) -> Iterator[tuple[int, Compared]]:
        """Yields the position of the first image, and the comparisons."""
        compared: Compared = {role: [] for role in self._finders}
        with as_gwm_error(
            (UnitError, GwmError), "The detector is written, but a validation image cannot be scored"
        ):
            for role, _, image in compare_models(self._finders, unit.images, self._limits, with_masks=False):
                compared[role].append(image)
        yield unit.first, compared


@dataclass(frozen=True, slots=True)
class ValidationBoxes:
    """Images with true boxes."""

    truth: ObjectTruth
    limits: DecodeLimits

    @staticmethod
    def open(config: DistillConfig) -> "ValidationBoxes":
        """Finds the images, so that a wrong path is refused before any work."""
        data = str(config.validation)
        with as_gwm_error(GwmError, f"validation={data} cannot be used"):
            if (truth := find_object_truth(AUTO, data, config.classes)) is None:
                raise GwmError("it has no boxes in the format of COCO, YOLO, Pascal VOC or LabelMe.")
            truth = evenly_sampled(truth)
            among_inputs = None if all(image.url for image in truth.images) else config.images
            truth = with_images(truth, EvaluateConfig(data=data, images=among_inputs, output=""))
        return ValidationBoxes(truth, config.decode)

    def new_to(self, detector: Model) -> "ValidationBoxes":
        """Returns the images that were no examples of a detector. Raises GwmError if no object is left."""
        with as_gwm_error(GwmError, "The detector is written, but it is not scored"):
            truth, _ = new_objects(self.truth, detector.compact_detector().example_images, "validation=")
        return replace(self, truth=truth)

    def score(self, run: Run, teacher: Model | None, tiles: int | None, detector: Model) -> dict[str, Any]:
        """Returns the numbers of images and of true objects, the scores of each model, and any by `classes`."""
        compared = self._compare(run, CompareBothModels(teacher, tiles, detector, self.limits))
        scores: dict[str, Any] = {"images": len(self.truth.images), "true_objects": self.truth.counts.total()}
        for role, images in compared.items():
            scores[role] = object_scores(images, with_masks=False).rounded_means
        if detector.classes:
            scores["classes"] = self._scores_by_class(compared["detector"], detector.classes)
        return scores

    def _compare(self, run: Run, stage: CompareBothModels) -> Compared:
        """Runs the stage on all images, and returns the results in their order."""
        images = self.truth.images
        left = {
            first: ImagesToCompare(first=first, images=images[first : first + AT_ONCE], with_masks=False)
            for first in range(0, len(images), AT_ONCE)
        }
        done: dict[int, Compared] = {}
        executor = self._executor(run)
        with Progress("validation", unit="images", total=len(images)) as progress:
            for first, compared in executor.run([stage], lambda: [*left.values()]):
                done[first] = compared
                progress.advance(len(left.pop(first).images))
        return {role: [image for first in sorted(done) for image in done[first][role]] for role in done[0]}

    def _executor(self, run: Run) -> Executor:
        """Returns the job's executor, or the driver's CPUs for files that a cluster's workers may not have."""
        is_on_disk = any(storage.is_local(image.path) for image in self.truth.images)
        if is_on_disk and not is_one_machine(run.options.cluster):
            return Executor()
        return run.executor(Workload.of_images(len(self.truth.images)))

    def _scores_by_class(
        self, images: Sequence[ComparedImage], classes: Sequence[Category]
    ) -> dict[str, Any]:
        """Scores those of the detector's classes that the true boxes have, under the detector's names for them."""
        spellings = PairedClasses.of(classes, self.truth, ()).spellings
        own_names = {spelling: name for name, spelling in spellings.items()}
        renamed = []
        for image in images:
            true = [each | {"class": own_names.get(each["class"], each["class"])} for each in image.true]
            renamed.append(replace(image, true=true))
        return scores_by_class(renamed, [*spellings])
