"""The recordings' section of the report of `gwm segment`."""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import groupby

import numpy as np

from gwm.common.errors import UnitError
from gwm.engine.job_run import JobRun
from gwm.extras.recordings.report.pages import with_recordings
from gwm.extras.recordings.report.timeline import Timelines
from gwm.extras.recordings.status import Statuses, incomplete_videos
from gwm.extras.recordings.videos import by_first_frame, shards_by_video
from gwm.formats.manifest import ShardEntry
from gwm.formats.masks import Inputs, MaskRow, mask_rows
from gwm.formats.validation import Checks
from gwm.inputs.kinds import Source
from gwm.inputs.sandbox import sandboxed
from gwm.media.video import probe
from gwm.report.masks import Section, inputs_of
from gwm.report.page import Report

LARGE_VIDEO_PX = 1e9
"""In all frames: twenty seconds of Full HD."""


def recording_sections(running: JobRun, sources: Iterable[Source]) -> list[Section]:
    """The section with the timelines, if the finished job's output has videos with times."""
    has_videos = running.job.output.record.has_times and any(entry.is_video for entry in running.entries)
    return [_TimelineSection(running, sources)] if has_videos else []


@dataclass(frozen=True, slots=True)
class _TimelineSection:
    running: JobRun
    sources: Iterable[Source]

    def state(self) -> str:
        config, output = self.running.job.config, self.running.job.output
        incomplete = incomplete_videos(output, self.running.entries, self.sources, with_reasons=False)
        return str((sorted(incomplete.items()), Checks.read(output.url), config.clock, config.events))

    def rows_to_show(self, rows: Sequence[MaskRow], inputs: Inputs) -> Sequence[MaskRow]:
        """Moves the rows of large videos back to a keyframe: to reach them all would decode much of the video."""
        videos, shown = shards_by_video(self.running.entries), []
        for name, own in groupby(rows, lambda row: row.source):
            shown += self._at_keyframes([*own], videos.get(name, []), inputs)
        return shown

    def _at_keyframes(self, rows: list[MaskRow], shards: list[ShardEntry], inputs: Inputs) -> list[MaskRow]:
        job, last = self.running.job, max(rows, key=lambda row: row.frame_index or 0)
        if (last.frame_index or 0) * (last.height_px or 0) * (last.width_px or 0) < LARGE_VIDEO_PX:
            return rows
        try:
            index = sandboxed(job.config.decode, probe, inputs.video(last))
        except UnitError:  # the samples will say so
            return rows
        keyframes = [0, *np.searchsorted(index.pts, index.keyframe_pts).tolist()]
        firsts, moved = [*(ordered := by_first_frame(job.output, shards))], {}
        for row in rows:
            keyframe = keyframes[bisect_right(keyframes, row.frame_index or 0) - 1]
            shard = job.output.read_shard(ordered[firsts[max(0, bisect_right(firsts, keyframe) - 1)]].unit)
            near = next((each for each in mask_rows(shard) if (each.frame_index or 0) >= keyframe), row)
            moved[near.frame_index] = near
        return [*moved.values()] if len(index.keyframe_pts) > 1 else rows

    def added_to(self, report: Report) -> Report:
        config, output, entries = self.running.job.config, self.running.job.output, self.running.entries
        timelines = Timelines(config, output, entries, self.running.executor).make(
            Statuses(output, entries, self.sources), partial(inputs_of, config, output, sources=self.sources)
        )
        return with_recordings(report, timelines, output.url)
