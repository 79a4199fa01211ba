"""Trains the students of `gwm segment`, and hands them to the masks job through a router.

Two orders matter. Per-camera students are trained before the command's model, because a quick model is enough if they
serve all inputs. And videos that are found late get their students late, so that no listing delays the first mask.
"""

from collections import Counter
from collections.abc import Sequence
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
from gwm.extras.recordings.students.camera_teacher import CameraTeacher
from gwm.extras.recordings.students.cameras import camera_records, is_direct, record_url
from gwm.extras.recordings.students.model_teacher import ModelTeacher
from gwm.extras.recordings.students.predictors import StudentRouter
from gwm.extras.recordings.students.records import has_students
from gwm.extras.recordings.students.stages import (
    Cohort,
    DistilStudent,
    LoadSegment,
    PlanSegments,
    Segment,
    Teacher,
)
from gwm.extras.render.overlays import MAX_FRAMES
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
"""Masks do not wait for a longer listing: videos beyond it, or in archives, get students once they are found."""
FEW_VIDEOS, FEW_COHORTS = 64, 2
"""One process surveys or trains this many before Ray's workers would."""
OUT_OF_MEMORY = "the device has failed, or lacked memory"
"""The reason in a segment's record. Earlier versions wrote it too, so it must not change."""


def trains_per_camera(config: SegmentConfig, inputs: JobInputs, own_model: str) -> bool:
    """Whether a new output has per-camera students; not if its model has begun to train on videos without them."""
    is_fast = (
        not (config.cutouts or config.needs_full_model) if config.fast_path is None else config.fast_path
    )
    if not is_fast or config.model or config.examples:
        return False
    if not Dataset.found(own_model) or storage.list_folder(storage.join(config.output, STUDENTS)):
        return True
    return not inputs.new_videos(None, LISTED_AHEAD)


class Students:
    """The students of one command."""

    def __init__(self, run: Run, config: SegmentConfig, inputs: JobInputs) -> None:
        """`config` is as the user gave it."""
        self._run, self._config, self._inputs = run, config, inputs
        self._out_of_memory = set[str]()
        """The segments whose training ran out of memory in this command."""

    def train_before_model(self, job: Job[SegmentConfig], plan: "LearningPlan") -> "list[Step] | None":
        """Trains per-camera students; returns the steps of the quick model if no input needs a better one."""
        videos = self._inputs.new_videos(None, LISTED_AHEAD)
        steps = self._train_first_cameras(job, plan, videos) if is_direct(job) and plan.videos else None
        if not Dataset.found(job.output.url):  # a killed run may have trained for other videos or options
            pairs = zip(videos, _records_of(job, videos), strict=True)
            own = {
                f"{record_url(job, video, n)}.json" for video, records in pairs for n in range(len(records))
            }
            SideFiles(job.output).remove_students(lambda url, _: url not in own)
        return steps

    def _train_first_cameras(
        self, job: Job[SegmentConfig], plan: "LearningPlan", videos: Sequence[InputVideo]
    ) -> "list[Step] | None":
        from gwm.extras.adapt.plan import check
        from gwm.extras.recordings.students.quick_model import fit_quick_model

        work = storage.join(plan.job.output.url, "work")
        has_other_inputs = next(islice(self._inputs, len(videos), None), None) is not None
        may_be_quick = not has_other_inputs and not job.config.tracking.registered_model
        general = Model.of(
            fresh_segmenter(plan.job.config.segmenter).eval(), storage.join(work, "general"), ""
        )
        teacher = CameraTeacher(job, general, storage.join(work, "cameras") if may_be_quick else "")
        if self._train(teacher, videos) and teacher.example_files:
            return [partial(fit_quick_model, teacher.example_files)]
        check(plan.job, (), plan.videos)
        return None

    def router(self, running: JobRun) -> Router:
        """Trains the students of the first new videos; returns a router that defers videos which still lack theirs."""
        job, config = running.job, self._config
        videos = self._inputs.new_videos(job.output, LISTED_AHEAD)
        if (
            videos
            and job.output.record.frames_as_stills
            and not cast("Model", job.model).is_compact
            and config.fast_path is None
            and not config.needs_full_model
        ):
            say(
                "gwm: the instance head looks at every frame. For long videos of static cameras, fast_path=true in a "
                "new output is many times faster, but finds objects only by dividing the foreground mask."
            )
        self.train(running, videos)
        # Small overlay videos are drawn with the masks, unless they are to show tracks or would be too long.
        draws = config.write_files is None and job.config.write_files and not config.write_objects
        if draws:
            spans = (span for own in _records_of(job, videos) for record in own for span in record.usable)
            draws = len(videos) < LISTED_AHEAD and sum(stop - start for start, stop in spans) <= MAX_FRAMES
        return StudentRouter(job, defers=True, trains_cameras=self._trains_cameras(job), draws_overlays=draws)

    def train(self, running: JobRun, videos: Sequence[InputVideo]) -> Router:
        """Trains the students that videos without masks lack; returns a router that defers nothing."""
        job = running.job
        if self._trains_cameras(job):
            records = _records_of(job, videos)
            if not all(own and all(each.reason != OUT_OF_MEMORY for each in own) for own in records):
                self._train(CameraTeacher(job, cast("Model", job.model)), videos, running)
        pairs = zip(videos, _records_of(job, videos), strict=True)
        others = [video for video, records in pairs if not any(each.usable for each in records)]
        if others and has_students(job):
            self._train(ModelTeacher(for_workers(job)), others, running)
        return StudentRouter(job)

    def _trains_cameras(self, job: Job[SegmentConfig]) -> bool:
        return is_direct(job) and self._config.makes_model

    def _train(self, teacher: Teacher, videos: Sequence[InputVideo], running: JobRun | None = None) -> bool:
        """Gives every segment of these videos a record; returns whether students serve all of them."""
        if not videos:
            return True
        segments = self._plan(teacher, videos, running)
        untried = [each for each in segments if each.url not in self._out_of_memory]
        for segment, record in zip(untried, in_order(Segment.record, untried), strict=True):
            if record and record.reason == OUT_OF_MEMORY:  # of an earlier command; no mask rests on it yet
                storage.delete(f"{segment.url}.json")
        if cohorts := teacher.cohorts(segments):
            self._distil(teacher, cohorts, running)
        records = in_order(Segment.record, segments)
        reasons = {each.source: each.reason for each in records if each and each.reason}
        for reason, number in Counter(reasons.values()).items():
            first = printable(next(name for name in reasons if reasons[name] == reason))
            say(
                f"gwm: {first}{f' and {number - 1:,} more' * (number > 1)} will be segmented by the full model, not "
                f"by a per-camera network: {reason}."
            )
        return not reasons

    def _executor(self, running: JobRun | None, *, is_small: bool) -> Executor:
        """That of the masks job; before this has started, one that suits the amount of work."""
        if running is not None:
            return running.executor
        return self._run.executor(Workload(is_small=lambda: is_small, is_small_but_for_videos=lambda: True))

    def _plan(self, teacher: Teacher, videos: Sequence[InputVideo], running: JobRun | None) -> list[Segment]:
        executor = self._executor(running, is_small=len(videos) <= FEW_VIDEOS)
        segments, seen = list[Segment](), set[str]()
        with Progress("survey", unit="videos", total=len(videos)) as progress:
            for segment in executor.run([PlanSegments(teacher)], videos):
                segments.append(segment)
                seen.add(segment.video.source.name)
                progress.reach(len(seen))
            progress.reach(len(videos))
        return segments

    def _distil(self, teacher: Teacher, cohorts: Sequence[Cohort], running: JobRun | None) -> None:
        """Trains a student for each cohort. One that runs out of memory again when it is retried gets none."""
        executor = self._executor(running, is_small=len(cohorts) <= FEW_COHORTS)
        if executor.on_ray:
            teacher.share_weights()
        left = {each.name: each for each in cohorts}
        with Progress(teacher.title, unit="steps", total=100 * len(left), per_unit=100) as progress:
            try:
                for trained in executor.run(
                    [LoadSegment(teacher), DistilStudent(teacher)], lambda: [*left.values()]
                ):
                    del left[trained.name]
                    progress.ended(trained.name)
                    if running is not None:
                        running.totals.seconds.update(trained.seconds)
                        running.progress.advance(0)
            except DeviceError as error:
                if not error.is_out_of_memory:
                    raise
            progress.reach(100 * len(cohorts))
        for segment in (each for cohort in left.values() for each in cohort.segments):
            segment.write_record(reason=OUT_OF_MEMORY)
            self._out_of_memory.add(segment.url)


def _records_of(job: Job[SegmentConfig], videos: Sequence[InputVideo]) -> list[list[StudentRecord]]:
    """The records of per-camera training, for each video."""
    if not is_direct(job):
        return [[] for _ in videos]
    return [*in_order(partial(camera_records, job), videos)]
