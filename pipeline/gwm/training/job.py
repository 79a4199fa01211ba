"""The job that trains a segmenter on flow shards: all of `gwm train`, and the last step of adapting to videos."""

import json
import time
from dataclasses import dataclass, replace
from typing import Literal

from gwm.common.console import say
from gwm.common.errors import GwmError
from gwm.config import TrainConfig
from gwm.engine.bottleneck import of_training
from gwm.engine.job import Job
from gwm.engine.resolve import resolve, with_backbone
from gwm.engine.resources import torch_device
from gwm.engine.run import Run, SharedOptions, uses_ray
from gwm.engine.watch import Work
from gwm.engine.workload import Workload
from gwm.formats import layouts, ownership
from gwm.formats.checkpoints import (
    CHECKPOINTS,
    INITIAL_MODEL,
    Checkpoint,
    Checkpoints,
    step_of,
)
from gwm.formats.flow_reader import (
    FlowDataset,
    flow_as_begun,
    flow_of_training,
    fraction_read,
    open_training_flow,
    steps_for,
)
from gwm.formats.model import Model, write_segmenter
from gwm.formats.model_folder import has_model
from gwm.formats.provenance import flow_rests_on
from gwm.formats.record import DatasetRecord, closed_error, read_record, update_record
from gwm.formats.seen_videos import are_seen, marks_of, read_seen_before, seen_by, write_seen_before
from gwm.io import config_paths, storage
from gwm.tracking.registered_model import copy_segmenter, is_builtin, is_named, model_folder
from gwm.training.held_out import Baselines
from gwm.training.initial import initial_segmenter
from gwm.training.instance_labels import load_sam_for_labels
from gwm.training.label_job import compute_labels, pays_to_label_ahead
from gwm.training.log import Listener, TrainingLog
from gwm.training.loop import TrainJob, published_state, train_worker
from gwm.training.prior import builtin_beside, fit_prior
from gwm.training.ranks import Ranks
from gwm.training.recipe import expects_residual_head, with_auto_options, with_recipe_steps
from gwm.training.split import MIN_NEW_VIDEOS, VideoSplit, split_videos, with_recordings
from gwm.training.steps import set_up_training
from gwm_model import provenance
from gwm_model.config import CONFIG_FILE
from gwm_model.networks.segmenter import Segmenter
from gwm_model.networks.two_region_head import TwoRegionHead

Start = Literal["new", "resumed", "extended", "finished"]
"""How a run finds its training. An extended one is asked for more steps than it began with."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingPlan:
    """A validated training job whose output has been created or reopened."""

    job: Job[TrainConfig]
    """The job, with `num_steps` resolved."""
    flow: FlowDataset
    segmenter: Segmenter
    """The initial segmenter, before any training step."""
    builtin: Segmenter | None
    """The built-in model, if the training needs it beside a segmenter with another backbone."""
    seen_before: provenance.VideoMarks | None
    """The videos of the initial model. It is None without one, and in a training that began without this record."""
    workload: Workload
    is_finished: bool
    """Whether an earlier run has already completed this training."""

    @property
    def trains_instances(self) -> bool:
        """Whether to train an instance head: only with a frozen backbone, a linear probe and `instance_steps` not 0."""
        is_default = self.segmenter.object_probe is not None and self.segmenter.config.backbone.frozen
        has_examples = self.segmenter.is_fitted_to_boxes  # motion must not overrule the user's boxes
        return is_default and not has_examples and self.job.config.instance_steps != 0

    @property
    def fraction_read(self) -> float:
        """The fraction of the flow dataset's frames that this training reads."""
        return fraction_read(self.flow.num_frames, self.job.config.num_steps, self.job.config.batch_size)


def begin_training(config: TrainConfig, *, adds_probe: bool = True) -> TrainingPlan:
    """Opens the flow and the output, and builds the segmenter; rejects mismatched weights before writing anything.

    A default head needs its probe only for new scenes, so a job that segments its own training videos adds none.
    """
    flow = open_training_flow(config.flow)
    existing = read_record(config.output)
    begun_flow = flow_as_begun(storage.absolute(config.output), flow) if existing else None
    config = with_recipe_steps(config, begun_flow or flow, existing)
    start = start_of(config, existing, begun_flow or flow)
    is_finished = start == "finished"
    workload = Workload(training_workers=config.num_workers)
    job = training_job(config, flow, existing, has_network=not is_finished)
    if not is_finished and not uses_ray(workload, SharedOptions.of(config).cluster):
        set_up_training(job.config.placement.train_worker)
    segmenter = initial_segmenter(job.config, job.model)
    _keep_or_drop_instance_head(segmenter)
    job = with_backbone(job, segmenter)

    is_builtin_needed = not is_finished and (job.model is None or adds_probe)
    builtin = builtin_beside(segmenter) if is_builtin_needed else None
    rests_on = _training_rests_on(segmenter, begun_flow or flow) | (builtin.rests_on if builtin else set())

    if existing is not None:
        _continue_output(job, existing, start)
    job = job.begin(rests_on=rests_on)
    segmenter.rests_on = rests_on | job.output.record.rests_on  # an earlier version may have begun it
    if job.model is not None:
        segmenter.trained_on = seen_by(job.model.url)
        if begun_flow is None and adds_probe:
            write_seen_before(job.output.url, segmenter.trained_on)
    flow = begun_flow or flow_of_training(job.output.url, flow)

    head = segmenter.residual_head
    if head is not None:
        segmenter.usual_border = None
        if job.config.objective.pseudo_label_weight == 0:
            segmenter.forget_meaning_of_regions()
        elif adds_probe:
            head.add_probe()
    num_steps = config.num_steps or steps_for(
        flow.num_frames, is_residual=head is not None, batch_size=config.batch_size
    )
    config = replace(job.config, num_steps=num_steps)
    if job.model is not None:
        config = replace(config, segmenter=segmenter.config)
        if not is_finished and adds_probe:
            write_segmenter(segmenter, ownership.mark_nested(storage.join(job.output.url, INITIAL_MODEL)))
    return TrainingPlan(
        job=replace(job, config=config, values={**job.values, "num_steps": num_steps}),
        flow=flow,
        segmenter=segmenter,
        builtin=builtin,
        seen_before=read_seen_before(job.output.url),
        workload=workload,
        is_finished=is_finished,
    )


def _training_rests_on(segmenter: Segmenter, flow: FlowDataset) -> provenance.RestsOn:
    """Returns the pretrained weights of a training's start and of its flow, and those of the labeller if it has one."""
    names = segmenter.rests_on | flow_rests_on(flow.datasets)
    return names if segmenter.residual_head is None else names | {provenance.BUILTIN}


def _keep_or_drop_instance_head(segmenter: Segmenter) -> None:
    """Drops an initial model's instance head if training will change its features; says so, or that examples stay."""
    if segmenter.instance_head is not None and not segmenter.config.backbone.frozen:
        say(
            "gwm: warning: the initial model's instance head cannot be kept, because its backbone is trained too."
        )
        segmenter.instance_head = None
        segmenter.class_name = None
        segmenter.class_id = None
    elif segmenter.is_fitted_to_boxes:
        say("gwm: the initial model's instance head was fitted to examples, and is kept as it is.")


def start_of(config: TrainConfig, existing: DatasetRecord | None, flow: FlowDataset) -> Start:
    """Returns whether a training is new, resumed, already finished, or extended to more steps than it began with."""
    if existing is not None and _asks_for_more_steps(config, existing, flow):
        return "extended"
    if has_model(config.output):
        return "finished"
    return "new" if existing is None else "resumed"


def planned_training(config: TrainConfig) -> tuple[FlowDataset, int]:
    """Returns the flow and the steps that a run would take, and raises GwmError as a rerun would; writes nothing."""
    flow = open_training_flow(config.flow)
    existing = read_record(config.output)
    if existing is not None:
        flow = flow_as_begun(storage.absolute(config.output), flow) or flow
    config = with_recipe_steps(config, flow, existing)
    if existing is not None:
        initial_model = config.initial_model
        if initial_model is None or is_builtin(initial_model) or _opens_without_download(initial_model):
            job = training_job(config, flow, existing, has_network=False)
            _check_options(job, is_extended=_asks_for_more_steps(config, existing, flow))
    return flow, config.num_steps or default_steps(config, flow)


def _opens_without_download(model: str) -> bool:
    """Whether a model can be opened without downloading or copying it."""
    return not is_named(model) and has_model(model)


def _newest_checkpoint(output: str) -> Checkpoint | None:
    """Reads the segmenter's newest intact checkpoint in a training's output."""
    checkpoint, _ = Checkpoints(storage.join(storage.absolute(output), CHECKPOINTS)).newest()
    return checkpoint


def _check_options(job: Job[TrainConfig], *, is_extended: bool) -> None:
    """Raises GwmError if the job's output was begun with other options."""
    may_differ = ["flow"]  # it may have moved: only its shards count
    if is_extended:
        may_differ.append("num_steps")
    job.check_output(unknown=may_differ)


def _continue_output(job: Job[TrainConfig], existing: DatasetRecord, start: Start) -> None:
    """Checks that an existing output fits the job, and brings its files and its record up to date."""
    is_extended = start == "extended"
    _check_options(job, is_extended=is_extended)
    if is_extended:
        _reopen(job)
    if is_extended or existing.text("flow") != job.values["flow"]:
        update_record(job.output.url, job.values)


def default_steps(config: TrainConfig, flow: FlowDataset) -> int:
    """Returns the default `num_steps`, as far as it can be determined without downloading or copying a model."""
    is_residual = _will_have_residual_head(config)
    return steps_for(flow.num_frames, is_residual=is_residual, batch_size=config.batch_size)


def _will_have_residual_head(config: TrainConfig) -> bool:
    """Whether the segmenter will have a residual head: by the initial model if that is at hand, else by the options."""
    if config.initial_model and _opens_without_download(config.initial_model):
        return Model.open(config.initial_model).segmenter().residual_head is not None
    return expects_residual_head(config, read_record(config.output))


def _logged_steps(output: str) -> int:
    """Returns the last step in a finished training's metrics, or 0 without them."""
    history = published_state(output).history
    return int(history[-1]["step"]) if history else 0


def _asks_for_more_steps(config: TrainConfig, begun: DatasetRecord, flow: FlowDataset) -> bool:
    """Whether the config names more steps than an existing training began with. A `num_steps` of 0 is the default."""
    recorded_steps = begun.number("num_steps")
    if begun.kind != "model" or config.num_steps in (0, recorded_steps):
        return False
    earlier_steps = recorded_steps or _logged_steps(config.output) or default_steps(config, flow)
    return config.num_steps > earlier_steps


def _reopen(job: Job[TrainConfig]) -> None:
    """Marks a finished training as unfinished so that it can be extended; copies its model to `step-N/`."""
    output = job.output.url
    if not has_model(output):
        return
    if isinstance(Model.open(output).segmenter().head, TwoRegionHead):
        raise closed_error(output, f"initial_model={output}")
    checkpoint = _newest_checkpoint(output)
    if checkpoint is None:
        raise GwmError(
            f"{output} has no checkpoint to continue from: train into another output with initial_model={output}."
        )
    ownership.check_nested_outputs(output, layouts.TRAINING)
    earlier = copy_segmenter(output, storage.join(output, f"step-{step_of(checkpoint.name)}"))
    ownership.delete(storage.join(output, CONFIG_FILE), ownership.proven)  # it was just copied
    say(f"gwm: training continues to step {job.config.num_steps:,}; the model so far is kept in {earlier}.")


def training_job(
    config: TrainConfig, flow: FlowDataset, existing: DatasetRecord | None, *, has_network: bool
) -> Job[TrainConfig]:
    """Returns the training job with its `auto` options and any initial model resolved; writes nothing."""
    if is_builtin(config.initial_model) and config.segmenter.architecture in ("auto", "residual"):
        # A residual head starts as the built-in model.
        segmenter = replace(config.segmenter, architecture="residual")
        config = replace(config, segmenter=segmenter, initial_model=None)
    config = replace(config, classes=())  # they affect only the validation, and so a rerun may change them
    if existing is not None:  # its segmenter is settled
        config = replace(config, given_defaults=tuple(json.loads(existing.text("given_defaults") or "[]")))
    if config.initial_model is not None:  # a name would become a path below
        config = replace(
            config, initial_model=model_folder(config.initial_model, config.tracking, config.output)
        )
    config = config_paths.with_absolute_paths(config)
    if config.initial_model is None:
        config = with_auto_options(config, flow, existing, None)
        return resolve("train", config, existing, has_network=has_network)
    model = Model.open(config.initial_model)
    config = with_auto_options(config, flow, existing, model)
    contents = {"initial_model_sha256": model.sha256}
    return resolve("train", config, existing, contents, has_network=has_network, model=model)


def can_be_validated(training: TrainingPlan) -> bool:
    """Whether the network and the objective allow a comparison with the built-in model on other videos."""
    segmenter = training.segmenter
    has_whole_features = segmenter.config.backbone.frozen and segmenter.reduction is None
    has_prior = segmenter.general_probe() is not None
    return has_whole_features and has_prior and not training.job.config.objective.is_published


def video_split(training: TrainingPlan) -> VideoSplit | None:
    """Splits the videos into training and validation; None if comparing with the built-in model is not possible."""
    if not can_be_validated(training):
        return None
    seen = training.seen_before
    split = split_videos(training.flow, None if seen is None else are_seen(training.flow, seen))
    if split is None:
        return None
    # With few videos, none is held out of the training, and only copies of a probe can be cross-validated.
    return split if split.holds_out or training.segmenter.object_probe is not None else None


def new_videos(training: TrainingPlan) -> int | None:
    """Counts the recordings that no ancestor of the model has trained on; None if that is not known or not asked."""
    seen = training.seen_before
    if seen is None or provenance.UNRECORDED in seen:
        return None
    flow = with_recordings(training.flow)
    return flow.of_videos(~are_seen(flow, seen)).num_recordings()


def new_videos_warning(training: TrainingPlan, num_new: int | None) -> str:
    """Returns a warning if a training cannot be compared fairly with its initial model; otherwise an empty string."""
    if training.job.model is None or not can_be_validated(training):
        return ""
    instead = "score both models with gwm evaluate on the flow of videos that neither has seen"
    if num_new is None:
        return (
            "Not all videos on which the initial model has trained are on record, so any comparison on held-out "
            f"videos may rest on some of them: {instead}."
        )
    if num_new >= MIN_NEW_VIDEOS:
        return ""
    return (
        f"This model was not compared with its initial model, because that takes {MIN_NEW_VIDEOS} videos that are "
        f"new to it, and the flow has {num_new:,}: {instead}."
    )


def train_segmenter(run: Run, training: TrainingPlan) -> TrainingLog:
    """Trains from the last checkpoint to the last step, and writes the segmenter; returns its log."""
    job = training.job
    flow = training.flow
    if training.fraction_read < 1:
        say(
            f"gwm: training reads {100 * training.fraction_read:.3g} % of the {flow.num_frames:,} frames: "
            f"{job.config.num_steps:,} steps of {job.config.batch_size} frames (num_steps and batch_size of "
            "gwm train). To compute less flow next time, give gwm prepare max_frames=N."
        )
    with run.start(job, training.workload, unit="steps", total=job.config.num_steps) as running:
        if running.is_main:
            for part in flow.parts():
                run.logger.log_dataset(part.dataset.url, part.shards, context="training")
        log = TrainingLog(job.output.url, run.logger, running.progress)
        log.phases.begin("start")
        on_gpu = bool(job.config.placement.train_worker.num_gpus)
        running.watch.follow(
            Work(
                seconds=lambda: log.seconds(time.monotonic() - running.began),
                bottleneck=lambda seconds, _: of_training(seconds, on_gpu=on_gpu),
            )
        )
        work = _work_for_ranks(training, log, is_main=running.is_main)
        training.segmenter.trained_on |= marks_of(work.training_flow())
        with log.nested:
            if training.builtin is not None and job.model is None:
                device = "cpu" if running.executor.on_ray else torch_device(job.config.placement.train_worker)
                networks = training.segmenter.to(device), training.builtin.to(device)
                with log.phases.during("prior"):
                    fit_prior(*networks, work.training_flow(), job.config, log.take)
            if running.executor.on_ray:
                from gwm.training.on_ray import train_on_ray

                if training.segmenter.residual_head is not None and pays_to_label_ahead(job.config):
                    with log.phases.during("pseudo_labels"):
                        compute_labels(work, training.segmenter)
                train_on_ray(work)
            else:
                train_worker(work, Ranks())
        log.check_finished()
    ownership.delete_temporary_files(job.output.url, layouts.TRAINING)
    return log


def _work_for_ranks(training: TrainingPlan, log: TrainingLog, *, is_main: bool) -> TrainJob:
    """Returns what each worker receives. Only a command's main job validates on videos and trains an instance head."""
    job = training.job
    training = replace(training, flow=with_recordings(training.flow))
    trains_instances = is_main and training.trains_instances
    split = video_split(training) if is_main else None
    baselines = Baselines()
    if split is not None:
        initial = job.model.segmenter() if job.model and split.holds_out else None
        baselines = Baselines(training.builtin, initial)
    return TrainJob(
        config=job.config,
        model=job.model,
        segmenter=training.segmenter,
        flow=training.flow,
        events=Listener(log.take),
        split=split,
        baselines=baselines,
        trains_instances=trains_instances,
        sam=load_sam_for_labels(job.config) if trains_instances else None,
    )
