"""Shares a frame budget (`max_frames`) among videos, and chooses the frames of each sampled clip.

Neighbouring frames are nearly redundant for training. So a budget samples single frames, in passes that each cover
the whole video. The first pass has `decode.spread_frames` frames, and each later one doubles the video's total, so
that a larger budget adds few shards. A pass is cut into clips of at most `decode.clip_frames` frames.
"""

import math
from bisect import bisect_right
from collections.abc import Iterator

import numpy as np
import numpy.typing as npt

from gwm.config import DecodeConfig

Counts = npt.NDArray[np.int64]
MAX_COUNT = 2**40
"""An upper bound on the frames of any video, and so on any useful budget."""
COST_DECIMALS = 6
"""Numbers of frames are rounded to these decimals, so that no floating-point error decides what fits a budget."""
SHIFTS_PER_INTERVAL = 6
"""All passes are shifted back by a sixth of the first pass's interval, so that the second avoids the first frame."""


def passes(num_frames: int, decode: DecodeConfig) -> Iterator[list[list[int]]]:
    """Yields ever denser samplings of a video's frames, each as lists of positions; every frame occurs exactly once."""
    first_size = decode.spread_frames or 1
    shift = 1 / (SHIFTS_PER_INTERVAL * first_size)
    is_taken = np.zeros(num_frames, np.bool_)
    for pass_index, size in enumerate(_pass_sizes(first_size)):
        if is_taken.all():
            return
        # A pass takes the middles of `size` equal intervals, which lie between the earlier passes. Only the second
        # has the same intervals as the first, and so takes their starts.
        offset = 0.0 if pass_index == 1 else 0.5
        fractions = ((np.arange(size) + offset) / size - shift) % 1
        num_clips = math.ceil(size / decode.clip_frames)
        clips = []
        for clip_fractions in np.array_split(np.sort(fractions), num_clips):
            positions = np.unique((clip_fractions * num_frames).astype(np.int64))
            new_positions = positions[~is_taken[positions]]
            if len(new_positions):
                is_taken[new_positions] = True
                clips.append(new_positions.tolist())
        yield clips


def _pass_sizes(first_size: int) -> Iterator[int]:
    """Yields the number of frames of each pass, without end: n, n, 2n, 4n and so on."""
    yield first_size
    size = first_size
    while True:
        yield size
        size *= 2


def _runs_of_equal_clips(decode: DecodeConfig) -> Iterator[tuple[int, int]]:
    """Yields the lengths of a very long video's clips in their order, as (number of clips, frames in each)."""
    if decode.spread_frames is None:
        yield MAX_COUNT // decode.clip_frames, decode.clip_frames
        return
    for size in _pass_sizes(decode.spread_frames):
        if size > MAX_COUNT:
            return
        num_clips = math.ceil(size / decode.clip_frames)
        length, num_longer = divmod(size, num_clips)
        yield num_longer, length + 1
        yield num_clips - num_longer, length


class FramesOfClips:
    """Maps n to the number of frames in the first n clips (groups of frames) that are sampled from a long video."""

    def __init__(self, decode: DecodeConfig) -> None:
        """Computes the totals of clips and frames wherever the length of clips changes. Between them, it is linear."""
        total_clips = [0]
        total_frames = [0]
        for num_clips, length in _runs_of_equal_clips(decode):
            if num_clips:
                total_clips.append(total_clips[-1] + num_clips)
                total_frames.append(total_frames[-1] + num_clips * length)
        self._clips = np.array(total_clips)
        self._frames = np.array(total_frames)

    def __call__(self, num_clips: npt.ArrayLike) -> npt.NDArray[np.float64]:
        """Returns the number of frames in a video's first `num_clips` clips."""
        return np.asarray(np.interp(np.asarray(num_clips), self._clips, self._frames))

    def next_clip(self, num_clips: int) -> float:
        """Returns the number of frames in the clip that follows a video's first `num_clips` clips."""
        return float(self(num_clips + 1) - self(num_clips))

    def added(
        self, old_clips: Counts, new_clips: Counts, num_videos: Counts | int
    ) -> npt.NDArray[np.float64]:
        """Returns the frames that each input gains as its clips grow, if they are spread evenly over its videos."""
        return np.asarray(num_videos * (self(new_clips / num_videos) - self(old_clips / num_videos)))


def levelled(
    num_clips: Counts, max_clips: Counts, budget: int, frames: FramesOfClips, num_videos: Counts | int = 1
) -> Counts:
    """Shares a frame budget among inputs: returns how many more clips each gets, fewest per video first, ties in order.

    Args:
        num_clips: the clips that each input has.
        max_clips: the clips that each input can have.
        budget: the frames to share out.
        frames: the frames in a video's first clips.
        num_videos: the number of videos in each input, which is more than one for an archive.
    """

    def clips_at(level: int) -> Counts:
        """Returns each input's clips once every video is filled up to `level` clips."""
        return np.asarray(np.clip(level * num_videos, num_clips, max_clips))

    def cost_of(level: int) -> float:
        """Returns the frames that it takes to fill every video up to `level` clips."""
        added_frames = frames.added(num_clips, clips_at(level), num_videos)
        return float(np.round(added_frames, COST_DECIMALS).sum())

    levels = range(int(max_clips.max()) + 1)
    affordable_level = bisect_right(levels, float(budget), key=cost_of) - 1
    level_clips = clips_at(affordable_level)

    # The rest of the budget lifts the first inputs to the next level.
    spare_frames = budget - cost_of(affordable_level)
    spare_clips = spare_frames // max(1.0, frames.next_clip(affordable_level))
    room = clips_at(affordable_level + 1) - level_clips
    room_in_earlier_inputs = room.cumsum() - room
    extra_clips = np.clip(spare_clips - room_in_earlier_inputs, 0, room)
    return np.asarray(level_clips - num_clips + extra_clips, np.int64)
