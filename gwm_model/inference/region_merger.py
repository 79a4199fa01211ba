"""The paper's inference: a segmenter's K regions are merged into object and background.

1. `sides` splits the regions in two by their appearance, and chooses the side that is the object (`merge.py`).
2. That side's masks are summed. gwm then drops the parts that only move with the object (`stray_parts.py`).

`object_probability` takes these steps for each still image. For a video, `decide` takes them once for each shot, from
sample frames called anchors, so that its masks agree. Training has settled the meaning of the default
head's regions, so `as_two_regions` merges them for each image, also in a video.
"""

from dataclasses import dataclass, field, replace

import torch
from jaxtyping import Float, Int64
from torch import Tensor
from torch.nn import functional as F

from gwm_model.config import MergeConfig
from gwm_model.images import scaled_size
from gwm_model.inference.merge import (
    choose_foreground,
    foreground_probability,
    merge_by_border,
    merge_by_motion,
    merge_by_patches,
    merge_regions,
)
from gwm_model.inference.stray_parts import drop_stray_parts, find_stray_parts
from gwm_model.inference.video_decision import FrameFlow, VideoDecision
from gwm_model.networks.appearance import Appearance
from gwm_model.networks.backbone import Backbone
from gwm_model.networks.segmenter import Segmenter


def as_two_regions(
    masks: Float[Tensor, "B K h w"], features: Float[Tensor, "B C i j"]
) -> Float[Tensor, "B 2 h w"]:
    """Merges the regions of a segmenter that `finds_objects` into background and object."""
    if masks.shape[1] == 2:
        return masks
    probability = merge_by_motion(masks, features)
    return torch.stack([1 - probability, probability], 1)


@dataclass(frozen=True, slots=True)
class RegionMerger:
    """Merges the regions of one segmenter."""

    segmenter: Segmenter
    merge: MergeConfig = field(default_factory=MergeConfig)
    backbone: Backbone | None = None
    """With merge.features=backbone, regions are merged by the features of this network."""

    def features(
        self, images: Float[Tensor, "B 3 H W"], maps: list[Tensor], *, still: bool
    ) -> Float[Tensor, "B C i j"]:
        """Returns the features by which regions are compared, given images in [0, 1] and the segmenter's maps."""
        if self.backbone is None or self.segmenter.finds_objects(still=still):
            return self.segmenter.compared_features(maps).float()
        height, width = images.shape[2:]
        enlargement = max(1.0, self.merge.height_px / height)
        size = scaled_size((height, width), enlargement, self.backbone.multiple_px)
        deepest: Tensor = self.backbone(F.interpolate(images, size, mode="bilinear", antialias=True))[-1]
        return deepest.float()

    def object_probability(
        self, masks: Float[Tensor, "B K h w"], features: Float[Tensor, "B C i j"]
    ) -> Float[Tensor, "B h w"]:
        """Returns the object's probability in still images, choosing each one's foreground regions independently."""
        if self.segmenter.finds_objects(still=True):
            return as_two_regions(masks, features)[:, 1]
        probability = foreground_probability(masks, *self.sides(masks, features))
        if not self._drops_stray_parts:
            return probability
        # Without a whitening from training, one is fitted to each image alone.
        size = 1 if self._learned_appearance is None else len(masks)
        batches = zip(torch.split(probability, size), torch.split(features, size), strict=True)
        return torch.cat([drop_stray_parts(maps, own, self._appearance(own)) for maps, own in batches])

    def probability_in_shot(
        self,
        masks: Float[Tensor, "B K h w"],
        features: Float[Tensor, "B C i j"],
        decision: VideoDecision,
        flow: FrameFlow | None = None,
    ) -> Float[Tensor, "B h w"]:
        """Returns the object's probability in frames of a shot, for which `decide` has made this decision."""
        if self.segmenter.finds_objects(still=False):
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
        if self.segmenter.finds_objects(still=False):
            return VideoDecision.second_region(masks.device)
        video_ids = torch.zeros(len(masks), dtype=torch.int64, device=masks.device)
        labels, object_is = self.sides(masks, features, video_ids)
        decision = VideoDecision(labels[0], object_is[0], stray=None)
        if not self._drops_stray_parts:
            return decision
        appearance = self._appearance(features)
        probability = decision.probability(masks, features)
        return replace(decision, stray=find_stray_parts(probability, features, appearance))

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
        return self.segmenter.backbone is not None or self.backbone is not None

    @property
    def _learned_appearance(self) -> Appearance | None:
        """The feature whitening fitted in training; None in older models, or if another backbone groups regions."""
        return self.segmenter.appearance if self.backbone is None else None

    def _appearance(self, features: Float[Tensor, "B C i j"]) -> Appearance:
        """Returns the feature whitening from training, or else one that is fitted to these features."""
        return self._learned_appearance or Appearance.of(features)
