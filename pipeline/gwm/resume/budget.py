"""Shares a frame budget (`max_frames`) among videos, and chooses the frames of each sampled clip.

Neighbouring frames are nearly redundant for training. So a budget samples single frames, in passes that each cover
the whole video. The first pass has `decode.spread_frames` frames, and each later one doubles the video's total, so
that a larger budget adds few shards. A pass is cut into clips of at most `decode.clip_frames` frames.
"""

import math
from bisect import bisect_right
from collections.abc import Iterator
from itertools import count, takewhile

import numpy as np
import numpy.typing as npt

from gwm.config import DecodeConfig

Counts = npt.NDArray[np.int64]
MAX_COUNT = 2**40
"""An upper bound on the frames of any video, and so on any useful budget."""


def passes(num_frames: int, decode: DecodeConfig) -> Iterator[list[list[int]]]:
    """Yields ever denser samplings of a video's frames, each as lists of positions; every frame occurs exactly once."""
    first, is_taken = decode.spread_frames or 1, np.zeros(num_frames, np.bool_)
    for number, size in enumerate(_pass_sizes(first)):
        if is_taken.all():
            return
        # Each pass lies between the earlier ones. The shift keeps the second one away from the video's first frame.
        fractions = ((np.arange(size) + (0.0 if number == 1 else 0.5)) / size - 1 / (6 * first)) % 1
        clips = []
        for part in np.array_split(np.sort(fractions), math.ceil(size / decode.clip_frames)):
            positions = np.unique((part * num_frames).astype(np.int64))
            if len(positions := positions[~is_taken[positions]]):
                is_taken[positions] = True
                clips.append(positions.tolist())
        yield clips


def _pass_sizes(first: int) -> Iterator[int]:
    yield first
    yield from (first << number for number in count())


class FramesOfClips:
    """Maps n to the number of frames in the first n clips (groups of frames) that are sampled from a long video."""

    def __init__(self, decode: DecodeConfig) -> None:
        runs: list[tuple[int, int]] = []  # how many clips have how many frames
        if decode.spread_frames is None:
            runs.append((MAX_COUNT // decode.clip_frames, decode.clip_frames))
        else:
            for size in takewhile(MAX_COUNT.__ge__, _pass_sizes(decode.spread_frames)):
                num_clips = math.ceil(size / decode.clip_frames)
                length, num_longer = divmod(size, num_clips)
                runs += [(num_longer, length + 1), (num_clips - num_longer, length)]
        counts, lengths = np.array([(0, 0), *(run for run in runs if run[0])]).T
        self._clips, self._frames = counts.cumsum(), (counts * lengths).cumsum()

    def __call__(self, num_clips: npt.ArrayLike) -> npt.NDArray[np.float64]:
        """Returns the number of frames in a video's first `num_clips` clips."""
        return np.asarray(np.interp(np.asarray(num_clips), self._clips, self._frames))


def levelled(
    have: Counts, most: Counts, budget: int, frames: FramesOfClips, videos: Counts | int = 1
) -> Counts:
    """Shares a frame budget among inputs: returns how many more clips each gets, fewest per video first, ties in order.

    Args:
        have: the clips that each input has.
        most: the clips that each input can have.
        budget: the frames to share out.
        frames: the frames in a video's first clips.
        videos: the number of videos in each input, which is more than one for an archive.
    """

    def up_to(level: int) -> Counts:
        return np.asarray(np.clip(level * videos, have, most))

    def cost(clips: Counts) -> npt.NDArray[np.float64]:
        return np.asarray(np.round(videos * (frames(clips / videos) - frames(have / videos)), 6))

    level = bisect_right(range(int(most.max()) + 1), budget, key=lambda level: cost(up_to(level)).sum()) - 1
    clips = up_to(level)
    num_extra = (budget - cost(clips).sum()) // max(1.0, float(frames(level + 1) - frames(level)))
    room = up_to(level + 1) - clips
    return np.asarray(clips - have + np.clip(num_extra - (room.cumsum() - room), 0, room), np.int64)
