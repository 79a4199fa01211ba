"""gwm train: flow shards -> segmenter, with DistributedDataParallel on Ray Train."""

import time
from collections.abc import Mapping, Sequence
from typing import Any

from gwm.config import TrainConfig
from gwm.engine.bottleneck import of_training
from gwm.engine.progress import write_summary
from gwm.engine.run import Run, SharedOptions, open_run
from gwm.engine.workload import Workload
from gwm.extras.evaluate.validation_images import ValidationImages
from gwm.formats.checkpoints import TrainingState
from gwm.formats.comparison import read_comparison
from gwm.formats.model import Model, describe_backbone
from gwm.formats.validation import read_validation
from gwm.report.page import Sample
from gwm.report.training import no_gain_warning, write_training_report
from gwm.tracking.mlflow_logger import store_again
from gwm.training.instances import NO_OBJECTS
from gwm.training.job import Training, begin_training, train_segmenter
from gwm.training.log import divergence_warning
from gwm.training.loop import published_state


def train(config: TrainConfig) -> dict[str, Any]:
    """Trains a segmenter on a flow dataset; returns the summary. A rerun resumes from the last checkpoint."""
    images = None if config.validation is None else ValidationImages.open(config.validation)
    training = begin_training(config)
    job = training.job
    if training.is_finished:
        stored, scores, samples = store_again(job, job.config.num_steps), dict[str, Any](), list[Sample]()
        model = Model.open(job.output.url)
        if images:
            with open_run(job, SharedOptions.of(config), Workload(is_small=lambda: True)) as run:
                scores, samples = validation_scores(run, images, model)
        others = {"instance_head": model.finds_instances, **stored, **scores}
        return summarise(training, published_state(job.output.url), 0.0, others, samples)

    with open_run(job, SharedOptions.of(config), training.workload) as run:
        began = time.monotonic()
        state = train_segmenter(run, training)
        model = Model.open(job.output.url)
        stored = run.store_model(model, job.config.num_steps)
        scores, samples = validation_scores(run, images, model) if images else ({}, [])
        busy = of_training(state.history, on_gpu=bool(job.config.placement.train_worker.num_gpus))
        run.logger.log_bottleneck(busy)
        others = {"instance_head": model.finds_instances, **stored, **scores, **busy}
        return summarise(training, state, time.monotonic() - began, others, samples)


def validation_scores(
    run: Run, images: ValidationImages, model: Model
) -> tuple[dict[str, Any], list[Sample]]:
    """Scores trained and built-in model on validation images; returns the logged scores and examples to report."""
    validated = images.score(model.segmenter())
    run.logger.log_metrics(validated.metrics, step=run.job.config.num_steps)
    return {"validation": validated.scores}, validated.samples


def summarise(
    training: Training,
    state: TrainingState,
    seconds: float,
    others: Mapping[str, Any],
    samples: Sequence[Sample] = (),
) -> dict[str, Any]:
    """Writes a training's summary (steps, final loss, validation, warnings) and its report; returns the summary."""
    job = training.job
    checked, comparison = read_validation(job.output.url), read_comparison(job.output.url)
    warnings: tuple[str, ...] = (
        divergence_warning(state.history),
        no_gain_warning(comparison, others.get("validation")),
    )
    if training.trains_instances and not training.is_finished and not others["instance_head"]:
        warnings += (NO_OBJECTS,)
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
        **checked,
        **others,
    )
    write_training_report(job.config, summary, comparison, state.history, samples, training.flow)
    return summary
