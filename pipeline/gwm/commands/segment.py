"""gwm segment: images or videos -> mask shards, by a model that is given or that is trained on them first."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, cast

from gwm.commands.segment_plan import SegmentPlan, job_with_model, plan_segment
from gwm.common.errors import GwmError
from gwm.config import SegmentConfig
from gwm.engine.job import Job
from gwm.engine.job_run import JobRun
from gwm.engine.marking import marks_output
from gwm.engine.run import Run, open_run
from gwm.extras.adapt.layout import ADAPTATION
from gwm.extras.recordings.report.section import recording_sections
from gwm.extras.recordings.steps import VideoSteps
from gwm.extras.recordings.students.job import StudentTraining
from gwm.extras.render.cutout_writer import CutoutWriter, say_missing_cutouts
from gwm.formats import ownership
from gwm.formats.manifest import ShardEntry
from gwm.formats.model import Model, write_cached_logits
from gwm.formats.validation import read_validation
from gwm.masks.flagged import flagged_summary
from gwm.masks.image_files import FileWriter
from gwm.masks.job import own_model, tidy_output, write_masks
from gwm.masks.merging import record_merging
from gwm.report.masks import write_segment_report
from gwm.resume.shared_names import reserve_own_folder


@marks_output
def segment(config: SegmentConfig) -> dict[str, Any]:
    """Writes the masks of all images as shards; returns the summary. A rerun does only what is missing."""
    plan = plan_segment(config)
    with open_run(plan.job, plan.options, plan.workload) as run:
        if config.makes_model:
            return train_and_segment(run, plan)
        return segment_with_model(run, plan, plan.job)


def segment_with_model(
    run: Run,
    plan: SegmentPlan,
    job: Job[SegmentConfig],
    videos: VideoSteps | None = None,
    registration: Mapping[str, str] | None = None,
) -> dict[str, Any]:
    """Segments all inputs with a trained model, and writes the masks, the run's summary and its report."""
    inputs = plan.inputs
    videos = videos or VideoSteps(run, plan.config, inputs)
    registration = registration or {}
    job = job.begin(inputs.root, plan.kept_types)
    reserve_own_folder(job.output, inputs.spec, inputs)
    plan.roi.keep_in(job.output)
    writers = file_writers(job)
    with run.start(job, plan.workload, unit="chunks") as running:
        router = videos.students.router(running)
        running.logger.use_model(cast("Model", job.model).sha256)
        deferred = write_masks(running, inputs, writers, router)
        tracks = videos.finish(running, deferred, writers)
        tidy_output(running, inputs, writers)
        rendered = videos.render(running)
        summary = running.write_summary(
            images=running.totals.num_rows,
            errors=running.totals.num_errors,
            **running.sum_up(),
            **flagged_summary(job.output, running.entries),
            **record_merging(running),
            **videos.check(running),
            **rendered,
            **validation_of(job, running.entries),
            **{**registration, **tracks},
        )
    check_coverage(running, plan, summary)
    if running.totals.num_rows and not job.config.cutouts:
        say_missing_cutouts(job.output)
    sections = recording_sections(running, inputs)
    write_segment_report(job, summary, running.entries, inputs, sections=sections, executor=running.executor)
    return summary


def file_writers(job: Job[SegmentConfig]) -> list[FileWriter]:
    """Returns the writers of the per-image files that the config asks for: PNG masks and cut-outs."""
    writers = []
    if job.config.write_files:
        writers.append(FileWriter(job))
    if job.config.cutouts:
        writers.append(CutoutWriter(job))
    return writers


def train_and_segment(run: Run, plan: SegmentPlan) -> dict[str, Any]:
    """Trains a model on the inputs themselves, unless an earlier run has, and then segments with it."""
    videos = VideoSteps(run, plan.config, plan.inputs)
    job, registration = obtain_model(run, plan, videos.students)
    summary = segment_with_model(run, plan, job, videos, registration)
    ownership.delete_temporary_files(own_model(plan.config), ADAPTATION)
    return summary


def obtain_model(
    run: Run, plan: SegmentPlan, students: StudentTraining
) -> tuple[Job[SegmentConfig], dict[str, str]]:
    """Trains a model if needed; returns the segmentation job that uses it, and any error from registering the model."""
    config = plan.config
    if plan.learning is None:
        # The run that trained it may have failed to log it.
        return plan.job, run.store_model(cast("Model", plan.job.model), 0, is_new=False)
    from gwm.extras.adapt.steps import learn  # with all that trains; a given model needs none of it

    learned, summary = learn(run, plan.learning, students.train_before_model(plan.job, plan.learning))
    if learned.logits:
        write_cached_logits(own_model(config), learned.logits)
    model = replace(cast("Model", learned.model), scale=max(config.input_scales))
    job = job_with_model(config, plan.inputs, model, plan.contents)
    run.continue_with(job)
    if "registration_error" in summary:
        return job, {"registration_error": summary["registration_error"]}
    return job, {}


def check_coverage(running: JobRun, plan: SegmentPlan, summary: dict[str, Any]) -> None:
    """Raises GwmError if the inputs held nothing to segment, and warns of regions of interest that match no video."""
    config = plan.config
    if config.part is not None:
        return
    if not running.entries and not summary["units"]["quarantined"]:
        # The inputs are archives of something else, or videos that end too soon.
        time_range = f" from decode.start_s={config.decode.start_s:g} on" if config.decode.start_s else ""
        raise GwmError(f"There is no image or video in {config.images}{time_range}.")
    if not summary["dataset"]["num_photographs"]:
        plan.roi.say_unused({entry.source for entry in running.entries})


def validation_of(job: Job[SegmentConfig], entries: Sequence[ShardEntry]) -> dict[str, Any]:
    """Returns the saved validation results of the output folder, falling back on the model's if those still apply."""
    model_results = read_validation(str(job.config.model))
    output_results = read_validation(job.output.url)
    if "examples" in model_results:
        return model_results | output_results
    if output_results:
        return output_results
    # The results of a model that was trained on this output's videos do not apply once these are gone.
    is_trained_here = job.config.model == own_model(job.config)
    if is_trained_here and not any(entry.is_video for entry in entries):
        return {}
    return model_results
