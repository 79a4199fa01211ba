"""Records which of a segmenter's regions are the object in a video, chosen once per shot so that its masks agree."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

import numpy as np
import torch
from jaxtyping import Bool, Float, Int64
from torch import Tensor

from gwm_model.devices.transfer import upload_numbers
from gwm_model.flow.flow_refinement import explain_flow
from gwm_model.images import digest_of
from gwm_model.inference.merge import foreground_probability
from gwm_model.inference.stray_parts import StrayParts, drop_known_stray_parts

FrameFlow = tuple[Float[np.ndarray, "B G 2 I J"], Bool[np.ndarray, "B G"]]
"""The optical flow of B frames for G frame gaps, and a mask of which of these flows exist."""


@dataclass(frozen=True, slots=True)
class VideoDecision:
    """Which of the segmenter's regions form the object throughout one shot, and which patches to remove from it."""

    labels: Int64[Tensor, " K"]
    """Each region's side of the cut, 0 or 1."""
    object_is: Int64[Tensor, ""]
    """The side that is the object."""
    stray: StrayParts | None
    """What only moves with the object, if there is such a thing."""
    anchors: Mapping[str, tuple[Tensor, Tensor]] = field(default_factory=dict, compare=False, repr=False)
    """The regions and features of the frames that decided, by `digest_of` each, so that none is computed twice."""

    @staticmethod
    def second_region(device: torch.device) -> "VideoDecision":
        """Returns the fixed choice that region 0 is the background and region 1 the object, with nothing removed."""
        sides = torch.arange(2, device=device)
        return VideoDecision(sides, sides[1], None)

    def regions_of(
        self, frames: Float[Tensor, "B 3 h w"], forward: Callable[[Tensor], tuple[Tensor, Tensor]]
    ) -> tuple[Tensor, Tensor]:
        """Returns the regions and the features of frames. Only those that are not among `anchors` pass `forward`."""
        digests = [digest_of(frame.numpy()) for frame in frames]
        missing = {digest: index for index, digest in enumerate(digests) if digest not in self.anchors}
        by_digest = dict(self.anchors)
        if missing:
            new_regions, new_features = forward(frames[list(missing.values())])
            for row, digest in enumerate(missing):
                by_digest[digest] = (new_regions[row], new_features[row])
        results = [by_digest[digest] for digest in digests]
        regions, features = zip(*results, strict=True)
        return torch.stack(regions), torch.stack(features)

    def probability(
        self,
        masks: Float[Tensor, "B K h w"],
        features: Float[Tensor, "B C i j"],
        flow: FrameFlow | None = None,
    ) -> Float[Tensor, "B h w"]:
        """Returns the object's probability in frames of the shot, refined by `flow` if given (see `explain_flow`)."""
        labels = self.labels.expand(len(masks), -1)
        object_is = self.object_is.expand(len(masks))
        probability = foreground_probability(masks, labels, object_is)
        if flow is not None:
            flow_on_device = (upload_numbers(array, probability.device) for array in flow)
            probability = explain_flow(probability, *flow_on_device)
        if self.stray is not None:
            probability = drop_known_stray_parts(probability, features, self.stray)
        return probability
