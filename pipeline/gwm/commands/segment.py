"""gwm segment: images or videos -> mask shards, by a model that is given or that is trained on them first."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any, cast

from gwm.commands.segment_plan import SegmentPlan, plan_segment
from gwm.common import storage
from gwm.common.errors import GwmError
from gwm.config import SegmentConfig
from gwm.datasets.ledger import ShardEntry
from gwm.datasets.model import Model, write_cached_logits
from gwm.datasets.validation import read_validation
from gwm.job import Job
from gwm.masks.job import masks_job, own_model, write_files, write_masks
from gwm.masks.overlays import videos_of
from gwm.recordings.check import check_videos
from gwm.recordings.report.section import recording_sections
from gwm.recordings.students.job import Students
from gwm.recordings.students.records import fast_path_summary, known_agreements, records_by_video, way_of
from gwm.recordings.tracks.job import track_videos
from gwm.report.masks import write_segment_report
from gwm.run import Run, open_run
from gwm.runtime.job_run import JobRun


def segment(config: SegmentConfig) -> dict[str, Any]:
    """Writes the masks of all images as shards; returns the summary. A rerun does only what is missing."""
    plan = plan_segment(config)
    with open_run(plan.job, plan.options, plan.workload) as run:
        students = Students(run, config, plan.inputs)
        job, registration = obtain_model(run, plan, students)
        job = job.begin(plan.inputs.root, plan.kept_types)
        plan.roi.keep_in(job.output)
        with run.start(job, plan.workload, unit="chunks") as running:
            write_masks(running, plan.inputs, students.router(running), partial(students.train, running))
            tracks = track_videos(running, videos_of(plan.inputs, job.output))
            files = write_files(running, plan.inputs, is_asked=config.write_files is True)
            summary = summarise(running, plan, files, registration | tracks)
        check_coverage(running, plan, summary)
        sections = recording_sections(running, plan.inputs)
        write_segment_report(
            job, summary, running.entries, plan.inputs, sections=sections, executor=running.executor
        )
    if config.makes_model:
        storage.delete_folder(storage.join(own_model(config), "work"))
    return summary


def obtain_model(
    run: Run, plan: SegmentPlan, students: Students
) -> tuple[Job[SegmentConfig], dict[str, str]]:
    """Trains the model if the plan says so; returns the job with it, and the summary's `registration_error`, if any."""
    config = plan.config
    if plan.learning is None:
        if config.makes_model:  # the run that trained it may have failed to log it
            return plan.job, run.store_model(cast("Model", plan.job.model), 0, is_new=False)
        return plan.job, {}
    from gwm.learning.steps import learn  # with all that trains; a given model needs none of it

    learned, summary = learn(run, plan.learning, students.train_before_model(plan.job, plan.learning))
    if learned.logits:
        write_cached_logits(own_model(config), learned.logits)
    model = replace(cast("Model", learned.model), scale=max(config.input_scales))
    job = masks_job(config, plan.inputs, model, plan.contents)
    run.continue_with(job)
    return job, {key: value for key, value in summary.items() if key == "registration_error"}


def summarise(
    running: JobRun, plan: SegmentPlan, files: dict[str, Any], failures: dict[str, Any]
) -> dict[str, Any]:
    """Checks the masks of new videos against their motion, and writes the summary."""
    job, sums = running.job, running.sum_up()
    records = records_by_video(job.output, running.entries)
    with_background = {name for name, own in records.items() if way_of(own) != "full"}
    check_videos(running, plan.inputs, known_agreements(records), with_background)
    return running.write_summary(
        images=running.totals.num_rows,
        errors=running.totals.num_errors,
        **sums,
        **fast_path_summary(records, running.entries),
        **files,
        **validation_of(job, running.entries),
        **failures,
    )


def check_coverage(running: JobRun, plan: SegmentPlan, summary: dict[str, Any]) -> None:
    """Raises GwmError if the inputs held nothing to segment, and warns of regions that fit no video."""
    config = plan.config
    if config.part is not None:
        return
    if not running.entries and not summary["units"]["quarantined"]:
        # The inputs are archives of something else, or videos that end too soon.
        late = f" from decode.start_s={config.decode.start_s:g} on" * bool(config.decode.start_s)
        raise GwmError(f"There is no image or video in {config.images}{late}.")
    if not summary["dataset"]["num_photographs"]:
        plan.roi.say_unused({entry.source for entry in running.entries})


def validation_of(job: Job[SegmentConfig], entries: Sequence[ShardEntry]) -> dict[str, Any]:
    """The checks of the output's videos, or else that of its model, unless this is about videos that have gone."""
    of_model = read_validation(str(job.config.model))
    has_lost = job.config.model == own_model(job.config) and not any(entry.is_video for entry in entries)
    return read_validation(job.output.url) or ({} if has_lost and "examples" not in of_model else of_model)
