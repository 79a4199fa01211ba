"""The paper's inference: a segmenter proposes K regions, which are merged into object and background.

1. `regions` runs the segmenter: K soft masks, and the features by which they are compared.
2. `sides` splits the regions in two by their appearance, and chooses the side that is the object (`merge.py`).
3. That side's masks are summed. gwm then drops the parts that only move with the object (`stray_parts.py`).

`object_probability` takes steps 2 and 3 for each still image. For a video, `decide` takes them once for each shot, from
sample frames called anchors, so that its masks agree. Training has settled the meaning of the default
head's regions, so `as_two_regions` merges them for each image, also in a video.
"""

from dataclasses import dataclass, field, replace
from functools import partial
from typing import Self

import torch
from jaxtyping import Float, Int64, UInt8
from torch import Tensor
from torch.nn import functional as F

from gwm_model.bars import WHOLE, Content, find_content
from gwm_model.config import InferencePrecision, MergeConfig
from gwm_model.cores import on_device
from gwm_model.images import InputSize, digest_of, scaled_size
from gwm_model.inference.merge import (
    choose_foreground,
    foreground_probability,
    merge_by_border,
    merge_by_motion,
    merge_by_patches,
    merge_regions,
)
from gwm_model.inference.predictor import Resized, VideoPredictor
from gwm_model.inference.stray_parts import drop_stray_parts, find_stray_parts
from gwm_model.inference.video_decision import FrameFlow, VideoDecision
from gwm_model.memory import in_halves
from gwm_model.networks.appearance import Appearance
from gwm_model.networks.backbone import Backbone
from gwm_model.networks.precision import autocast, inference_precision, int8_obstacle
from gwm_model.networks.segmenter import Segmenter


def as_two_regions(
    masks: Float[Tensor, "B K h w"], features: Float[Tensor, "B C i j"]
) -> Float[Tensor, "B 2 h w"]:
    """Merges the regions of a segmenter that `finds_objects` into background and object."""
    if masks.shape[1] == 2:
        return masks
    probability = merge_by_motion(masks, features)
    return torch.stack([1 - probability, probability], 1)


@dataclass(frozen=True, slots=True, kw_only=True)
class RegionPredictor(VideoPredictor):
    """Runs a segmenter and merges its regions. It is the base of `ObjectFinder`, which adds `predict`."""

    segmenter: Segmenter
    merge: MergeConfig = field(default_factory=MergeConfig)
    merger: Backbone | None = None
    """With merge.features=backbone, regions are merged by the features of this network."""

    def regions(
        self, images: UInt8[Tensor, "B 3 H W"], *, still: bool = False
    ) -> tuple[Float[Tensor, "B K h w"], Float[Tensor, "B C i j"]]:
        """Returns images' soft masks of K regions, and a feature map; raises FloatingPointError if not finite."""
        batches = torch.split(images, self._images_at_once)
        results = on_device(self.device, partial(self._forward, still=still), batches)
        masks, features = zip(*results, strict=True)
        return torch.cat(masks), torch.cat(features)

    def object_probability(
        self, masks: Float[Tensor, "B K h w"], features: Float[Tensor, "B C i j"]
    ) -> Float[Tensor, "B h w"]:
        """Returns the object's probability in still images, choosing each one's foreground regions independently."""
        if not self.merges_regions(still=True):
            return as_two_regions(masks, features)[:, 1]
        # Without a whitening from training, one is fitted to each image alone.
        batch_size = 1 if self._learned_appearance is None else self.batch_size
        batches = zip(torch.split(masks, batch_size), torch.split(features, batch_size), strict=True)
        probabilities = []
        for batch_masks, batch_features in batches:
            labels, object_is = self.sides(batch_masks, batch_features)
            probability = foreground_probability(batch_masks, labels, object_is)
            if self._drops_stray_parts:
                probability = drop_stray_parts(probability, batch_features, self._appearance(batch_features))
            probabilities.append(probability)
        return torch.cat(probabilities)

    def probability_in_shot(
        self,
        masks: Float[Tensor, "B K h w"],
        features: Float[Tensor, "B C i j"],
        decision: VideoDecision,
        flow: FrameFlow | None = None,
    ) -> Float[Tensor, "B h w"]:
        """Returns the object's probability in frames of a shot, for which `decide` has made this decision."""
        if not self.needs_anchors:
            masks = as_two_regions(masks, features)
        return decision.probability(masks, features, flow)

    def sides(
        self,
        masks: Float[Tensor, "B K h w"],
        features: Float[Tensor, "B C i j"],
        video_ids: Int64[Tensor, " B"] | None = None,
    ) -> tuple[Int64[Tensor, "B K"], Int64[Tensor, " B"]]:
        """Splits the regions in two; returns each region's side (0 or 1), and the side that is the object.

        Without features of appearance, the regions that stay away from the image border are the object; where there are
        none, the cut of `merge_regions` decides.
        """
        labels = self.cut(masks, features, video_ids)
        if self._cuts_patches:
            return labels, torch.ones_like(labels[:, 0])
        if not self._knows_appearance:
            labels = merge_by_border(masks, labels, video_ids)
        return labels, choose_foreground(masks, labels, video_ids)

    def cut(
        self, masks: Float[Tensor, "B K h w"], features: Tensor, video_ids: Tensor | None = None
    ) -> Int64[Tensor, "B K"]:
        """Returns each region's side, 0 or 1, in the cut that suits this segmenter and the options of merging."""
        if self.segmenter.finds_objects(still=False):
            in_object = torch.einsum("bkhw,bhw->bk", masks, as_two_regions(masks, features)[:, 1])
            return (in_object > masks.sum((2, 3)) / 2).long()
        if self._cuts_patches:
            usual_border = self.segmenter.usual_border
            border = None if usual_border is None else masks.new_tensor(usual_border)
            return merge_by_patches(masks, features, video_ids, border)
        return merge_regions(masks, features, video_ids, self.merge.method)

    def decide(self, masks: Float[Tensor, "B K h w"], features: Float[Tensor, "B C i j"]) -> VideoDecision:
        """Chooses from a shot's sample frames which regions are the object, and which parts only move with it."""
        if not self.needs_anchors:
            return VideoDecision.second_region(masks.device)
        video_ids = torch.zeros(len(masks), dtype=torch.int64, device=masks.device)
        labels, object_is = self.sides(masks, features, video_ids)
        decision = VideoDecision(labels[0], object_is[0], stray=None)
        if not self._drops_stray_parts:
            return decision
        appearance = self._appearance(features)
        probability = decision.probability(masks, features)
        return replace(decision, stray=find_stray_parts(probability, features, appearance))

    def decide_by_anchors(self, anchors: UInt8[Tensor, "B 3 h w"]) -> VideoDecision:
        """Chooses a shot's foreground regions from sample frames at the network's input size."""
        if not self.needs_anchors:
            return VideoDecision.second_region(self.device)
        frames = anchors.cpu().numpy()
        middle_frame = frames[len(frames) // 2]
        frames = self.content_of(middle_frame).crop_maps(frames)
        regions, features = self.regions(torch.from_numpy(frames))
        decision = self.decide(regions, features)
        # A GPU computes these frames again in less time than a CPU needs to recognise them by all frames' digests.
        if self.device.type != "cpu":
            return decision
        by_digest = {
            digest_of(frame): (regions[index], features[index]) for index, frame in enumerate(frames)
        }
        return replace(decision, anchors=by_digest)

    def merges_regions(self, *, still: bool) -> bool:
        """Returns whether the object must be chosen among the regions, as for MaskFormer and the U-Net."""
        return not self.segmenter.finds_objects(still=still)

    @property
    def _cuts_patches(self) -> bool:
        """Whether regions are merged by `merge_by_patches`, whose side 1 is the object."""
        return self.segmenter.config.reduced_channels is not None and self.merge.allows_patches

    @property
    def _drops_stray_parts(self) -> bool:
        """Whether stray parts are dropped, which needs features of appearance."""
        return self.merge.drop_stray_parts and self._knows_appearance

    @property
    def _knows_appearance(self) -> bool:
        """Whether the features encode appearance; those of a network trained from scratch only encode motion."""
        return self.segmenter.backbone is not None or self.merger is not None

    @property
    def _learned_appearance(self) -> Appearance | None:
        """The feature whitening fitted in training; None in older models, or if another backbone groups regions."""
        return self.segmenter.appearance if self.merger is None else None

    def _appearance(self, features: Float[Tensor, "B C i j"]) -> Appearance:
        """Returns the feature whitening from training, or else one that is fitted to these features."""
        return self._learned_appearance or Appearance.of(features)

    def _forward(
        self, batch: UInt8[Tensor, "B 3 H W"], *, still: bool, with_maps: bool = False
    ) -> list[Tensor]:
        """Returns one batch's region probabilities, the features for merging them, and optionally all feature maps."""
        precision = self.resolved_precision

        @torch.inference_mode()
        def forward(images: UInt8[Tensor, "b 3 H W"]) -> list[Tensor]:
            # Another memory order would change the rounding.
            pixels = images.to(self.device).clone(memory_format=torch.contiguous_format)
            with autocast(self.device, precision):
                logits, maps = self.segmenter.forward_scales(pixels, self.input_scales, still=still)
                if self.merger is not None and self.merges_regions(still=still):
                    features = self._merger_features(self.merger, pixels)
                else:
                    features = self.segmenter.compared_features(maps)
            if not torch.isfinite(logits).all():
                raise FloatingPointError("the segmenter returned values that are not finite")
            kept_maps = maps if with_maps else []
            return [logits.softmax(1), features.float(), *kept_maps]

        results = in_halves(batch, forward)  # more than one only if memory runs out
        return [torch.cat(parts) for parts in zip(*results, strict=True)]

    def _forward_or_reuse(
        self, batch: UInt8[Tensor, "B 3 H W"], decision: VideoDecision | None, *, with_maps: bool
    ) -> list[Tensor]:
        """Runs `_forward` on a batch, except on the anchor frames whose results a shot's decision has kept."""
        if decision is not None and decision.anchors and not with_maps:
            return decision.regions_of(batch, partial(self._forward, still=False))
        return self._forward(batch, still=decision is None, with_maps=with_maps)

    def _merger_features(
        self, merger: Backbone, images: UInt8[Tensor, "B 3 H W"]
    ) -> Float[Tensor, "B C i j"]:
        """Runs `merger`, a separate backbone whose features group the regions; returns its deepest feature map."""
        height, width = images.shape[2:]
        enlargement = max(1.0, self.merge.height_px / height)
        size = scaled_size((height, width), enlargement, merger.multiple_px)
        enlarged = F.interpolate(images.float() / 255, size=size, mode="bilinear", antialias=True)
        deepest: Tensor = merger(enlarged)[-1]
        return deepest.float()

    def content_of(self, resized: Resized) -> Content:
        """Returns the part of an image inside its letterboxing, or all of it if `refine.remove_bars` is off."""
        return find_content(resized.transpose(1, 2, 0)) if self.refine.remove_bars else WHOLE

    @property
    def resolved_precision(self) -> InferencePrecision:
        """The precision in use, never `auto`; ValueError if int8 is asked for and impossible."""
        return inference_precision(self.segmenter, self.device, self.precision)

    @property
    def _images_at_once(self) -> int:
        """The batch size in use: 1 in int8, where quantisation would amplify the rounding that depends on a batch."""
        return 1 if self.resolved_precision == "int8" else self.batch_size

    def int8_obstacle(self, device: str) -> str | None:
        """Returns an error message that says why the segmenter cannot run in int8 on a device, or None if it can."""
        return int8_obstacle(self.segmenter, device)

    def to(self, device: str) -> Self:
        """Moves the segmenter to a device, for all finders that share it."""
        self.segmenter.to(device)
        return self

    @property
    def device(self) -> torch.device:
        """The device that holds the segmenter."""
        return next(self.segmenter.parameters()).device

    @property
    def input_size(self) -> tuple[int, int]:
        """Height and width in pixels of the network's largest input, for images of the configured shape."""
        return self.inputs.size

    @property
    def inputs(self) -> InputSize:
        """The rule that gives the network's input size for an image of any shape, at the largest input scale."""
        return self.segmenter.inputs(max(self.input_scales))
