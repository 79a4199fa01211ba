"""Finds the frames of a video that most likely show an object, by background subtraction alone."""

import math
from collections.abc import Iterator, Sequence

import cv2
import numpy as np
import numpy.typing as npt

from gwm.config import DecodeLimits
from gwm.media.frames import FrameList, closing_video
from gwm.media.images import Mask
from gwm.media.video import Frames

SIZE_PX = (144, 192)
"""Frames are compared at this size."""
GRID_SIDE = 4
"""Each cell of a grid with this side nominates one frame, so that a tree or a burnt-in clock cannot decide them all."""
BLOCK_FRAMES = 64
"""At most this many frames share one median as their background, which thus follows the daylight."""
NOISE_LEVELS = 8.0
"""A pixel has changed if it differs from the background by more than this many of 255 levels, plus the next margin."""
NOISE_DEVIATIONS = 4.0
"""That margin, as a multiple of the pixel's median difference in its block."""


def split_into_blocks(frame_numbers: Sequence[int]) -> list[list[int]]:
    """Splits frame numbers into consecutive blocks of about equal length, with at most BLOCK_FRAMES each."""
    num_blocks = math.ceil(len(frame_numbers) / BLOCK_FRAMES)
    return [block.tolist() for block in np.array_split(frame_numbers, num_blocks)]


def most_changed_frames(
    frames: FrameList, blocks: Sequence[Sequence[int]], roi: Mask | None, limits: DecodeLimits
) -> Iterator[list[int]]:
    """Yields, after each block, the frames so far in which some cell of the grid has changed most, the strongest first.

    The list is empty for a video in which nothing changes. `roi` has SIZE_PX. UnitError if frames cannot be read.
    """
    strongest_change = np.zeros(GRID_SIDE**2)
    strongest_frame = np.zeros(GRID_SIDE**2, np.int64)
    decoded_blocks = (frames.pick(block).read(*SIZE_PX, limits, keep_open=True) for block in blocks)
    with closing_video(limits):
        for block, change_maps in zip(blocks, _change_maps(decoded_blocks), strict=True):
            in_roi = change_maps if roi is None else change_maps * roi
            grids = [
                cv2.resize(change, (GRID_SIDE, GRID_SIDE), interpolation=cv2.INTER_AREA) for change in in_roi
            ]
            by_cell = np.reshape(grids, (len(block), -1))
            is_stronger = by_cell.max(0) > strongest_change
            strongest_frame = np.where(is_stronger, np.take(block, by_cell.argmax(0)), strongest_frame)
            strongest_change = np.maximum(strongest_change, by_cell.max(0))
            order = np.argsort(-strongest_change, kind="stable")
            ranked = strongest_frame[order][strongest_change[order] > 0]
            yield list(dict.fromkeys(ranked.tolist()))


def _change_maps(blocks: Iterator[Frames]) -> Iterator[npt.NDArray[np.float32]]:
    """Yields, for each block, how far each pixel of each frame differs from the block's median beyond its noise."""
    previous_median: npt.NDArray[np.int16] | None = None
    for frames in blocks:
        median = np.sort(frames.astype(np.int16), 0)[len(frames) // 2]
        differences = _differences(frames, median)
        median_difference = np.sort(differences, 0)[(len(frames) - 1) // 2]
        if previous_median is not None:  # this finds an object that arrives between two blocks, and stays
            differences[0] = np.maximum(differences[0], _differences(frames[:1], previous_median)[0])
        previous_median = median
        excess = differences - NOISE_LEVELS - NOISE_DEVIATIONS * median_difference
        yield np.asarray(excess.clip(0), np.float32)


def _differences(frames: Frames, background: npt.NDArray[np.int16]) -> npt.NDArray[np.int16]:
    """Returns the largest difference of each pixel's channels from a background, without changes of exposure."""
    signed = frames - background
    exposure_change = np.median(signed[..., ::4, ::4], (2, 3), keepdims=True).astype(np.int16)
    return np.asarray(abs(signed - exposure_change).max(1))
