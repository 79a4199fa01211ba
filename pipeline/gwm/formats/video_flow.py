"""Reads the stored flow of some frames of one video, by which their masks are refined or drawn."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow.parquet as pq

from gwm.common.errors import GwmError, UnitError
from gwm.formats.flow_reader import flow_in, open_flow_dataset
from gwm.formats.flow_record import flow_column, has_flow_column, resize_flow
from gwm.formats.names import sequence_name
from gwm.io import storage

STILL_SIZE_PX = (16, 16)
"""The size of the all-zero flow that stands in for a motionless clip."""
INDEXED_SHARDS = 4096
"""The number of shards whose frame indices are cached."""


class VideoFlow(NamedTuple):
    """The optical flow of N frames of a video, for G frame gaps."""

    flow: npt.NDArray[np.float16]
    """Flow [N, G, 2, H, W] in pixels at its own resolution; zeros where there is none."""
    has_flow: npt.NDArray[np.bool_]
    """Whether flow exists for each frame and gap, [N, G]."""

    def pick(self, frames: slice) -> "VideoFlow":
        """Returns the flow of a slice of the frames."""
        return VideoFlow(self.flow[frames], self.has_flow[frames])


def read_video_flow(url: str, video: str, positions: Sequence[int]) -> VideoFlow:
    """Reads the flow of a video's frames at these indices. Frames that the dataset lacks have no flow.

    The video is looked up by its source name, or else by its base name if that is unique. Raises GwmError if the
    dataset lacks the video, and UnitError if it lacks all the frames and skipped no clip of the video as motionless.
    """
    by_source, by_name, gaps, with_skipped = _index(url)
    shards = by_source.get(video) or by_name.get(sequence_name(video), ())
    may_be_still = sequence_name(video) in with_skipped
    if not shards and not may_be_still:
        raise GwmError(f"flow={url} holds no video {video}.")
    places = {position: place for place, position in enumerate(positions)}
    frames = {
        places[position]: (flow, has_flow)
        for shard in shards
        for position, flow, has_flow in _frames(shard, gaps, places)
    }
    if not frames and not may_be_still:
        raise UnitError(f"flow={url} holds none of these frames of {video}")
    shape = next((flow.shape for flow, _ in frames.values()), (len(gaps), 2, *STILL_SIZE_PX))
    found = VideoFlow(
        np.zeros((len(positions), *shape), np.float16), np.zeros((len(positions), len(gaps)), np.bool_)
    )
    for place, (flow, has_flow) in frames.items():
        # The clips of a video differ in size if two versions of gwm wrote them.
        found.flow[place] = [resize_flow(of_gap, *shape[2:]) for of_gap in flow]
        found.has_flow[place] = has_flow
    return found


@lru_cache(maxsize=2)
def _index(
    url: str,
) -> tuple[Mapping[str, Sequence[str]], Mapping[str, Sequence[str]], tuple[int, ...], set[str]]:
    """Returns flow shard URLs by video path and by base name, the frame gaps, and the videos with skipped clips."""
    dataset = open_flow_dataset(url)
    by_source: dict[str, list[str]] = {}
    for entry in dataset.shards:
        by_source.setdefault(entry.source, []).append(dataset.dataset.shard_url(entry.unit))
    num_sources = Counter(map(sequence_name, by_source))
    by_name = {sequence_name(source): shards for source, shards in by_source.items()}
    by_name = {name: by_name[name] for name in by_name if num_sources[name] == 1}
    return (
        by_source,
        by_name,
        dataset.gaps,
        {sequence_name(entry.source) for entry in dataset.dataset.skipped()},
    )


def _frames(
    shard: str, gaps: Sequence[int], wanted: Mapping[int, int]
) -> Iterator[tuple[int, npt.NDArray[np.float32], npt.NDArray[np.bool_]]]:
    """Yields the frame index, flow [G, 2, H, W] and has-flow flags of each wanted frame in a shard."""
    rows = [(row, position) for row, position in enumerate(_positions(shard)) if position in wanted]
    if not rows:
        return
    columns = [*map(flow_column, gaps), *map(has_flow_column, gaps)]
    with storage.open_read(shard) as source:
        file = pq.ParquetFile(source)
        for number, position in rows:
            row = file.read_row_group(number, columns=columns)  # a row group is one row
            yield position, *flow_in(row, gaps)


@lru_cache(maxsize=INDEXED_SHARDS)
def _positions(shard: str) -> tuple[int, ...]:
    """Returns a shard's frame indices. Cached, because every chunk of a video looks at all the video's shards."""
    with storage.open_read(shard) as source:
        return tuple(pq.read_table(source, columns=["frame_index"])["frame_index"].to_pylist())
