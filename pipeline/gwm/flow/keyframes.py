"""Moves a budget's frames to where they are cheap to decode: at keyframes, and shortly behind them.

A frame can only be decoded from its keyframe on. So each frame moves towards the start of its group of pictures (GOP),
the frames from one keyframe to the next. It never leaves that group, and so the frames still cover the whole video.
"""

import math
from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import groupby

import numpy as np

from gwm.media.runs import Numbers
from gwm_model.images import anchor_positions

FEWEST_GOPS = 5
"""No frame moves within a GOP that is longer than one in this many of its video: too much would be left out."""
STEP_FRAMES = 32
"""The distance, about a second, at which sampled frames of one GOP follow each other. It is a power of two."""
DECODED_FOR_BACKGROUND = 16
"""For each sampled frame, this many frames may be decoded to reach background frames that are not keyframes."""
LEAST_BACKGROUND_STEP = 16
"""A frame that follows another more closely than this adds little to a background."""


class Gops:
    """The groups of pictures of a video's selected frames, given the keyframe from which each of them is decoded."""

    def __init__(self, keyframes: Numbers) -> None:
        is_first = np.diff(keyframes, prepend=-1) != 0
        self._gop_of: list[int] = (is_first.cumsum() - 1).tolist()
        self._starts: list[int] = [*np.flatnonzero(is_first).tolist(), len(keyframes)]

    def sampled(self, clips: Iterable[list[int]], num_first: int, lead: int) -> Iterator[list[int]]:
        """Yields the clips with each position moved to the first free place of its GOP; none occurs twice.

        The first place lies `lead` frames behind the keyframe. Nothing moves if the `num_first` frames of the first
        pass are so dense that every frame of the video is decoded anyway.
        """
        if self._is_dense(num_first):
            yield from clips
            return
        num_taken = [0] * len(self._starts)

        def moved(position: int) -> int:
            start, length = self._span(gop := self._gop_of[position])
            if self._is_long(length):
                return position
            num_taken[gop] += 1
            return start + _places(length, lead)[num_taken[gop] - 1]

        for clip in clips:
            yield sorted(map(moved, clip))

    def background(self, count: int, num_sampled: int) -> list[int]:
        """Returns up to `count` positions from all over the video for the background of a clip: keyframes first.

        Where keyframes are too few, frames behind them fill in, as far as the clip's `num_sampled` frames pay for it.
        """
        even = anchor_positions(len(self._gop_of), count)
        if self._is_dense(num_sampled):
            return even
        by_gop = {gop: [*own] for gop, own in groupby(even, self._gop_of.__getitem__)}
        affordable = DECODED_FOR_BACKGROUND * num_sampled // max(1, len(even) - len(by_gop))
        positions = []
        for gop, own in by_gop.items():
            start, length = self._span(gop)
            step = min(length // len(own), affordable)
            if self._is_long(length):
                positions += own
            elif step < min(length // len(own), LEAST_BACKGROUND_STEP):
                positions.append(start)
            else:
                positions += [start + number * step for number in range(len(own))]
        return positions

    def _span(self, gop: int) -> tuple[int, int]:
        return self._starts[gop], self._starts[gop + 1] - self._starts[gop]

    def _is_long(self, length: int) -> bool:
        return FEWEST_GOPS * length > len(self._gop_of)

    def _is_dense(self, num_sampled: int) -> bool:
        return STEP_FRAMES * num_sampled >= len(self._gop_of)


@lru_cache(maxsize=256)
def _places(length: int, lead: int) -> list[int]:
    """Orders the frames of a GOP: those about STEP_FRAMES apart from `lead` on, then those between, and so on."""
    fine = STEP_FRAMES * math.ceil(length / STEP_FRAMES)
    steps = sorted(range(fine), key=lambda step: -math.gcd(step, STEP_FRAMES))
    return [*dict.fromkeys((lead + step * length // fine) % length for step in steps)]
