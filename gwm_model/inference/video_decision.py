"""Records which of a segmenter's regions are the object in a video, chosen once per shot so that its masks agree."""

from dataclasses import dataclass

import numpy as np
import torch
from jaxtyping import Bool, Float, Int64
from torch import Tensor

from gwm_model.flow.flow_refinement import explain_flow
from gwm_model.inference.merge import foreground_probability
from gwm_model.inference.stray_parts import StrayParts, remove_stray_parts

FrameFlow = tuple[Float[np.ndarray, "B G 2 I J"], Bool[np.ndarray, "B G"]]
"""The optical flow of B frames for G frame gaps, and a mask of which of these flows exist."""


@dataclass(frozen=True, slots=True)
class VideoDecision:
    """Which of the segmenter's regions form the object throughout one shot, and which patches to remove from it."""

    labels: Int64[Tensor, " K"]
    object_is: Int64[Tensor, ""]
    stray: StrayParts | None

    @staticmethod
    def second_region(device: torch.device) -> "VideoDecision":
        """Returns the fixed choice that region 0 is the background and region 1 the object, with nothing removed."""
        sides = torch.tensor([0, 1], device=device)
        return VideoDecision(sides, sides[1], None)

    def probability(
        self,
        masks: Float[Tensor, "B K h w"],
        features: Float[Tensor, "B C i j"],
        flow: FrameFlow | None = None,
    ) -> Float[Tensor, "B h w"]:
        """Returns the object's probability in frames of the shot, refined by `flow` if given (see `explain_flow`)."""
        labels, object_is = self.labels.expand(len(masks), -1), self.object_is.expand(len(masks))
        objects = foreground_probability(masks, labels, object_is)
        if flow is not None:
            objects = explain_flow(objects, *(torch.from_numpy(part).to(objects.device) for part in flow))
        return objects if self.stray is None else remove_stray_parts(objects, features, self.stray)
