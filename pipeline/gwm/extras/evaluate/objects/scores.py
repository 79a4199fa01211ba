"""Scores found objects against true ones: average precision by pycocotools, and F1. All categories count as one."""

import io
from collections import Counter
from collections.abc import Sequence
from contextlib import redirect_stdout
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np
from PIL import UnidentifiedImageError
from pycocotools import mask as coco
from pycocotools.coco import COCO
from pycocotools.cocoeval import COCOeval

from gwm.common.errors import UnitError, as_gwm_error
from gwm.config import DecodeLimits
from gwm.formats.masks import MaskRow, decode_mask, encode_mask
from gwm.formats.truth.files import checked_runs
from gwm.formats.truth.objects import ImageObjects, in_pixels, object_runs
from gwm.inputs.sandbox import sandboxed
from gwm.media.frames import FrameList
from gwm.media.images import Size
from gwm.report.page import Sample
from gwm_model.config import MIN_CONFIDENCE
from gwm_model.postprocessing.components import separate_objects

COUNTS = ("true_objects", "found_objects", "matched_objects")
MAX_DETECTIONS = 100
"""AP counts this many objects of an image, as COCO does, unless some image has more true ones."""

Annotation = dict[str, Any]
"""An object as pycocotools takes it, but without its IDs."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ComparedImage:
    """The true and the found objects of one image, in its pixels."""

    url: str
    size_px: Size
    true: Sequence[Annotation]
    found: Sequence[Annotation]
    has_confidences: bool
    """If not, the objects are the mask's components, each with the mask's quality as its score."""

    def counts(self, score: float) -> bool:
        """Whether a found object with this score counts for F1, as `gwm segment` writes it by default."""
        return not self.has_confidences or score >= MIN_CONFIDENCE

    def sample(self, name: str, f1: float) -> Sample:
        """The image as a report's sample, with the objects that count for F1."""
        shown = [each for each in self.found if self.counts(each["score"])]
        return Sample(
            name=name,
            score=f1,
            image=FrameList(kind="files", urls=(self.url,)),
            size=self.size_px,
            objects=[each["segmentation"]["counts"] for each in shown],
            boxes=[(x, y, x + w - 1, y + h - 1) for x, y, w, h in (each["bbox"] for each in shown)],
            confidences=[each["score"] for each in shown] if self.has_confidences else None,
            true_boxes=[(x, y, x + w, y + h) for x, y, w, h in (each["bbox"] for each in self.true)],
        )


@dataclass(frozen=True, slots=True)
class ObjectScores:
    """The scores of some images, from 0 to 1."""

    means: dict[str, float]
    """`ap`, `ap50`, `f1`, `precision`, `recall` and `count_error`; `mask_ap` and `mask_ap50` if the truth has masks."""
    images: list[dict[str, Any]]
    """For each image, `true_objects`, `found_objects`, `matched_objects` and `f1`."""
    classes: dict[str, dict[str, float]]
    """For each category, `true_objects` and `recall`."""


def compare(truth: ImageObjects, row: MaskRow, limits: DecodeLimits, *, with_masks: bool) -> ComparedImage:
    """Puts a row's objects, or else its mask's components, beside the true ones. GwmError if they do not fit."""
    size = row.height_px or 0, row.width_px or 0
    with as_gwm_error((UnitError, ValueError, UnidentifiedImageError), f"{truth.path} cannot be scored"):
        true, found = sandboxed(limits, _annotations, truth, row, size, with_masks)
    has_confidences = row.object_confidences is not None
    return ComparedImage(
        url=truth.url or truth.path, size_px=size, true=true, found=found, has_confidences=has_confidences
    )


def _annotations(
    truth: ImageObjects, row: MaskRow, size: Size, with_masks: bool
) -> tuple[list[Annotation], list[Annotation]]:
    rles = row.objects_rle
    if rles is None:
        rles = [*map(encode_mask, separate_objects(decode_mask(row.mask_rle or b"", *size)))]
    scores = row.object_confidences or [1.0 if row.quality is None else row.quality] * len(rles)
    true, found = [], []
    for each in in_pixels(truth, size):
        mask = {"segmentation": object_runs(each, size)} if with_masks else {}
        true.append({"bbox": [*each.box], "iscrowd": int(each.is_crowd), "class": each.category, **mask})
    for rle, score, box in zip(rles, scores, row.object_boxes or [None] * len(rles), strict=True):
        runs = checked_runs(rle, size)
        bbox = [*box[:2], box[2] + 1 - box[0], box[3] + 1 - box[1]] if box else coco.toBbox(runs).tolist()
        found.append({"bbox": bbox, "score": score, "segmentation": runs})
    return true, found


def object_scores(images: Sequence[ComparedImage], *, with_masks: bool) -> ObjectScores:
    """Scores all images together. Objects that are found in a crowd count neither as right nor as wrong."""
    rows, wanted, recalled = [], Counter[str](), Counter[str]()
    for image in images:
        own = [each["class"] for each in image.true if not each["iscrowd"]]
        num_found, matches = _matches(image)
        rows.append((len(own), num_found, len(matches)))
        wanted.update(own)
        recalled.update(matches)
    true, found, matched = np.sum(rows, axis=0).tolist()
    means = _average_precisions(_evaluated(images, "bbox"))
    means |= {
        "f1": _f1(true, found, matched),
        "precision": matched / max(found, 1),
        "recall": matched / max(true, 1),
        "count_error": float(np.mean([abs(count - right) / max(right, 1) for right, count, _ in rows])),
    }
    if with_masks:
        means |= {f"mask_{name}": ap for name, ap in _average_precisions(_evaluated(images, "segm")).items()}
    classes = {name: {"true_objects": n, "recall": recalled[name] / n} for name, n in wanted.most_common()}
    return ObjectScores(
        means, [{**dict(zip(COUNTS, row, strict=True)), "f1": _f1(*row)} for row in rows], classes
    )


def _evaluated(images: Sequence[ComparedImage], kind: Literal["bbox", "segm"]) -> COCOeval:
    with redirect_stdout(io.StringIO()):  # pycocotools prints its progress
        true, found = (_indexed(images, side) for side in ("true", "found"))
        evaluation = COCOeval(true, found, kind)
        evaluation.params.areaRng = evaluation.params.areaRng[:1]  # objects of all sizes
        evaluation.params.maxDets = [max(MAX_DETECTIONS, *(len(image.true) for image in images))]
        evaluation.evaluate()
        evaluation.accumulate()
    return evaluation


def _indexed(images: Sequence[ComparedImage], side: str) -> COCO:
    objects = ((number, each) for number, image in enumerate(images) for each in getattr(image, side))
    index = COCO()
    index.dataset = {
        "categories": [{"id": 1}],
        "images": [
            {"id": number, "height": image.size_px[0], "width": image.size_px[1]}
            for number, image in enumerate(images)
        ],
        "annotations": [  # no score depends on the area
            {"id": own, "image_id": number, "category_id": 1, "area": 1, **each}
            for own, (number, each) in enumerate(objects, 1)
        ],
    }
    index.createIndex()
    return index


def _average_precisions(evaluation: COCOeval) -> dict[str, float]:
    by_iou = evaluation.eval["precision"][:, :, 0, 0, 0].clip(0)  # -1 if there is no true object
    return {"ap": float(by_iou.mean()), "ap50": float(by_iou[0].mean())}


def _matches(image: ComparedImage) -> tuple[int, list[str]]:
    """Matches all boxes that count at an IoU of 0.5, as COCO does; returns their number, and each match's class."""
    found = sorted(
        (each for each in image.found if image.counts(each["score"])), key=lambda each: -each["score"]
    )
    is_crowd = np.array([each["iscrowd"] for each in image.true], np.bool_)
    is_free, num_found, classes = ~is_crowd, len(found), []
    boxes = ([each["bbox"] for each in side] for side in (found, image.true))
    for overlaps in coco.iou(*boxes, is_crowd.tolist()):
        best = len(overlaps) - 1 - int((overlaps * is_free)[::-1].argmax())  # the last of equal ones
        if is_free[best] and overlaps[best] >= 0.5:
            is_free[best] = False
            classes.append(image.true[best]["class"])
        elif (overlaps[is_crowd] >= 0.5).any():
            num_found -= 1
    return num_found, classes


def _f1(true: int, found: int, matched: int) -> float:
    return 2 * matched / (true + found) if true + found else 1.0
