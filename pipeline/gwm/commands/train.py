"""gwm train: flow shards -> segmenter, with DistributedDataParallel on Ray Train."""

import time
from collections.abc import Mapping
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
from gwm.report.training import no_gain_warning, write_training_report
from gwm.tracking.mlflow_logger import store_again
from gwm.training.job import Training, begin_training, train_segmenter
from gwm.training.log import divergence_warning
from gwm.training.loop import published_state


def train(config: TrainConfig) -> dict[str, Any]:
    """Trains a segmenter on a flow dataset; returns the summary. A rerun resumes from the last checkpoint."""
    images = None if config.validation is None else ValidationImages.open(config.validation)
    training = begin_training(config)
    job = training.job
    if training.is_finished:
        stored, scores = store_again(job, job.config.num_steps), {}
        if images:
            with open_run(job, SharedOptions.of(config), Workload(is_small=lambda: True)) as run:
                scores = validation_scores(run, images, Model.open(job.output.url))
        return summarise(training, published_state(job.output.url), 0.0, {**stored, **scores})

    with open_run(job, SharedOptions.of(config), training.workload) as run:
        began = time.monotonic()
        state = train_segmenter(run, training)
        model = Model.open(job.output.url)
        stored = run.store_model(model, job.config.num_steps)
        scores = validation_scores(run, images, model) if images else {}
        busy = of_training(state.history, on_gpu=bool(job.config.placement.train_worker.num_gpus))
        run.logger.log_bottleneck(busy)
        return summarise(training, state, time.monotonic() - began, {**stored, **scores, **busy})


def validation_scores(run: Run, images: ValidationImages, model: Model) -> dict[str, Any]:
    """Scores the trained and the built-in model on the validation images, for the summary and for MLflow."""
    scores = images.score(model.segmenter())
    metrics = {f"validation_j_{name}": scores[name] for name in ("trained", "builtin")}
    run.logger.log_metrics(metrics, step=run.job.config.num_steps)
    return {"validation": scores}


def summarise(
    training: Training, state: TrainingState, seconds: float, others: Mapping[str, Any]
) -> dict[str, Any]:
    """Writes the summary and the report; returns the summary."""
    job = training.job
    checked, comparison = read_validation(job.output.url), read_comparison(job.output.url)
    warnings = divergence_warning(state.history), no_gain_warning(comparison, others.get("validation"))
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
    write_training_report(job.config, summary, comparison, state.history)
    return summary
