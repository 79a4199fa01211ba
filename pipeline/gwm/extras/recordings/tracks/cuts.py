"""Finds the cuts of a video, at which all tracks end. If its view stays, little but keyframes is decoded."""

from collections.abc import Sequence
from itertools import pairwise

import cv2
import numpy as np

from gwm.config import DecodeLimits
from gwm.media.frames import FrameList, closing_video
from gwm.media.runs import Numbers
from gwm_model.flow.shots import HEIGHT_PX, WIDTH_PX, find_cuts
from gwm_model.images import Image
from gwm_model.scene.background import largest

MIN_PROBE_STEP = 16
"""Probes lie at least so many frames apart, also where every frame is a keyframe."""
CHANGED_LEVELS = 8
MIN_CHANGED_SHARE = 0.5
"""A cut changes this share of the pixels by more than so many levels. A fast object on a plain ground does not."""


def shot_starts(frames: FrameList, keyframes: Numbers, limits: DecodeLimits) -> set[int]:
    """Returns the positions of those frames that follow a cut. `keyframes` names the keyframe before each frame.

    The frames between two probes are decoded only if the probes show different shots.
    """
    probes = _probe_positions(keyframes)
    changes = _changes_between(frames, probes, limits)
    starts = set()
    for first, last in changes:
        starts |= {after for _, after in _changes_between(frames, range(first, last + 1), limits)}
    return starts


def _probe_positions(keyframes: Numbers) -> list[int]:
    """Returns the first and the last position, and between them some that are quick to decode."""
    probes = [0]
    for position in (np.flatnonzero(np.diff(keyframes)) + 1).tolist():
        if position - probes[-1] >= MIN_PROBE_STEP:
            probes.append(position)
    return sorted({*probes, len(keyframes) - 1})


def _changes_between(
    frames: FrameList, positions: Sequence[int], limits: DecodeLimits
) -> list[tuple[int, int]]:
    """Returns the neighbours among these positions that belong to different shots."""
    with closing_video(limits):
        pictures = frames.pick(positions).stream((HEIGHT_PX, WIDTH_PX), limits)
        pairs = zip(pairwise(positions), pairwise(pictures), strict=True)
        return [neighbours for neighbours, (first, second) in pairs if _is_cut(first, second)]


def _is_cut(first: Image, second: Image) -> bool:
    is_changed = largest(cv2.absdiff(first, second)) > CHANGED_LEVELS
    return bool(is_changed.mean() > MIN_CHANGED_SHARE and find_cuts([first, second])[0])
