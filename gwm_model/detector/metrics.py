"""Scores found objects against true ones. `gwm evaluate`, validation and calibration all use these definitions."""

import io
from collections.abc import Sequence
from contextlib import redirect_stdout
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

import numpy as np
from jaxtyping import Float
from pycocotools import mask as coco_masks
from pycocotools.coco import COCO
from pycocotools.cocoeval import COCOeval

from gwm_model.detector.objects import Box, Instance
from gwm_model.postprocessing.boxes import Boxes

MAX_DETECTIONS = 100
"""AP counts this many objects of an image, as COCO does, unless some image has more true ones."""
MIN_MATCH_IOU = 0.5
IMAGES_AT_ONCE = 1024
"""pycocotools matches the objects of this many images at a time, since it keeps a copy of each, and all their IoUs."""
ACCUMULATED = ("dtScores", "dtMatches", "dtIgnore", "gtIgnore")
"""The parts of an image's matches from which pycocotools computes precision and recall."""

Annotation = dict[str, Any]
"""An object as pycocotools takes it, but without its IDs. A true one has `iscrowd`, and a found one a `score`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageComparison:
    """The true and the found objects of one image, in its pixels."""

    size_px: tuple[int, int]
    true: Sequence[Annotation]
    found: Sequence[Annotation]

    @staticmethod
    def of_boxes(
        size_px: tuple[int, int], true: Boxes, ignored: Boxes, found: Sequence[Instance]
    ) -> "ImageComparison":
        """Compares objects with true boxes. One that matches none and lies in an ignored region does not count."""
        return ImageComparison(
            size_px=size_px,
            true=[
                *({"bbox": Box(*box).as_xywh(), "iscrowd": 0} for box in true.tolist()),
                *({"bbox": Box(*box).as_xywh(), "iscrowd": 1} for box in ignored.tolist()),
            ],
            found=[{"bbox": instance.box.as_xywh(), "score": instance.confidence} for instance in found],
        )

    @property
    def num_true(self) -> int:
        """The number of true objects, without crowds."""
        return sum(not annotation["iscrowd"] for annotation in self.true)


class Match(NamedTuple):
    """A found object that counts, and the true one that it has matched."""

    score: float
    true_index: int | None
    """The index in `ImageComparison.true`; None for a false object."""


def match_boxes(image: ImageComparison) -> list[Match]:
    """Matches boxes at an IoU of 0.5 as COCO does, the most confident first, and leaves out those in crowds."""
    return [
        Match(image.found[index]["score"], true_index) for index, true_index in matched_indices(image).items()
    ]


def matched_indices(image: ImageComparison) -> dict[int, int | None]:
    """Returns the matches of `match_boxes` as the `true_index` for each index in `image.found` that counts."""
    order = sorted(range(len(image.found)), key=lambda index: -image.found[index]["score"])
    if not image.true:
        return dict.fromkeys(order)
    is_crowd = np.array([annotation["iscrowd"] for annotation in image.true], np.bool_)
    found_boxes = [image.found[index]["bbox"] for index in order]
    true_boxes = [annotation["bbox"] for annotation in image.true]
    is_free = ~is_crowd
    matches: dict[int, int | None] = {}
    for index, ious in zip(order, coco_masks.iou(found_boxes, true_boxes, is_crowd.tolist()), strict=True):
        best = len(ious) - 1 - int((ious * is_free)[::-1].argmax())  # the last of equal ones
        if is_free[best] and ious[best] >= MIN_MATCH_IOU:
            is_free[best] = False
            matches[index] = best
        elif not (ious[is_crowd] >= MIN_MATCH_IOU).any():
            matches[index] = None
    return matches


def average_precisions(
    images: Sequence[ImageComparison], kind: Literal["bbox", "segm"] = "bbox"
) -> Float[np.ndarray, " 10"]:
    """Returns COCO's average precision at each IoU from 0.5 to 0.95, in steps of 0.05."""
    max_detections = max(MAX_DETECTIONS, *(len(image.true) for image in images))
    matches = []
    with redirect_stdout(io.StringIO()):  # pycocotools prints its progress
        for first in range(0, len(images), IMAGES_AT_ONCE):
            some = images[first : first + IMAGES_AT_ONCE]
            true = _indexed(some, [image.true for image in some])
            found = _indexed(some, [image.found for image in some])
            evaluation = COCOeval(true, found, kind)
            evaluation.params.areaRng = evaluation.params.areaRng[:1]  # objects of all sizes
            evaluation.params.maxDets = [max_detections]
            evaluation.evaluate()
            matches += [each and {key: each[key] for key in ACCUMULATED} for each in evaluation.evalImgs]
        evaluation.evalImgs = matches
        evaluation.params.imgIds = evaluation._paramsEval.imgIds = [*range(len(images))]
        evaluation.accumulate()
    precisions = evaluation.eval["precision"][:, :, 0, 0, 0].clip(0)  # -1 if there is no true object
    return np.asarray(precisions.mean(1))


def ap50(images: Sequence[ImageComparison]) -> float:
    """Returns the average precision of boxes at an IoU of 0.5."""
    return float(average_precisions(images)[0])


def count_error(found_counts: Sequence[int], true_counts: Sequence[int]) -> float:
    """Returns the mean error of an image's count, as a share of its true count, or of 1 in an empty image."""
    errors = [abs(found - true) / max(true, 1) for found, true in zip(found_counts, true_counts, strict=True)]
    return float(np.mean(errors))


def _indexed(images: Sequence[ImageComparison], annotations_by_image: Sequence[Sequence[Annotation]]) -> COCO:
    """Builds a COCO dataset of one category. No score depends on the areas that it demands."""
    annotations = [
        {"image_id": image_id, "category_id": 1, "area": 1, **annotation}
        for image_id, of_image in enumerate(annotations_by_image)
        for annotation in of_image
    ]
    index = COCO()
    index.dataset = {
        "categories": [{"id": 1}],
        "images": [
            {"id": image_id, "height": image.size_px[0], "width": image.size_px[1]}
            for image_id, image in enumerate(images)
        ],
        "annotations": [{"id": number, **annotation} for number, annotation in enumerate(annotations, 1)],
    }
    index.createIndex()
    return index
