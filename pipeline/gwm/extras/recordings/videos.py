"""Reads an output's masks video by video, in the order of their frames and with the times that a player shows."""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from gwm.common.console import printable, say_once
from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits, FrameSelection
from gwm.formats.dataset import Dataset, own_column
from gwm.formats.manifest import ShardEntry, input_key
from gwm.formats.masks import MaskRow
from gwm.formats.migrate import with_untracked_objects
from gwm.formats.originals import Inputs
from gwm.inputs.files import with_size
from gwm.inputs.kinds import VIDEO_SUFFIXES, suffix_of
from gwm.inputs.legacy_names import input_url
from gwm.inputs.sandbox import sandboxed
from gwm.inputs.tables import read_columns
from gwm.io.listing import in_order
from gwm.media.ffmpeg.clock import Clock, Seconds
from gwm.media.ffmpeg.index import FPS, VideoIndex
from gwm.media.ffmpeg.streams import RAW_FPS
from gwm.media.video import probe
from gwm.roi import RegionsOfInterest

FRAME_SELECTION_OPTIONS = ("stride", "fps", "frame_rate", "start_s", "end_s")
"""The options `decode.*` that decide which frames get a mask."""
_cached_inputs = lru_cache(maxsize=1)(Inputs)
"""Keeps the last inputs, so that a list of them is read once for all its videos."""


def recorded_selection(output: Dataset) -> FrameSelection:
    """Returns the options by which an output's job has selected the frames of its videos."""
    options = output.record.section("decode")
    return FrameSelection(**{key: options[key] for key in FRAME_SELECTION_OPTIONS if key in options})


def shards_by_video(entries: Iterable[ShardEntry]) -> dict[str, list[ShardEntry]]:
    """Groups the shards that have video frames by their video's name, in the order of the names."""
    videos = defaultdict[str, list[ShardEntry]](list)
    for entry in entries:
        if entry.is_video and entry.num_rows:
            videos[entry.source].append(entry)
    return dict(sorted(videos.items()))


def by_first_frame(output: Dataset, entries: Sequence[ShardEntry]) -> dict[int, ShardEntry]:
    """Returns the shards of one video by the number of their first frame, in ascending order."""
    return {shard.first.frame_index: shard.entry for shard in _summarise_shards(output, entries)}


class _StampedFrame(NamedTuple):
    """A frame's number, and its time stamp if the shard has one."""

    frame_index: int
    pts_s: float | None


class _ShardSummary(NamedTuple):
    """The little that is kept in memory of a shard."""

    entry: ShardEntry
    first: _StampedFrame
    last: _StampedFrame
    stride: int
    """The largest step between its frames' numbers."""
    size_px: tuple[int, int]
    clock: Clock | None
    has_times: bool
    """Whether it has the column of time stamps, which the shards of a closed output may lack."""


def _summarise_shards(output: Dataset, entries: Sequence[ShardEntry]) -> list[_ShardSummary]:
    """Reads a few columns of one video's shards, and returns their summaries in the order of their frames."""
    pts_column = own_column(output, "pts_s")
    column_names = ["frame_index", "height_px", "width_px", pts_column]

    def summarise(entry: ShardEntry) -> _ShardSummary:
        table = output.read_shard(entry.unit, column_names)
        columns = table.to_pydict()
        metadata = table.schema.metadata or {}
        frame_numbers = columns["frame_index"]
        stamps = columns.get(pts_column, [None])
        # A frame that has failed has no size.
        height_px = next(filter(None, columns["height_px"]), 0)
        width_px = next(filter(None, columns["width_px"]), 0)
        return _ShardSummary(
            entry=entry,
            first=_StampedFrame(frame_numbers[0], stamps[0]),
            last=_StampedFrame(frame_numbers[-1], stamps[-1]),
            stride=int(np.diff(frame_numbers).max(initial=1)),
            size_px=(height_px, width_px),
            clock=Clock.of_metadata(metadata) if b"clock" in metadata else None,
            has_times=pts_column in columns,
        )

    summaries = in_order(summarise, entries) if len(entries) > 1 else map(summarise, entries)
    return sorted(summaries, key=lambda shard: shard.first.frame_index)


class VideoMasks:
    """The shards of one video in the order of their frames, with the clock that gives each frame its time."""

    def __init__(
        self, output: Dataset, entries: Sequence[ShardEntry], limits: DecodeLimits, images: str | None = None
    ) -> None:
        """Masks of earlier versions get their times from the video itself, in `images` or where it was read.

        Without the video, they keep the times that they have, with a warning; GwmError if they have none.
        """
        self._output = output
        self._limits = limits
        self._shards = _summarise_shards(output, entries)
        self.entries = [shard.entry for shard in self._shards]
        self.name = entries[0].source
        self.num_frames = sum(entry.num_rows for entry in entries)
        self.path = input_url(output.record.root, self.name) if output.record.root else self.name
        """The whole path from which the video was read."""
        self.size_px = max(shard.size_px for shard in self._shards)
        """Height and width; zeros if no frame has a mask."""
        self.has_head_objects = output.record.frames_as_stills and bool(output.record.number("write_objects"))
        """Whether its rows have the objects of an instance head."""
        self._corrected_times_s: Seconds | None = None
        self._has_stamps = all(shard.first.pts_s is not None for shard in self._shards)
        self.clock = self._shards[0].clock or Clock(0.0, 1 / FPS, "")
        if not self._has_stamps:
            self.clock = self.clock._replace(stamps="none")
        if not all(shard.clock and shard.clock.num_masks for shard in self._shards):
            self._correct_times(images)
        if output.record.is_closed and all(self.size_px):  # today, such a video would have failed
            RegionsOfInterest.of(output).say_misfits(self.name, self.size_px)

    def _correct_times(self, images: str | None) -> None:
        """Takes the times and the clock from the video's file, for shards that an earlier version wrote."""
        output = self._output
        try:
            index = self._probe_video(images)
        except (GwmError, UnitError) as error:
            if not self._shards[0].has_times:
                raise GwmError(
                    f"An earlier version made {output.url} without times, and {self.name} cannot be read for them "
                    f"({str(error).rstrip('.')}): images= gives the path of the videos."
                ) from error
            say_once(
                f"gwm: the times of {printable(self.name)} come from an earlier version and may be wrong, and the "
                "video cannot be read to correct them: give the path of the videos with images=."
            )
            last_shard = self._shards[-1]
            self.clock = self.clock._replace(
                length_s=self._time_s(last_shard, *last_shard.last) + self.clock.step_s
            )
            return
        selected = index.selected(recorded_selection(output))
        segmented = np.concatenate([self._frame_numbers(entry) for entry in self.entries])
        if len(self.entries) < self.entries[0].video_units:  # the job was stopped, or some frames have failed
            segmented = np.union1d(segmented, selected)
        segmented = segmented[segmented < len(index.pts)]
        self._corrected_times_s = index.times_s
        self.clock = index.clock(segmented)
        if len(segmented) < len(index.pts) and len(np.setdiff1d(selected, segmented)):
            say_once(
                f"gwm: an earlier version selected the frames of {printable(self.name)} by wrong time stamps: segment "
                "into a new output to get the frames that you asked for."
            )

    def _frame_numbers(self, entry: ShardEntry) -> list[int]:
        return list(self._output.read_shard(entry.unit, ["frame_index"])["frame_index"].to_pylist())

    def _probe_video(self, images: str | None) -> VideoIndex:
        """Indexes the video, which is in `images` or else among the output's inputs; UnitError if it was replaced."""
        spec = images or self._output.record.inputs
        inputs = _cached_inputs(spec, self._limits, None if images else self._output.root_for(spec))
        video = inputs.video(self.first_row())
        index = sandboxed(self._limits, probe, video)
        entry = self.entries[0]
        is_file = self._shards[0].has_times and video.kind == "video" and entry.input_name == self.name
        if is_file and entry.keys != input_key(self.name, with_size(video).size_bytes):
            raise UnitError("it was replaced")
        return index

    def first_row(self) -> MaskRow:
        """Returns the first frame's row, with only the columns by which the video is found among the inputs."""
        archive_columns = ("archive", "position")
        url = self._output.shard_url(self.entries[0].unit)
        columns = read_columns(url, ["frame_index", *archive_columns], self._limits, optional=archive_columns)
        return MaskRow(source=self.name, **{name: values[0] for name, values in columns.items()})

    def rows(self, names: Sequence[str]) -> Iterator[list[dict[str, Any]]]:
        """Yields each shard's rows that have a mask, with these columns, `frame_index`, `time_s` and `duration_s`.

        A mask lasts until the next selected frame is shown.
        """
        if self.clock.stamps == "some":
            say_once(
                f"gwm: some frames of {printable(self.name)} have no valid time stamp, so their times are estimated."
            )
        pts_column = own_column(self._output, "pts_s")
        wanted = [*names, "frame_index", "error", pts_column]
        for shard, next_shard in zip(self._shards, [*self._shards[1:], None], strict=True):
            url = self._output.shard_url(shard.entry.unit)
            columns = read_columns(
                url,
                list(dict.fromkeys(wanted)),
                self._limits,
                optional=[*names, pts_column],
                convert=with_untracked_objects,
            )
            rows = [dict(zip(columns, values, strict=True)) for values in zip(*columns.values(), strict=True)]
            times_s = [self._time_s(shard, row["frame_index"], row[pts_column]) for row in rows]
            ends_s = [*times_s[1:], self._end_s(shard, next_shard)]
            yield [
                row | {"time_s": time_s, "duration_s": max(0.0, end_s - time_s)}
                for row, time_s, end_s in zip(rows, times_s, ends_s, strict=True)
                if not row["error"]
            ]

    def shards_around(self, frame_index: int) -> list[ShardEntry]:
        """Returns the shard that has a frame, with the shards before and after it."""
        stop = bisect_right(self._shards, frame_index, key=lambda shard: shard.first.frame_index)
        return self.entries[max(0, stop - 2) : stop + 1]

    def _end_s(self, shard: _ShardSummary, next_shard: _ShardSummary | None) -> float:
        """Returns when a shard's last mask ends. Before missing shards, it lasts only one usual step."""
        is_complete = self.num_frames == self.clock.num_masks
        if next_shard and (
            is_complete or next_shard.first.frame_index - shard.last.frame_index <= shard.stride
        ):
            return self._time_s(next_shard, *next_shard.first)
        return self.clock.end_s if is_complete else self._time_s(shard, *shard.last) + self.clock.step_s

    def _time_s(self, shard: _ShardSummary, frame_index: int, pts_s: float | None) -> float:
        """Returns a frame's time in a player: the corrected one, or by its time stamp, or else by a default rate."""
        if self._corrected_times_s is not None and frame_index < len(self._corrected_times_s):
            return float(self._corrected_times_s[frame_index])
        if pts_s is None or not self._has_stamps:
            return frame_index / (RAW_FPS if suffix_of(self.name) in VIDEO_SUFFIXES else FPS)
        return pts_s - (shard.clock or self.clock).start_s
