"""Fits the instance head to a few images with boxes, with the samples and steps by which it learns from videos.

The examples are dealt into folds. Heads that each leave one fold out are scored on it, through the same path that
`gwm segment` takes. Their scores say what to expect. The final head is trained on all examples, and is calibrated by
their scores and by its own.
"""

import math
from collections import deque
from collections.abc import Callable, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from itertools import product
from typing import TYPE_CHECKING, NamedTuple, cast

import numpy as np

from gwm_model.config import MIN_CONFIDENCE
from gwm_model.detector.augmentation import VIEWS, CutoutsByVideo, scaled_composite
from gwm_model.detector.calibration import calibrated_threshold, count_error_at, expected_count_error
from gwm_model.detector.decoding.merging import HeadViews
from gwm_model.detector.interface import DecodingRequest
from gwm_model.detector.labels.boxes import BoxExample, label_boxes, to_outline
from gwm_model.detector.labels.cutouts import PastedObject, cut_out
from gwm_model.detector.labels.image import LabelledImage
from gwm_model.detector.metrics import ImageComparison, ap50, average_precisions, match_boxes
from gwm_model.detector.network import InstanceHead
from gwm_model.detector.scale import SCALE, Scale, composite_size, training_scale
from gwm_model.detector.settings import Calibration, HeadSettings
from gwm_model.detector.tiles import FeatureExtractor
from gwm_model.detector.training import (
    HeadSample,
    HeadTrainer,
    learn_prototypes,
    make_samples,
    new_head,
    object_patches,
)
from gwm_model.images import InputSize, as_pixels, tile_zoom
from gwm_model.networks.segmenter import Segmenter
from gwm_model.postprocessing.boxes import Boxes, area, intersections, size
from gwm_model.postprocessing.sam import QUICK_SIDE_PX, Sam, load_sam
from gwm_model.stills import input_size

if TYPE_CHECKING:
    from gwm_model.inference.predictor import Predictor


@dataclass(frozen=True, slots=True, kw_only=True)
class FitSettings:
    """The tuned values of the fit. They were chosen on the fields of infra/benchmarks/objects.py."""

    num_composites: int = 360
    """The number of training images that are made of three examples."""
    num_steps: int = 500
    """The number of steps for three examples."""
    growth: float = 0.4
    """Both grow with the number of examples to this power."""
    batch_size: int = 8
    num_folds: int = 3
    fold_steps_share: float = 0.5
    """A head that leaves a fold out gets this share of the steps."""
    min_scored_images: int = 24
    """Folds are left out in turn until this many images have been scored."""
    pasted_images: int = 12
    """An example's composites get objects from this many of the latest examples of its fold."""
    voted_shares: tuple[float, ...] = (0.5, 0.75, 1.0)
    """The values of `Calibration.voted_share` among which the left-out examples choose."""
    retained_shares: tuple[float, ...] = (0.0, 0.3)
    """Examples make a head forget its videos, so they also choose how far its weights are moved back afterwards."""
    choice_ious: tuple[int, ...] = (0, 2, 4)
    """The indices of the IoUs 0.5, 0.6 and 0.7 in `average_precisions`, whose mean decides both choices."""
    partial_share: float = 0.25
    """The labels seem partial if more than this share of the confident objects lies outside all boxes."""
    partial_min_objects: int = 3
    """It takes at least this many such objects."""


FIT = FitSettings()
USUAL_NUM_EXAMPLES = 3
PREPARATION_SHARE = 0.5
"""The share of the progress that making the samples counts for."""

DetectorFactory = Callable[[Segmenter], "Predictor"]
"""Returns the detector that `gwm segment` would use for a model, with the model's default tiles."""


@dataclass(frozen=True)
class Expectation:
    """Scores from 0 to 1 on examples that were left out; None without an earlier head, or with too few examples."""

    ap50_before: float | None = None
    ap50_after: float | None = None
    count_error_before: float | None = None
    count_error_after: float | None = None
    last_fold_ap50: float | None = None
    last_fold_count_error: float | None = None
    """The scores on the examples of `last_fold` alone, on which a compact detector is compared with this head."""
    seems_partial: bool = False
    """Whether many objects of the examples seem to have no box."""


class Variant(NamedTuple):
    """One way to finish a trained head."""

    retained_share: float
    """The share of the way by which its weights are moved back to those that it started from."""
    voted_share: float


def fit_to_boxes(
    extractor: FeatureExtractor,
    examples: Sequence[BoxExample],
    detector_of: DetectorFactory,
    report: Callable[[float], None] = lambda _: None,
    sam: Sam | None = None,
) -> tuple[Segmenter, Expectation]:
    """Returns a copy of the extractor's segmenter whose instance head finds the objects of the examples.

    `report` is told the share of the work that is done, and `sam` comes from `outliner_for`. Raises ValueError if there
    is no box, or if the model cannot have an instance head.
    """
    backbone = extractor.segmenter.backbone
    if backbone is None or not backbone.is_transformer:
        raise ValueError(
            "Boxes need a model with a transformer backbone, such as the default: leave model= out."
        )
    if not any((area(example.boxes) > 0).any() for example in examples):
        raise ValueError("The examples have no box: at least one image must show an object.")
    extractor = replace(extractor, segmenter=deepcopy(extractor.segmenter).eval())
    expectation = _Fit(extractor, examples, detector_of, report).run(sam)
    return extractor.segmenter, expectation


def outliner_for(examples: Sequence[BoxExample]) -> Sam | None:
    """Loads SAM 2 onto the CPU if it has boxes to outline. Raises ValueError if it cannot be had."""
    if not any(to_outline(example) for example in examples):
        return None
    try:
        return load_sam("cpu", QUICK_SIDE_PX)
    except ValueError as error:
        raise ValueError(f"Examples that have only boxes need SAM 2, which outlines them. {error}") from error


def deal_folds(examples: Sequence[BoxExample]) -> list[list[BoxExample]]:
    """Deals examples into folds by their numbers of boxes, so that every fold has objects if that is possible."""
    fullest_first = sorted(examples, key=lambda example: -len(example.boxes))
    return [fullest_first[first :: FIT.num_folds] for first in range(min(FIT.num_folds, len(examples)))]


def folds_to_leave_out(folds: Sequence[Sequence[BoxExample]]) -> list[int]:
    """Returns the folds that are scored: none unless two have objects, and always the one with the emptiest image."""
    if sum(len(fold[0].boxes) > 0 for fold in folds) < 2:
        return []
    emptiest_first = sorted(range(len(folds)), key=lambda index: len(folds[index][-1].boxes))
    chosen: list[int] = []
    for index in emptiest_first:
        if sum(len(folds[other]) for other in chosen) < FIT.min_scored_images:
            chosen.append(index)
    return sorted(chosen)


def last_fold(examples: Sequence[BoxExample]) -> list[int]:
    """Returns the indices of the examples that the last of the scored folds has; none if no fold is scored."""
    folds = deal_folds(examples)
    members = [example for index in folds_to_leave_out(folds)[-1:] for example in folds[index]]
    return [index for index, example in enumerate(examples) if any(example is member for member in members)]


class _Fit:
    """One fit, which gives the extractor's segmenter its new head."""

    def __init__(
        self,
        extractor: FeatureExtractor,
        examples: Sequence[BoxExample],
        detector_of: DetectorFactory,
        report: Callable[[float], None],
    ) -> None:
        self._extractor = extractor
        self._segmenter = extractor.segmenter
        self._detector_of = detector_of
        self._report = report
        self._examples = examples
        self._folds = deal_folds(examples)
        self._left_out = folds_to_leave_out(self._folds)
        self._scale, self._composite_px = _scale_of(examples, self._segmenter.inputs())
        self._effort = max(1.0, len(examples) / USUAL_NUM_EXAMPLES) ** FIT.growth
        self._earlier_head = self._segmenter.instance_head if self._segmenter.finds_instances else None
        self._final_steps = round(FIT.num_steps * self._effort)
        self._fold_steps = round(FIT.fold_steps_share * FIT.num_steps * self._effort)
        self._steps_taken = 0

    def run(self, sam: Sam | None) -> Expectation:
        """Trains and calibrates the head, and returns what to expect of it."""
        scored = [example for index in self._left_out for example in self._folds[index]] or self._examples
        expectation = self._scores_before(scored)
        samples = self._samples_by_fold(sam)
        start = self._earlier_head or new_head(self._extractor.backbone.channels, seed=0)
        head = start
        comparisons: dict[Variant, list[ImageComparison]] = {}
        for index in self._left_out:
            head = self._train(start, samples[:index] + samples[index + 1 :], self._fold_steps)
            for variant, of_fold in self._compare_variants(head, self._folds[index]).items():
                comparisons.setdefault(variant, []).extend(of_fold)
        # A new head gains from the steps that the last fold's head has taken already.
        head = self._train(self._earlier_head or head, samples, self._final_steps)
        if not self._left_out:
            comparisons = self._compare_variants(head, scored)

        best = max(
            comparisons,
            key=lambda variant: average_precisions(comparisons[variant])[[*FIT.choice_ious]].sum(),
        )
        head = self._finished(head, best)
        # The final head is more confident than those of the folds, so their threshold alone lets false objects in.
        of_final_head = [self._compare(head, example)[0] for example in scored]
        threshold = max(calibrated_threshold(comparisons[best]), calibrated_threshold(of_final_head))
        head.settings = head.settings.calibrated(threshold=threshold)
        self._segmenter.instance_head = head
        if not self._left_out:
            return expectation
        of_last_fold = slice(-len(self._folds[self._left_out[-1]]), None)
        return replace(
            expectation,
            last_fold_ap50=ap50(comparisons[best][of_last_fold]),
            last_fold_count_error=expected_count_error(comparisons[best], of_last_fold),
            ap50_after=ap50(comparisons[best]),
            count_error_after=expected_count_error(comparisons[best]),
            seems_partial=_seems_partial(comparisons[best], scored),
        )

    def _scores_before(self, examples: Sequence[BoxExample]) -> Expectation:
        """Scores the head that the segmenter came with, if it has one."""
        if self._earlier_head is None:
            return Expectation()
        comparisons = [self._compare(self._earlier_head, example)[0] for example in examples]
        return Expectation(
            ap50_before=ap50(comparisons),
            count_error_before=count_error_at(comparisons, MIN_CONFIDENCE),
        )

    def _samples_by_fold(self, sam: Sam | None) -> list[list[HeadSample]]:
        """Makes the samples one example at a time, so that no more than one decoded image is in memory."""
        zoom = tile_zoom(self._scale.tiles)
        per_example = math.ceil(round(FIT.num_composites * self._effort) / len(self._examples))
        num_made = 0
        samples_by_fold = []
        for fold in self._folds:
            samples: list[HeadSample] = []
            # Objects of other folds are not pasted, because that would flatter the scores.
            cutouts = deque[list[PastedObject]](maxlen=FIT.pasted_images)
            for example in fold:
                frame, drawn = label_boxes(example, self._segmenter.inputs(), VIEWS.scale_jitter * zoom, sam)
                if of_frame := cut_out(frame, drawn, zoom):
                    cutouts.append(of_frame)
                draw = partial(_composite, frame, frame.boxes[drawn], [*cutouts], zoom, self._composite_px)
                for sample in make_samples(self._extractor, draw, range(num_made, num_made + per_example)):
                    samples.append(sample)
                    num_made += 1
                    self._report(PREPARATION_SHARE * num_made / (per_example * len(self._examples)))
            samples_by_fold.append(samples)
        return samples_by_fold

    def _train(self, start: InstanceHead, folds: Sequence[list[HeadSample]], num_steps: int) -> InstanceHead:
        """Trains a copy of a head on the samples of some folds."""
        head = deepcopy(start).requires_grad_()
        samples = [sample for fold in folds for sample in fold]
        trainer = HeadTrainer(head, self._extractor.device, num_steps, FIT.batch_size, seed=0)
        total_steps = self._final_steps + len(self._left_out) * self._fold_steps
        for step in range(num_steps):
            metrics = trainer.step(step, dict.fromkeys(range(FIT.batch_size), samples))
            if not metrics["gradient_norm"].isfinite():
                raise ValueError("The instance head's loss is not finite: the model or the device is faulty.")
            self._steps_taken += 1
            self._report(PREPARATION_SHARE + (1 - PREPARATION_SHARE) * self._steps_taken / total_steps)
        deepest_channels = self._extractor.backbone.channels[-1]
        head.add_prototypes(deepest_channels)
        learn_prototypes(head, object_patches(samples, deepest_channels), num_earlier_rounds=0)
        return head.eval()

    def _finished(self, head: InstanceHead, variant: Variant) -> InstanceHead:
        """Returns a copy of a trained head in this variant, whose threshold is not yet calibrated."""
        finished = deepcopy(head)
        if self._earlier_head is not None:
            for weight, earlier in zip(finished.parameters(), self._earlier_head.parameters(), strict=True):
                weight.detach().lerp_(earlier.detach(), variant.retained_share)
        calibration = Calibration(
            tiles=self._scale.tiles, object_px=self._scale.object_px, voted_share=variant.voted_share
        )
        finished.settings = HeadSettings.for_labels("examples", calibration)
        return finished

    def _compare_variants(
        self, head: InstanceHead, examples: Sequence[BoxExample]
    ) -> dict[Variant, list[ImageComparison]]:
        """Compares the objects of each variant of a trained head with the boxes of some examples."""
        retained_shares = FIT.retained_shares if self._earlier_head else (0.0,)
        comparisons = {
            Variant(*shares): list[ImageComparison]() for shares in product(retained_shares, FIT.voted_shares)
        }
        for retained_share in retained_shares:
            finished = self._finished(head, Variant(retained_share, 0.0))
            for example in examples:
                by_voted_share = self._compare(finished, example, FIT.voted_shares)
                for voted_share, comparison in zip(FIT.voted_shares, by_voted_share, strict=True):
                    comparisons[Variant(retained_share, voted_share)].append(comparison)
        return comparisons

    def _compare(
        self, head: InstanceHead, example: BoxExample, voted_shares: Sequence[float] = ()
    ) -> list[ImageComparison]:
        """Finds an example's objects as `gwm segment` would: once for each of `voted_shares`, or as the head is."""
        self._segmenter.instance_head = head
        detector = self._detector_of(self._segmenter)
        image = as_pixels(example.image)
        size_px = image.shape[0], image.shape[1]
        downscaled = detector.downscaler(image)
        (output,) = detector.predict([downscaled])
        views = cast("HeadViews", output.raw_objects)
        variants = [
            replace(views, settings=views.settings.calibrated(voted_share=share)) for share in voted_shares
        ]
        request = DecodingRequest(size_px=size_px, image=as_pixels(downscaled), min_confidence=0)
        return [
            ImageComparison.of_boxes(size_px, example.boxes, example.ignored, variant.decode(request))
            for variant in variants or [views]
        ]


def _composite(
    frame: LabelledImage,
    aims: Boxes,
    cutouts: CutoutsByVideo,
    zoom: float,
    size_px: tuple[int, int],
    seed: int,
) -> LabelledImage:
    return scaled_composite(frame, aims, cutouts, zoom, size_px, np.random.default_rng(seed))


def _scale_of(examples: Sequence[BoxExample], inputs: InputSize) -> tuple[Scale, tuple[int, int]]:
    """Chooses the scale at which the head learns the examples' objects, and the height and width of composites.

    Composites of large objects have the shape of a typical example, because a square would cut long objects off.
    """
    image_sizes = [as_pixels(example.image).shape[:2] for example in examples]
    factors = [inputs.side_px / math.prod(size_px) ** 0.5 for size_px in image_sizes]
    sizes = np.concatenate(
        [size(example.boxes) * factor for example, factor in zip(examples, factors, strict=True)]
    )
    scale = training_scale(sizes, SCALE.max_enlargement / float(np.median(factors)), inputs)
    by_shape = sorted(image_sizes, key=lambda size_px: size_px[0] / size_px[1])
    tile_px = input_size(inputs, *by_shape[len(by_shape) // 2])
    return scale, composite_size(sizes, scale.tiles, tile_px, inputs)


def _seems_partial(comparisons: Sequence[ImageComparison], examples: Sequence[BoxExample]) -> bool:
    """Returns whether many objects that are as confident as a typical right one lie outside all boxes."""
    matches = [match for image in comparisons for match in match_boxes(image)]
    typical_score = np.median([match.score for match in matches if match.true_index is not None] or [1.0])
    is_outside: list[bool] = []
    for image, example in zip(comparisons, examples, strict=True):
        confident = np.reshape(
            [found["bbox"] for found in image.found if found["score"] >= typical_score], (-1, 4)
        )
        confident[:, 2:] += confident[:, :2]
        labelled = np.concatenate([example.boxes, example.ignored, example.others])
        is_outside += (intersections(confident, labelled).max(1, initial=0) < area(confident) / 2).tolist()
    return sum(is_outside) >= FIT.partial_min_objects and sum(is_outside) > FIT.partial_share * len(
        is_outside
    )
