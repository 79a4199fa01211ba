"""The step of `gwm segment` that gives videos their tracks."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import cache
from typing import Any

from gwm.common.console import Progress, counted, say
from gwm.config import SegmentConfig, TracksConfig
from gwm.engine.executor import Stages
from gwm.engine.job import Job
from gwm.engine.job_run import JobRun
from gwm.engine.workload import Workload, are_few
from gwm.extras.recordings.tracks.files import Video, videos_with_masks
from gwm.extras.recordings.tracks.stages import (
    TEACHING_STEPS,
    DetectObjects,
    PlanDetection,
    TeachSeparator,
    TrackObjects,
)
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import PartWriter
from gwm.formats.side_files import SideFiles
from gwm.inputs.kinds import Source
from gwm.io import storage
from gwm.io.listing import in_order


def track_videos(running: JobRun, sources: Iterable[Source]) -> dict[str, Any]:
    """Numbers the objects of the videos that lack that; returns the summary's `tracks` if any has failed."""
    job, reasons = running.job, dict[str, str]()
    if not job.config.write_objects:
        return {}
    videos, ledger, side_files = _untracked(job, sources), PartWriter(job.output.url), SideFiles(job.output)
    num_tracked = sum(video.has_other_options for video in videos)
    if job.config.tracks == TracksConfig() and num_tracked:
        say(
            f"gwm: an earlier run tracked {counted(num_tracked, 'video')} with tracks.* options that this run lacks. "
            "The defaults, which it uses instead, can give other track IDs; repeat the options to get the former ones."
        )

    def phase(stages: Stages, units: Sequence[Video], progress: Progress) -> None:
        if not units:
            return
        with progress:
            for tracked in running.executor.run(stages, units):
                progress.advance(tracked.count)
                running.progress.advance(0)
                running.totals.seconds.update(tracked.seconds)
                if tracked.entry is not None:
                    ledger.add(tracked.entry)
                if tracked.reason and tracked.video not in reasons:
                    say(f"gwm: no tracks could be made for {tracked.reason}.")
                    reasons[tracked.video] = tracked.reason
        ledger.write()
        videos[:] = [video for video in videos if video.source.name not in reasons]

    untaught = [video for video in videos if video.detector_url not in video.files]
    phase(
        [TeachSeparator(job)],
        [] if job.output.record.frames_as_stills else untaught,
        Progress("separator", unit="steps", total=TEACHING_STEPS * len(untaught)),
    )
    unseen = [video for video in videos if video.undetected()]
    total = sum(entry.num_rows for video in unseen for entry in video.undetected())
    phase([PlanDetection(job), DetectObjects(job)], unseen, Progress("objects", unit="frames", total=total))
    for video in videos:
        side_files.remove_drawings(video.source)
    total = sum(video.num_frames for video in videos)
    phase([TrackObjects(job)], videos, Progress("tracks", unit="frames", total=total))
    return {"tracks": {"failed": len(reasons), "reason": min(reasons.values())}} if reasons else {}


def _untracked(job: Job[SegmentConfig], sources: Iterable[Source]) -> list[Video]:
    """The videos that have masks and lack tracks; the others are marked as done."""

    def if_untracked(video: Video) -> Video | None:
        if not video.is_done(job.config.tracks):
            return video
        if not video.files:
            storage.write_bytes(video.done_url(job.config.tracks), b"\n")
        return None

    return [*filter(None, in_order(if_untracked, videos_with_masks(job.output, sources)))]


def with_tracking(
    masks: Workload, config: SegmentConfig, sources: Callable[[Dataset], Iterable[Source]]
) -> Workload:
    """The workload of the missing masks, and of videos that have theirs but whose objects are yet to be found."""

    def are_few_left() -> bool:
        output = Dataset.found(config.output) if config.write_objects else None
        videos = videos_with_masks(output, sources(output)) if output else ()
        return are_few(
            each.source for each in videos if not each.is_done(config.tracks) and each.undetected()
        )

    return replace(masks, is_small=cache(lambda: masks.is_small() and are_few_left()))
