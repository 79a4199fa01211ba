"""The network of inference: a batch of pixels goes in, and the objects' probabilities come out, all in tensors.

1. `coarse`: the segmenter proposes K regions, which are merged into object and background (`region_merger.py`).
2. `closer`: a crop around a small object takes step 1 a second time (`crop_refinement.py`).
3. `refined`: the probability is fitted to the image's edges. Still images take the mask refiner (`decoder.py`), and
   video frames the guided filter (`upsampling.py`) and a graph cut (`colour_cut.py`). By option, SAM 2 then redraws
   the masks (`redrawing.py`).

Commands, servers and the Python interface run it on every device, and an exported graph is its steps 1 and 3. On a GPU,
the host waits for the boxes of the crops, and for the size of the cut's graph.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import torch
from jaxtyping import Bool, Float, UInt8
from torch import Tensor

from gwm_model.config import RefineConfig
from gwm_model.devices.plan import Arithmetic
from gwm_model.inference.crop_refinement import (
    CROP_WEIGHT,
    DETAILED_CROP_WEIGHT,
    FRAME_SHAPES,
    LARGEST_CROP,
    LARGEST_CROP_BEFORE_REFINER,
    STILL_CROP_SCALE,
    STILL_SHAPES,
    refine_by_crops,
)
from gwm_model.inference.merge import drop_full_masks
from gwm_model.inference.parts import Part, joined, rows_of
from gwm_model.inference.postprocess import only_near
from gwm_model.inference.region_merger import RegionMerger
from gwm_model.inference.video_decision import FrameFlow, VideoDecision
from gwm_model.networks.heads import LinearProbe
from gwm_model.networks.precision import autocast
from gwm_model.networks.segmenter import Segmenter
from gwm_model.postprocessing.colour_cut import Images, along_colours
from gwm_model.postprocessing.decoder import MaskRefiner, at_unet_size, enlarged
from gwm_model.postprocessing.redrawing import redrawn


class Batch(NamedTuple):
    """Still images or frames of one shot, of one size and on the network's device."""

    images: Images
    """The images at the network's input size."""
    pictures: Images
    """The downscaled images, from which crops are cut, and whose edges the guided filter follows."""
    decision: VideoDecision | None = None
    """Which regions are the object in the shot; None for still images."""
    flow: FrameFlow | None = None
    """The frames' optical flow, by which their probabilities are refined."""
    within: Float[Tensor, "B H W"] | None = None
    """Above 0 in each image's region of interest, at any size."""
    known_logits: Float[Tensor, "B i j"] | None = None
    """The linear probe's logits of the images' patches, which then take the place of the first pass."""


class Regions(NamedTuple):
    """What one pass of the segmenter gives."""

    masks: Float[Tensor, "B K h w"]
    """The probabilities of the K regions."""
    features: Float[Tensor, "B C i j"]
    """The features by which regions are compared."""
    maps: list[Tensor]
    """All feature maps, from shallow to deep."""


class Result(NamedTuple):
    """What the network gives for a batch."""

    regions: Regions
    """Those of the first pass."""
    parts: list[Part]
    """The objects' probabilities."""
    is_refined: bool
    """Whether these follow the images' edges."""
    is_finite: Bool[Tensor, ""]
    """Whether the results are valid; see `require_finite`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MaskNetwork:
    """A segmenter with the steps that make masks of its regions."""

    merger: RegionMerger
    refiner: MaskRefiner
    refine: RefineConfig
    input_scales: Sequence[float] = (1.0,)
    crop_scale: float = 1.0
    """The crops of frames are seen so many times as wide as the frames. Above 1, objects of any size get a crop.

    That holds only for frames with more pixels than the network's input, since smaller ones can lose by it. The
    first pass keeps its size, because a larger one loses parts of close objects at the border.
    """
    precision: Arithmetic = "float32"
    cuts_frames: bool = True
    """Whether the guided filter and the cut run here. The masks of keyframes are carried before these."""

    @property
    def segmenter(self) -> Segmenter:
        """The network that proposes regions."""
        return self.merger.segmenter

    def __call__(self, batch: Batch, *, needs_maps: bool = True) -> Result:
        """Takes all steps that `refine` asks for. Without `needs_maps`, the result may lack the feature maps."""
        still = batch.decision is None
        regions = self._first_pass(batch, needs_maps=needs_maps)
        parts = [Part(None, self.coarse(regions, batch.decision, batch.flow))]
        if self.refine.runs("crop_refinement"):
            parts = self.closer(parts[0].maps, batch.pictures, batch.decision)
        is_finite = sum((part.maps.sum() for part in parts), regions.masks.sum()).isfinite()
        is_refined = self.refines(still=still)
        if is_refined and (within := batch.within) is not None:
            parts = [Part(rows, only_near(maps, rows_of(within, rows))) for rows, maps in parts]
        if is_refined:
            parts = [Part(None, self.refined(parts, batch))]
        return Result(regions, parts, is_refined, is_finite)

    def refines(self, *, still: bool) -> bool:
        """Returns whether `refined` is one of the steps. The CRF is left to `postprocess`."""
        has_guided_filter = self.refine.method in ("photo_decoder", "guided_filter", "sam2")
        return self.refine.uses_decoder(still=still) or (has_guided_filter and self.cuts_frames)

    def regions(self, images: Images, *, still: bool) -> Regions:
        """Runs the segmenter on images at its input size for the largest of the input scales."""
        with autocast(images.device, self.precision):
            if len(self.input_scales) == 1:
                logits, maps = self.segmenter.forward_resized(images, still=still)
            else:
                logits, maps = self.segmenter.forward_scales(images, self.input_scales, still=still)
            features = self.merger.features(images, maps, still=still)
        if not (self.segmenter.finds_objects(still=still) or torch.compiler.is_exporting()):
            require_finite(logits.isfinite().all())  # the choice among regions would index out of bounds
        return Regions(logits.softmax(1), features, maps)

    def coarse(
        self, regions: Regions, decision: VideoDecision | None = None, flow: FrameFlow | None = None
    ) -> Float[Tensor, "B h w"]:
        """Merges regions into the object's probability: by a shot's decision, or else for each still image alone."""
        if decision is not None:
            return self.merger.probability_in_shot(regions.masks, regions.features, decision, flow)
        probability = self.merger.object_probability(regions.masks, regions.features)
        return drop_full_masks(probability) if self.merger.merge.drop_full_masks else probability

    def closer(
        self, coarse: Float[Tensor, "B h w"], pictures: Images, decision: VideoDecision | None
    ) -> list[Part]:
        """Refines the probabilities of small objects by a second pass on crops."""
        still = decision is None
        if still:
            zoom, shapes, weight = STILL_CROP_SCALE, STILL_SHAPES, CROP_WEIGHT
            largest = LARGEST_CROP_BEFORE_REFINER if self.refine.uses_decoder(still=True) else LARGEST_CROP
        else:
            has_more_detail = math.prod(pictures.shape[2:]) > math.prod(self.segmenter.input_size())
            zoom, weight = (self.crop_scale, DETAILED_CROP_WEIGHT) if has_more_detail else (1.0, CROP_WEIGHT)
            shapes, largest = FRAME_SHAPES, 1.0 if zoom > 1 else LARGEST_CROP
        of_crops = replace(self, input_scales=[zoom * scale for scale in self.input_scales])

        def predict(crops: Images) -> Tensor:
            return self.coarse(of_crops.regions(crops, still=still), decision)

        inputs = self.segmenter.inputs(max(of_crops.input_scales))
        return refine_by_crops(coarse, pictures, predict, [*map(inputs.for_shape, shapes)], largest, weight)

    def refined(self, parts: Sequence[Part], batch: Batch) -> Float[Tensor, "B H W"]:
        """Fits coarse probabilities to the images' edges. The result is above one half exactly in the mask."""
        uses_refiner = self.refine.uses_decoder(still=batch.decision is None)
        images = batch.images if uses_refiner else batch.pictures
        guided = joined(parts, lambda part: enlarged(rows_of(images, part.rows), part.maps, self.refine))
        if not uses_refiner:
            fitted = along_colours(guided, images, self.refine)
            return (redrawn(fitted, images, self.precision) if self.refine.method == "sam2" else fitted)[:, 0]
        coarse = joined(parts, lambda part: at_unet_size(part.maps[:, None], images)[:, 0])
        probability: Tensor = self.refiner(images, coarse, guided, self.refine)
        return probability

    def _first_pass(self, batch: Batch, *, needs_maps: bool) -> Regions:
        """Returns the regions of whole images. Known logits, and the anchors of a shot, are not computed again."""
        if batch.known_logits is not None:
            masks = LinearProbe.regions(batch.known_logits[:, None]).softmax(1)
            return Regions(masks, batch.known_logits[:, None], [])
        forward = partial(self.regions, still=batch.decision is None)
        if batch.decision is not None and batch.decision.anchors and not needs_maps:
            return Regions(*batch.decision.regions_of(batch.images, lambda some: forward(some)[:2]), [])
        return forward(batch.images)


def as_images(pixels: UInt8[Tensor, "B 3 H W"]) -> Images:
    """Converts pixels to floats in [0, 1], in one memory order, because another would change the rounding."""
    return pixels.contiguous() / 255


def require_finite(is_finite: Bool[Tensor, ""]) -> None:
    """Raises FloatingPointError unless a flag says that the segmenter's values are finite."""
    if not is_finite:
        raise FloatingPointError("the segmenter returned values that are not finite")
