"""Tells the frames that `gwm segment` skipped on purpose from those that failed. Only the latter are misses.

Frames are skipped by `decode.stride`, `fps`, `start_s` and `end_s`, and outside the clips of a list.
"""

import math
from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress
from functools import cache
from typing import NamedTuple

from gwm.common.console import inform
from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits, FrameSelection
from gwm.extras.recordings.status import incomplete_videos
from gwm.extras.recordings.videos import recorded_selection, shards_by_video
from gwm.formats.names import sequence_name
from gwm.inputs.clip_lists import times_in
from gwm.inputs.sandbox import sandboxed
from gwm.inputs.tables import read_columns
from gwm.media.ffmpeg.index import VideoIndex
from gwm.media.video import probe
from gwm.resume.input_changes import InputChanges

SKIPPED_BY = "gwm segment skipped them by decode.stride, fps, start_s, end_s or a list of clips"


class _Selected(NamedTuple):
    """The frames that were selected of one video or clip."""

    numbers: Collection[int]
    unknown_from: float = math.inf
    """From this frame on, the video cannot be read, so only the stride tells which frames were meant."""


class AskedFrames:
    """The frames that the job which made an output was asked for."""

    def __init__(self, changes: InputChanges, limits: DecodeLimits) -> None:
        self._output = changes.output
        self._limits = limits
        self._selection = recorded_selection(self._output)
        self._listed = {video.name: video for video in changes.videos}
        entries = self._output.entries()
        self._shards = shards_by_video(entries)
        self._incomplete = incomplete_videos(self._output, entries)
        self._inputs_by_video = defaultdict[str, list[str]](list)
        self._inputs_by_sequence = defaultdict[str, list[str]](list)
        for name in sorted({*self._shards, *self._incomplete, *self._listed}):
            video = self.video_of(name)
            self._inputs_by_video[video].append(name)
            self._inputs_by_sequence[sequence_name(video)].append(name)
        self._selected = cache(self._find_selected)

    def video_of(self, source: str) -> str:
        """Returns the name of the video that a clip is part of. Any other input keeps its name."""
        listed = self._listed.get(source)
        is_clip = listed.span_s is not None if listed else bool(times_in(source))
        return source.rpartition("/")[0] if is_clip else source

    def inputs_of(self, sequence: str) -> list[str]:
        """Returns the names of the videos or clips that a sequence of the ground truth may mean."""
        return self._inputs_by_sequence.get(sequence, [])

    def inputs_in(self, video: str) -> list[str]:
        """Returns the names of a video's clips, or else its own."""
        return self._inputs_by_video.get(video, [])

    def skips(self, inputs: Collection[str], frame_index: int) -> bool:
        """Whether the job was asked to leave out this frame of a video, given as the names of its inputs."""
        stride = self._selection.stride
        if not inputs:
            return frame_index % stride != 0
        return not any(
            frame_index in numbers or (frame_index >= unknown_from and frame_index % stride == 0)
            for numbers, unknown_from in map(self._selected, inputs)
        )

    def numbers(self, inputs: Collection[str]) -> list[int]:
        """Returns the selected frames of these inputs in order, as far as they are known; none if all were taken."""
        return sorted({number for name in inputs for number in self._selected(name).numbers})

    def _find_selected(self, name: str) -> _Selected:
        """Finds an input's selected frames in its shards, or if some have failed, by indexing it as the job did."""
        if self._selection == FrameSelection() and self.video_of(name) == name:
            return _Selected((), unknown_from=0)
        with_rows: set[int] = set()
        for entry in self._shards.get(name, ()):
            url = self._output.shard_url(entry.unit)
            with_rows.update(read_columns(url, ["frame_index"], self._limits)["frame_index"])
        if with_rows and name not in self._incomplete:
            return _Selected(with_rows)
        if source := self._listed.get(name):
            with suppress(UnitError):
                index = sandboxed(self._limits, probe, source).at_rate(self._selection.frame_rate)
                numbers = with_rows | {*index.selected(self._selection).tolist()}
                return _Selected(
                    numbers, unknown_from=math.inf if self._ends_within(index) else len(index.pts)
                )
        return _Selected(with_rows, unknown_from=0)

    def _ends_within(self, index: VideoIndex) -> bool:
        """Whether the time range or the clip ends among the readable frames of a video, whose end may be cut off."""
        if index.span_frames and index.span_frames.stop <= len(index.pts):
            return True
        end_s = min(self._selection.end_s or math.inf, index.span_s[1])
        return bool((index.times_s >= end_s).any())


def count_skipped(num_skipped: int, num_left: int, masks: str | None) -> int:
    """Says how many labelled frames were skipped on purpose, and returns that. Raises GwmError if none is left."""
    if num_skipped and not num_left:
        raise GwmError(f"{masks} has none of the labelled frames, because {SKIPPED_BY}.")
    if num_skipped:
        inform(f"gwm: the scores leave out {num_skipped:,} of the labelled frames, because {SKIPPED_BY}.")
    return num_skipped
