"""The masks of an output, video by video and in the order of their frames, with the times that a player shows."""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from gwm.common.console import printable, say_once
from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits, FrameSelection
from gwm.formats.dataset import Dataset, own_column
from gwm.formats.manifest import ShardEntry, input_key
from gwm.formats.masks import Inputs, MaskRow
from gwm.inputs.files import with_size
from gwm.inputs.sandbox import sandboxed
from gwm.inputs.tables import read_columns
from gwm.io import storage
from gwm.io.listing import in_order
from gwm.media.ffmpeg.clock import Clock, Seconds
from gwm.media.ffmpeg.index import FPS, VideoIndex
from gwm.media.video import probe
from gwm.roi import RegionsOfInterest

SELECTING = ("stride", "fps", "start_s", "end_s")
_inputs = lru_cache(maxsize=1)(Inputs)
"""A list is read once for all its videos."""


def shards_by_video(entries: Iterable[ShardEntry]) -> dict[str, list[ShardEntry]]:
    """The shards of each video, by its name; the names are sorted."""
    videos = defaultdict[str, list[ShardEntry]](list)
    for entry in entries:
        if entry.is_video and entry.num_rows:
            videos[entry.source].append(entry)
    return dict(sorted(videos.items()))


def by_first_frame(output: Dataset, entries: Sequence[ShardEntry]) -> dict[int, ShardEntry]:
    """The shards of one video by their ascending first frames."""
    return {shard.first[0]: shard.entry for shard in _outlines(output, entries)}


class _Outline(NamedTuple):
    """What is kept in memory of a shard."""

    entry: ShardEntry
    first: tuple[int, float | None]
    """A frame's number and time stamp."""
    last: tuple[int, float | None]
    stride: int
    """The largest step between its frames' numbers."""
    size_px: tuple[int, int]
    clock: Clock | None


def _outlines(output: Dataset, entries: Sequence[ShardEntry]) -> list[_Outline]:
    """The outlines of one video's shards, sorted by their first frames."""
    pts_s, has_times = own_column(output, "pts_s"), output.record.has_times

    def outline(entry: ShardEntry) -> _Outline:
        table = output.read_shard(entry.unit, ["frame_index", "height_px", "width_px", *[pts_s] * has_times])
        columns, metadata = table.to_pydict(), table.schema.metadata or {}
        numbers, stamps = columns["frame_index"], columns.get(pts_s, [None])
        height_px, width_px = (next(filter(None, columns[side]), 0) for side in ("height_px", "width_px"))
        return _Outline(
            entry,
            (numbers[0], stamps[0]),
            (numbers[-1], stamps[-1]),
            int(np.diff(numbers).max(initial=1)),
            (height_px, width_px),
            Clock.of_metadata(metadata) if b"clock" in metadata else None,
        )

    found = in_order(outline, entries) if len(entries) > 1 else map(outline, entries)
    return sorted(found, key=lambda shard: shard.first[0])


class VideoMasks:
    """The rows of one video."""

    def __init__(
        self, output: Dataset, entries: Sequence[ShardEntry], limits: DecodeLimits, images: str | None = None
    ) -> None:
        """Masks of earlier versions get their times from the video itself, in `images` or where it was read.

        Without it, they keep those that they have, with a warning; GwmError if they have none.
        """
        self._output, self._shards, self._limits = output, _outlines(output, entries), limits
        self.entries = [shard.entry for shard in self._shards]
        self.name, self.num_frames = entries[0].source, sum(entry.num_rows for entry in entries)
        self.path = storage.follow(output.record.root, self.name) if output.record.root else self.name
        """Where it was read."""
        self.size_px = max(shard.size_px for shard in self._shards)
        """Height and width; zeros if no frame has a mask."""
        self.has_head_objects = output.record.frames_as_stills and bool(output.record.number("write_objects"))
        self._times_s: Seconds | None = None
        self.clock = self._shards[0].clock or Clock(0.0, 1 / FPS, "")
        if not all(shard.clock and shard.clock.num_masks for shard in self._shards):
            self._correct_times(images)
        if output.record.has_old_times and all(self.size_px):
            RegionsOfInterest.of(output).say_misfits(self.name, self.size_px)

    def _correct_times(self, images: str | None) -> None:
        output, last = self._output, self._shards[-1]
        try:
            index = self._index(images)
        except (GwmError, UnitError) as error:
            if not output.record.has_times:
                raise GwmError(
                    f"An earlier version made {output.url} without times, and {self.name} cannot be read for them "
                    f"({str(error).rstrip('.')}): images= gives the path of the videos."
                ) from error
            say_once(
                f"gwm: the times of {printable(self.name)} come from an earlier version and may be wrong, and the "
                "video cannot be read to correct them: give the path of the videos with images=."
            )
            self.clock = self.clock._replace(length_s=self._time_s(last, *last.last) + self.clock.step_s)
            return
        options = output.record.section("decode")
        decode = FrameSelection(**{key: options[key] for key in SELECTING if key in options})
        self._times_s, kept = index.times_s, replace(index, selects_as_before=True).selected(decode)
        self.clock = index.clock(kept)
        if len(kept) < len(index.pts) and len(np.setdiff1d(index.selected(decode), kept)):
            say_once(
                f"gwm: an earlier version selected the frames of {printable(self.name)} by wrong time stamps: segment "
                "into a new output to get the frames that you asked for."
            )

    def _index(self, images: str | None) -> VideoIndex:
        spec, entry = images or self._output.record.inputs, self.entries[0]
        inputs = _inputs(spec, self._limits, None if images else self._output.root_for(spec))
        video = inputs.video(self.first_row())
        index = sandboxed(self._limits, probe, video)
        is_file = self._output.record.has_times and video.kind == "video" and entry.input_name == self.name
        if is_file and entry.keys != input_key(self.name, with_size(video).size_bytes):
            raise UnitError("it was replaced")
        return index

    def first_row(self) -> MaskRow:
        """By which the video is found among the inputs."""
        url, names = self._output.shard_url(self.entries[0].unit), ("archive", "position")
        place = read_columns(url, ["frame_index", *names], self._limits, optional=names)
        return MaskRow(source=self.name, **{name: values[0] for name, values in place.items()})

    def rows(self, names: Sequence[str]) -> Iterator[list[dict[str, Any]]]:
        """Shard by shard, the rows that have a mask: these columns, `frame_index`, `time_s` and `duration_s`.

        A mask lasts until the next selected frame is shown.
        """
        if self.clock.stamps == "some":
            say_once(
                f"gwm: some frames of {printable(self.name)} have no valid time stamp, so their times are estimated."
            )
        pts_s = own_column(self._output, "pts_s")
        wanted = dict.fromkeys([*names, "frame_index", "error", *[pts_s] * self._output.record.has_times])
        for shard, following in zip(self._shards, [*self._shards[1:], None], strict=True):
            url = self._output.shard_url(shard.entry.unit)
            columns = read_columns(url, [*wanted], self._limits, optional=names)
            rows = [dict(zip(columns, values, strict=True)) for values in zip(*columns.values(), strict=True)]
            times_s = [self._time_s(shard, row["frame_index"], row.get(pts_s)) for row in rows]
            ends_s = [*times_s[1:], self._end_s(shard, following)]
            yield [
                row | {"time_s": time_s, "duration_s": max(0.0, end_s - time_s)}
                for row, time_s, end_s in zip(rows, times_s, ends_s, strict=True)
                if not row["error"]
            ]

    def shards_around(self, frame_index: int) -> list[ShardEntry]:
        """The shard that has a frame, and its neighbours."""
        stop = bisect_right(self._shards, frame_index, key=lambda shard: shard.first[0])
        return self.entries[max(0, stop - 2) : stop + 1]

    def _end_s(self, shard: _Outline, following: _Outline | None) -> float:
        """When a shard's last mask ends; it does not stand for shards that are missing."""
        is_whole = self.num_frames == self.clock.num_masks
        if following and (is_whole or following.first[0] - shard.last[0] <= shard.stride):
            return self._time_s(following, *following.first)
        return self.clock.end_s if is_whole else self._time_s(shard, *shard.last) + self.clock.step_s

    def _time_s(self, shard: _Outline, frame_index: int, pts_s: float | None) -> float:
        if self._times_s is not None and frame_index < len(self._times_s):
            return float(self._times_s[frame_index])
        return frame_index / FPS if pts_s is None else pts_s - (shard.clock or self.clock).start_s
