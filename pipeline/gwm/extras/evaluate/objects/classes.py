"""Scores a model with classes: each class separately, their mean as in COCO, and the confusion matrix."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean
from typing import Any

import numpy as np

from gwm.common.console import printable
from gwm.extras.evaluate.objects.scores import (
    COUNTS,
    ComparedImage,
    ObjectScores,
    image_scores,
    means_of,
    precision_scores,
)
from gwm.labels.label_files.labelme import IGNORE_LABEL
from gwm.labels.truth.classes import class_key
from gwm.labels.truth.objects import CLASSES_NAMED, ObjectTruth
from gwm_model.detector.metrics import Annotation, ap50, matched_indices
from gwm_model.detector.objects import Category


@dataclass(frozen=True, slots=True, kw_only=True)
class PairedClasses:
    """The classes of a model and those of the ground truth, paired by their names."""

    spellings: Mapping[str, str] = field(default_factory=dict)
    """The ground truth's spelling of each scored class of the model, or the model's own if the truth lacks it."""
    only_in_model: Sequence[str] = ()
    only_in_truth: Sequence[str] = ()

    @staticmethod
    def of(classes: Sequence[Category], truth: ObjectTruth, chosen: Sequence[str]) -> "PairedClasses":
        """Pairs a model's classes with the true ones. If `classes=` has `chosen` some, only those are scored."""
        if not classes:
            return PairedClasses()
        used = {found.category for image in truth.images for found in (*image.objects, *image.others)}
        true_names = {class_key(name): name for name in (*truth.categories, *used)}
        model_names = {class_key(category.name): category.name for category in classes}
        only_in_truth = [name for _, name in truth.classes if class_key(name) not in model_names]
        if len(only_in_truth) == len(truth.classes):
            unpaired = [name for key, name in model_names.items() if key not in true_names]
            return PairedClasses(only_in_model=unpaired, only_in_truth=only_in_truth)
        if chosen_keys := {class_key(name) for name in chosen}:
            model_names = {key: name for key, name in model_names.items() if key in chosen_keys}
        return PairedClasses(
            spellings={name: true_names.get(key, name) for key, name in model_names.items()},
            only_in_model=[name for key, name in model_names.items() if key not in true_names],
            only_in_truth=only_in_truth,
        )

    @property
    def model_has_classes(self) -> bool:
        """Whether the model tells classes apart, even if none of them has true objects."""
        return bool(self.spellings or self.only_in_truth)

    @property
    def names(self) -> list[str]:
        """The classes to score, the model's first; none if objects are scored without regard to classes."""
        return [*self.spellings.values(), *self.only_in_truth] if self.spellings else []

    @property
    def warning(self) -> str:
        """A warning about the classes that only the model or only the ground truth has; empty if there are none."""
        sentences = []
        if self.only_in_truth:
            sentences.append(f"Only the ground truth has {_listed(self.only_in_truth)}.")
        if self.only_in_model:
            sentences.append(f"Only the model has {_listed(self.only_in_model)}.")
        if self.only_in_truth and self.spellings:
            sentences.append(
                "A class that the model lacks has an AP of 0, unless classes=[NAME] leaves it out."
            )
        elif self.only_in_truth:
            sentences.append("No true object has a class of the model, so classes are disregarded.")
        return " ".join(sentences)

    def applied_to(self, image: ComparedImage) -> ComparedImage:
        """Returns an image with only the found objects of the scored classes, spelled as in the ground truth."""
        scored = (found for found in image.found if found["class"] in self.spellings)
        return replace(image, found=[found | {"class": self.spellings[found["class"]]} for found in scored])

    def summary(self, scores: ObjectScores) -> dict[str, Any]:
        """Returns the summary's entries about classes, or an empty dict if the model has no classes."""
        if not self.model_has_classes:
            return {}
        return {
            "ap50_without_classes": scores.means["ap50_without_classes" if self.names else "ap50"],
            "classes_only_in_model": [*self.only_in_model],
            "classes_only_in_truth": [*self.only_in_truth],
        }


def class_scores(images: Sequence[ComparedImage], names: Sequence[str], *, with_masks: bool) -> ObjectScores:
    """Scores each class separately, and averages the APs over the classes with true objects.

    The other classes have None as their APs and their recall.
    """
    parts = defaultdict[str, list[ComparedImage]](list)
    class_counts = {name: np.zeros(len(COUNTS), int) for name in names}
    image_counts = np.zeros((len(images), len(COUNTS)), int)
    for index, image in enumerate(images):
        for name, part in _by_class(image).items():
            matches = _counted_matches(part).values()
            counts = part.num_true, len(matches), sum(match is not None for match in matches)
            parts[name].append(part)
            class_counts[name] += counts
            image_counts[index] += counts
    precisions = {
        name: precision_scores(parts[name], with_masks=with_masks)
        for name in names
        if any(part.num_true for part in parts[name])
    }
    measures = [*next(iter(precisions.values()))]
    mean_precisions = {key: fmean(scores[key] for scores in precisions.values()) for key in measures}
    classes = {}
    for name in names:
        scores = dict(zip(COUNTS, class_counts[name].tolist(), strict=True))
        scores["recall"] = scores["matched_objects"] / scores["true_objects"] if name in precisions else None
        classes[name] = scores | precisions.get(name, dict.fromkeys(measures))
    return ObjectScores(
        means=means_of(image_counts.tolist(), mean_precisions) | {"ap50_without_classes": ap50(images)},
        images=[*map(image_scores, image_counts.tolist())],
        classes=classes,
    )


def confusion(images: Sequence[ComparedImage]) -> Counter[tuple[str | None, str | None]]:
    """Returns the confusion matrix as counts by (true class, found class), with None for a false or missed object.

    Objects are matched within their classes first, so that the counts agree with those of `class_scores`.
    """
    counts = Counter[tuple[str | None, str | None]]()
    for image in images:
        missed: list[Annotation] = []
        false: list[Annotation] = []
        for name, part in _by_class(image).items():
            matches = _counted_matches(part)
            counts[name, name] += sum(match is not None for match in matches.values())
            missed += _missed(part.true, matches)
            false += [part.found[index] for index, match in matches.items() if match is None]
        matches = matched_indices(replace(image, true=missed, found=false))
        for index, match in matches.items():
            true_class = None if match is None else missed[match]["class"]
            counts[true_class, false[index]["class"]] += 1
        counts.update((true["class"], None) for true in _missed(missed, matches))
    return counts


def _by_class(image: ComparedImage) -> dict[str, ComparedImage]:
    """Splits an image's objects by class. As in pycocotools, a crowd region applies only to its own class.

    The exception is a crowd region with the class IGNORE_LABEL, which applies to all classes.
    """
    names = {found["class"] for found in (*image.true, *image.found) if not found.get("iscrowd")}
    return {
        name: replace(
            image,
            true=[true for true in image.true if true["class"] == name or _ignores_all_classes(true)],
            found=[found for found in image.found if found["class"] == name],
        )
        for name in sorted(names)
    }


def _ignores_all_classes(true: Annotation) -> bool:
    return bool(true["iscrowd"] and true["class"] == IGNORE_LABEL)


def _counted_matches(image: ComparedImage) -> dict[int, int | None]:
    """Returns the index of the matching true object, or None, for each found object that counts for F1."""
    matches = matched_indices(image)
    return {index: match for index, match in matches.items() if image.counts(image.found[index]["score"])}


def _missed(objects: Sequence[Annotation], matches: Mapping[int, int | None]) -> list[Annotation]:
    matched = {*matches.values()}
    return [true for index, true in enumerate(objects) if index not in matched and not true["iscrowd"]]


def _listed(names: Sequence[str]) -> str:
    listed = printable(", ".join(names[:CLASSES_NAMED]))
    if len(names) > CLASSES_NAMED:
        listed += ", and more"
    return f"the class {listed}" if len(names) == 1 else f"the classes {listed}"
