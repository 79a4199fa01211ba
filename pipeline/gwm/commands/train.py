"""gwm train: flow shards -> segmenter, data-parallel on Ray Train."""

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from gwm.common.console import say
from gwm.common.errors import GwmError
from gwm.config import TrainConfig
from gwm.engine.bottleneck import of_training
from gwm.engine.job_run import engine_of
from gwm.engine.marking import marks_output
from gwm.engine.progress import write_summary
from gwm.engine.resources import beside_caller
from gwm.engine.run import Run, SharedOptions, open_run, uses_ray
from gwm.extras.evaluate.validation_images import ValidationImages
from gwm.formats import layouts, ownership
from gwm.formats.checkpoints import TrainingState
from gwm.formats.comparison import HeldOutComparison, read_comparison
from gwm.formats.gain import Gain
from gwm.formats.instance_record import UNCHECKED, read_instance_record
from gwm.formats.job_states import read_progress
from gwm.formats.model import Model, describe_backbone
from gwm.formats.provenance import model_rests_on
from gwm.formats.validation import (
    IMAGES_FILE,
    read_validation,
    read_validation_images,
    write_validation_images,
)
from gwm.io import storage
from gwm.report.page import Sample
from gwm.report.training import no_gain_over_initial_warning, no_gain_warning, write_training_report
from gwm.tracking.mlflow_logger import MlflowLogger, reopened, store_model
from gwm.training.instances import NO_OBJECTS
from gwm.training.job import TrainingPlan, begin_training, new_videos, new_videos_warning, train_segmenter
from gwm.training.log import divergence_warning
from gwm.training.loop import published_state
from gwm.training.reduction import divided_background_warning
from gwm_model.provenance import with_terms

NOT_VALIDATED = (
    "The validation scores of the earlier model are left out: give validation=FOLDER again to score this one."
)


@dataclass(frozen=True, kw_only=True)
class TrainingResult:
    """What the summary and the report say of a training."""

    model: Model
    state: TrainingState
    details: Mapping[str, Any]
    """Further entries of the summary, such as validation scores and the number of workers."""
    samples: Sequence[Sample]
    """Validation images with their masks, for the report."""
    found_no_objects: bool
    """Whether an instance head was to be trained, and the model has none."""
    usual_border: Sequence[float] | None
    """Each region's share of the training frames' border, if the model records it."""


@marks_output
def train(config: TrainConfig) -> dict[str, Any]:
    """Trains a segmenter on a flow dataset; returns the summary. A rerun resumes from the last checkpoint."""
    began_s = time.monotonic()
    config = beside_caller(config)
    recorded_url = read_validation_images(config.output)
    images, validation_warning = validation_images(config, recorded_url)
    training = begin_training(replace(config, validation=config.validation or recorded_url))
    job = training.job
    if job.config.validation not in (None, recorded_url):
        write_validation_images(job.output.url, str(job.config.validation))

    warnings = [validation_warning]
    earlier_summary = read_progress(job.output.url, "summary.json")
    if earlier_summary.get("steps") != job.config.num_steps:  # it describes the model before an extension
        if "validation" in earlier_summary and job.config.validation is None:
            warnings.append(NOT_VALIDATED)
        earlier_summary = {}

    if training.is_finished:
        # A run that was killed at its very end has left them.
        ownership.delete_temporary_files(job.output.url, layouts.TRAINING)
        with reopened(job) as logger:
            result = _score_again(logger, training, images, earlier_summary)
            summary = summarise(logger, training, result, warnings)
            return _published(logger, training, summary, {"total": 0.0})
    with open_run(job, SharedOptions.of(config), training.workload) as run:
        log = train_segmenter(run, training)
        log.phases.begin("validation")
        result = _score(run, training, log.state, images)
        log.phases.begin("report")
        summary = summarise(run.logger, training, result, warnings)
        total_s = time.monotonic() - began_s
        seconds = log.seconds(total_s)
        bottleneck = of_training(seconds, on_gpu=bool(job.config.placement.train_worker.num_gpus))
        return _published(run.logger, training, summary | bottleneck, seconds | {"total": total_s})


def _published(
    logger: MlflowLogger, training: TrainingPlan, values: Mapping[str, Any], seconds: Mapping[str, float]
) -> dict[str, Any]:
    """Writes, logs and returns the summary."""
    status = "skipped" if training.is_finished else "done"
    summary = write_summary(training.job, counts={status: 1}, seconds=seconds, **values)
    logger.log_result(summary)
    return summary


def _score(
    run: Run, training: TrainingPlan, state: TrainingState, images: ValidationImages | None
) -> TrainingResult:
    """Scores the model that this run has finished on the validation images, if any."""
    job = training.job
    model = Model.open(job.output.url)
    scores: dict[str, Any] = {}
    samples: list[Sample] = []
    if images:
        scores, samples = validation_scores(run.logger, images, model, job.config.num_steps)
    engine = engine_of("train", on_ray=uses_ray(training.workload, run.options.cluster))
    workers = {"engine": engine, "num_workers": job.config.num_workers}
    return TrainingResult(
        model=model,
        state=state,
        details={"instance_head": model.finds_instances, **scores, **workers},
        samples=samples,
        found_no_objects=training.trains_instances and not model.finds_instances,
        usual_border=model.segmenter().usual_border,
    )


def _score_again(
    logger: MlflowLogger,
    training: TrainingPlan,
    images: ValidationImages | None,
    earlier_summary: Mapping[str, Any],
) -> TrainingResult:
    """Scores the model that an earlier run has finished. The rest of the result is that run's."""
    job = training.job
    model = Model.open(job.output.url)
    scores: dict[str, Any] = {}
    samples: list[Sample] = []
    if images:
        scores, samples = validation_scores(logger, images, model, job.config.num_steps)
    elif "validation" in earlier_summary:
        scores = {"validation": earlier_summary["validation"]}
    workers = {key: earlier_summary[key] for key in ("engine", "num_workers") if key in earlier_summary}
    has_sought_objects = read_instance_record(job.output.url) is not None
    return TrainingResult(
        model=model,
        state=replace(published_state(job.output.url), fallbacks=earlier_summary.get("fallbacks", [])),
        details={"instance_head": model.finds_instances, **scores, **workers},
        samples=samples,
        found_no_objects=has_sought_objects and not model.finds_instances,
        usual_border=model.segmenter().usual_border,
    )


def validation_images(config: TrainConfig, recorded: str | None) -> tuple[ValidationImages | None, str]:
    """Opens the given validation images, or else an earlier run's. If those fail, returns a warning instead."""
    if config.validation is not None:
        return ValidationImages.open(config.validation, config.classes), ""
    classes = config.classes
    earlier_scores = read_progress(config.output, "summary.json").get("validation", {})
    if not classes and "objects of other classes" in earlier_scores.get("ignored", ()):
        classes = tuple(earlier_scores["classes"])  # the earlier run was limited to these
    if recorded is None:
        warning = "classes has no effect without validation=FOLDER." if classes else ""
        return None, warning
    try:
        return ValidationImages.open(recorded, classes), ""
    except GwmError as error:
        return None, (
            f"The validation images of an earlier run were not scored again, because {str(error).rstrip('.')}. Name "
            f"others with validation=FOLDER, or delete {storage.join(config.output, IMAGES_FILE)} to do without."
        )


def validation_scores(
    logger: MlflowLogger, images: ValidationImages, model: Model, step: int
) -> tuple[dict[str, Any], list[Sample]]:
    """Scores trained and built-in model on validation images; returns the logged scores and examples to report."""
    validated = images.score(model.segmenter())
    logger.log_metrics(validated.metrics, step=step)
    return {"validation": validated.scores}, validated.samples


def _logged_gains(logger: MlflowLogger, comparison: HeldOutComparison, step: int) -> dict[str, Any]:
    """Logs the gains on held-out videos with their intervals; returns the summary's `held_out` and `over_initial`."""
    sections = {"held_out": comparison.summary()}
    if over_initial := comparison.over_initial():
        sections["over_initial"] = over_initial
    for name, compared in sections.items():
        logger.log_metrics(Gain.of(compared).metrics(name), step=step)
    return sections


def summarise(
    logger: MlflowLogger, training: TrainingPlan, result: TrainingResult, warnings: Sequence[str]
) -> dict[str, Any]:
    """Logs a training's model with its warnings, and writes its report; returns its entries of the summary."""
    job = training.job
    state = result.state
    checks = read_validation(job.output.url)
    comparison = read_comparison(job.output.url)
    instances = read_instance_record(job.output.url) if result.details.get("instance_head") else None
    num_new = new_videos(training)
    new_warnings = [
        divergence_warning(state.history),
        divided_background_warning(result.usual_border),
        no_gain_warning(comparison, result.details.get("validation")),
        no_gain_over_initial_warning(comparison),
        new_videos_warning(training, num_new),
        instances.warning() if instances else "",
        *warnings,
        NO_OBJECTS if result.found_no_objects else "",
    ]
    if any(new_warnings):
        all_warnings = [*new_warnings, checks.get("warning")]
        checks["warning"] = " ".join(warning for warning in all_warnings if warning)
    sections = _logged_gains(logger, comparison, job.config.num_steps) if comparison else {}
    if num_new is not None:
        sections["new_videos"] = num_new
    if instances:
        sections["instances"] = instances.summary()
    registration = store_model(
        logger,
        result.model,
        job.config.tracking,
        job.config.num_steps,
        is_new=not training.is_finished,
        warning=checks.get("warning", ""),
    )
    summary = dict(
        steps=job.config.num_steps,
        loss=state.history[-1].get("loss") if state.history else None,
        bad_batches=state.bad_batches,
        fallbacks=state.fallbacks,
        backbone=describe_backbone(training.segmenter),
        rests_on=with_terms(model_rests_on(result.model)),
        frames=training.flow.num_frames,
        fraction_read=training.fraction_read,
        flows=[dataset.url for dataset in training.flow.datasets],
        **sections,
        **checks,
        **result.details,
        **registration,
    )
    if instances and "objects" not in result.details.get("validation", {}):
        say(f"gwm: {UNCHECKED}")
    write_training_report(job.config, summary, comparison, state.history, result.samples)
    return summary
