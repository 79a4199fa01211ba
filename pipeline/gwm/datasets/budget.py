"""How a frame budget (`max_frames`) is shared among videos, and which frames of a video a sampled clip has.

Neighbouring frames teach little that one of them does not. So a budget takes single frames, in passes that each cover
the whole video. The first pass has `decode.spread_frames` frames, and each later one doubles what the video has, so
that a larger budget adds few shards. A pass is cut into clips of at most `decode.clip_frames` frames.
"""

import math
from bisect import bisect_right
from collections.abc import Iterator
from itertools import count, islice

import numpy as np
import numpy.typing as npt

from gwm.config import DecodeConfig

Counts = npt.NDArray[np.int64]


def passes(num_frames: int, decode: DecodeConfig) -> Iterator[list[list[int]]]:
    """Yields the clips of each pass over a video, as ascending positions; together they have every frame once."""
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


def frames_up_to(decode: DecodeConfig, num_frames: int) -> Counts:
    """The frames in a long video's first 0, 1, 2, ... clips, at least until they are `num_frames`."""
    if decode.spread_frames is None:
        return np.arange(num_frames // decode.clip_frames + 2) * decode.clip_frames
    sizes = [0]
    for size in islice(_pass_sizes(decode.spread_frames), 2 + num_frames.bit_length()):
        if sum(sizes) <= num_frames:
            sizes += map(len, np.array_split(np.arange(size), math.ceil(size / decode.clip_frames)))
    return np.cumsum(sizes)


def levelled(
    have: Counts, most: Counts, budget: int, frames: Counts | None = None, videos: Counts | int = 1
) -> Counts:
    """Shares out a budget as further clips, to the inputs whose videos have the fewest; among equals, to the first.

    Args:
        have: the clips that each input has.
        most: the clips that each input can have.
        budget: the frames to share out.
        frames: the result of `frames_up_to`; by default each clip counts as one frame.
        videos: the number of videos in each input, which is more than one for an archive.
    """
    frames = np.arange(most.max() + 1) if frames is None else frames

    def up_to(level: int) -> Counts:
        return np.asarray(np.clip(level * videos, have, most))

    def cost(clips: Counts) -> npt.NDArray[np.float64]:
        def total(each: Counts) -> npt.NDArray[np.float64]:
            return np.asarray(videos * np.interp(each / videos, np.arange(len(frames)), frames))

        return np.asarray(np.round(total(clips) - total(have), 6))

    level = bisect_right(range(len(frames) - 1), budget, key=lambda level: cost(up_to(level)).sum()) - 1
    clips = up_to(level)
    num_extra = (budget - cost(clips).sum()) // (frames[level + 1] - frames[level])
    room = up_to(level + 1) - clips
    return np.asarray(clips - have + np.clip(num_extra - (room.cumsum() - room), 0, room), np.int64)
