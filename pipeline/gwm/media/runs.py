"""Runs: units of one video that a worker decodes one after another, so that hardly any frame is decoded twice.

Decoding can begin at keyframes only, and these may be 250 frames apart (x264) or more, while a unit is a few dozen
frames long. So units may begin anywhere, but runs begin near a keyframe.

Units as long as the distance between keyframes would need no runs, but then their memory, their names and the work lost
in a kill would depend on how a video was encoded.
"""

from collections.abc import Iterator, Sequence
from itertools import zip_longest

import numpy as np
import numpy.typing as npt

from gwm.media.ffmpeg.index import VideoIndex

RUN_FRAMES = 512
"""A run is at least so long, unless its video is shorter. Its chunks form windows of at most so many frames, which are
decoded at once for a model that needs anchors: some frames of a shot decide for all of them what the object
is."""
WINDOW_CHUNKS = 16
"""Most chunks of a window."""
MOST_UNITS = 48
"""Most units of a run. A task that is 64 units ahead of the next stage waits, with its CPUs, which that may need."""
LARGEST_SHARE = 1 / 8
"""Largest share of a run's frames that the next run may decode a second time."""

Numbers = npt.NDArray[np.int64]


def keyframes_before(index: VideoIndex) -> Numbers:
    """For each frame of a video, the number of the one at which its decoding begins; in a folder it is the frame."""
    before = np.searchsorted(index.keyframe_pts, index.pts, side="right") - 1
    numbers = np.searchsorted(index.pts, index.keyframe_pts)
    return np.append(numbers, 0)[before]  # -1 takes the last


def continued(spans: Sequence[tuple[int, int]], windows: Sequence[int], keyframes: Numbers) -> Iterator[bool]:
    """For each unit of a video, in order, whether the next one belongs to the same run.

    `spans` has its frames [start, stop), and `windows` the number of its window, no two of which are cut apart.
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
