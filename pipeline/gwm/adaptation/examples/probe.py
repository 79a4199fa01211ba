"""Fits a linear probe to a few example masks, and chooses its input size and postprocessing by leave-one-out.

1. Unlabelled images give the principal components of the features. The probe is regularised least along those that
   vary most, and along the probe that was learned without labels.
2. The probe is fitted with cross entropy and Dice loss, once for each held-out fold. Least squares loses small objects.
3. A probe that is fitted to few examples is underconfident on other images. So if every example shows an object, an
   image's logits may be shifted up until the highest reaches a fixed value.
4. If the objects are small, larger inputs are tried as long as they improve J, the intersection over union.
5. The model changes only if the held-out examples show a clear gain. A single example cannot show any.

Self-training on the unlabelled images gains about two points of J with five examples and none with fifteen, in three
times the time. Centring each image's features, and whitening, both lower J.
"""

import copy
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean, stdev
from typing import NamedTuple, cast

import numpy as np
import torch
from jaxtyping import Bool, Float
from torch import Tensor
from torch.nn import functional as F

from gwm.adaptation.still_image_probe import mask_of_logits
from gwm_model.bars import find_content
from gwm_model.config import InferencePrecision, RefineConfig, RefineStep, SegmenterConfig, Supervision
from gwm_model.cores import on_all_cores
from gwm_model.images import Image, digest_of, downscaled_size, resize_image, resize_map
from gwm_model.inference.object_finder import ObjectFinder
from gwm_model.networks.backbone import Backbone
from gwm_model.networks.dinov2 import DinoV2
from gwm_model.networks.heads import LinearProbe, PeakedProbe, joined
from gwm_model.networks.precision import autocast, inference_precision
from gwm_model.networks.segmenter import Segmenter, general_segmenter
from gwm_model.postprocessing.components import iou

MORE_BLOCKS = (2, 5, 9)
"""The DINOv2 blocks that the probe reads in addition to the model's own.

Shallow blocks encode colours and textures, and reading them costs no time.
"""
COMPONENTS, DECAY, PRIOR_SCALE = 768, 0.3, 3.0
MOST_FOLDS, ITERATIONS = 16, 50
SCALES = (1.0, 1.5, 2.0)
SMALL_OBJECT = 0.04
"""Larger inputs are tried if the median example's object covers less than this fraction of its image."""
MOST_PATCHES = 120_000
"""A larger input is tried only if all examples together have at most this many patches at that size."""
PEAKS = (None, 2.0, 4.0)
WORTH_A_SCALE, WORTH_A_STEP = 0.02, 0.005
"""The gains in J that justify a larger input, and switching off a postprocessing step."""
CLEAR_GAIN, LEAST_SPREAD = 0.05, 0.1
"""The gain in J that the new probe needs to replace the model, and the lowest standard deviation assumed for gains.

A gain counts after its standard error is subtracted. With a smaller gain, the new probe may still be averaged with the
model's own.
"""
SCORED_SIDE_PX = 480

Mask = Bool[np.ndarray, "H W"]


class Example(NamedTuple):
    """A downscaled image and the mask of its object, which may be empty."""

    image: Image
    mask: Mask


@dataclass(slots=True)
class _Prepared:
    """An example with its letterbox bars cropped, the starting model's J on it, and its cached features."""

    image: Image
    mask: Mask
    j_before: float
    maps: dict[float, Float[Tensor, "h w D"]] = field(default_factory=dict)
    """The features by input scale: the principal components, then the starting probe's logit up to an offset."""


class _Trial(NamedTuple):
    """A candidate probe, with its logits and its mean J on the held-out examples."""

    scale: float
    weights: Float[Tensor, " D"]
    bias: Float[Tensor, ""]
    logits: list[Float[Tensor, "h w"]]
    peak: float | None = None
    j: float = 0.0


def typical_images(features: Sequence[Float[Tensor, "C _ _"]], count: int) -> list[int]:
    """Returns the indices of the `count` images that are best to label, chosen by greedy k-medoids.

    Each next image best represents those that the earlier ones do not represent.
    """
    means = torch.stack([maps.float().mean((1, 2)) for maps in features])
    means = F.normalize(means - means.mean(0), dim=1)
    distances, nearest, chosen = 1 - means @ means.T, torch.full((len(means),), 2.0), list[int]()
    for _ in range(min(count, len(means))):
        costs = torch.minimum(distances, nearest).sum(1)
        costs[chosen] = torch.inf
        chosen.append(int(costs.argmin()))
        nearest = torch.minimum(nearest, distances[chosen[-1]])
    return chosen


class ExampleLearner:
    """Fits a segmenter to example masks, and caches their images' features so that it can refit when they change."""

    def __init__(
        self, start: Segmenter, unlabelled: Sequence[Image], precision: InferencePrecision = "auto"
    ) -> None:
        """Computes the principal components of the features of the unlabelled images.

        `start` must not have been fitted to labels. If it is a U-Net, DINOv2 gives the features, and ValueError is
        raised if DINOv2 cannot be loaded.
        """
        self._before = ObjectFinder(segmenter=start, precision=precision)
        self._device = self._before.device
        self._linear, self._prior = _as_linear(
            start if start.backbone else general_segmenter().to(self._device)
        )
        self._precision = inference_precision(self._linear, self._device, precision)
        self._prepared: dict[str, _Prepared] = {}
        self._maps: dict[tuple[str, float], Tensor] = {}
        pictures = [find_content(image).crop(image) for image in unlabelled]
        patches = torch.cat(
            [*on_all_cores(lambda each: self._features(each, 1.0).flatten(0, 1)[::2], pictures)]
        )
        self._mean, deviation = patches.mean(0), patches.std(0).clamp_min(1e-6)
        variances, directions = torch.linalg.eigh(torch.cov(((patches - self._mean) / deviation).T))
        components = (directions * (variances.clamp_min(0) + 1) ** 0.25)[:, -COMPONENTS:] / deviation[:, None]
        self._projection = torch.cat([components, self._prior[:-1, None]], 1)

    @torch.no_grad()
    def _features(self, image: Image, scale: float) -> Float[Tensor, "h w C"]:
        pixels = torch.from_numpy(self._linear.inputs(scale).resize(image).copy())[None].to(self._device)
        with autocast(self._device, self._precision):
            return joined(self._linear.features(pixels / 255))[0].permute(1, 2, 0).float().cpu()

    def prepare(self, examples: Sequence[Example]) -> list[_Prepared]:
        """Returns the examples with the features and scores that `learn` needs, and computes those not yet cached."""
        scales, keys = self._scales(examples), [digest_of(each.image) for each in examples]

        def prepared(number: int) -> _Prepared:
            (image, mask), key = examples[number], keys[number]
            both = key + digest_of(mask.view(np.uint8))
            content = find_content(image)
            if both not in self._prepared:
                (before,) = self._before.segment([image], [(image.shape[0], image.shape[1])])
                picture = content.crop(image)
                small = resize_image(
                    picture, *downscaled_size(picture.shape[0], picture.shape[1], SCORED_SIDE_PX)
                )
                covered = resize_map(content.crop(mask), small.shape[:2])
                self._prepared[both] = _Prepared(small, covered >= 0.5, iou(before.mask, mask))
            for scale in scales:
                if (key, scale) not in self._maps:
                    features = self._features(content.crop(image), scale)
                    self._maps[key, scale] = (features - self._mean) @ self._projection
            return replace(self._prepared[both], maps={scale: self._maps[key, scale] for scale in scales})

        return [*on_all_cores(prepared, range(len(examples)))]

    def _scales(self, examples: Sequence[Example]) -> list[float]:
        areas = [each.mask.mean() for each in examples if each.mask.any()]
        num_patches = (
            len(examples) * np.prod(self._linear.input_size()) / self._linear.inputs().multiple_px ** 2
        )
        are_small = bool(areas) and np.median(areas) < SMALL_OBJECT
        return [1.0, *(scale for scale in SCALES[1:] if are_small and num_patches * scale**2 <= MOST_PATCHES)]

    def learn(self, examples: Sequence[Example]) -> Segmenter:
        """Returns a new segmenter that is fitted to the examples, with its scores in `supervision`.

        If the held-out examples show no gain, it is a copy of the starting model.
        """
        prepared = self.prepare(examples)
        before = [each.j_before for each in prepared]
        for trial, least_gain in self._trials(prepared) if len(prepared) > 1 else ():
            steps_off, scores = _best_steps(trial, prepared)
            gains = [after - earlier for after, earlier in zip(scores, before, strict=True)]
            if fmean(gains) - max(stdev(gains), LEAST_SPREAD) / len(gains) ** 0.5 > least_gain:
                return _with_record(self._segmenter(trial), before, scores, steps_off)
        return _with_record(copy.deepcopy(self._before.segmenter), before, None, ())

    def _trials(self, examples: Sequence[_Prepared]) -> list[tuple[_Trial, float]]:
        """Returns the candidate probes, the best first, each with the gain in J that it needs to be accepted.

        One is the fitted probe at its best input scale. If the starting model has a probe, the other is the mean of
        that probe and the one fitted at the usual scale.
        """
        peaks = PEAKS if all(each.mask.any() for each in examples) else PEAKS[:1]
        offset, trials = float(self._prior[-1] + self._mean @ self._prior[:-1]), list[_Trial]()
        for scale in examples[0].maps:
            weights, bias, logits = _fit(
                [each.maps[scale] for each in examples], [each.mask for each in examples]
            )
            fitted = _Trial(scale, weights, bias, logits)
            best = max((_scored(fitted, examples, peak) for peak in peaks), key=lambda each: each.j)
            if not trials and self._prior.any():
                priors = [each.maps[scale][..., -1] + offset for each in examples]
                both = [(one + other) / 2 for one, other in zip(logits, priors, strict=True)]
                weights = (weights + F.one_hot(torch.tensor(len(weights) - 1))) / 2
                trials.append(_scored(_Trial(scale, weights, (bias + offset) / 2, both), examples))
            if scale != 1.0 and best.j < trials[-1].j + WORTH_A_SCALE:
                break
            trials.append(best)
        own, averaged = trials[-1], trials[0]
        if not self._prior.any():
            return [(own, 0.0)]
        return (
            [(own, CLEAR_GAIN), (averaged, 0.0)]
            if own.j > averaged.j
            else [(averaged, 0.0), (own, CLEAR_GAIN)]
        )

    def _segmenter(self, trial: _Trial) -> Segmenter:
        segmenter, slope = copy.deepcopy(self._linear), self._projection @ trial.weights
        height_px, width_px = segmenter.input_size(trial.scale)
        segmenter.config = replace(segmenter.config, height_px=height_px, width_px=width_px)
        segmenter.head = (
            LinearProbe(len(slope)) if trial.peak is None else PeakedProbe(len(slope), trial.peak)
        )
        bias = trial.bias - self._mean @ slope
        segmenter.head.linear.load_state_dict({"weight": slope.view(1, -1, 1, 1), "bias": bias.view(1)})
        return segmenter.to(self._device).eval()


def _as_linear(start: Segmenter) -> tuple[Segmenter, Float[Tensor, " D"]]:
    """Returns a linear segmenter on `start`'s backbone, and the weights and bias of `start`'s own probe, or zeros."""
    backbone = copy.deepcopy(cast("Backbone", start.backbone))
    own = sorted(backbone.config.blocks)
    places = [*range(len(backbone.channels))]
    if isinstance(backbone.network, DinoV2) and backbone.config.features == "tokens":
        blocks = sorted({*own, *(block for block in MORE_BLOCKS if block < own[-1])})
        backbone.config, places = replace(backbone.config, blocks=tuple(blocks)), [*map(blocks.index, own)]
        backbone.channels = backbone.channels[:1] * len(blocks)
    with torch.device("meta"):
        linear = Segmenter(SegmenterConfig(architecture="unet"))
    size = {"height_px": start.config.height_px, "width_px": start.config.width_px}
    described = replace(start.config.backbone, blocks=backbone.config.blocks)
    config = SegmenterConfig(architecture="linear", backbone=described, **size)  # type: ignore[arg-type]
    linear.config = config.with_sizes(config.head_sizes())
    linear.backbone, linear.head = backbone, LinearProbe(sum(backbone.channels))
    linear.rests_on = start.rests_on
    linear.trained_on = start.trained_on
    prior = torch.zeros(sum(backbone.channels) + 1)
    probe = start.photo_layer or (start.residual_head.prior if start.residual_head else start.head)
    if isinstance(probe, LinearProbe):
        weight, bias = (each.detach().cpu().flatten() for each in probe.linear.parameters())
        parts = torch.split(prior[:-1], backbone.channels)
        for place, part in zip(
            places, torch.split(weight, [backbone.channels[place] for place in places]), strict=True
        ):
            parts[place].copy_(part)
        prior[-1] = bias[0]
    return linear.eval(), prior


def _fit(
    maps: Sequence[Float[Tensor, "_ _ D"]], masks: Sequence[Mask]
) -> tuple[Float[Tensor, " D"], Float[Tensor, ""], list[Float[Tensor, "_ _"]]]:
    """Fits a probe to all examples, and returns its weights, its bias and each example's held-out logits.

    An example's logits come from a probe that was fitted without it. All probes are fitted at once, as the columns of
    one matrix; the last one holds out nothing.
    """
    sizes, num_folds = [each.shape[0] * each.shape[1] for each in maps], min(len(maps), MOST_FOLDS)
    patches = torch.cat([each.flatten(0, 1) for each in maps])
    covered = (
        F.adaptive_avg_pool2d(torch.from_numpy(mask)[None].float(), (grid.shape[0], grid.shape[1]))
        for mask, grid in zip(masks, maps, strict=True)
    )
    targets = torch.cat([each.flatten() for each in covered])[:, None]
    owners = F.one_hot(torch.repeat_interleave(torch.tensor(sizes))).T.float()
    folds = torch.arange(len(maps)) % num_folds
    shares = F.normalize((folds[:, None] != torch.arange(num_folds + 1)).float(), p=1, dim=0)
    scales = torch.ones(patches.shape[1], 1)
    scales[-1] = PRIOR_SCALE / patches[:, -1].std().clamp_min(1.0)
    weights = torch.zeros(patches.shape[1], num_folds + 1, requires_grad=True)
    biases = targets.mean().clamp(1e-3, 1 - 1e-3).logit().repeat(num_folds + 1).requires_grad_()

    def loss() -> Tensor:
        logits = patches @ (scales * weights) + biases
        found = logits.sigmoid()
        entropy = owners @ (F.softplus(logits) - logits * targets) / owners.sum(1, keepdim=True)
        dice = (2 * owners @ (found * targets) + 0.1) / (owners @ (found + targets) + 0.1)
        return (shares * (entropy + 1 - dice)).sum() + DECAY * weights.square().sum()

    _minimise(loss, [weights, biases])
    with torch.no_grad():
        logits = torch.split(patches @ (scales * weights) + biases, sizes)
        left_out = [
            own[:, fold].view(grid.shape[:2]) for own, fold, grid in zip(logits, folds, maps, strict=True)
        ]
        return (scales * weights)[:, -1], biases[-1].clone(), left_out


def _minimise(loss: Callable[[], Tensor], parameters: list[Tensor]) -> None:
    optimizer = torch.optim.LBFGS(
        parameters, max_iter=ITERATIONS, history_size=20, line_search_fn="strong_wolfe"
    )

    def evaluated() -> Tensor:
        optimizer.zero_grad()
        (value := loss()).backward()  # type: ignore[no-untyped-call]
        return value.detach()

    optimizer.step(evaluated)  # type: ignore[no-untyped-call]


def _scored(trial: _Trial, examples: Sequence[_Prepared], peak: float | None = None) -> _Trial:
    """Returns the trial with each image's logits raised to `peak`, if given, and their mean J without refinement."""
    logits = [each if peak is None else each + (peak - each.max()).clamp_min(0) for each in trial.logits]
    j = fmean(_score(*each, RefineConfig(method="none")) for each in zip(logits, examples, strict=True))
    return trial._replace(logits=logits, peak=peak, j=j)


def _score(logits: Float[Tensor, "h w"], example: _Prepared, refine: RefineConfig) -> float:
    return iou(mask_of_logits(logits, example.image, refine), example.mask)


def _best_steps(trial: _Trial, examples: Sequence[_Prepared]) -> tuple[tuple[RefineStep, ...], list[float]]:
    """Returns the postprocessing steps that are best switched off, and each example's J without them.

    Crop refinement is always off, because the probe was not fitted to crops.
    """

    def scores(steps_off: Sequence[RefineStep]) -> list[float]:
        refine = replace(RefineConfig(), **dict.fromkeys(steps_off, False))  # type: ignore[arg-type]
        return [*on_all_cores(lambda each: _score(*each, refine), zip(trial.logits, examples, strict=True))]

    off: tuple[RefineStep, ...] = ("crop_refinement",)
    best = scores(off)
    steps: tuple[RefineStep, ...] = ("colour_cut", "remove_faint_components")
    for step in steps:
        if fmean(others := scores([*off, step])) > fmean(best) + WORTH_A_STEP:
            off, best = (*off, step), others
    return off, best


def _with_record(
    segmenter: Segmenter,
    before: Sequence[float],
    scores: Sequence[float] | None,
    steps_off: tuple[RefineStep, ...],
) -> Segmenter:
    expected, is_known = scores or before, len(before) > 1
    segmenter.supervision = Supervision(
        num_examples=len(before),
        is_fitted=scores is not None,
        j_before=round(fmean(before), 3),
        j_expected=round(fmean(expected), 3) if is_known else None,
        j_spread=round(stdev(expected), 3) if is_known else None,
        steps_off=steps_off,
    )
    return segmenter
