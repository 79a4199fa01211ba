"""Trains the per-camera networks (*students*) of `gwm segment`, and hands them to the masks job through a router.

*Camera students* are trained on motion pseudo-labels, and others are distilled from the model. Each *segment* of a
video gets a JSON *record*, which says which of its frames a student takes, or why none does.

Two orders matter. Camera students are trained before the command's model, because a fallback model is enough if they
segment all inputs. And videos that are found late get their students late, so that no listing delays the first mask.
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
from gwm.extras.recordings.students.cameras import camera_records, record_url, uses_camera_students
from gwm.extras.recordings.students.model_teacher import ModelTeacher
from gwm.extras.recordings.students.predictors import StudentRouter
from gwm.extras.recordings.students.records import distils_model
from gwm.extras.recordings.students.stages import (
    DistilStudent,
    LoadSegment,
    PlanSegments,
    Segment,
    SegmentGroup,
    TeacherProtocol,
)
from gwm.extras.render.overlays import MAX_FRAMES
from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.model import Model, fresh_segmenter
from gwm.formats.side_files import STUDENTS, SideFiles, StudentRecord
from gwm.io import storage
from gwm.io.listing import in_order
from gwm.masks.routing import Router
from gwm.resume.to_do import JobInputs
from gwm.resume.units import InputVideo

if TYPE_CHECKING:  # they import all that trains, of which a given model needs nothing
    from gwm.extras.adapt.plan import LearningPlan
    from gwm.extras.adapt.steps import Step

LISTED_AHEAD = 4096
"""Masks wait until at most this many inputs are listed. Later videos, and archived ones, get students when found."""
MAX_VIDEOS_WITHOUT_RAY = 64
"""One process cuts this many videos into segments sooner than Ray's workers would."""
MAX_GROUPS_WITHOUT_RAY = 2
"""One process trains this many students sooner than Ray's workers would."""
PROGRESS_STEPS = 100
"""The progress bar counts the training of one student as this many steps."""
OUT_OF_MEMORY = "the device has failed, or lacked memory"
"""The reason in a segment's record. Earlier versions wrote it too, so it must not change."""


def trains_per_camera(config: SegmentConfig, inputs: JobInputs, model_url: str) -> bool:
    """Tells whether a new output gets camera students. `model_url` is where the command trains its own model.

    It gets none if a model or examples are given, or if that training has already begun on videos without students.
    """
    is_fast_by_default = not (config.cutouts or config.needs_full_model)
    wants_fast_path = is_fast_by_default if config.fast_path is None else config.fast_path
    if not wants_fast_path or config.model or config.examples:
        return False
    if not Dataset.found(model_url) or storage.list_folder(storage.join(config.output, STUDENTS)):
        return True
    return not inputs.new_videos(None, LISTED_AHEAD)


class StudentTraining:
    """Trains the students of one command."""

    def __init__(self, run: Run, config: SegmentConfig, inputs: JobInputs) -> None:
        """`config` is as the user gave it."""
        self._run = run
        self._config = config
        self._inputs = inputs
        self._out_of_memory: set[str] = set()
        """The URLs of the segments whose training ran out of memory in this command."""

    def train_before_model(self, job: Job[SegmentConfig], plan: "LearningPlan") -> "list[Step] | None":
        """Trains camera students. Returns the steps that train a fallback model, or None if a full one is needed."""
        videos = self._inputs.new_videos(None, LISTED_AHEAD)
        steps = None
        if uses_camera_students(job) and plan.videos:
            steps = self._train_first_cameras(job, plan, videos)
        if not Dataset.found(job.output.url):  # a killed run may have trained for other videos or options
            current_records = {
                f"{record_url(job, video, number)}.json"
                for video, records in zip(videos, _camera_records_of(job, videos), strict=True)
                for number in range(len(records))
            }
            SideFiles(job.output).remove_students(lambda url, _: url not in current_records)
        return steps

    def _train_first_cameras(
        self, job: Job[SegmentConfig], plan: "LearningPlan", videos: Sequence[InputVideo]
    ) -> "list[Step] | None":
        """Trains students with the built-in model's backbone. Returns the fallback model's steps if that is enough.

        Otherwise it checks that the full training can run.
        """
        from gwm.extras.adapt.plan import check
        from gwm.extras.recordings.students.fallback_model import train_fallback_model

        work = storage.join(plan.job.output.url, "work")
        has_other_inputs = next(islice(self._inputs, len(videos), None), None) is not None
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

    def router(self, running: JobRun) -> Router:
        """Trains the students of the first new videos; returns a router that defers videos which still lack theirs."""
        job = running.job
        config = self._config
        videos = self._inputs.new_videos(job.output, LISTED_AHEAD)
        if (
            videos
            and job.output.record.frames_as_stills
            and cast("Model", job.model).capabilities.has_video_mode
            and config.fast_path is None
            and not config.needs_full_model
        ):
            say(
                "gwm: the instance head looks at every frame. For long videos of static cameras, fast_path=true in a "
                "new output is many times faster, but finds objects only by dividing the foreground mask."
            )
        self.train(running, videos)
        return StudentRouter(
            job,
            defers=True,
            trains_cameras=self._trains_cameras(job),
            draws_overlays=self._draws_overlays_with_masks(job, videos),
        )

    def _draws_overlays_with_masks(self, job: Job[SegmentConfig], videos: Sequence[InputVideo]) -> bool:
        """Tells whether the default, small overlay videos are drawn along with the masks.

        They are not if they must show tracks, or if they would be too long.
        """
        config = self._config
        if config.write_files is not None or not job.config.write_files or config.write_objects:
            return False
        records = [record for of_video in _camera_records_of(job, videos) for record in of_video]
        num_frames = sum(stop - start for record in records for start, stop in record.usable)
        return len(videos) < LISTED_AHEAD and num_frames <= MAX_FRAMES

    def train(self, running: JobRun, videos: Sequence[InputVideo]) -> Router:
        """Trains the students that videos without masks lack; returns a router that defers nothing.

        Camera students come first, and the model is distilled for the videos that get none of those.
        """
        job = running.job
        if self._trains_cameras(job) and not all(map(_are_final, _camera_records_of(job, videos))):
            self._train_with(PseudoLabelTeacher(job, cast("Model", job.model)), videos, running)
        pairs = zip(videos, _camera_records_of(job, videos), strict=True)
        without_student = [video for video, records in pairs if not any(record.usable for record in records)]
        if without_student and distils_model(job):
            self._train_with(ModelTeacher(for_workers(job)), without_student, running)
        return StudentRouter(job)

    def _trains_cameras(self, job: Job[SegmentConfig]) -> bool:
        """Tells whether this command trains camera students, which it only does if the user gave no model."""
        return uses_camera_students(job) and self._config.makes_model

    def _train_with(
        self, teacher: TeacherProtocol, videos: Sequence[InputVideo], running: JobRun | None = None
    ) -> bool:
        """Gives every segment of these videos a record. Returns whether no record has a reason for the full model."""
        if not videos:
            return True
        segments = self._plan_segments(teacher, videos, running)
        untried = [segment for segment in segments if segment.url not in self._out_of_memory]
        for segment, record in zip(untried, in_order(Segment.record, untried), strict=True):
            if record and record.reason == OUT_OF_MEMORY:  # of an earlier command; no mask depends on it yet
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
                self._out_of_memory.add(segment.url)


def _camera_records_of(job: Job[SegmentConfig], videos: Sequence[InputVideo]) -> list[list[StudentRecord]]:
    """Reads the records of camera students for each video. A video's list is empty until it has all of them."""
    if not uses_camera_students(job):
        return [[] for _ in videos]
    return list(in_order(partial(camera_records, job), videos))


def _are_final(records: Iterable[StudentRecord]) -> bool:
    """Tells whether a video has its records, and none of them is of a training that ran out of memory."""
    reasons = [record.reason for record in records]
    return bool(reasons) and OUT_OF_MEMORY not in reasons


def _say_why_full_model(reason_by_video: dict[str, str]) -> None:
    """Prints one message for each reason why videos get no student, with the first of these videos."""
    for reason, num_videos in Counter(reason_by_video.values()).items():
        first = printable(next(name for name in reason_by_video if reason_by_video[name] == reason))
        others = f" and {num_videos - 1:,} more" if num_videos > 1 else ""
        say(
            f"gwm: {first}{others} will be segmented by the full model, not by a per-camera network: {reason}."
        )
