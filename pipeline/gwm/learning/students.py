"""The steps that give videos their students: fixed cameras teach themselves, and a model is distilled for long ones."""

from collections import Counter
from collections.abc import Container, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from gwm.common import storage
from gwm.common.console import Progress, printable, say
from gwm.config import SegmentConfig
from gwm.datasets.dataset import Dataset
from gwm.datasets.ledger import READERS
from gwm.datasets.model import Model, write_segmenter
from gwm.datasets.side_files import SideFiles, StudentRecord
from gwm.datasets.units import InputVideo
from gwm.job import Job
from gwm.recordings.cameras import Cohort, Surveyed, camera_records, cohorts_of, is_direct, record_url
from gwm.recordings.students import has_students, read_student
from gwm.roi import RegionsOfInterest
from gwm.run import Run
from gwm.runtime.engine import Workload
from gwm.runtime.job_run import JobRun, for_workers
from gwm.stages.distil import DistilStudent, LoadSegment, PlanSegments
from gwm.stages.teach_camera import LoadCohort, SurveyVideo, TeachCamera
from gwm_model.images import anchor_positions
from gwm_model.scene.views import FEWEST_FRAMES

FEW_VIDEOS, FEW_COHORTS = 64, 2
"""One process has surveyed or taught so many before Ray's workers would."""
MODEL_COHORTS = 8
"""The quick model learns from so many."""


def teach_cameras(
    run: Run, job: Job[SegmentConfig], videos: Sequence[InputVideo], general: Model, examples: str = ""
) -> list[str]:
    """Gives each readable video its records, and those of fixed cameras a student; `general` has the backbone.

    If all take the direct way, returns the files in the folder `examples` from which a quick model can learn.
    """
    if not videos or (not examples and all(records_of(job, videos))):
        return []
    roi = RegionsOfInterest.given(job.config.decode)
    segments, seen = list[Surveyed](), set[str]()
    with Progress("survey", unit="videos", total=len(videos)) as progress:
        for segment in run.execute([SurveyVideo(job, roi)], videos, _few(len(videos) <= FEW_VIDEOS)):
            segments.append(segment)
            seen.add(segment.video.source.name)
            progress.reach(len(seen))
    cohorts = _teachable(segments, {} if job.model is None else _finished_students(job.output, seen))
    for place in anchor_positions(len(cohorts), MODEL_COHORTS) if examples else ():
        cohorts[place].examples_url = storage.join(examples, f"{cohorts[place].name}.safetensors")
    if left := [each for each in cohorts if not _is_taught(each)]:
        if run.on_ray(workload := _few(len(left) <= FEW_COHORTS)) and not general.sha256:
            general = Model.of(
                general.segmenter(), general.url, write_segmenter(general.segmenter(), general.url)
            )
        stages = [LoadCohort(job), TeachCamera(job, roi, general)]
        with _followed("teaching", len(left)) as progress:
            for made in run.execute(stages, left, workload):
                progress.ended(getattr(made, "name", ""))
    for segment in segments:
        segment.write_record(reason="the device has failed, or lacked memory")
    reasons = {each.source: each.reason for own in records_of(job, videos) for each in own if each.reason}
    for reason, number in Counter(reasons.values()).items():
        first = printable(next(name for name in reasons if reasons[name] == reason))
        say(
            f"gwm: the full method is needed for {first}{f' and {number - 1:,} more' * (number > 1)}: {reason}."
        )
    return [] if reasons else [each.examples_url for each in cohorts if each.examples_url]


def records_of(job: Job[SegmentConfig], videos: Sequence[InputVideo]) -> list[list[StudentRecord]]:
    """The `camera_records` of each video."""
    if not is_direct(job):
        return [[] for _ in videos]
    with ThreadPoolExecutor(READERS) as threads:
        return [*threads.map(lambda video: camera_records(job, video), videos)]


def drop_stale_students(job: Job[SegmentConfig], videos: Sequence[InputVideo]) -> None:
    """Before an output is begun: a killed run may have taught for other videos, or with other options."""
    pairs = zip(videos, records_of(job, videos), strict=True)
    own = {f"{record_url(job, video, n)}.json" for video, records in pairs for n in range(len(records))}
    SideFiles(job.output).remove_students(lambda url, _: url not in own)


def distil(running: JobRun, videos: Sequence[InputVideo]) -> None:
    """Distils the model for the long videos that have no student. Where that fails, the full model does the frames."""
    pairs = zip(videos, records_of(running.job, videos), strict=True)
    videos = [video for video, records in pairs if not any(each.usable for each in records)]
    if not videos or not has_students(job := for_workers(running.job)):
        return
    if segments := [*running.execute([PlanSegments(job)], videos)]:
        with _followed("distillation", len(segments)) as progress:
            for made in running.execute([LoadSegment(job), DistilStudent(job)], segments):
                running.totals.seconds.update(getattr(made, "seconds", {}))
                running.progress.advance(0)
                progress.ended(getattr(made, "name", ""))
    for failed in (each for each in segments if not read_student(each.url)):
        say(
            f"gwm: distilling has failed for {printable(failed.video.source.name)}: the full model takes over."
        )
        failed.write_record()


def _few(is_small: bool) -> Workload:
    return Workload(is_small=lambda: is_small, is_small_but_for_videos=lambda: True)


def _teachable(segments: Sequence[Surveyed], earlier: dict[str, StudentRecord]) -> list[Cohort]:
    """The cohorts that can have a student; all other segments get their records."""
    for segment in segments:
        if segment.view is None:
            segment.write_record(reason="it has no fixed view")
    cohorts = []
    for cohort in cohorts_of(segments, earlier):
        if cohort.earlier or cohort.num_frames >= FEWEST_FRAMES:
            cohorts.append(cohort)
            continue
        for segment in cohort.segments:
            segment.write_record(reason=f"the view has fewer than {FEWEST_FRAMES} frames")
    return cohorts


def _finished_students(output: Dataset, replaced: Container[str]) -> dict[str, StudentRecord]:
    """Students of clips with masks. Those of a killed run have none yet, so its rerun learns as it would have."""
    done = {(entry.source, entry.keys.hex()) for entry in output.entries() if entry.source not in replaced}
    records = filter(None, SideFiles(output).students.values())
    return {each.student: each for each in records if each.view and (each.source, each.keys) in done}


def _is_taught(cohort: Cohort) -> bool:
    records = [read_student(each.url) for each in cohort.segments]
    owes_examples = cohort.examples_url and any(each and each.usable for each in records)
    return all(records) and not (owes_examples and not storage.exists(cohort.examples_url))


@contextmanager
def _followed(stage: str, num_units: int) -> Iterator[Progress]:
    """The progress of long units in hundredths; it is complete also where some have failed."""
    with Progress(stage, unit="steps", total=100 * num_units, per_unit=100) as progress:
        yield progress
        progress.reach(100 * num_units)
