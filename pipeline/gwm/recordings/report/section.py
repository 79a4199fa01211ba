"""The recordings' section of the report of `gwm segment`."""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial

from gwm.datasets.validation import Checks
from gwm.inputs.kinds import Source
from gwm.recordings.report.pages import with_recordings
from gwm.recordings.report.timeline import Timelines
from gwm.recordings.status import Statuses, incomplete_videos
from gwm.report.masks import Section, inputs_of
from gwm.report.page import Report
from gwm.runtime.job_run import JobRun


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

    def added_to(self, report: Report) -> Report:
        config, output, entries = self.running.job.config, self.running.job.output, self.running.entries
        timelines = Timelines(config, output, entries, self.running.executor).make(
            Statuses(output, entries, self.sources), partial(inputs_of, config, output, sources=self.sources)
        )
        return with_recordings(report, timelines, output.url)
