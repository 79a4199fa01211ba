"""Adds the videos' timelines and events to the report of `gwm segment`."""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import groupby

import numpy as np

from gwm.common.errors import UnitError
from gwm.engine.job_run import JobRun
from gwm.extras.recordings.report.pages import with_recordings
from gwm.extras.recordings.report.timeline import TimelineBuilder
from gwm.extras.recordings.status import Statuses, incomplete_videos
from gwm.extras.recordings.videos import by_first_frame, shards_by_video
from gwm.formats.manifest import ShardEntry
from gwm.formats.masks import MaskRow, mask_rows
from gwm.formats.originals import Inputs
from gwm.formats.validation import Checks
from gwm.inputs.kinds import Source
from gwm.inputs.sandbox import sandboxed
from gwm.media.video import probe
from gwm.report.masks import Section, inputs_of
from gwm.report.page import Report

LARGE_VIDEO_PX = 1e9
"""A video is large if its frames have this many pixels together, which is twenty seconds of Full HD."""


def recording_sections(running: JobRun, sources: Iterable[Source]) -> list[Section]:
    """Returns the section with the timelines, if the finished job's output has videos."""
    has_videos = any(entry.is_video for entry in running.entries)
    return [_TimelineSection(running, sources)] if has_videos else []


@dataclass(frozen=True, slots=True)
class _TimelineSection:
    """The report's `Section` for a finished job with videos."""

    running: JobRun
    sources: Iterable[Source]

    def state(self) -> str:
        """Returns a text that changes whenever the section would, even though the masks are the same."""
        config = self.running.job.config
        output = self.running.job.output
        incomplete = incomplete_videos(output, self.running.entries, self.sources, with_reasons=False)
        return str((sorted(incomplete.items()), Checks.read(output.url), config.clock, config.events))

    def rows_to_show(self, rows: Sequence[MaskRow], inputs: Inputs) -> Sequence[MaskRow]:
        """Moves the sample rows of large videos back to keyframes, because reaching them would decode many frames."""
        shards = shards_by_video(self.running.entries)
        shown = []
        for name, video_rows in groupby(rows, lambda row: row.source):
            shown += self._moved_to_keyframes(list(video_rows), shards.get(name, []), inputs)
        return shown

    def _moved_to_keyframes(
        self, rows: list[MaskRow], shards: list[ShardEntry], inputs: Inputs
    ) -> list[MaskRow]:
        """Replaces each row of one video by the first row from its preceding keyframe on, without duplicates.

        The rows stay as they are if the video is small or unreadable, or has only one keyframe.
        """
        job = self.running.job
        last = max(rows, key=lambda row: row.frame_index or 0)
        if (last.frame_index or 0) * (last.height_px or 0) * (last.width_px or 0) < LARGE_VIDEO_PX:
            return rows
        try:
            index = sandboxed(job.config.decode, probe, inputs.video(last))
        except UnitError:  # drawing the samples reports this error
            return rows
        if len(index.keyframe_pts) <= 1:
            return rows
        keyframes = [0, *np.searchsorted(index.pts, index.keyframe_pts).tolist()]
        shard_by_first_frame = by_first_frame(job.output, shards)
        first_frames = list(shard_by_first_frame)
        moved = {}
        for row in rows:
            keyframe = keyframes[bisect_right(keyframes, row.frame_index or 0) - 1]
            first_frame = first_frames[max(0, bisect_right(first_frames, keyframe) - 1)]
            shard_rows = mask_rows(job.output.read_shard(shard_by_first_frame[first_frame].unit))
            replacement = next((other for other in shard_rows if (other.frame_index or 0) >= keyframe), row)
            moved[replacement.frame_index] = replacement
        return list(moved.values())

    def added_to(self, report: Report) -> Report:
        """Returns the report with the timelines, after writing their images, clips and further pages."""
        config = self.running.job.config
        output = self.running.job.output
        entries = self.running.entries
        builder = TimelineBuilder(config, output, entries, self.running.executor)
        statuses = Statuses(output, entries, self.sources)
        timelines = builder.build(statuses, partial(inputs_of, config, output, sources=self.sources))
        return with_recordings(report, timelines, output.url)
