"""gwm train: flow shards -> segmenter, with DistributedDataParallel on Ray Train."""

import time
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from gwm.common import storage
from gwm.common.console import say
from gwm.common.local_ray import is_one_machine
from gwm.common.placement import ClusterPlacement
from gwm.config import TrainConfig
from gwm.datasets.flow_reader import flow_of_training, fraction_read, open_flow_dataset
from gwm.datasets.model import Model, describe_backbone, read_validation
from gwm.job import Job
from gwm.runtime.progress import write_summary
from gwm.runtime.registered_model import model_folder
from gwm.runtime.run import resolve, start_run
from gwm.runtime.tracking import register_again, store_model
from gwm.training.checkpoints import TrainingState
from gwm.training.log import Listener, TrainingLog
from gwm.training.loop import (
    Ranks,
    TrainJob,
    initial_segmenter,
    published_state,
    set_up_training,
    train_worker,
)
from gwm_model.config import CONFIG_FILE


def train(config: TrainConfig) -> dict[str, Any]:
    """Trains a segmenter on a flow dataset; returns the summary. A rerun goes on from the last checkpoint."""
    flow = open_flow_dataset(config.flow, compact=True)
    is_trained = storage.exists(storage.join(config.output, CONFIG_FILE))
    cluster = ClusterPlacement(address=config.placement.address)
    here = config.num_workers == 1 and is_one_machine(cluster)
    job = open_job(config, has_network=not is_trained)
    if here and not is_trained:
        set_up_training(job.config.placement.train_worker)
    # Weights that do not fit are refused before anything is written.
    segmenter = initial_segmenter(job.config, job.model)
    backbone = describe_backbone(segmenter)
    job = job.begin()
    flow = flow_of_training(job.output.url, flow)
    num_steps = config.num_steps or flow.steps_needed()
    job = replace(
        job,
        config=replace(job.config, num_steps=num_steps),
        values={**job.values, "num_steps": num_steps},
    )
    read = {
        "frames": flow.num_frames,
        "fraction_read": fraction_read(flow.num_frames, num_steps, config.batch_size),
    }
    if is_trained:
        state = published_state(job.output.url)
        return finished(job, {"skipped": 1}, state, 0.0, backbone, **read, **register_again(job, num_steps))
    if read["fraction_read"] < 1:
        say(
            f"gwm: training reads {100 * read['fraction_read']:.3g} % of the {flow.num_frames:,} frames: {num_steps:,} "
            f"steps (num_steps) of {config.batch_size} (batch_size). gwm prepare max_frames=N computes less flow."
        )

    with start_run(job, unit="steps", total=num_steps, place=None if here else cluster) as run:
        run.tracker.log_dataset(flow.dataset.url, flow.shards, context="training")
        log = TrainingLog(job.output.url, run.tracker, run.progress)
        work = TrainJob(config=job.config, segmenter=segmenter, flow=flow, events=Listener(log.take))
        if here:  # around a single worker, Ray Train would start six processes of its own, in 17 to 20 s
            train_worker(work, Ranks())
        else:
            from gwm.training.on_ray import train_on_ray

            train_on_ray(work)
        log.check_finished()
        stored = store_model(run.tracker, job, Model.open(job.output.url).sha256, num_steps)
        seconds = time.monotonic() - run.began
    return finished(job, {"done": 1}, log.state, seconds, backbone, **read, **stored)


def open_job(config: TrainConfig, *, has_network: bool) -> Job[TrainConfig]:
    """The job with the model that it starts from, if any."""
    config = storage.with_absolute_paths(config)
    if config.initial_model is None:
        return resolve("train", config, has_network=has_network)
    url = model_folder(config.initial_model, config.tracking, config.output)
    model = Model.open(url)
    config = replace(config, initial_model=url)
    return resolve(
        "train", config, {"initial_model_sha256": model.sha256}, has_network=has_network, model=model
    )


def finished(
    job: Job[TrainConfig],
    counts: Mapping[str, int],
    state: TrainingState,
    seconds: float,
    backbone: Mapping[str, str],
    **others: object,
) -> dict[str, Any]:
    """Writes and returns the summary."""
    return write_summary(
        job,
        counts=counts,
        seconds={"total": seconds},
        steps=job.config.num_steps,
        loss=state.history[-1].get("loss") if state.history else None,
        bad_batches=state.bad_batches,
        fallbacks=state.fallbacks,
        backbone=backbone,
        **read_validation(job.output.url),
        **others,
    )
