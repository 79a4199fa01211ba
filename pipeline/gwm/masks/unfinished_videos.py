"""Finds the videos that a masks job has left to segment, before it starts, so that they can get stand-ins."""

from collections.abc import Iterable, Iterator
from dataclasses import replace

from gwm.common.placement import WAITS_FOR_STORAGE
from gwm.config import SegmentConfig
from gwm.engine.job import Job
from gwm.engine.job_run import JobRun
from gwm.engine.planning import frames_as_begun, opened
from gwm.engine.stage import Stage
from gwm.formats.manifest import input_key
from gwm.inputs.files import with_size
from gwm.inputs.kinds import OFTEN_ANIMATED, TIFF_SUFFIXES, Source
from gwm.inputs.still_images import StillImages, as_sequence
from gwm.io.listing import in_order
from gwm.resume.reconcile import Reconciler
from gwm.resume.to_do import JobInputs
from gwm.resume.units import Input, InputVideo, Unit

MAX_IMAGES_IN_A_ROW = 40_000
"""The search ends after so many still images, so that a corpus of photographs is neither listed nor read twice. The
cache of `JobInputs` holds more than these."""


class FindArchivedVideos(Stage[Input, tuple[InputVideo, ...]]):
    """The stage that lists the videos in archives. The masks job reports an archive that cannot be read."""

    resources = WAITS_FOR_STORAGE
    placed_as = "plan_chunks"

    def __init__(self, job: Job[SegmentConfig]) -> None:
        self._config = job.config

    def work(self, unit: Input) -> Iterator[tuple[InputVideo, ...]]:
        """Yields all videos of one archive together."""
        (archive,) = unit.sources
        config = self._config
        frames = bool(frames_as_begun(unit.begun, config.frames))
        whole = Unit(unit="", source=archive.name)
        contents, _ = opened(self.name(), whole, archive, config.decode, config.keep_columns, frames)
        yield tuple(_videos_among(contents.members, unit))


def unfinished_videos(running: JobRun, inputs: JobInputs) -> list[InputVideo]:
    """Returns the videos that lack masks, and those of archives that lack any. It deletes their outdated results."""
    unfinished = list(in_order(_with_size, _unfinished(running.job, inputs)))
    archives = [
        work
        for work in unfinished
        if work.sources[0].kind == "archive"
        and not work.sources[0].members.are_images_without(TIFF_SUFFIXES | OFTEN_ANIMATED)
    ]
    videos = [video for work in unfinished for video in _videos_among(work.sources, work)]
    if archives and not inputs.begins_with_images(MAX_IMAGES_IN_A_ROW):
        for archived in running.executor.run([FindArchivedVideos(running.job)], archives):
            videos += archived
            running.progress.advance(0)
    return videos


def _unfinished(job: Job[SegmentConfig], inputs: JobInputs) -> list[Input]:
    """Returns the work that the job's videos and archives need, after deleting the results of replaced ones.

    Otherwise, the stand-in of a replaced file would pass for that of the new one, and be deleted later.
    """
    sources = list(_videos_and_archives(inputs))
    if not sources:
        return []
    retry = job.config.retry_quarantined
    if retry:
        inputs.take_up(job.output, retry=True)
    rewritten = inputs.rewritten()
    reconciler = Reconciler(
        job.config,
        job.output,
        rewritten,
        retry=retry,
        may_delete=True,
        before_deleting=inputs.on_work,
        is_dry=False,
    )
    works = [
        reconciler.reconcile_video(source, max_units=None)
        for source in reconciler.reconcile_unchanged_images(sources)
    ]
    reconciler.update_output()
    job.output.record_stamps(rewritten.manifest, rewritten.take_restamped())
    return [work for work in works if work is not None]


def _videos_and_archives(inputs: JobInputs) -> Iterator[Source]:
    """Yields the inputs that are no still images, until MAX_IMAGES_IN_A_ROW of those have passed."""
    num_images = 0
    for found in inputs.found():
        if isinstance(found, StillImages) or found.kind == "image":
            num_images += len(as_sequence(found))
            if num_images >= MAX_IMAGES_IN_A_ROW:
                return
        else:
            num_images = 0
            yield found


def _with_size(work: Input) -> Input:
    return replace(work, sources=[with_size(work.sources[0])])


def _videos_among(sources: Iterable[Source], work: Input) -> Iterator[InputVideo]:
    """Yields the videos among sources that are the input of `work`, or its members."""
    (file,) = work.sources
    keys = input_key(file.name, file.size_bytes)
    with_masks = {entry.source for entry in work.begun if entry.num_rows}
    for source in sources:
        if source.kind in ("video", "frames"):
            yield InputVideo(source, keys, has_masks=source.name in with_masks)
