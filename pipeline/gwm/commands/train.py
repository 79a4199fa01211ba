"""gwm train: flow shards -> segmenter, with DistributedDataParallel on Ray Train."""

import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from gwm.common.console import say
from gwm.common.errors import GwmError
from gwm.config import TrainConfig
from gwm.engine.bottleneck import of_training
from gwm.engine.job_run import engine_of
from gwm.engine.progress import read_progress, write_summary
from gwm.engine.run import Run, SharedOptions, open_run, uses_ray
from gwm.engine.workload import Workload
from gwm.extras.evaluate.validation_images import ValidationImages
from gwm.formats import layouts, ownership
from gwm.formats.checkpoints import TrainingState
from gwm.formats.comparison import read_comparison
from gwm.formats.instance_record import UNCHECKED, read_instance_record
from gwm.formats.model import Model, describe_backbone
from gwm.formats.validation import (
    IMAGES_FILE,
    read_validation,
    read_validation_images,
    write_validation_images,
)
from gwm.io import storage
from gwm.report.page import Sample
from gwm.report.training import no_gain_warning, write_training_report
from gwm.tracking.mlflow_logger import store_again
from gwm.training.instances import NO_OBJECTS
from gwm.training.job import TrainingPlan, begin_training, train_segmenter
from gwm.training.log import divergence_warning
from gwm.training.loop import published_state

NOT_VALIDATED = (
    "The validation scores of the earlier model are left out: give validation=FOLDER again to score this one."
)


def train(config: TrainConfig) -> dict[str, Any]:
    """Trains a segmenter on a flow dataset; returns the summary. A rerun resumes from the last checkpoint."""
    recorded = read_validation_images(config.output)
    images, unusable = validation_images(config, recorded)
    training = begin_training(replace(config, validation=config.validation or recorded))
    if (data := training.job.config.validation) not in (None, recorded):
        write_validation_images(training.job.output.url, str(data))
    job, warnings = training.job, [unusable]
    earlier = read_progress(job.output.url, "summary.json")
    if earlier.get("steps") != job.config.num_steps:  # it describes the model before an extension
        if "validation" in earlier and job.config.validation is None:
            warnings.append(NOT_VALIDATED)
        earlier = {}
    if training.is_finished:
        # A run that was killed at its very end has left them.
        ownership.delete_temporary_files(job.output.url, layouts.TRAINING)
        stored, samples = store_again(job, job.config.num_steps), list[Sample]()
        model = Model.open(job.output.url)
        scores = {"validation": earlier["validation"]} if "validation" in earlier else {}
        if images:
            with open_run(job, SharedOptions.of(config), Workload(is_small=lambda: True)) as run:
                scores, samples = validation_scores(run, images, model)
        workers: dict[str, Any] = {key: earlier[key] for key in ("engine", "num_workers") if key in earlier}
        others = {"instance_head": model.finds_instances, **stored, **scores, **workers}
        warnings += [NO_OBJECTS] * (NO_OBJECTS in str(earlier.get("warning")))
        state = replace(published_state(job.output.url), fallbacks=earlier.get("fallbacks", []))
        return summarise(training, state, 0.0, others, samples, warnings)

    with open_run(job, SharedOptions.of(config), training.workload) as run:
        began = time.monotonic()
        state = train_segmenter(run, training)
        model = Model.open(job.output.url)
        stored = run.store_model(model, job.config.num_steps)
        scores, samples = validation_scores(run, images, model) if images else ({}, [])
        busy = of_training(state.history, on_gpu=bool(job.config.placement.train_worker.num_gpus))
        run.logger.log_bottleneck(busy)
        engine = engine_of("train", on_ray=uses_ray(training.workload, run.options.cluster))
        workers = {"engine": engine, "num_workers": job.config.num_workers}
        others = {"instance_head": model.finds_instances, **stored, **scores, **workers, **busy}
        warnings += [NO_OBJECTS] * (training.trains_instances and not model.finds_instances)
        return summarise(training, state, time.monotonic() - began, others, samples, warnings)


def validation_images(config: TrainConfig, recorded: str | None) -> tuple[ValidationImages | None, str]:
    """Opens the given validation images, or else an earlier run's. If those fail, returns a warning instead."""
    if config.validation is not None:
        return ValidationImages.open(config.validation, config.classes), ""
    classes, earlier = config.classes, read_progress(config.output, "summary.json").get("validation", {})
    if not classes and "objects of other classes" in earlier.get("ignored", ()):
        classes = tuple(earlier["classes"])
    if classes and recorded is None:
        return None, "classes has no effect without validation=FOLDER."
    try:
        return None if recorded is None else ValidationImages.open(recorded, classes), ""
    except GwmError as error:
        return None, (
            f"The validation images of an earlier run were not scored again, because {str(error).rstrip('.')}. Name "
            f"others with validation=FOLDER, or delete {storage.join(config.output, IMAGES_FILE)} to do without."
        )


def validation_scores(
    run: Run, images: ValidationImages, model: Model
) -> tuple[dict[str, Any], list[Sample]]:
    """Scores trained and built-in model on validation images; returns the logged scores and examples to report."""
    validated = images.score(model.segmenter())
    run.logger.log_metrics(validated.metrics, step=run.job.config.num_steps)
    return {"validation": validated.scores}, validated.samples


def summarise(
    training: TrainingPlan,
    state: TrainingState,
    seconds: float,
    others: Mapping[str, Any],
    samples: Sequence[Sample] = (),
    warnings: Sequence[str] = (),
) -> dict[str, Any]:
    """Writes a training's summary (steps, final loss, validation, warnings) and its report; returns the summary."""
    job = training.job
    checked, comparison = read_validation(job.output.url), read_comparison(job.output.url)
    no_gain = no_gain_warning(comparison, others.get("validation"))
    record = read_instance_record(job.output.url) if others.get("instance_head") else None
    warnings = divergence_warning(state.history), no_gain, record.warning() if record else "", *warnings
    if any(warnings):
        checked["warning"] = " ".join(filter(None, (*warnings, checked.get("warning"))))
    summary = write_summary(
        job,
        counts={"skipped" if training.is_finished else "done": 1},
        seconds={"total": seconds},
        steps=job.config.num_steps,
        loss=state.history[-1].get("loss") if state.history else None,
        bad_batches=state.bad_batches,
        fallbacks=state.fallbacks,
        backbone=describe_backbone(training.segmenter),
        frames=training.flow.num_frames,
        fraction_read=training.fraction_read,
        flows=[each.url for each in training.flow.datasets],
        **({"held_out": comparison.summary()} if comparison else {}),
        **({"instances": record.summary()} if record else {}),
        **checked,
        **others,
    )
    if record and "objects" not in others.get("validation", {}):
        say(f"gwm: {UNCHECKED}")
    write_training_report(job.config, summary, comparison, state.history, samples)
    return summary
