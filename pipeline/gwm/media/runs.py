"""Groups a video's work units into runs: consecutive chunks for one worker, so few frames are decoded twice.

Decoding can start only at keyframes, which may be 250 frames apart (x264) or more, while a unit has a few dozen frames.
So units may start anywhere, but runs start near a keyframe. Keyframe-aligned units would need no runs, but their
memory, their IDs and the work lost in a kill would then depend on how a video was encoded.
"""

from collections.abc import Iterator, Sequence
from itertools import zip_longest

import numpy as np
import numpy.typing as npt

from gwm.media.ffmpeg.index import VideoIndex

RUN_FRAMES = 512
"""The minimum frames in a run, unless the video is shorter, and the maximum in a window. A window's chunks are decoded
together for models that choose a shot's object from sample frames (anchors)."""
WINDOW_CHUNKS = 16
"""The maximum number of chunks in a window, the group of chunks that are decoded together."""
MOST_UNITS = 48
"""The maximum units per run. A task 64 units ahead of the next stage blocks, holding CPUs which that stage may need."""
LARGEST_SHARE = 1 / 8
"""Largest share of a run's frames that the next run may decode a second time."""

Numbers = npt.NDArray[np.int64]


def keyframes_before(index: VideoIndex) -> Numbers:
    """Returns, for each frame, the index of the keyframe at which its decoding starts (itself, in a frame folder)."""
    before = np.searchsorted(index.keyframe_pts, index.pts, side="right") - 1
    numbers = np.searchsorted(index.pts, index.keyframe_pts)
    return np.append(numbers, 0)[before]  # -1 takes the last


def continued(spans: Sequence[tuple[int, int]], windows: Sequence[int], keyframes: Numbers) -> Iterator[bool]:
    """Yields, for each chunk of a video's frames, whether the same worker should go on to decode the next chunk.

    `spans` has each unit's frames [start, stop), and `windows` its window's index. A window is never split across runs.
    """
    num_frames, num_units = 0, 0
    units = list(zip(spans, windows, strict=True))
    for ((start, stop), window), following in zip_longest(units, units[1:]):
        num_frames += stop - start
        num_units += 1
        goes_on = following is not None and (
            window == following[1]
            or (
                num_units < MOST_UNITS
                and (
                    num_frames < RUN_FRAMES
                    or bool(stop - keyframes[following[0][0]] > LARGEST_SHARE * num_frames)
                )
            )
        )
        yield goes_on
        if not goes_on:
            num_frames, num_units = 0, 0
