"""Detects cuts between a video's shots on downscaled frames. It needs no torch, so decoding processes can run it."""

from collections.abc import Iterable
from itertools import pairwise
from typing import NamedTuple

import cv2
import numpy as np
import numpy.typing as npt

from gwm_model.images import Image, anchor_positions, resize_image

HEIGHT_PX, WIDTH_PX = 108, 192
"""Frames are compared at this size, whatever their shape. It is enough to follow motion."""
COLOUR_BINS = [12, 6, 6]
"""Number of bins for hue, saturation and value."""
SURELY_ALIKE = 0.75
"""Frames with a higher correlation belong to one shot, and need no optical flow; most neighbours do."""
WINDOW_PX = 2.0
"""Standard deviation of the Gaussian window in which textures are compared."""
NOISE = 20.0
"""Grey-level variance that counts as noise, and not as texture, when frames are compared."""
LEAST_AGREEMENT = 0.2
COLOUR_WEIGHT = 0.6
"""Two frames are one shot if their textures agree by LEAST_AGREEMENT + COLOUR_WEIGHT * (colour change, 0 to 1)².

Chosen on 46 real videos at 5 frames a second: all 1,082 cuts between videos were found, and 200 of 276 between views of
one scene. Of the neighbouring frames without a cut, 15 of 1,842 were taken for one. PySceneDetect finds fewer."""
FEWEST_ANCHORS = 4
"""Fewest anchor frames in a shot, however short the shot is.

Masks of edited videos were better when 4 frames decided for a short shot (J 76.1) than when 16 did (74.8)."""


class Shot(NamedTuple):
    """Frames of a video without a cut between them."""

    frames: slice
    anchors: list[int]
    """The indices of the anchor frames: samples from which the whole shot's foreground regions are chosen."""


def find_shots(frames: Iterable[Image], anchor_frames: int) -> list[Shot]:
    """Splits frames [H, W, 3] into shots at cuts, and picks about `anchor_frames` evenly spread sample frames."""
    cuts = find_cuts(frames)
    num_frames = len(cuts) + 1
    borders = [0, *(np.flatnonzero(cuts) + 1).tolist(), num_frames]
    shots = []
    for start, stop in pairwise(borders):
        count = anchor_frames * (stop - start) // num_frames
        anchors = anchor_positions(stop - start, max(count, min(anchor_frames, FEWEST_ANCHORS)))
        shots.append(Shot(slice(start, stop), [start + position for position in anchors]))
    return shots


class _SmallFrame(NamedTuple):
    grey: npt.NDArray[np.uint8]
    colours: npt.NDArray[np.float32]
    """The frame's HSV histogram, as the fraction of its pixels in each bin."""


def find_cuts(frames: Iterable[Image]) -> npt.NDArray[np.bool_]:
    """Returns [T - 1] flags that say whether there is a cut between each of T frames [H, W, 3] and the next.

    Two frames are of one shot if the textures of the second, moved back by their optical flow, agree with the first:
    a little where colours stay the same, as motion may be fast, and well where they change, as in a flash or a fade.
    Each answer depends on two frames alone, so it is the same wherever a video is divided.
    """
    return np.array([_is_cut(*pair) for pair in pairwise(map(_small_frame, frames))], np.bool_)


def _small_frame(frame: Image) -> _SmallFrame:
    picture = resize_image(frame, HEIGHT_PX, WIDTH_PX)
    hsv = cv2.cvtColor(picture, cv2.COLOR_RGB2HSV)
    counts = cv2.calcHist([hsv], [0, 1, 2], None, COLOUR_BINS, [0, 180, 0, 256, 0, 256])
    return _SmallFrame(cv2.cvtColor(picture, cv2.COLOR_RGB2GRAY), counts / (HEIGHT_PX * WIDTH_PX))


def _is_cut(first: _SmallFrame, second: _SmallFrame) -> bool:
    if _correlation(first.grey, second.grey) > SURELY_ALIKE:
        return False
    other_colours = np.abs(first.colours - second.colours).sum() / 2
    agreement = texture_agreement(first.grey, second.grey)
    return bool(agreement < LEAST_AGREEMENT + COLOUR_WEIGHT * other_colours**2)


def _correlation(first: npt.NDArray[np.uint8], second: npt.NDArray[np.uint8]) -> float:
    """Returns Pearson's correlation of two grey frames: 1 if the second is plain, and 0 if only the first is."""
    if np.ptp(first) == 0 and np.ptp(second) > 0:
        return 0.0
    return cv2.compareHist(first.astype(np.float32), second.astype(np.float32), cv2.HISTCMP_CORREL)


def texture_agreement(first: npt.NDArray[np.uint8], second: npt.NDArray[np.uint8]) -> float:
    """Returns the similarity of two grey frames [HEIGHT_PX, WIDTH_PX]: 1 if equal, about 0 if unrelated.

    It is SSIM's structure term after warping by their optical flow, over all pixels that this keeps inside the frame.
    """
    flow = cv2.DISOpticalFlow.create(cv2.DISOPTICAL_FLOW_PRESET_MEDIUM).calc(first, second, None)
    y, x = np.mgrid[:HEIGHT_PX, :WIDTH_PX].astype(np.float32)
    ones = np.ones_like(x)
    moved, inside = (
        cv2.remap(each, x + flow[..., 0], y + flow[..., 1], cv2.INTER_LINEAR)
        for each in (second.astype(np.float32), ones)
    )

    def mean(values: npt.NDArray[np.float32]) -> npt.NDArray[np.float32]:
        return np.asarray(cv2.GaussianBlur(values, (0, 0), WINDOW_PX), np.float32)

    there = first.astype(np.float32)
    covariance = mean(there * moved) - mean(there) * mean(moved)
    variance = (mean(there * there) - mean(there) ** 2 + mean(moved * moved) - mean(moved) ** 2) / 2
    return float((inside * (covariance + NOISE)).sum() / max((inside * (variance + NOISE)).sum(), NOISE))
