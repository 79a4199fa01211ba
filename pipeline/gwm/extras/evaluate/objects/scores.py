"""Scores found objects against true ones: average precision by pycocotools, and F1. All categories count as one."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from PIL import UnidentifiedImageError

from gwm.common.errors import UnitError, as_gwm_error
from gwm.config import DecodeLimits
from gwm.extras.export.objects import find_objects
from gwm.formats.masks import MaskRow
from gwm.formats.objects import ObjectList, ObjectRecord
from gwm.inputs.sandbox import sandboxed
from gwm.labels.truth.files import checked_runs
from gwm.labels.truth.objects import ImageObjects, TrueObject, in_pixels, object_runs
from gwm.media.frames import FrameList
from gwm.media.images import Size
from gwm.media.legend import Colour
from gwm.report.page import Sample
from gwm_model.config import MIN_CONFIDENCE
from gwm_model.detector.metrics import (
    Annotation,
    ImageComparison,
    average_precisions,
    count_error,
    match_boxes,
)
from gwm_model.detector.objects import Box
from gwm_model.postprocessing.components import MIN_AREA

COUNTS = ("true_objects", "found_objects", "matched_objects")
CROWD_COLOUR = (160, 160, 160)
NO_MASK = {"size": [1, 1], "counts": b"1"}
"""Stands in for a mask that pycocotools demands, but compares with nothing."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ComparedImage(ImageComparison):
    """The true and the found objects of one image of the ground truth."""

    url: str
    has_confidences: bool
    """Whether the objects have confidences. If not, they are the mask's components, with its quality as their score."""
    has_prediction: bool = True
    object_score: float | None = None
    """How much the image resembles the model's training objects, if a model has just said so."""

    def counts(self, score: float) -> bool:
        """Returns whether an object with this score counts for F1: it does if `gwm segment` writes it by default."""
        return not self.has_confidences or score >= MIN_CONFIDENCE

    def sample(self, name: str, f1: float, legend: Mapping[str, Colour] | None = None) -> Sample:
        """Returns the image as a report sample with the objects that count for F1, coloured by `legend` if given."""
        counted = [found for found in self.found if self.counts(found["score"])]
        shown = [
            ObjectRecord(
                rle=found["segmentation"]["counts"],
                size_px=self.size_px,
                extent=Box.from_xywh(*found["bbox"]),
                confidence=found["score"] if self.has_confidences else None,
            )
            for found in counted
        ]
        return Sample(
            name=name,
            score=f1,
            image=FrameList(kind="files", urls=(self.url,)),
            size=self.size_px,
            objects=ObjectList(shown, self.has_confidences),
            true_boxes=[(x, y, x + w, y + h) for x, y, w, h in (each["bbox"] for each in self.true)],
            object_colours=_colours(counted, legend) if legend else (),
            true_colours=_colours(self.true, legend) if legend else (),
        )


def _colours(annotations: Sequence[Annotation], legend: Mapping[str, Colour]) -> list[Colour]:
    return [CROWD_COLOUR if found.get("iscrowd") else legend[found["class"]] for found in annotations]


@dataclass(frozen=True, slots=True)
class ObjectScores:
    """The object scores of a set of images, from 0 to 1: overall, by image and by class."""

    means: dict[str, float]
    """The overall `ap`, `ap50`, `f1`, `precision`, `recall` and `count_error`.

    If the ground truth has masks, there are also `mask_ap` and `mask_ap50`.
    """
    images: list[dict[str, Any]]
    """For each image, `true_objects`, `found_objects`, `matched_objects` and `f1`."""
    classes: dict[str, dict[str, Any]]
    """For each category, `true_objects` and `recall`."""

    @property
    def rounded_means(self) -> dict[str, float]:
        """The means as a summary's `validation` has them."""
        return {name: round(mean, 4) for name, mean in self.means.items()}


def compare(
    truth: ImageObjects, row: MaskRow, limits: DecodeLimits, *, with_masks: bool, min_area: float = MIN_AREA
) -> ComparedImage:
    """Returns an image's true and found objects as COCO annotations. Raises GwmError if the two do not fit together.

    The found objects are those of `row`, or without any its mask's connected components of `min_area` or more.
    """
    size = row.size_px
    with as_gwm_error((UnitError, ValueError, UnidentifiedImageError), f"{truth.path} cannot be scored"):
        true, found = sandboxed(limits, _annotations, truth, row, size, with_masks, min_area)
    return ComparedImage(
        url=truth.url or truth.path,
        size_px=size,
        true=true,
        found=found,
        has_confidences=row.has_confidences,
        object_score=row.object_score,
    )


def all_missed(truth: ImageObjects) -> ComparedImage:
    """Returns the comparison of an image without a prediction. Nothing overlaps its objects, so none is drawn."""
    return ComparedImage(
        url=truth.url or truth.path,
        size_px=truth.size_px or (1, 1),
        true=[_true_annotation(each) | {"segmentation": NO_MASK} for each in truth.objects],
        found=[],
        has_confidences=False,
        has_prediction=False,
    )


def _true_annotation(true: TrueObject) -> Annotation:
    return {"bbox": [*true.box], "iscrowd": int(true.is_crowd), "class": true.category}


def _annotations(
    truth: ImageObjects, row: MaskRow, size: Size, with_masks: bool, min_area: float
) -> tuple[list[Annotation], list[Annotation]]:
    mask_score = 1.0 if row.quality is None else row.quality
    true, found = [], []
    for each in in_pixels(truth, size):
        mask = {"segmentation": object_runs(each, size)} if with_masks else {}
        true.append(_true_annotation(each) | mask)
    for record in find_objects(row, min_area):
        runs = checked_runs(record.rle, size)
        score = mask_score if record.confidence is None else record.confidence
        named = {"class": record.category.name} if record.category else {}
        found.append({"bbox": record.box.as_xywh(), "score": score, "segmentation": runs, **named})
    return true, found


def object_scores(images: Sequence[ComparedImage], *, with_masks: bool) -> ObjectScores:
    """Scores the objects of all images, ignoring classes. Objects found in a crowd are neither right nor wrong."""
    rows = []
    true_by_class = Counter[str]()
    matched_by_class = Counter[str]()
    for image in images:
        matches = [match for match in match_boxes(image) if image.counts(match.score)]
        matched = [image.true[match.true_index] for match in matches if match.true_index is not None]
        rows.append((image.num_true, len(matches), len(matched)))
        true_by_class.update(annotation["class"] for annotation in image.true if not annotation["iscrowd"])
        matched_by_class.update(annotation["class"] for annotation in matched)
    return ObjectScores(
        means=means_of(rows, precision_scores(images, with_masks=with_masks)),
        images=[*map(image_scores, rows)],
        classes={
            name: {"true_objects": count, "recall": matched_by_class[name] / count}
            for name, count in true_by_class.most_common()
        },
    )


def precision_scores(images: Sequence[ImageComparison], *, with_masks: bool) -> dict[str, float]:
    """Returns the `ap` and `ap50` of boxes, and also `mask_ap` and `mask_ap50` if `with_masks` is set."""
    box_aps = average_precisions(images)
    scores = {"ap": float(box_aps.mean()), "ap50": float(box_aps[0])}
    if with_masks:
        mask_aps = average_precisions(images, "segm")
        scores |= {"mask_ap": float(mask_aps.mean()), "mask_ap50": float(mask_aps[0])}
    return scores


def means_of(counts: Sequence[Sequence[int]], precisions: dict[str, float]) -> dict[str, float]:
    """Returns the overall scores (`ObjectScores.means`) from each image's COUNTS and the average precisions."""
    true_counts, found_counts, matched_counts = zip(*counts, strict=True)
    num_true = sum(true_counts)
    num_found = sum(found_counts)
    num_matched = sum(matched_counts)
    of_boxes = {
        "ap": precisions["ap"],
        "ap50": precisions["ap50"],
        "f1": _f1(num_true, num_found, num_matched),
        "precision": num_matched / max(num_found, 1),
        "recall": num_matched / max(num_true, 1),
        "count_error": count_error(found_counts, true_counts),
    }
    return of_boxes | precisions


def image_scores(counts: Sequence[int]) -> dict[str, Any]:
    """Returns an image's numbers of true, found and matched objects by name, and its `f1`."""
    return {**dict(zip(COUNTS, counts, strict=True)), "f1": _f1(*counts)}


def _f1(true: int, found: int, matched: int) -> float:
    return 2 * matched / (true + found) if true + found else 1.0
