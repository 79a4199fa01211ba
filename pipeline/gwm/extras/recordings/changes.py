"""The frames of a video in which something would most likely be, by its pixels alone."""

import math
from collections.abc import Sequence

import cv2
import numpy as np
import numpy.typing as npt

from gwm.config import DecodeLimits
from gwm.inputs.sandbox import sandboxed
from gwm.media.frames import FrameList
from gwm.media.images import Mask
from gwm.media.video import Frames, close_video

SIZE_PX, TILES = (144, 192), 4
"""Each tile names its own frame, so that a tree or a burnt-in clock cannot take all."""
BLOCK_FRAMES = 64
"""So many share a median, which thus follows the daylight."""
NOISE_LEVELS, DEVIATIONS = 8.0, 4.0
"""A pixel has changed beyond so many levels, plus so many of its usual deviations."""


class ChangeScan:
    """Compares frames with the median of those around them, a block at a time."""

    def __init__(self, frames: FrameList, watched: Mask | None, limits: DecodeLimits) -> None:
        """`watched` has SIZE_PX."""
        self._frames, self._watched, self._limits = frames, True if watched is None else watched, limits
        self._most, self._numbers = np.zeros(TILES**2), np.zeros(TILES**2, np.int64)
        self._median: npt.NDArray[np.int16] | None = None

    @staticmethod
    def blocks(numbers: Sequence[int]) -> list[list[int]]:
        """Ascending frames in blocks of equal length."""
        return [each.tolist() for each in np.array_split(numbers, math.ceil(len(numbers) / BLOCK_FRAMES))]

    def add(self, block: Sequence[int]) -> None:
        """Looks at the next frames; UnitError if they cannot be read."""
        changes = self._changes(self._frames.pick(block).read(*SIZE_PX, self._limits, keep_open=True))
        by_tile = np.stack(
            [
                cv2.resize(each * self._watched, (TILES, TILES), interpolation=cv2.INTER_AREA).ravel()
                for each in changes
            ]
        )
        self._numbers = np.where(
            by_tile.max(0) > self._most, np.take(block, by_tile.argmax(0)), self._numbers
        )
        self._most = np.maximum(self._most, by_tile.max(0))

    def close(self) -> None:
        """Closes the video."""
        sandboxed(self._limits, close_video)

    def most_changed(self) -> list[int]:
        """Frames in which something has changed, the most first; none in a still video."""
        order = np.argsort(-self._most, kind="stable")
        return [*dict.fromkeys(self._numbers[order][self._most[order] > 0].tolist())]

    def _changes(self, frames: Frames) -> npt.NDArray[np.float32]:
        median = np.sort(frames.astype(np.int16), 0)[len(frames) // 2]
        differences = _differences(frames, median)
        usual = np.sort(differences, 0)[(len(frames) - 1) // 2]
        if self._median is not None:  # what has come between two blocks, and stays
            differences[0] = np.maximum(differences[0], _differences(frames[:1], self._median)[0])
        self._median = median
        return np.asarray((differences - NOISE_LEVELS - DEVIATIONS * usual).clip(0), np.float32)


def _differences(frames: Frames, median: npt.NDArray[np.int16]) -> npt.NDArray[np.int16]:
    """[N, H, W], without changes of exposure."""
    signed = frames - median
    signed -= np.median(signed[..., ::4, ::4], (2, 3), keepdims=True).astype(np.int16)
    return np.asarray(abs(signed).max(1))
