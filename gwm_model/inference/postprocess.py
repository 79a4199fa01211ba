"""The CPU half of inference: `postprocess` turns an output of `Predictor.predict` into a `Prediction`.

A detector's objects are decoded, and their union is the mask. A predicted foreground takes those of these steps that
the network has left to it (`network.py`); by default only the last, or none:

1. The probability is upsampled to the downscaled image, along its edges (`upsampling.py`).
2. A graph cut assigns uncertain pixels by colour; specks and faint components are removed (`colour_cut.py`).
3. By option, SAM 2 redraws it (`redrawing.py`).
4. It is enlarged to the original size, and thresholded at one half.

`RefineConfig` has a switch for each step. The guided filter is the default for step 1, because it gains more than the
CRF, in a twentieth of the time.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property

import numpy as np
import torch
from jaxtyping import Bool, Float, Int
from torch import Tensor
from torch.nn import functional as F

from gwm_model.config import MIN_CONFIDENCE, RefineConfig
from gwm_model.detector.interface import (
    DecodingRequest,
    DetectorOutput,
    FinishedOutput,
    ModelOutput,
    NetworkOutput,
    RawObjects,
)
from gwm_model.detector.objects import Category, Instance, component_instances
from gwm_model.images import Downscaled, Image, as_pixels, interpolate_map, resize_map
from gwm_model.postprocessing.colour_cut import along_colours
from gwm_model.postprocessing.components import MIN_AREA
from gwm_model.postprocessing.mask_runs import POSSIBLE, SURE, quality_from
from gwm_model.postprocessing.redrawing import redrawn
from gwm_model.postprocessing.region_labels import LabelRuns, enlarged_labels
from gwm_model.postprocessing.sam import QUICK_SIDE_PX, load_sam
from gwm_model.postprocessing.upsampling import as_batch, upsample

NEAR_WINDOW_CELLS = 9
"""A cell is near a region of interest if a square of this width around it touches the region."""
SMALL_OBJECT_SHARE = 0.12
"""Tiles add an object to the mask only if its box's side is below this share of the image's, or about three patches.

The foreground has larger objects already, and in new scenes the instance head also finds large things of other kinds.
The value was chosen on the pair `people` of infra/benchmarks/new_scenes.py, whose J falls by 7 without a limit."""


@dataclass(frozen=True, eq=False, repr=False)
class Prediction:
    """The segmentation of one image: the object's mask at the image's size, and its scores."""

    mask: Bool[np.ndarray, "H W"]
    """True where the object is."""
    quality: float
    """The mask's sharpness, 0 to 1; 0 without an object. It does not say whether the object is the right one."""
    small_probability: Float[np.ndarray, "h w"] | None = field(default=None, kw_only=True)
    """The probability before it was enlarged, which takes less memory to keep."""
    regions: Float[np.ndarray, "K H W"] | None = field(default=None, kw_only=True)
    """The probabilities of the network's K regions, if they were asked for."""
    object_score: float | None = field(default=None, kw_only=True)
    """How much the image shows of the objects that the model was trained on, 0 to 1; None for models without one."""
    instances: Sequence[Instance] | None = field(default=None, kw_only=True)
    """The instance head's objects, the most confident first; None for a model without that head."""
    classes: Sequence[Category] = field(default=(), kw_only=True)
    """All classes that the model tells apart, whether the image shows them or not."""
    min_area: float = field(default=MIN_AREA, kw_only=True)
    """Without an instance head: a component that covers a smaller share of the image is no object."""

    @property
    def probability(self) -> Float[np.ndarray, "H W"]:
        """The object's probability, above one half exactly in `mask`."""
        if self.small_probability is None:
            return self.mask.astype(np.float32)
        return interpolate_map(self.small_probability, self.mask.shape)

    @cached_property
    def instances_or_components(self) -> Sequence[Instance]:
        """The `instances`. Without an instance head, the mask's components, whose confidence is its `quality`."""
        if self.instances is None:
            return component_instances(self.mask, self.min_area, self.quality)
        return self.instances

    @cached_property
    def objects(self) -> list[Bool[np.ndarray, "H W"]]:
        """The mask of each object. Without an instance head, these are the mask's components, the largest first."""
        return [instance.whole_mask(self.mask.shape) for instance in self.instances_or_components]

    @property
    def masks(self) -> Bool[np.ndarray, "N H W"]:
        """The masks of `objects` as one array. No pixel belongs to two of them."""
        return np.array(self.objects, np.bool_).reshape(-1, *self.mask.shape)

    @property
    def boxes(self) -> Float[np.ndarray, "N 4"]:
        """The box of each object as x1, y1, x2, y2 in pixels, as torchvision and supervision take them."""
        boxes = [instance.box for instance in self.instances_or_components]
        return np.array(boxes, np.float32).reshape(-1, 4)

    @property
    def confidences(self) -> Float[np.ndarray, " N"]:
        """The confidence of each object, 0 to 1. Without an instance head, each has the mask's `quality`."""
        return np.array([instance.confidence for instance in self.instances_or_components], np.float32)

    @property
    def class_ids(self) -> Int[np.ndarray, " N"] | None:
        """The number of each object's class, as in the examples' file; None for a model without classes."""
        if not self.classes:
            return None
        ids = [instance.category.id for instance in self.instances or () if instance.category]
        return np.array(ids, np.int64)

    @property
    def class_names(self) -> list[str] | None:
        """The name of each object's class; None for a model without classes."""
        if not self.classes:
            return None
        return [instance.category.name for instance in self.instances or () if instance.category]

    def __repr__(self) -> str:
        height, width = self.mask.shape
        return f"<object in {self.mask.mean():.0%} of {width} x {height} pixels, quality {self.quality:.2f}>"


def postprocess(
    output: ModelOutput,
    size_px: tuple[int, int],
    image: Downscaled | None,
    config: RefineConfig,
    *,
    with_regions: bool = False,
    device: str = "cpu",
    within: Bool[np.ndarray, "H W"] | None = None,
    min_confidence: float = MIN_CONFIDENCE,
) -> Prediction:
    """Turns a network's output into a mask and objects at the image's size.

    Args:
        output: one result of `Predictor.predict`, or of `predict_masks`.
        size_px: height and width of the mask.
        image: the downscaled image; may be None unless `config.needs_image`.
        config: the steps to run.
        with_regions: also upsample the K regions.
        device: where the steps before the last one compute.
        within: where the object may be; None for anywhere.
        min_confidence: objects with a lower confidence are left out.
    """
    if isinstance(output, DetectorOutput):
        request = DecodingRequest(size_px=size_px, within=within, min_confidence=min_confidence)
        return _union_of_objects(output, request, with_regions=with_regions)
    pixels = None
    if image is not None and reads_image(output, config, with_regions=with_regions):
        pixels = as_pixels(image)
    request = DecodingRequest(size_px=size_px, image=pixels, within=within, min_confidence=min_confidence)
    if isinstance(output, NetworkOutput):
        return _foreground_prediction(output, request, config, device, with_regions=with_regions)
    instances = _decode_instances(output.raw_objects, request, config, device)
    return Prediction(
        output.runs.mask(), output.runs.quality, object_score=output.object_score, instances=instances
    )


def reads_image(output: NetworkOutput | FinishedOutput, config: RefineConfig, *, with_regions: bool) -> bool:
    """Returns whether anything is left to fit to the image's edges: the probability, the regions, or objects."""
    is_coarse = isinstance(output, NetworkOutput) and not output.is_refined
    return config.needs_image and (is_coarse or with_regions or output.raw_objects is not None)


def _foreground_prediction(
    output: NetworkOutput, request: DecodingRequest, config: RefineConfig, device: str, *, with_regions: bool
) -> Prediction:
    """Returns the mask of a predicted foreground, with the instance head's objects if that has run."""
    coarse = output.probability.cpu()
    if output.is_refined:
        refined = coarse.numpy()
    else:
        refined = refined_probability(near_region(coarse, request.within), request.image, config, device)
    probability = interpolate_map(refined, request.size_px)

    # For the mask, all objects from MIN_CONFIDENCE on are decoded, so that it does not depend on the threshold.
    lowest = request.min_confidence
    if output.adds_small_objects:
        lowest = min(lowest, MIN_CONFIDENCE)
    instances = _decode_instances(output.raw_objects, replace(request, min_confidence=lowest), config, device)
    if instances and output.adds_small_objects:
        _paint_small_objects(probability, instances)
        refined = probability
    if instances:
        instances = [instance for instance in instances if instance.confidence >= request.min_confidence]
    if request.within is not None:
        probability = probability * request.within
        refined = refined * resize_map(request.within, refined.shape)
    return Prediction(
        probability > 0.5,
        quality_of(probability),
        small_probability=refined,
        regions=_enlarged_regions(output, request, config) if with_regions else None,
        object_score=None if output.object_score is None else float(output.object_score),
        min_area=MIN_AREA / output.tiles**2,
        instances=instances,
    )


def _decode_instances(
    raw_objects: RawObjects | None, request: DecodingRequest, config: RefineConfig, device: str
) -> list[Instance] | None:
    """Returns the instance head's objects, or None if it has not run."""
    if raw_objects is None:
        return None
    if config.method == "sam2":
        request = replace(request, sam=load_sam(device, QUICK_SIDE_PX))
    return raw_objects.decode(request)


def _paint_small_objects(probability: Float[np.ndarray, "H W"], instances: Sequence[Instance]) -> None:
    """Sets the probability to 1, in place, on the small objects that have at least MIN_CONFIDENCE."""
    max_box_area = SMALL_OBJECT_SHARE**2 * probability.size
    for instance in instances:
        if instance.confidence >= MIN_CONFIDENCE and instance.mask.size < max_box_area:
            probability[instance.place][instance.mask] = 1.0


def _enlarged_regions(
    output: NetworkOutput, request: DecodingRequest, config: RefineConfig
) -> Float[np.ndarray, "K H W"]:
    """Returns the probabilities of the K regions at the image's size."""
    upsampled = _upsampled_regions(output, request.image, config)
    return np.stack([interpolate_map(region, request.size_px) for region in upsampled])


def region_labels(
    output: NetworkOutput, size_px: tuple[int, int], image: Image | None, config: RefineConfig
) -> LabelRuns:
    """Returns the likeliest region of each pixel, as in `Prediction.regions`, in a fraction of the time."""
    return enlarged_labels(_upsampled_regions(output, image, config), size_px)


def _upsampled_regions(
    output: NetworkOutput, image: Image | None, config: RefineConfig
) -> Float[np.ndarray, "K H W"]:
    """Upsamples the regions to the downscaled image. They stay on their grid if no step needs the image."""
    regions = output.regions.cpu()
    if config.needs_image:
        regions = upsample(regions[None], as_batch(_required(image)), config)[0]
    return np.asarray(regions.numpy())


def _union_of_objects(output: DetectorOutput, request: DecodingRequest, *, with_regions: bool) -> Prediction:
    """Returns a detector's objects, with their union as the mask and their highest confidence as its quality."""
    instances = output.raw_objects.decode(request)
    mask = np.zeros(request.size_px, np.bool_)
    for instance in instances:
        mask[instance.place] |= instance.mask
    quality = instances[0].confidence if instances else 0.0
    regions = np.stack([~mask, mask]).astype(np.float32) if with_regions else None
    return Prediction(mask, quality, regions=regions, instances=instances, classes=output.classes)


def only_near(coarse: Float[Tensor, "B h w"], within: Float[Tensor, "B H W"]) -> Float[Tensor, "B h w"]:
    """Zeroes the probability far from where `within` is above 0, so that objects there have no influence."""
    cells = F.adaptive_max_pool2d(within, (coarse.shape[1], coarse.shape[2]))
    return coarse * (F.max_pool2d(cells, NEAR_WINDOW_CELLS, stride=1, padding=NEAR_WINDOW_CELLS // 2) > 0)


def near_region(coarse: Float[Tensor, "h w"], within: Bool[np.ndarray, "H W"] | None) -> Float[Tensor, "h w"]:
    """Does what `only_near` does, for one map on the CPU and its image's region of interest, if it has one."""
    if within is None:
        return coarse
    return only_near(coarse[None], torch.from_numpy(resize_map(within, coarse.shape))[None])[0]


@torch.inference_mode()
def refined_probability(
    coarse: Float[Tensor, "h w"], pixels: Image | None, config: RefineConfig, device: str = "cpu"
) -> Float[np.ndarray, "H W"]:
    """Fits a coarse probability to the downscaled image: by upsampling, the graph cut, and optionally SAM 2."""
    if not config.needs_image:
        return np.asarray(coarse.numpy())
    pixels = _required(pixels)
    images = as_batch(pixels, device)
    sides = torch.stack([1 - coarse, coarse] if config.method == "crf" else [coarse]).to(device)
    upsampled = upsample(sides[None], images, config)[:, -1:]
    refined = along_colours(upsampled, images, config)
    if config.method == "sam2":
        refined = redrawn(refined, images)
    return np.asarray(refined[0, 0].cpu().numpy())


def quality_of(probability: Float[np.ndarray, "H W"]) -> float:
    """Returns the quality of a probability map's mask, as `quality_from` defines it."""
    border = np.concatenate([probability[0], probability[-1], probability[:, 0], probability[:, -1]]) > 0.5
    num_sure = int(np.count_nonzero(probability > SURE))
    num_possible = int(np.count_nonzero(probability > POSSIBLE))
    return quality_from(num_sure, num_possible, float(border.mean()))


def _required(image: Image | None) -> Image:
    if image is None:
        raise ValueError("these postprocessing steps need the downscaled image")
    return image
