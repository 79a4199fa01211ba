"""Scores a trained model beside the built-in one on the `validation` images of `gwm train`: true masks or objects."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import mean
from typing import Any, NamedTuple

from gwm.common.console import Progress
from gwm.common.errors import GwmError, UnitError, as_gwm_error
from gwm.config import DecodeLimits
from gwm.extras.evaluate.layouts import AUTO, read_layout
from gwm.extras.evaluate.metrics import jaccard
from gwm.extras.evaluate.objects.evaluate import short_names
from gwm.extras.evaluate.objects.scores import ComparedImage, compare, object_scores
from gwm.extras.evaluate.objects.stages import AT_ONCE, segmented
from gwm.extras.evaluate.objects.truth import ObjectTruth, find_object_truth
from gwm.formats.comparison import suggested_threshold
from gwm.formats.mask_files import read_truth
from gwm.formats.masks import instance_columns
from gwm.formats.model import builtin_segmenter
from gwm.io import storage
from gwm.masks.load_chunk import load_stills
from gwm.media.frames import FrameList
from gwm.report.page import Sample
from gwm_model import ObjectFinder, Segmenter
from gwm_model.images import anchor_positions

MAX_IMAGES = 200
"""The driver scores at most this many images, on its CPUs."""
LIMITS = DecodeLimits()


class Validated(NamedTuple):
    """The result of a validation."""

    scores: dict[str, Any]
    """The summary's `validation`. Its `builtin` and `trained` are J, or box AP50 if it has `objects`."""
    samples: list[Sample]
    """The images with the trained model's objects, from the worst to the best; none if there are no objects to show."""

    @property
    def metrics(self) -> dict[str, float]:
        """The scores under their names in MLflow."""
        by_model = self.scores.get("objects") or {
            name: {"j": self.scores[name]} for name in ("trained", "builtin")
        }
        return {f"validation_{name}_{model}": own[name] for model, own in by_model.items() for name in own}


@dataclass(frozen=True, slots=True)
class ValidationImages:
    """The URLs of images with those of their true masks, or else images with true objects, and the built-in model."""

    pairs: list[tuple[str, str]]
    builtin: Segmenter
    objects: ObjectTruth | None = None

    @staticmethod
    def open(data: str) -> "ValidationImages":
        """Finds the images, so that a wrong path is refused before training."""
        try:
            objects = find_object_truth(AUTO, data)
            sequences = () if objects else read_layout(AUTO, data).sequences
        except GwmError as error:
            raise GwmError(f"validation={data} cannot be used: {error}") from error
        if objects:
            images = [objects.images[at] for at in anchor_positions(len(objects.images), MAX_IMAGES)]
            if missing := next((each.path for each in images if not storage.exists(each.path)), None):
                raise GwmError(f"validation={data} cannot be used: there is no image {missing}.")
            return ValidationImages([], builtin_segmenter(), replace(objects, images=images))
        pairs = [(each.frame_urls[at], url) for each in sequences for at, url in each.annotation_urls.items()]
        return ValidationImages(
            [pairs[at] for at in anchor_positions(len(pairs), MAX_IMAGES)], builtin_segmenter()
        )

    def score(self, trained: Segmenter) -> Validated:
        """Scores both models, with the postprocessing of `gwm segment`."""
        finders = {
            "builtin": ObjectFinder(segmenter=self.builtin),
            "trained": ObjectFinder(segmenter=trained),
        }
        total = len(self.objects.images if self.objects else self.pairs)
        with (
            Progress("validation", unit="images", total=total) as progress,
            as_gwm_error(UnitError, "The model is written, but a validation image cannot be read"),
        ):
            if self.objects:
                scores, samples = _score_objects(self.objects, finders, progress)
            else:
                scores, samples = _score_masks(self.pairs, finders, progress)
        return Validated({**scores, "images": total}, sorted(samples, key=lambda each: each.score or 0.0))


def _score_masks(
    pairs: Sequence[tuple[str, str]], finders: Mapping[str, ObjectFinder], progress: Progress
) -> Validated:
    j: dict[str, list[float]] = {name: [] for name in finders}
    names, likeness, samples = short_names([url for url, _ in pairs]), [], []
    for part in _batches(len(pairs), progress):
        images, truth_urls = zip(*pairs[part], strict=True)
        files = FrameList(kind="files", urls=images)
        truths = [read_truth(url, LIMITS) for url in truth_urls]
        for name, finder in finders.items():
            loaded = load_stills(files, LIMITS, finder.downscaler)
            if error := next(filter(None, loaded.errors), None):
                raise UnitError(error)
            found = finder.segment(loaded.pictures, [truth.shape for truth, _ in truths])
            for place, (each, (truth, void)) in enumerate(zip(found, truths, strict=True)):
                j[name].append(jaccard(each.mask & ~void, truth))
                likeness += [each.object_score] if truth.any() else []
                if each.instances is not None:
                    objects = instance_columns(each)
                    sample = Sample(
                        name=names[part][place],
                        score=j[name][-1],
                        image=files.pick([place]),
                        size=(truth.shape[0], truth.shape[1]),
                        objects=objects["objects_rle"],
                        confidences=objects["object_confidences"],
                        truth_url=truth_urls[place],
                    )
                    samples.append(sample)
    means = {name: round(mean(values), 4) for name, values in j.items()}
    return Validated({**means, "min_object_score": suggested_threshold(likeness)}, samples)


def _score_objects(truth: ObjectTruth, finders: Mapping[str, ObjectFinder], progress: Progress) -> Validated:
    compared: dict[str, list[ComparedImage]] = {name: [] for name in finders}
    urls, with_masks, likeness = [each.path for each in truth.images], truth.has_masks, []
    for part in _batches(len(urls), progress):
        for name, finder in finders.items():
            rows = segmented(replace(finder, min_confidence=0.0), urls[part], LIMITS)
            for image, row in zip(truth.images[part], rows, strict=True):
                compared[name].append(compare(image, row, LIMITS, with_masks=with_masks))
                likeness += [row.object_score] if image.objects else []
    scored = {name: object_scores(images, with_masks=with_masks) for name, images in compared.items()}
    means = {name: {key: round(value, 4) for key, value in own.means.items()} for name, own in scored.items()}
    scores: dict[str, Any] = {name: own["ap50"] for name, own in means.items()}
    shown = zip(compared["trained"], short_names(urls), scored["trained"].images, strict=True)
    return Validated(
        {**scores, "objects": means, "min_object_score": suggested_threshold(likeness)},
        [image.sample(name, counts["f1"]) for image, name, counts in shown],
    )


def _batches(num_images: int, progress: Progress) -> Iterator[slice]:
    for start in range(0, num_images, AT_ONCE):
        yield slice(start, start + AT_ONCE)
        progress.advance(min(AT_ONCE, num_images - start))
