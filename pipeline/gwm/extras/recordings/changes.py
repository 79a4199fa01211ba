"""The frames of a video in which something would most likely be, by its pixels alone."""

import math
from collections.abc import Iterator, Sequence

import cv2
import numpy as np
import numpy.typing as npt

from gwm.config import DecodeLimits
from gwm.media.frames import FrameList, closing_video
from gwm.media.images import Mask
from gwm.media.video import Frames

SIZE_PX, TILES = (144, 192), 4
"""Each tile names its own frame, so that a tree or a burnt-in clock cannot take all."""
BLOCK_FRAMES = 64
"""So many share a median, which thus follows the daylight."""
NOISE_LEVELS, DEVIATIONS = 8.0, 4.0
"""A pixel has changed beyond so many levels, plus so many of its usual deviations."""


def blocks_of(numbers: Sequence[int]) -> list[list[int]]:
    """Ascending frames in blocks of equal length."""
    return [each.tolist() for each in np.array_split(numbers, math.ceil(len(numbers) / BLOCK_FRAMES))]


def most_changed(
    frames: FrameList, blocks: Sequence[Sequence[int]], watched: Mask | None, limits: DecodeLimits
) -> Iterator[list[int]]:
    """Yields, after each block, the frames in which something has changed so far, the most first.

    A still video has none. `watched` has SIZE_PX. UnitError if frames cannot be read.
    """
    most, numbers = np.zeros(TILES**2), np.zeros(TILES**2, np.int64)
    pixels = (frames.pick(block).read(*SIZE_PX, limits, keep_open=True) for block in blocks)
    with closing_video(limits):
        for block, changes in zip(blocks, _changes(pixels), strict=True):
            inside = changes if watched is None else changes * watched
            tiles = [cv2.resize(each, (TILES, TILES), interpolation=cv2.INTER_AREA) for each in inside]
            by_tile = np.reshape(tiles, (len(block), -1))
            numbers = np.where(by_tile.max(0) > most, np.take(block, by_tile.argmax(0)), numbers)
            most = np.maximum(most, by_tile.max(0))
            order = np.argsort(-most, kind="stable")
            yield [*dict.fromkeys(numbers[order][most[order] > 0].tolist())]


def _changes(blocks: Iterator[Frames]) -> Iterator[npt.NDArray[np.float32]]:
    """Compares the frames of each block with their median."""
    before: npt.NDArray[np.int16] | None = None
    for frames in blocks:
        median = np.sort(frames.astype(np.int16), 0)[len(frames) // 2]
        differences = _differences(frames, median)
        usual = np.sort(differences, 0)[(len(frames) - 1) // 2]
        if before is not None:  # what has come between two blocks, and stays
            differences[0] = np.maximum(differences[0], _differences(frames[:1], before)[0])
        before = median
        yield np.asarray((differences - NOISE_LEVELS - DEVIATIONS * usual).clip(0), np.float32)


def _differences(frames: Frames, median: npt.NDArray[np.int16]) -> npt.NDArray[np.int16]:
    """[N, H, W], without changes of exposure."""
    signed = frames - median
    signed -= np.median(signed[..., ::4, ::4], (2, 3), keepdims=True).astype(np.int16)
    return np.asarray(abs(signed).max(1))
