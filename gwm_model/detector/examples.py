"""Fits the instance head to a few images with boxes, by the samples and steps with which it learns from videos.

Heads that each leave some examples out say what to expect, and calibrate the confidence and the boxes.
The values were chosen on the fields of infra/benchmarks/objects.py.
"""

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import cv2
import numpy as np
from jaxtyping import Bool, Float
from torch import Tensor

from gwm_model.config import MIN_CONFIDENCE, Calibration, InferencePrecision
from gwm_model.detector.augmentation import SCALE_JITTER, scaled_composite
from gwm_model.detector.calibration import (
    Matches,
    Scale,
    average_precision,
    counting_threshold,
    features_at,
    objects_in,
    pooled,
    scale_for,
)
from gwm_model.detector.decoding import pixels_of
from gwm_model.detector.labels import IGNORED, Cutout, LabelledFrame
from gwm_model.detector.network import InstanceHead
from gwm_model.detector.objects import Instance
from gwm_model.detector.tiles import MAX_ENLARGEMENT, FeatureExtractor, view_of
from gwm_model.detector.training import (
    HeadTrainer,
    Sample,
    learn_prototypes,
    make_samples,
    new_head,
    object_patches,
)
from gwm_model.images import (
    LONGEST_SHAPE,
    Downscaled,
    anchor_positions,
    as_pixels,
    resize_image,
    resize_map,
    scaled_size,
    tile_zoom,
)
from gwm_model.inference.object_finder import default_batch_size
from gwm_model.networks.precision import inference_precision
from gwm_model.networks.segmenter import Segmenter
from gwm_model.postprocessing.boxes import Boxes, area, intersections, size
from gwm_model.postprocessing.sam import QUICK_SIDE_PX, Sam, load_sam

COMPOSITES, STEPS, BATCH_SIZE = 360, 500, 8
"""Three examples get so many composites and steps; both grow with the number of examples to the power of GROWTH."""
GROWTH, FOLD_STEPS_SHARE = 0.4, 0.5
NUM_FOLDS, MAX_LEFT_OUT = 3, 12
"""Folds of the examples are left out in turn, until so many images have been scored."""
LEAST_OUTLINED_PX, LEAST_FILL = 20, 0.15
"""A smaller box, or one of which SAM fills less, is filled with an ellipse."""
VOTED_SHARES = (0.5, 0.75, 1.0)
KEPT_SHARES = (0.0, 0.3)
"""A few examples make a head forget what videos taught it. The left-out ones choose how much of its former weights it
keeps, and how far its boxes follow its votes."""
UNLABELLED_SHARE = 0.25
"""The labels seem partial if this share of the most confident objects in left-out examples lies outside all boxes."""


class BoxedImage(NamedTuple):
    """An example: an image, and the boxes of its objects as x1, y1, x2, y2 in its pixels."""

    image: Downscaled
    boxes: Float[np.ndarray, "N 4"]
    masks: Sequence[np.ndarray | None]
    """For each box, its object's mask cropped to it and at any resolution, or None."""
    ignored: Float[np.ndarray, "M 4"]
    """Regions, such as crowds, that are neither objects nor background."""
    others: Float[np.ndarray, "K 4"]
    """Objects of other categories, which are background."""


@dataclass(frozen=True)
class Expectation:
    """Scores from 0 to 1 on examples that were left out; None without an earlier head, or with too few examples."""

    ap50_before: float | None = None
    ap50_after: float | None = None
    count_error_before: float | None = None
    count_error_after: float | None = None
    seems_partial: bool = False
    """Whether many objects of the examples seem to have no box."""
    has_outlines: bool = True
    """False if SAM 2 was needed and could not be had, so that boxes were filled with ellipses."""


class _Scored(NamedTuple):
    """An example on which heads are scored."""

    frame: LabelledFrame
    labelled: Boxes
    """All its boxes, also ignored ones and those of other categories."""
    features: list[Tensor]


def fit_to_boxes(
    segmenter: Segmenter,
    examples: Sequence[BoxedImage],
    report: Callable[[float], None] = lambda _: None,
    precision: InferencePrecision = "auto",
) -> tuple[Segmenter, Expectation]:
    """Returns a copy of a segmenter whose instance head finds the examples' objects; `report` is told the share done.

    Raises ValueError if there is no box, or if the model cannot have such a head.
    """
    if segmenter.backbone is None or not segmenter.backbone.is_transformer:
        raise ValueError(
            "Boxes need a model with a transformer backbone, such as the default: leave model= out."
        )
    if not any((area(each.boxes) > 0).any() for each in examples):
        raise ValueError("The examples have no box: at least one image must show an object.")
    fitted, device = deepcopy(segmenter).eval(), next(segmenter.parameters()).device
    precision = inference_precision(fitted, device, precision)
    extractor = FeatureExtractor(fitted, precision, default_batch_size(device))
    return fitted, _Fitting(extractor, segmenter.backbone.channels, examples, report).run()


class _Fitting:
    def __init__(
        self,
        extractor: FeatureExtractor,
        channels: list[int],
        examples: Sequence[BoxedImage],
        report: Callable[[float], None],
    ) -> None:
        self._extractor, self._channels, self._report = extractor, channels, report
        self.segmenter = segmenter = extractor.segmenter
        self._scale, self._effort = _scale_of(examples, segmenter), max(1.0, len(examples) / 3) ** GROWTH
        ranked = sorted(examples, key=lambda each: -len(each.boxes))  # so that every fold has objects
        self._folds = [ranked[first::NUM_FOLDS] for first in range(min(NUM_FOLDS, len(ranked)))]
        self._sam: Sam | None = None
        self._needs_sam = any(mask is None for each in examples for mask in each.masks)
        with suppress(ValueError):
            self._sam = load_sam(str(extractor.device), QUICK_SIDE_PX) if self._needs_sam else None

    def run(self) -> Expectation:
        """Gives the segmenter its fitted and calibrated head."""
        segmenter, (samples, scored) = self.segmenter, self._prepared()
        every = [each for own in scored for each in own]
        before = [*map(self._matches_before, every)] if segmenter.finds_instances else []
        start = head = (segmenter.finds_instances and segmenter.instance_head) or new_head(self._channels, 0)
        plain = Calibration(tiles=self._scale.tiles, object_px=self._scale.object_px)
        keeps = KEPT_SHARES if before else (0.0,)
        found = {(kept, share): list[list[Instance]]() for kept in keeps for share in VOTED_SHARES}

        def detect(head: InstanceHead, some: Sequence[_Scored]) -> None:
            for kept in keeps:
                segmenter.instance_head = _blended(head, start, kept)
                for frame, _, features in some:
                    views = [view_of(segmenter, maps) for maps in features]
                    for share in VOTED_SHARES:
                        found[kept, share].append(objects_in(frame, views, replace(plain, voted_share=share)))

        def matched(choice: tuple[float, float], least_iou: float = 0.5) -> list[Matches]:
            return [
                Matches.of(own, each.frame, least_iou) for own, each in zip(found[choice], every, strict=True)
            ]

        leaves_out = len(self._folds) > 1 and len(self._folds[1][0].boxes) > 0
        for fold, own in enumerate(filter(None, scored) if leaves_out else ()):
            head = self._trained(
                start, samples[:fold] + samples[fold + 1 :], FOLD_STEPS_SHARE, 0.5 + fold / 10
            )
            detect(head, own)
        head = self._trained(start if before else head, samples, 1.0, 0.8)
        detect(head, [] if leaves_out else every)
        best = max(
            found, key=lambda each: sum(average_precision(matched(each, iou)) for iou in (0.5, 0.6, 0.7))
        )
        head = segmenter.instance_head = _blended(head, start, best[0])
        head.calibration = replace(
            plain, voted_share=best[1], threshold=counting_threshold(after := matched(best))
        )
        return Expectation(
            average_precision(before) if before else None,
            average_precision(after) if leaves_out else None,
            _count_error(before, MIN_CONFIDENCE) if before else None,
            _count_error(after, head.calibration.threshold) if leaves_out else None,
            seems_partial=leaves_out and _seems_partial(found[best], every, pooled(after)),
            has_outlines=self._sam is not None or not self._needs_sam,
        )

    def _matches_before(self, example: _Scored) -> Matches:
        """Scores the head that the segmenter came with, at its own scale."""
        calibration, (frame, _, features) = self.segmenter.calibration, example
        if calibration.tiles != self._scale.tiles:
            features = self._features(frame, calibration.tiles)
        views = [view_of(self.segmenter, maps) for maps in features]
        return Matches.of(objects_in(frame, views, calibration), frame)

    def _prepared(self) -> tuple[list[list[Sample]], list[list[_Scored]]]:
        """Makes each fold's samples, one image at a time, so that only those that are scored stay in memory."""
        samples, scored = [list[Sample]() for _ in self._folds], [list[_Scored]() for _ in self._folds]
        zoom, total, done = tile_zoom(self._scale.tiles), sum(map(len, self._folds)), 0
        for fold, examples in enumerate(self._folds):
            # The cut-outs of other folds would flatter the scores.
            cutouts = deque[list[Cutout]](maxlen=MAX_LEFT_OUT)
            chosen = [0, *anchor_positions(len(examples), MAX_LEFT_OUT - 1)] if done < MAX_LEFT_OUT else []
            for place, example in enumerate(examples):
                frame, labelled = _labelled(example, self.segmenter.inputs().side_px, zoom, self._sam)
                cutouts.extend(filter(None, [frame.cutouts(frame.all_boxes(), zoom)]))
                count = -(-round(COMPOSITES * self._effort) // total)
                drawn = partial(self._composite, frame, [*cutouts])
                for sample in make_samples(self._extractor, drawn, range(done * count, (done + 1) * count)):
                    samples[fold].append(sample)
                    self._report(sum(map(len, samples)) / (2 * count * total))
                if place in chosen:
                    scored[fold].append(_Scored(frame, labelled, self._features(frame, self._scale.tiles)))
                done += 1
        return samples, scored

    def _composite(self, frame: LabelledFrame, cutouts: list[list[Cutout]], index: int) -> LabelledFrame:
        tiles, _, side_px = self._scale
        return scaled_composite(frame, cutouts, tile_zoom(tiles), side_px, np.random.default_rng(index))

    def _features(self, frame: LabelledFrame, tiles: int) -> list[Tensor]:
        return [features_at(self._extractor, frame, each).half() for each in sorted({1, tiles})]

    def _trained(
        self, start: InstanceHead, folds: list[list[Sample]], share: float, done: float
    ) -> InstanceHead:
        """Trains a copy of a head for a share of the steps."""
        head, samples = deepcopy(start).requires_grad_(), [each for fold in folds for each in fold]
        num_steps = round(share * STEPS * self._effort)
        trainer = HeadTrainer(head, self._extractor.device, num_steps, BATCH_SIZE, 0)
        for step in range(num_steps):
            metrics = trainer.step(step, dict.fromkeys(range(BATCH_SIZE), samples))
            if not np.isfinite(metrics["gradient_norm"]):
                raise ValueError("The instance head's loss is not finite: the model or the device is faulty.")
            self._report(done + share * (step + 1) / num_steps / 5)
        head.add_prototypes(self._channels[-1])
        learn_prototypes(head, object_patches(samples, self._channels[-1]), 0)
        return head.eval()


def _blended(head: InstanceHead, start: InstanceHead, kept: float) -> InstanceHead:
    """Returns a copy of a head whose weights lie this share of the way back to those that it started from."""
    blended = deepcopy(head)
    for weight, earlier in zip(blended.parameters(), start.parameters(), strict=True):
        weight.detach().lerp_(earlier.detach().to(weight.device), kept)
    return blended


def _scale_of(examples: Sequence[BoxedImage], segmenter: Segmenter) -> Scale:
    inputs = segmenter.inputs()
    factors = [inputs.side_px / as_pixels(each.image)[..., 0].size ** 0.5 for each in examples]
    sizes = np.concatenate(
        [size(each.boxes) * factor for each, factor in zip(examples, factors, strict=True)]
    )
    return scale_for(sizes, MAX_ENLARGEMENT / float(np.median(factors)), inputs)


def _labelled(
    example: BoxedImage, side_px: float, zoom: float, sam: Sam | None
) -> tuple[LabelledFrame, Boxes]:
    """Draws an example's objects, the small ones in front, at no more than the resolution that training needs."""
    image = as_pixels(example.image)
    (height, width), given = image.shape[:2], (example.boxes, example.ignored, example.others)
    boxes, ignored, others = (
        (np.reshape(each, (-1, 4)) / ([width, height] * 2)).clip(0, 1) for each in given
    )
    side = min((height * width) ** 0.5, SCALE_JITTER * zoom * side_px)
    stretch = np.clip(height / width, 1 / LONGEST_SHAPE, LONGEST_SHAPE) ** 0.5  # as inference sees a panorama
    shape = scaled_size((stretch, 1 / stretch), side, 1)
    order = [int(at) for at in np.argsort(-area(boxes), kind="stable") if area(boxes[at]) > 0]
    asked = [at for at in order if example.masks[at] is None and size(example.boxes[at]) >= LEAST_OUTLINED_PX]
    outlines = dict(zip(asked, sam.outlines(image, boxes[asked]), strict=True)) if sam else {}
    objects = np.zeros(shape, np.int32)
    for regions, value in ((ignored, IGNORED), (others, 0)):
        for region in regions:
            objects[pixels_of(region, shape)] = value
    for at in order:
        own = objects[place := pixels_of(boxes[at], shape)]
        mask = _ellipse(*own.shape)
        if (drawn := example.masks[at]) is not None and drawn.any():
            mask = resize_map(drawn, own.shape) >= 0.4
        elif at in outlines:
            whole, near = np.zeros(shape, np.bool_), pixels_of(outlines[at].window.tolist(), shape)
            whole[near] = cv2.resize(outlines[at].logits, whole[near].shape[::-1]) > 0
            mask = whole[place] if whole[place].mean() >= LEAST_FILL else mask
        own[mask] = at + 1
    extents = {at + 1: boxes[at] * (shape[::-1] * 2) for at in order}
    frame = LabelledFrame(resize_image(image, *shape), objects, extents, side_px / objects.size**0.5)
    return frame, np.concatenate([boxes, ignored, others]) * (shape[::-1] * 2)


def _ellipse(height: int, width: int) -> Bool[np.ndarray, "h w"]:
    y, x = ((2 * np.arange(side) + 1) / side - 1 for side in (height, width))
    return np.asarray(np.hypot(y[:, None], x) < 1.03)


def _count_error(images: Sequence[Matches], threshold: float) -> float:
    """Returns the mean error of an image's count, as a share of the mean count."""
    errors = [abs(int((each.scores >= threshold).sum()) - each.num_true) for each in images]
    return sum(errors) / max(1, sum(each.num_true for each in images))


def _seems_partial(found: Sequence[Sequence[Instance]], scored: Sequence[_Scored], matches: Matches) -> bool:
    """Whether many objects that are as confident as the usual right one lie outside all boxes."""
    usual, outside = np.median(matches.scores[matches.is_right].tolist() or [1.0]), []
    for own, example in zip(found, scored, strict=True):
        sure = np.reshape([each.box for each in own if each.confidence >= usual], (-1, 4))
        outside += (intersections(sure, example.labelled).max(1, initial=0) < area(sure) / 2).tolist()
    return bool(sum(outside) > max(2, UNLABELLED_SHARE * len(outside)))
