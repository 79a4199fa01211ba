"""Scores the detector and its teacher on the `validation` images, as `gwm evaluate` does."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from gwm.common.console import Progress
from gwm.common.errors import GwmError, UnitError, as_gwm_error
from gwm.config import DecodeLimits, DistillConfig, EvaluateConfig
from gwm.extras.distill.classes import scores_by_class
from gwm.extras.evaluate.layouts import AUTO
from gwm.extras.evaluate.objects.classes import PairedClasses
from gwm.extras.evaluate.objects.scores import ComparedImage, compare, object_scores
from gwm.extras.evaluate.objects.stages import segmented
from gwm.extras.evaluate.objects.truth import find_object_truth, with_images
from gwm.extras.evaluate.validation_images import MAX_IMAGES
from gwm.formats.truth.objects import ObjectTruth
from gwm_model.detector.objects import Category
from gwm_model.images import anchor_positions

if TYPE_CHECKING:
    from gwm_model.inference.predictor import Predictor


@dataclass(frozen=True, slots=True)
class ValidationBoxes:
    """Images with true boxes. The driver scores them, so they need not be within the workers' reach."""

    truth: ObjectTruth
    limits: DecodeLimits

    @staticmethod
    def open(config: DistillConfig) -> "ValidationBoxes":
        """Finds the images, so that a wrong path is refused before any work."""
        data = str(config.validation)
        with as_gwm_error(GwmError, f"validation={data} cannot be used"):
            if (truth := find_object_truth(AUTO, data, config.classes)) is None:
                raise GwmError("it has no boxes in the format of COCO, YOLO, Pascal VOC or LabelMe.")
            images = [truth.images[index] for index in anchor_positions(len(truth.images), MAX_IMAGES)]
            among_inputs = None if all(image.url for image in images) else config.images
            truth = with_images(
                replace(truth, images=images), EvaluateConfig(data=data, images=among_inputs, output="")
            )
        return ValidationBoxes(truth, config.decode)

    def score(self, finders: "Mapping[str, Predictor]") -> dict[str, Any]:
        """Returns the numbers of images and of true objects, the scores of each model, and any by `classes`."""
        images = self.truth.images
        scores: dict[str, Any] = {"images": len(images), "true_objects": self.truth.counts.total()}
        with (
            as_gwm_error(
                (UnitError, GwmError), "The detector is written, but a validation image cannot be scored"
            ),
            Progress("validation", unit="images", total=len(finders) * len(images)) as progress,
        ):
            for name, finder in finders.items():
                rows = segmented(
                    replace(finder, min_confidence=0.0), [image.path for image in images], self.limits
                )
                compared = []
                for image, row in zip(images, rows, strict=True):
                    compared.append(compare(image, row, self.limits, with_masks=False))
                    progress.advance()
                means = object_scores(compared, with_masks=False).means
                scores[name] = {key: round(value, 4) for key, value in means.items()}
                if finder.classes:
                    scores["classes"] = self._scores_by_class(compared, finder.classes)
        return scores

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
