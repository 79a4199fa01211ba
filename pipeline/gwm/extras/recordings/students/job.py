"""Trains the per-camera networks (*students*) of `gwm segment`, before the masks job, which finds them in the output.

*Camera students* are trained on motion pseudo-labels, and others are distilled from the model. Each *segment* of a
video gets a JSON *record*, which says which of its frames a student takes, or why none does.

Camera students are trained even before the command's model, because a fallback model is enough if they segment all
inputs.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, cast

from gwm.common.console import Progress, printable, say
from gwm.config import SegmentConfig
from gwm.engine.executor import DeviceError, Executor
from gwm.engine.job import Job
from gwm.engine.job_run import JobRun
from gwm.engine.resolve import for_workers
from gwm.engine.run import Run
from gwm.engine.workload import Workload
from gwm.extras.recordings.students.camera_teacher import PseudoLabelTeacher
from gwm.extras.recordings.students.model_teacher import ModelTeacher
from gwm.extras.recordings.students.stages import (
    DistilStudent,
    LoadSegment,
    PlanSegments,
    Segment,
    SegmentGroup,
    TeacherProtocol,
)
from gwm.extras.recordings.students.stored import CameraNetworks
from gwm.extras.render.overlays import MAX_FRAMES
from gwm.formats import ownership
from gwm.formats.model import Model, fresh_segmenter
from gwm.formats.side_files import StudentRecord
from gwm.io import storage
from gwm.io.listing import in_order
from gwm.resume.to_do import JobInputs
from gwm.resume.units import InputVideo

if TYPE_CHECKING:  # they import all that trains, of which a given model needs nothing
    from gwm.adaptation.plan import LearningPlan
    from gwm.adaptation.steps import Step

MAX_VIDEOS_WITHOUT_RAY = 64
"""One process cuts this many videos into segments sooner than Ray's workers would."""
MAX_GROUPS_WITHOUT_RAY = 2
"""One process trains this many students sooner than Ray's workers would."""
PROGRESS_STEPS = 100
"""The progress bar counts the training of one student as this many steps."""
OUT_OF_MEMORY = "the device has failed, or lacked memory"
"""The reason in a segment's record. Stored records have it, so it must not change."""


class StudentTraining:
    """Trains the students that videos lack."""

    def __init__(self, run: Run, *, retries: bool) -> None:
        """With `retries`, a video without masks is tried again if its training has run out of memory before."""
        self._run = run
        self._retries = retries

    def train_before_model(
        self, job: Job[SegmentConfig], plan: "LearningPlan", inputs: JobInputs, videos: Sequence[InputVideo]
    ) -> "list[Step] | None":
        """Trains camera students with the built-in backbone. Returns the fallback model's steps if that is enough.

        Otherwise it checks that the full training can run.
        """
        from gwm.adaptation.plan import check
        from gwm.extras.recordings.students.fallback_model import train_fallback_model

        work = storage.join(plan.job.output.url, "work")
        has_other_inputs = next(islice(inputs, len(videos), None), None) is not None
        may_use_fallback = not has_other_inputs and not job.config.tracking.registered_model
        builtin = Model.of(
            fresh_segmenter(plan.job.config.segmenter).eval(),
            ownership.mark_nested(storage.join(work, "general")),
            "",
        )
        examples_folder = storage.join(work, "cameras") if may_use_fallback else ""
        teacher = PseudoLabelTeacher(job, builtin, examples_folder)
        are_all_covered = self._train_with(teacher, videos)
        if are_all_covered and teacher.example_files:
            return [partial(train_fallback_model, teacher.example_files)]
        check(plan.job, (), plan.videos)
        return None

    def train(
        self, running: JobRun, videos: Sequence[InputVideo], *, on_motion: bool, with_small_overlays: bool
    ) -> CameraNetworks:
        """Trains the students of a job that has its model, and returns all that its output has.

        With `on_motion`, camera students come first. The model is distilled for the videos that have none of those.
        With `with_small_overlays`, camera students draw these along with the masks, unless they must wait for tracks.
        """
        job = running.job
        model = cast("Model", job.model)
        if on_motion:
            pairs = zip(videos, _camera_records_of(job, videos), strict=True)
            open_videos = [(video, records) for video, records in pairs if not (video.has_masks and records)]
            if not all(self._are_final(records) for _, records in open_videos):
                self._train_with(PseudoLabelTeacher(job, model), [video for video, _ in open_videos], running)
        pairs = zip(videos, _camera_records_of(job, videos), strict=True)
        without_student = [video for video, records in pairs if not any(record.usable for record in records)]
        if without_student and not model.needs_anchors:
            self._train_with(ModelTeacher(for_workers(job)), without_student, running)
        may_draw = with_small_overlays and bool(videos) and not job.config.write_objects
        draws_overlays = may_draw and _fits_small_overlays(job, videos)
        return CameraNetworks(job.output.url, job.values, draws_overlays)

    def _are_final(self, records: Iterable[StudentRecord]) -> bool:
        """Tells whether a video has its records, and none of them is of a training that is tried again."""
        reasons = [record.reason for record in records]
        return bool(reasons) and not (self._retries and OUT_OF_MEMORY in reasons)

    def _train_with(
        self, teacher: TeacherProtocol, videos: Sequence[InputVideo], running: JobRun | None = None
    ) -> bool:
        """Gives every segment of these videos a record. Returns whether no record has a reason for the full model."""
        if not videos:
            return True
        segments = self._plan_segments(teacher, videos, running)
        may_retry = [segment for segment in segments if self._retries and not segment.video.has_masks]
        for segment, record in zip(may_retry, in_order(Segment.record, may_retry), strict=True):
            if record and record.reason == OUT_OF_MEMORY:
                ownership.delete(f"{segment.url}.json", ownership.proven)
        groups = teacher.groups_to_train(segments)
        if groups:
            self._train_groups(teacher, groups, running)
        records = in_order(Segment.record, segments)
        reasons = {record.source: record.reason for record in records if record and record.reason}
        _say_why_full_model(reasons)
        return not reasons

    def _executor(self, running: JobRun | None, *, is_small: bool) -> Executor:
        """Returns the masks job's executor or, before that job has started, one that suits the amount of work."""
        if running is not None:
            return running.executor
        return self._run.executor(Workload(is_small=lambda: is_small, is_small_but_for_videos=lambda: True))

    def _plan_segments(
        self, teacher: TeacherProtocol, videos: Sequence[InputVideo], running: JobRun | None
    ) -> list[Segment]:
        """Cuts all videos into segments, while showing progress."""
        executor = self._executor(running, is_small=len(videos) <= MAX_VIDEOS_WITHOUT_RAY)
        segments = []
        planned_videos = set()
        with Progress("survey", unit="videos", total=len(videos)) as progress:
            for segment in executor.run([PlanSegments(teacher)], videos):
                segments.append(segment)
                planned_videos.add(segment.video.source.name)
                progress.reach(len(planned_videos))
            progress.reach(len(videos))
        return segments

    def _train_groups(
        self, teacher: TeacherProtocol, groups: Sequence[SegmentGroup], running: JobRun | None
    ) -> None:
        """Trains a student for each group. One that runs out of memory again when it is retried gets none."""
        executor = self._executor(running, is_small=len(groups) <= MAX_GROUPS_WITHOUT_RAY)
        if executor.on_ray:
            teacher.share_weights()
        untrained = {group.name: group for group in groups}
        total = PROGRESS_STEPS * len(groups)
        with Progress(teacher.title, unit="steps", total=total, per_unit=PROGRESS_STEPS) as progress:
            try:
                for trained in executor.run(
                    [LoadSegment(teacher), DistilStudent(teacher)], lambda: list(untrained.values())
                ):
                    del untrained[trained.name]
                    progress.ended(trained.name)
                    if running is not None:
                        running.totals.seconds.update(trained.seconds)
                        running.progress.advance(0)
            except DeviceError as error:
                if not error.is_out_of_memory:
                    raise
            progress.reach(total)
        for group in untrained.values():
            for segment in group.segments:
                segment.write_record(reason=OUT_OF_MEMORY)


def _fits_small_overlays(job: Job[SegmentConfig], videos: Sequence[InputVideo]) -> bool:
    """Tells whether camera students segment so few frames of these videos that overlay videos are drawn by default."""
    records = [record for of_video in _camera_records_of(job, videos) for record in of_video]
    return sum(stop - start for record in records for start, stop in record.usable) <= MAX_FRAMES


def _camera_records_of(
    job: Job[SegmentConfig], videos: Sequence[InputVideo]
) -> list[Sequence[StudentRecord]]:
    """Reads the records of camera students for each video. A video has none until it has all of them."""
    stored = CameraNetworks(job.output.url, job.values)
    return list(in_order(lambda video: stored.direct_records(video.source.name, video.keys), videos))


def _say_why_full_model(reason_by_video: dict[str, str]) -> None:
    """Prints one message for each reason why videos get no student, with the first of these videos."""
    for reason, num_videos in Counter(reason_by_video.values()).items():
        first = printable(next(name for name in reason_by_video if reason_by_video[name] == reason))
        others = f" and {num_videos - 1:,} more" if num_videos > 1 else ""
        say(
            f"gwm: {first}{others} will be segmented by the full model, not by a per-camera network: {reason}."
        )
