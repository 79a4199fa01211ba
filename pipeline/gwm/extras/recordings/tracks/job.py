"""The step of `gwm segment` that tracks the objects of videos, once their masks are written."""

from collections.abc import Iterable, Sequence
from typing import Any

from gwm.common.console import Progress, say
from gwm.config import TracksConfig
from gwm.engine.executor import Stages
from gwm.engine.job_run import JobRun
from gwm.engine.workload import are_few
from gwm.extras.recordings.tracks.files import VideoToTrack, videos_with_masks
from gwm.extras.recordings.tracks.stages import (
    SEPARATOR_PROGRESS_STEPS,
    DetectObjects,
    PlanDetection,
    TeachSeparator,
    TrackObjects,
)
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import PartWriter
from gwm.formats.side_files import SideFiles
from gwm.inputs.kinds import Source


def track_videos(running: JobRun, sources: Iterable[Source]) -> dict[str, Any]:
    """Tracks the videos that lack tracks. Returns the summary's `tracks` if any of them has failed, and else nothing.

    There are three phases: fitting each video's separator, detecting the objects of each frame, and linking them.
    """
    job = running.job
    if not job.config.write_objects:
        return {}
    videos = [
        video for video in videos_with_masks(job.output, sources) if not video.is_done(job.config.tracks)
    ]
    phases = _Phases(running)
    side_files = SideFiles(job.output)

    if not job.output.record.frames_as_stills:
        unfitted = [video for video in videos if video.parameters_url not in video.files]
        progress = Progress("separator", unit="steps", total=SEPARATOR_PROGRESS_STEPS * len(unfitted))
        phases.run([TeachSeparator(job)], unfitted, progress)

    videos = phases.without_failed(videos)
    undetected = [video for video in videos if video.shards_without_detections()]
    num_frames = sum(entry.num_rows for video in undetected for entry in video.shards_without_detections())
    progress = Progress("objects", unit="frames", total=num_frames)
    phases.run([PlanDetection(job), DetectObjects(job)], undetected, progress)

    videos = phases.without_failed(videos)
    for video in videos:
        side_files.remove_drawings(video.source)  # they show the former track IDs, or none
    progress = Progress("tracks", unit="frames", total=sum(video.num_frames for video in videos))
    phases.run([TrackObjects(job)], videos, progress)

    if not phases.failures:
        return {}
    return {"tracks": {"failed": len(phases.failures), "reason": min(phases.failures.values())}}


class _Phases:
    """Runs the phases of tracking, and remembers which videos have failed."""

    def __init__(self, running: JobRun) -> None:
        self._running = running
        self._manifest = PartWriter(running.job.output.url)
        self.failures: dict[str, str] = {}
        """The first reason of each failed video, by the video's name."""

    def run(self, stages: Stages, videos: Sequence[VideoToTrack], progress: Progress) -> None:
        """Runs stages on videos. It reports each failure once, and adds rewritten shards to the manifest."""
        if not videos:
            return
        with progress:
            for update in self._running.executor.run(stages, videos):
                progress.advance(update.count)
                self._running.progress.advance(0)
                self._running.totals.seconds.update(update.seconds)
                if update.entry is not None:
                    self._manifest.add(update.entry)
                if update.reason and update.video not in self.failures:
                    say(f"gwm: no tracks could be made for {update.reason}.")
                    self.failures[update.video] = update.reason
        self._manifest.write()

    def without_failed(self, videos: Sequence[VideoToTrack]) -> list[VideoToTrack]:
        """Returns the videos that have not failed in any phase so far."""
        return [video for video in videos if video.source.name not in self.failures]


def are_few_undetected(output: Dataset, config: TracksConfig, sources: Iterable[Source]) -> bool:
    """Tells whether so few of these videos have masks but no detections that Ray would not pay for them."""
    videos = videos_with_masks(output, sources)
    return are_few(
        video.source for video in videos if not video.is_done(config) and video.shards_without_detections()
    )
