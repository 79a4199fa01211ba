"""Scores the detector and its teacher on the `validation` images, as `gwm evaluate` does."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from gwm.common.errors import GwmError, as_gwm_error
from gwm.common.local_ray import is_one_machine
from gwm.config import DecodeLimits, DistillConfig
from gwm.engine.executor import Executor
from gwm.engine.run import Run
from gwm.engine.workload import Workload
from gwm.extras.distill.assessment import both_finders
from gwm.extras.distill.classes import scores_by_class
from gwm.extras.distill.models import detector_of
from gwm.extras.evaluate.objects.classes import PairedClasses
from gwm.extras.evaluate.objects.scores import ComparedImage, object_scores
from gwm.extras.evaluate.own_examples import new_objects
from gwm.extras.evaluate.validation_images import compare_models, find_validation_objects
from gwm.formats.model import Model
from gwm.io import storage
from gwm.labels.truth.objects import ObjectTruth
from gwm_model.detector.objects import Category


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
            truth = find_validation_objects(data, config.classes, config.images)
            if truth is None:
                raise GwmError("it has no boxes in the format of COCO, YOLO, Pascal VOC or LabelMe.")
        return ValidationBoxes(truth, config.decode)

    def new_to(self, detector: Model) -> "ValidationBoxes":
        """Returns the images that were no examples of a detector. Raises GwmError if no object is left."""
        with as_gwm_error(GwmError, "The detector is written, but it is not scored"):
            truth, _ = new_objects(self.truth, detector_of(detector).example_images, "validation=")
        return replace(self, truth=truth)

    def score(self, run: Run, teacher: Model | None, tiles: int | None, detector: Model) -> dict[str, Any]:
        """Returns the numbers of images and of true objects, the scores of each model, and any by `classes`."""
        load = partial(both_finders, teacher, tiles, detector)
        results = compare_models(self._executor(run), load, self.truth, self.limits, with_masks=False)
        scores: dict[str, Any] = {"images": len(self.truth.images), "true_objects": self.truth.counts.total()}
        for role, images in results.items():
            scores[role] = object_scores(images, with_masks=False).rounded_means
        if detector.classes:
            scores["classes"] = self._scores_by_class(results["detector"], detector.classes)
        return scores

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
