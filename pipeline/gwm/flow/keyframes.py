"""Moves a budget's frames to where they are cheap to decode: at keyframes, and shortly behind them.

A frame can only be decoded from its keyframe on. So each frame moves towards the start of its group of pictures (GOP),
the frames from one keyframe to the next. It never leaves that group, and so the frames still cover the whole video.
"""

import math
from collections.abc import Iterable, Iterator
from functools import lru_cache

import numpy as np

from gwm.media.runs import Numbers
from gwm_model.images import anchor_positions

MIN_GOPS = 5
"""No frame moves within a GOP that is longer than one in this many of its video: too much would be left out."""
STEP_FRAMES = 32
"""The distance, about a second, at which sampled frames of one GOP follow each other. It is a power of two."""
DECODED_FOR_BACKGROUND = 16
"""For each sampled frame, this many frames may be decoded to reach background frames that are not keyframes."""
MIN_BACKGROUND_STEP = 16
"""A frame that follows another more closely than this adds little to a background."""


class Gops:
    """The groups of pictures of a video's selected frames, given the keyframe from which each of them is decoded."""

    def __init__(self, keyframes: Numbers) -> None:
        is_first = np.diff(keyframes, prepend=-1) != 0
        self._gop_of: list[int] = (is_first.cumsum() - 1).tolist()
        """The number of each frame's GOP."""
        self._starts: list[int] = [*np.flatnonzero(is_first).tolist(), len(keyframes)]
        """The position of each GOP's first frame, and then the video's end."""
        self._num_frames = len(keyframes)

    def sampled(self, clips: Iterable[list[int]], num_first: int, lead: int) -> Iterator[list[int]]:
        """Yields the clips with each position moved to the next unused frame of its GOP; none occurs twice.

        The first of these lies `lead` frames behind the keyframe, so that its earlier neighbours are in the same GOP.
        Nothing moves if the `num_first` frames of the budget's first pass are so dense that all are decoded anyway.
        """
        if self._is_dense(num_first):
            yield from clips
            return
        num_taken = [0] * len(self._starts)

        def take_frame_for(position: int) -> int:
            gop = self._gop_of[position]
            start, length = self._start_and_length(gop)
            if self._is_long(length):
                return position
            offset = _sampling_order(length, lead)[num_taken[gop]]
            num_taken[gop] += 1
            return start + offset

        for clip in clips:
            yield sorted(take_frame_for(position) for position in clip)

    def background(self, count: int, num_sampled: int) -> list[int]:
        """Returns up to `count` positions from all over the video for the background of a clip: keyframes first.

        Where keyframes are too few, frames behind them fill in, as far as the clip's `num_sampled` frames pay for it.
        """
        evenly_spread = anchor_positions(self._num_frames, count)
        if self._is_dense(num_sampled):
            return evenly_spread
        by_gop: dict[int, list[int]] = {}
        for position in evenly_spread:
            by_gop.setdefault(self._gop_of[position], []).append(position)
        num_behind_keyframes = len(evenly_spread) - len(by_gop)
        affordable_step = DECODED_FOR_BACKGROUND * num_sampled // max(1, num_behind_keyframes)
        positions = []
        for gop, wanted in by_gop.items():
            start, length = self._start_and_length(gop)
            even_step = length // len(wanted)
            step = min(even_step, affordable_step)
            if self._is_long(length):
                positions += wanted
            elif step < min(even_step, MIN_BACKGROUND_STEP):
                positions.append(start)
            else:
                positions += [start + number * step for number in range(len(wanted))]
        return positions

    def _start_and_length(self, gop: int) -> tuple[int, int]:
        return self._starts[gop], self._starts[gop + 1] - self._starts[gop]

    def _is_long(self, length: int) -> bool:
        """Returns whether a GOP of this length is so much of the video that its frames must not move."""
        return MIN_GOPS * length > self._num_frames

    def _is_dense(self, num_sampled: int) -> bool:
        """Returns whether so many evenly spread frames are at most STEP_FRAMES apart, so that moving saves nothing."""
        return STEP_FRAMES * num_sampled >= self._num_frames


@lru_cache(maxsize=256)
def _sampling_order(length: int, lead: int) -> list[int]:
    """Orders the frames of a GOP: those about STEP_FRAMES apart from `lead` on, then those between, and so on."""
    padded_length = STEP_FRAMES * math.ceil(length / STEP_FRAMES)
    # The multiples of STEP_FRAMES come first, then those of its half, then those of its quarter.
    padded_order = sorted(range(padded_length), key=lambda offset: -math.gcd(offset, STEP_FRAMES))
    # Scaled back to the true length, some offsets occur twice.
    offsets = ((lead + offset * length // padded_length) % length for offset in padded_order)
    return list(dict.fromkeys(offsets))
