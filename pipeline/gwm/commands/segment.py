"""gwm segment: images or videos -> mask shards, by a model that is given or that is trained on them first.

What only videos need is imported from `extras/recordings` once there is a video.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, cast

from gwm.adaptation.layout import ADAPTATION
from gwm.commands.segment_plan import FIRST_INPUTS, SegmentPlan, job_with_model, plan_segment
from gwm.common.console import say, say_once
from gwm.common.errors import GwmError
from gwm.config import SegmentConfig
from gwm.engine.capacity import machines_used
from gwm.engine.job import Job
from gwm.engine.job_run import JobRun
from gwm.engine.marking import accept_inputs, marks_output
from gwm.engine.run import Run, open_run
from gwm.extras.render.cutout_writer import CutoutWriter
from gwm.extras.render.overlays import write_overlays
from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.model import Model, write_cached_logits
from gwm.formats.side_files import STUDENTS
from gwm.formats.validation import read_validation
from gwm.io import storage
from gwm.masks.chunks import StandIns
from gwm.masks.flagged import flagged_summary
from gwm.masks.image_files import FileWriter
from gwm.masks.job import masks_rest_on, own_model, tidy_output, write_masks
from gwm.masks.merging import record_merging
from gwm.masks.quality import quality_metrics
from gwm.masks.segment_images import SegmentImages
from gwm.masks.unfinished_videos import unfinished_videos
from gwm.report.masks import Section, write_segment_report
from gwm.resume.shared_names import reserve_own_folder
from gwm.resume.to_do import JobInputs
from gwm.resume.videos import videos_of
from gwm_model.provenance import with_terms

if TYPE_CHECKING:
    from gwm.adaptation.plan import LearningPlan
    from gwm.adaptation.steps import Step

SLOW_JOB_S = 300.0
"""The time of all workers' networks after which a job counts as slow."""
TRY_DISTILL = (
    "gwm: for many images of the same scenes, gwm distill turns this model into a detector that is several times as "
    "fast; gwm distill --help has examples."
)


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
    registration: Mapping[str, str] | None = None,
) -> dict[str, Any]:
    """Segments all inputs with a trained model, and writes the masks, the run's summary and its report."""
    inputs = plan.inputs
    rests_on = masks_rest_on(job)
    job = job.begin(inputs.root, plan.kept_types, rests_on)
    reserve_own_folder(job.output, inputs.spec, inputs)
    plan.roi.keep_in(job.output)
    accept_inputs(inputs)
    with run.start(job, plan.workload, unit="chunks") as running:
        say_how_to_speed_up(job, plan)
        stand_ins = train_camera_networks(run, running, plan) if job.config.fast_path else None
        running.logger.use_model(cast("Model", job.model).sha256)
        write_masks(running, inputs, file_writers(job), stand_ins, after_unit=suggest_distilling)
        results: dict[str, Any] = {}
        for step in LATER_STEPS:
            results |= step(running, plan)
        summary = running.write_summary(
            images=running.totals.num_rows,
            errors=running.totals.num_errors,
            rests_on=with_terms(rests_on | job.output.record.rests_on),
            machines=machines_used(job.config, on_ray=running.executor.on_ray),
            **{**results, **(registration or {})},
        )
    check_coverage(running, plan, summary)
    sections = report_sections(running, inputs)
    write_segment_report(job, summary, running.entries, inputs, sections=sections, executor=running.executor)
    if run.logger.is_tracking:
        run.logger.log_output(quality_metrics(job.output, running.entries))
    run.logger.log_result(summary)
    return summary


def file_writers(job: Job[SegmentConfig]) -> list[FileWriter]:
    """Returns the writers of the per-image files that the config asks for: PNG masks and cut-outs."""
    writers = []
    if job.config.write_files:
        writers.append(FileWriter(job))
    if job.config.cutouts:
        writers.append(CutoutWriter(job))
    return writers


def say_how_to_speed_up(job: Job[SegmentConfig], plan: SegmentPlan) -> None:
    """Names `fast_path` if an instance head is about to look at every frame of new videos, only by default."""
    if (
        job.output.record.frames_as_stills
        and cast("Model", job.model).capabilities.has_video_mode
        and plan.config.fast_path is None
        and not plan.config.needs_full_model
        and plan.inputs.new_videos(job.output, FIRST_INPUTS)
    ):
        say(
            "gwm: the instance head looks at every frame. For long videos of static cameras, fast_path=true in a "
            "new output is many times faster, but finds objects only by dividing the foreground mask."
        )


def suggest_distilling(running: JobRun) -> None:
    """Names `gwm distill` once an instance head has worked for so long that a compact detector may pay."""
    if running.totals.seconds[SegmentImages.name()] < SLOW_JOB_S:
        return
    model = cast("Model", running.job.model)
    if running.job.config.write_objects and model.finds_instances and model.capabilities.has_features:
        say_once(TRY_DISTILL)


def train_camera_networks(run: Run, running: JobRun, plan: SegmentPlan) -> StandIns | None:
    """Trains the per-camera networks that unfinished videos lack; returns all of the output's, if it may have any."""
    job = running.job
    videos = unfinished_videos(running, plan.inputs)
    if not videos and not storage.is_folder(storage.join(job.output.url, STUDENTS)):
        return None
    from gwm.extras.recordings.students.job import StudentTraining

    training = StudentTraining(run, retries=plan.learning is None)  # else this command has just tried them
    return training.train(
        running,
        videos,
        on_motion="direct" in plan.contents and plan.config.makes_model,
        with_small_overlays=bool(job.config.write_files) and plan.config.write_files is None,
    )


def track_objects(running: JobRun, plan: SegmentPlan) -> dict[str, Any]:
    """Tracks the objects of the videos that lack tracks."""
    if not running.job.config.write_objects:
        return {}
    videos = list(videos_of(plan.inputs, running.job.output))
    if not videos:
        return {}
    from gwm.extras.recordings.tracks.job import track_videos

    return track_videos(running, videos)


def tidy(running: JobRun, plan: SegmentPlan) -> dict[str, Any]:
    """Prunes the output if that is asked for, and restores its missing files."""
    tidy_output(running, plan.inputs, file_writers(running.job))
    return {}


def render_videos(running: JobRun, plan: SegmentPlan) -> dict[str, Any]:
    """Writes the missing overlay videos and cut-outs."""
    config = running.job.config
    written: dict[str, Any] = {"overlays": {}}
    if config.write_files:  # hours of video are drawn only if the user has set this option
        written["overlays"] = write_overlays(running, plan.inputs, is_asked=plan.config.write_files is True)
    if config.cutouts:
        written["cutouts"] = write_overlays(running, plan.inputs, is_asked=True, cut_out=True)
    return written


def sum_up(running: JobRun, _plan: SegmentPlan) -> dict[str, Any]:
    """Sums up all shards of the output, which the steps after this one find in `running.entries`."""
    job = running.job
    totals = running.sum_up()
    flagged = flagged_summary(job.output, running.entries, cast("Model", job.model).capabilities)
    return totals | flagged | record_merging(running)


def check_recordings(running: JobRun, plan: SegmentPlan) -> dict[str, Any]:
    """Checks the masks of new videos against their motion, and says which videos have per-camera networks."""
    if not any(entry.is_video for entry in running.entries):
        return {}
    from gwm.extras.recordings.check import check_videos
    from gwm.extras.recordings.students.records import fast_path_summary, records_by_video

    records = records_by_video(running.job.output, running.entries)
    check_videos(running, plan.inputs, records)
    return fast_path_summary(records, running.entries)


def saved_validation(running: JobRun, _plan: SegmentPlan) -> dict[str, Any]:
    """Returns the saved validation results of the output folder, falling back on the model's if those still apply."""
    job = running.job
    model_results = read_validation(str(job.config.model))
    output_results = read_validation(job.output.url)
    if "examples" in model_results:
        return model_results | output_results
    if output_results:
        return output_results
    if any(entry.is_video for entry in running.entries):
        return model_results
    # The results of a model that was trained on this output's videos do not apply once these are gone.
    is_trained_here = job.config.model == own_model(job.config)
    return {} if is_trained_here or "warning" not in model_results else {"warning": model_results["warning"]}


LATER_STEPS: Sequence[Callable[[JobRun, SegmentPlan], dict[str, Any]]] = (
    track_objects,
    tidy,
    render_videos,
    sum_up,
    check_recordings,
    saved_validation,
)
"""What follows the masks job, in this order. Each step returns its part of the summary."""


def report_sections(running: JobRun, inputs: JobInputs) -> list[Section]:
    """Returns what videos add to the report."""
    if not any(entry.is_video for entry in running.entries):
        return []
    from gwm.extras.recordings.report.section import recording_sections

    return recording_sections(running, inputs)


def train_and_segment(run: Run, plan: SegmentPlan) -> dict[str, Any]:
    """Trains a model on the inputs themselves, unless an earlier run has, and then segments with it."""
    job, registration = obtain_model(run, plan)
    summary = segment_with_model(run, plan, job, registration)
    ownership.delete_temporary_files(own_model(plan.config), ADAPTATION)
    return summary


def obtain_model(run: Run, plan: SegmentPlan) -> tuple[Job[SegmentConfig], dict[str, str]]:
    """Trains a model if needed; returns the segmentation job that uses it, and the outcome of any registration."""
    config = plan.config
    if plan.learning is None:
        # The run that trained it may have failed to log it.
        trained = cast("Model", plan.job.model)
        warning = read_validation(trained.url).get("warning", "")
        return plan.job, run.store_model(trained, 0, is_new=False, warning=warning)
    from gwm.adaptation.steps import learn  # with all that trains; a given model needs none of it

    learned, summary = learn(run, plan.learning, train_first_cameras(run, plan, plan.learning))
    if learned.logits:
        write_cached_logits(own_model(config), learned.logits)
    model = replace(cast("Model", learned.model), scale=max(config.input_scales, default=1.0))
    job = job_with_model(config, plan.inputs, model, plan.contents)
    run.continue_with(job)
    return job, {key: summary[key] for key in ("registered_as", "registration_error") if key in summary}


def train_first_cameras(run: Run, plan: SegmentPlan, learning: "LearningPlan") -> "list[Step] | None":
    """Trains per-camera networks on motion. Returns the steps of a fallback model, or None if a full one is needed."""
    from gwm.extras.recordings.students.stored import CameraNetworks

    job = plan.job
    stored = CameraNetworks(job.output.url, job.values)
    videos = plan.inputs.new_videos(None, FIRST_INPUTS)
    steps = None
    if stored.are_direct and learning.videos:
        from gwm.extras.recordings.students.job import StudentTraining

        steps = StudentTraining(run, retries=True).train_before_model(job, learning, plan.inputs, videos)
    if not Dataset.found(job.output.url):  # a killed run may have trained for other videos or options
        stored.keep_only((video.source.name, video.keys) for video in videos)
    return steps


def check_coverage(running: JobRun, plan: SegmentPlan, summary: dict[str, Any]) -> None:
    """Raises GwmError if the inputs held nothing to segment, and warns of doubts about which video has which region."""
    config = plan.config
    if config.part is not None:
        return
    if not running.entries and not summary["units"]["quarantined"]:
        # The inputs are archives of something else, or videos that end too soon.
        time_range = f" from decode.start_s={config.decode.start_s:g} on" if config.decode.start_s else ""
        raise GwmError(f"There is no image or video in {config.images}{time_range}.")
    if not summary["dataset"]["num_photographs"]:
        plan.roi.say_doubts({entry.source for entry in running.entries})
