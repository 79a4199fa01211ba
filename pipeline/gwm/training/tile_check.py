"""Decides on held-out frames whether a head's tiles improve the foreground mask, or serve only its separate objects.

Tiles are chosen by the boxes that they find. Where most objects are large, the small ones that they add to the mask are
mostly false, and a video that is seen in tiles loses its keyframes and its own refinement.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
from jaxtyping import Bool

from gwm_model.detector.interface import ModelOutput
from gwm_model.images import Image, as_pixels
from gwm_model.inference.object_finder import ObjectFinder
from gwm_model.inference.postprocess import postprocess
from gwm_model.inference.video import predict_video
from gwm_model.postprocessing.components import iou

MIN_J_GAIN = 0.01
"""Tiles take several times as long, so they must raise the mean J against the pseudo-labels by this much."""


class MovingFrame(NamedTuple):
    """A whole frame with its pseudo-label."""

    image: Image
    moves: Bool[np.ndarray, "H W"]
    within: Bool[np.ndarray, "H W"] | None
    """The region of interest, if the frame has one."""


def gain_of_tiles(finder: ObjectFinder, frames: Sequence[MovingFrame]) -> float:
    """Returns how much higher the mean J of some frames' masks is with the finder's tiles than without them."""
    tiled = replace(finder, with_instances=False)
    untiled = replace(tiled, tiles=1)
    return float(np.mean([_j(tiled, frame) - _j(untiled, frame) for frame in frames]))


def _j(finder: ObjectFinder, frame: MovingFrame) -> float:
    """Segments a frame as a job would, which takes it for a still image if there are tiles or no anchor frames."""
    image = finder.downscaler(frame.image)
    within = [frame.within]
    output: ModelOutput
    if finder.tiles > 1 or finder.needs_anchors:
        (output,) = finder.predict([image], within=within)
    else:
        (output,) = predict_video(finder, [as_pixels(image)], within=within)
    height_px, width_px = frame.moves.shape
    prediction = postprocess(output, (height_px, width_px), image, finder.refine, within=frame.within)
    return iou(prediction.mask, frame.moves)
