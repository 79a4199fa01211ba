"""Finds what moves in a few frames of a video, with the labeller and OpenCV's flow.

This takes seconds and needs no flow dataset.
"""

import math
from collections.abc import Iterator, Sequence
from functools import cache
from typing import NamedTuple

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Int8

from gwm.common.errors import UnitError
from gwm.config import DecodeLimits, FrameSelection
from gwm.inputs.kinds import Source
from gwm.inputs.sandbox import sandboxed
from gwm.media.frames import FrameList, all_frames
from gwm.media.video import probe
from gwm_model.bars import Content, find_content
from gwm_model.config import BackboneConfig
from gwm_model.flow.estimator import DisFlow
from gwm_model.flow.shots import find_cuts
from gwm_model.images import InputSize, anchor_positions, resize_image
from gwm_model.learning.confident_labels import CONFIDENT_PEAK, confident_components
from gwm_model.learning.labeller import SCALE, as_label, label_logits, prior_of
from gwm_model.learning.pseudo_labels import SURE
from gwm_model.networks.backbone import weights_from_environment
from gwm_model.networks.hub import cached_dinov2
from gwm_model.networks.precision import autocast, inference_precision
from gwm_model.networks.segmenter import Segmenter, general_segmenter
from gwm_model.postprocessing.components import split_components
from gwm_model.scene.alignment import NOISE_LEVELS
from gwm_model.scene.background import Background, NumberedFrame, temporal_variation

CPU = torch.device("cpu")
BACKGROUND_FRAMES = 12
PATCH_PX, CELLS = 14, 4
INPUTS = InputSize((252, 448), PATCH_PX)
"""The input size of the default head, at which the labeller was tuned. Its masks have CELLS cells along a patch."""
VIDEOS_MEASURED, FRAMES_MEASURED = 3, 6
SMALL_CELLS = 8 * CELLS**2
"""An object is small if its pseudo-label, which includes some of its surroundings, covers at most eight patches."""
LEAST_PIXELS, LARGER_SCALE = 1280 * 720, 1.5
"""Videos with at least LEAST_PIXELS pixels may get an input LARGER_SCALE times as large; smaller ones gain nothing."""


class SampledMotion(NamedTuple):
    """The pseudo-label of what moves in one frame, with the frame's letterbox bars cropped."""

    position: int
    content: Content
    label: Int8[np.ndarray, "i j"]
    is_scenery: Bool[np.ndarray, "i j"]
    """Marks where the background always moves, as leaves and water do, and the labeller is not sure of an object."""


def lengths(videos: Sequence[Source], decode: FrameSelection) -> list[int]:
    """Returns the frame counts of a sample of the videos, or an empty list if one of these cannot be read."""
    try:
        some = (videos[place] for place in anchor_positions(len(videos), VIDEOS_MEASURED))
        return [len(sandboxed(decode, probe, video).selected(decode)) for video in some]
    except UnitError:  # a stage reports it
        return []


def has_small_objects(videos: Sequence[Source], segmenter: Segmenter, decode: FrameSelection) -> bool:
    """Returns whether each sampled video has only small moving objects, and enough pixels for a larger input."""
    for video in (videos[place] for place in anchor_positions(len(videos), VIDEOS_MEASURED)):
        try:
            index = sandboxed(decode, probe, video)
            size_px, frames = (index.height_px, index.width_px), all_frames(video, index)
            if math.prod(size_px) < LEAST_PIXELS:
                return False
            kept = index.selected(decode)
            if video.span_s and len(kept):  # a clip's background is its own
                frames, kept = frames.pick(range(kept[0], kept[-1] + 1)), kept - kept[0]
            wanted = kept[anchor_positions(len(kept), FRAMES_MEASURED)].tolist()
            largest = [
                _largest(each.label) for each in sample_motion(frames, wanted, size_px, segmenter, decode)
            ]
        except UnitError:  # a stage reports it
            return False
        if not any(largest) or np.median([*filter(None, largest)]) > SMALL_CELLS:
            return False
    return True


def _largest(label: Int8[np.ndarray, "i j"]) -> int:
    return int(np.count_nonzero(split_components(label > SURE / 2, min_area=0.0) == 1))


def segmenter_with_prior(segmenter: Segmenter) -> Segmenter:
    """Returns the segmenter that gives the labeller its prior: this one, or the built-in model if its features differ.

    Without a prior, the labeller takes scenery for objects once the camera moves. A U-Net is returned as it is, because
    it is the choice of those who want no pretrained backbone.
    """
    if segmenter.backbone is None or segmenter.general_probe() is not None:
        return segmenter
    return _builtin_without_download() or segmenter


@cache
def _builtin_without_download() -> Segmenter | None:
    """Returns the built-in model if its weights need no download, or else None: a trained model must run offline."""
    backbone = BackboneConfig()
    if weights_from_environment(backbone) is None and cached_dinov2(backbone.name) is None:
        return None
    try:
        return general_segmenter()
    except ValueError:  # the environment names other weights, or the file is damaged
        return None


@torch.no_grad()
def sample_motion(
    frames: FrameList,
    wanted: Sequence[int],
    size_px: tuple[int, int],
    segmenter: Segmenter,
    limits: DecodeLimits,
) -> Iterator[SampledMotion]:
    """Yields the motion in the wanted frames of a video, whose height and width are `size_px`.

    The video's last frame and frames just before a cut are skipped. Raises UnitError if the video cannot be read.
    """
    if not (chosen := [at for at in wanted if at + 1 < len(frames)]):
        return
    spread = anchor_positions(len(frames), BACKGROUND_FRAMES)
    positions = sorted({*spread, *chosen, *(at + 1 for at in chosen)})
    read = frames.pick(positions).read(*INPUTS.for_image(*size_px), limits).transpose(0, 2, 3, 1)
    content = find_content(read[len(read) // 2])
    height, width = INPUTS.for_image(*content.crop(read[0]).shape[:2])
    grid = CELLS * height // PATCH_PX, CELLS * width // PATCH_PX
    images = {
        at: resize_image(content.crop(each), height, width) for at, each in zip(positions, read, strict=True)
    }
    small = {
        at: NumberedFrame(resize_image(images[at], SCALE * grid[0], SCALE * grid[1]), at) for at in positions
    }
    variation = temporal_variation(np.stack([small[at].picture for at in spread]))
    general = segmenter.general_probe()
    precision = inference_precision(segmenter, CPU, "auto")
    for at in chosen:
        if any(find_cuts([images[at], images[at + 1]])):
            continue
        pair = torch.from_numpy(np.stack([images[at], images[at + 1]])).permute(0, 3, 1, 2)
        flow = next(DisFlow()(pair, [(0, 1)])).numpy()[None]
        with autocast(CPU, precision):
            maps = [] if general is None else segmenter.features(pair[:1] / 255.0)
        background = Background.around(small[at], [small[other] for other in spread if other != at], [])
        logits, _ = label_logits(
            small[at].picture, background, variation, flow, prior_of(general, maps, grid)
        )
        stirs = (
            cv2.dilate(cv2.blur(background.spread[..., 0], (7, 7)), np.ones((15, 15), np.uint8))
            > NOISE_LEVELS
        )
        is_scenery = stirs[::SCALE, ::SCALE] & (confident_components(logits, CONFIDENT_PEAK) < 0)
        yield SampledMotion(at, content, as_label(logits), is_scenery)
