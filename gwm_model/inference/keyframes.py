"""Inference on videos: the network sees only keyframes. Optical flow carries their masks to the other frames.

1. `FrameMotion.of` chooses keyframes from the pixels alone, so that they show all that the other frames show.
2. `predict_keyframes` runs the network on these, and on further frames wherever their masks disagree, shrink
   while they are carried, or are undecided.
3. `carried_outputs` carries the network's probabilities to the frames between, and fits them to those frames' edges.
   Where the fitted masks of two frames are nearly the same, it only carries these.

The values were chosen on DAVIS's training videos and on FBMS, and infra/benchmarks/keyframes.py scores them on others.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

import numpy as np
import torch
from jaxtyping import Float
from torch import Tensor

from gwm_model.config import RefineConfig
from gwm_model.cores import on_all_cores
from gwm_model.detector.interface import NetworkOutput
from gwm_model.images import Image, downscaled_size, interpolate_map, resize_image
from gwm_model.inference.postprocess import refined_probability
from gwm_model.inference.predictor import VideoPredictor
from gwm_model.inference.video_decision import VideoDecision
from gwm_model.postprocessing.carrying import SURE, FrameMotion, Probabilities, Span, gaps_between

MIN_IOU = 0.65
"""The network sees the frame midway between two keyframes if their masks have a lower IoU there."""
SURELY_EMPTY = 0.05
"""A frame shows no object if no probability is higher. Between this and `SURE`, the network is undecided."""
MIN_REFINED_IOU = 0.92
"""Refined masks with this IoU are carried as they are. Below it, refining the frames between gains a point of J."""
CARRIED_SIDE_PX = 480
"""The longest side at which the frames between keyframes are refined; half of it would cost a point of J."""

Map = Float[np.ndarray, "h w"]


def predict_keyframes(
    predictor: VideoPredictor,
    motion: FrameMotion,
    images: Sequence[Image],
) -> dict[int, NetworkOutput]:
    """Runs a network that needs no anchor frames on the keyframes; returns its outputs by frame, in their order."""
    predictor = predictor.with_options(cuts_frames=False)
    outputs: dict[int, NetworkOutput] = {}
    probabilities: dict[int, Map] = {}

    def predict(frames: Sequence[int]) -> None:
        predicted = predictor.predict(
            [images[frame] for frame in frames],
            decision=VideoDecision.second_region(predictor.device),
        )
        for frame, output in zip(frames, predicted, strict=True):
            outputs[frame] = output
            probabilities[frame] = output.probability.numpy()

    predict(motion.keyframes)
    for middles in motion.halve_until(motion.keyframes, partial(_can_be_carried, probabilities)):
        predict(middles)
    return dict(sorted(outputs.items()))


def _can_be_carried(probabilities: Probabilities, span: Span) -> bool:
    """Returns whether the network's probabilities at the ends of a span stand for the frames between them.

    It finds a small or faint object in some frames only, so where it is undecided, it sees all in which anything moves.
    """
    is_undecided = any(SURELY_EMPTY < probabilities[end].max() <= SURE for end in span.ends)
    return span.agrees(probabilities, MIN_IOU) and (not is_undecided or span.is_still())


def carried_outputs(
    motion: FrameMotion,
    outputs: Mapping[int, NetworkOutput],
    images: Sequence[Image],
    config: RefineConfig,
    *,
    has_region: bool,
) -> list[NetworkOutput]:
    """Returns an output for each frame, given those of `predict_keyframes`. A keyframe keeps its own mask.

    Object scores are interpolated. With a region of interest, `postprocess` confines and refines each frame by itself,
    because an object may cross the region between two keyframes.
    """
    gaps = gaps_between(outputs)
    ends = sorted(outputs)
    coarse = {end: outputs[end].probability for end in ends}
    has_edges_to_fit = config.needs_image and not (outputs[0].is_refined or has_region)
    is_refined = outputs[0].is_refined or not has_region
    refined: dict[int, Map] = {}

    def refine(end: int) -> Map:
        return refined_probability(coarse[end], images[end], config)

    def fill(gap: tuple[int, int]) -> Probabilities:
        span = Span(motion, *gap)
        of_ends = {end: interpolate_map(coarse[end].numpy(), motion.size_px) for end in gap}
        carried = partial(span.carried, of_ends)
        if has_edges_to_fit:
            return _fitted_between(gap, motion, carried, refined, images, config)
        return {frame: carried(frame) for frame in span.frames}

    every_frame = dict(outputs)
    if has_edges_to_fit:
        refined.update(zip(ends, on_all_cores(refine, ends), strict=True))
    for end, probability in refined.items():
        every_frame[end] = replace(outputs[end], probability=torch.from_numpy(probability), is_refined=True)
    for (first, last), probabilities in zip(gaps, on_all_cores(fill, gaps), strict=True):
        for frame in range(first + 1, last):
            foreground = torch.from_numpy(probabilities[frame])
            score = _score_between(outputs[first], outputs[last], (frame - first) / (last - first))
            every_frame[frame] = NetworkOutput(
                foreground[None], None, foreground, is_refined=is_refined, object_score=score
            )
    return [every_frame[frame] for frame in sorted(every_frame)]


def _fitted_between(
    keyframes: tuple[int, int],
    motion: FrameMotion,
    coarse_at: Callable[[int], Map],
    refined: Probabilities,
    images: Sequence[Image],
    config: RefineConfig,
) -> Probabilities:
    """Returns the refined probabilities from one keyframe to the next, at most CARRIED_SIDE_PX long."""
    height_px, width_px = refined[keyframes[0]].shape
    size_px = downscaled_size(height_px, width_px, CARRIED_SIDE_PX)
    fitted = {end: interpolate_map(refined[end], size_px) for end in keyframes}
    for middles in motion.halve_until(keyframes, lambda span: span.agrees(fitted, MIN_REFINED_IOU)):
        for frame in middles:
            picture = resize_image(images[frame], *size_px)
            fitted[frame] = refined_probability(torch.from_numpy(coarse_at(frame)), picture, config)
    for gap in gaps_between(fitted):
        span = Span(motion, *gap)
        fitted |= {frame: span.carried(fitted, frame) for frame in span.frames}
    return fitted


def _score_between(first: NetworkOutput, last: NetworkOutput, fraction: float) -> Tensor | None:
    if first.object_score is None or last.object_score is None:
        return None
    return torch.lerp(first.object_score, last.object_score, fraction)
