"""The job that trains a segmenter on flow shards: all of `gwm train`, and the last step of adapting to videos."""

from dataclasses import dataclass, replace
from typing import Literal

from gwm.common.console import say
from gwm.common.errors import GwmError
from gwm.config import TrainConfig
from gwm.engine.job import Job
from gwm.engine.resolve import resolve
from gwm.engine.run import Run, SharedOptions, uses_ray
from gwm.engine.workload import Workload
from gwm.formats import layouts, ownership
from gwm.formats.checkpoints import CHECKPOINTS, INITIAL_MODEL, Checkpoints, TrainingState, step_of
from gwm.formats.flow_reader import (
    STEP_FRAMES,
    FlowDataset,
    flow_as_begun,
    flow_of_training,
    fraction_read,
    open_training_flow,
    steps_for,
)
from gwm.formats.model import Model, with_original_architecture, write_segmenter
from gwm.formats.record import DatasetRecord, read_record, update_record
from gwm.io import config_paths, storage
from gwm.tracking.registered_model import copy_segmenter, is_builtin, is_named, model_folder
from gwm.training.initial import initial_segmenter
from gwm.training.instance_labels import load_sam_for_labels
from gwm.training.label_job import compute_labels
from gwm.training.log import Listener, TrainingLog
from gwm.training.loop import TrainJob, published_state, train_worker
from gwm.training.ranks import Ranks
from gwm.training.split import VideoSplit, split_videos, with_recordings
from gwm.training.steps import set_up_training
from gwm_model.config import CONFIG_FILE, BackboneConfig
from gwm_model.networks.segmenter import Segmenter


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingPlan:
    """A validated training job whose output has been created or reopened."""

    job: Job[TrainConfig]
    """The job, with `num_steps` resolved."""
    flow: FlowDataset
    segmenter: Segmenter
    """The initial segmenter, before any training step."""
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
    flow, existing = open_training_flow(config.flow), read_record(config.output)
    begun = existing and flow_as_begun(storage.absolute(config.output), flow)
    start = start_of(config, existing, begun or flow)
    workload, is_finished = Workload(training_workers=config.num_workers), start == "finished"
    job = training_job(config, existing, has_network=not is_finished)
    if not is_finished and not uses_ray(workload, SharedOptions.of(config).cluster):
        set_up_training(job.config.placement.train_worker)
    segmenter = initial_segmenter(job.config, job.model)
    if segmenter.instance_head is not None and not segmenter.config.backbone.frozen:
        say(
            "gwm: warning: the initial model's instance head cannot be kept, because its backbone is trained too."
        )
        segmenter.instance_head = segmenter.class_name = segmenter.class_id = None
    elif segmenter.is_fitted_to_boxes:
        say("gwm: the initial model's instance head was fitted to examples, and is kept as it is.")
    elif existing is not None and not existing.settings.keeps_initial_instance_head:
        segmenter.instance_head = None

    if existing is not None:
        _continue_output(job, existing, is_extended=start == "extended")
    job = job.begin()
    flow = begun or flow_of_training(job.output.url, flow)

    if adds_probe and job.output.record.settings.trains_probe and segmenter.residual_head is not None:
        segmenter.residual_head.add_probe()
    has_probe = segmenter.object_probe is not None
    num_steps = config.num_steps or _steps(config, flow, existing, has_probe=has_probe)
    config = replace(job.config, num_steps=num_steps)
    if job.model is not None:
        config = replace(config, segmenter=segmenter.config)
        if not is_finished and adds_probe:
            write_segmenter(segmenter, ownership.mark_nested(storage.join(job.output.url, INITIAL_MODEL)))
    job = replace(job, config=config, values={**job.values, "num_steps": num_steps})
    return TrainingPlan(job=job, flow=flow, segmenter=segmenter, workload=workload, is_finished=is_finished)


def start_of(
    config: TrainConfig, existing: DatasetRecord | None, flow: FlowDataset
) -> Literal["new", "resumed", "extended", "finished"]:
    """Returns whether a training is new, resumed, already finished, or extended to more steps than it began with."""
    if existing is not None and _asks_for_more_steps(config, existing, flow):
        return "extended"
    if storage.exists(storage.join(config.output, CONFIG_FILE)):
        return "finished"
    return "new" if existing is None else "resumed"


def planned_training(config: TrainConfig) -> tuple[FlowDataset, int]:
    """Returns the flow and the steps that a run would take, and raises GwmError as a rerun would; writes nothing."""
    flow, existing = open_training_flow(config.flow), read_record(config.output)
    if existing is not None:
        flow = flow_as_begun(storage.absolute(config.output), flow) or flow
        if (
            config.initial_model is None
            or is_builtin(config.initial_model)
            or _is_at_hand(config.initial_model)
        ):
            job = training_job(config, existing, has_network=False)
            _check_options(job, is_extended=_asks_for_more_steps(config, existing, flow))
    return flow, config.num_steps or default_steps(config, flow, existing)


def _is_at_hand(model: str) -> bool:
    """Whether a model can be opened without downloading or copying it."""
    return not is_named(model) and storage.exists(storage.join(model, CONFIG_FILE))


def _check_options(job: Job[TrainConfig], *, is_extended: bool) -> None:
    # The flow may have moved: only its shards count.
    job.check_output(unknown=["flow", *["num_steps"] * is_extended])


def _continue_output(job: Job[TrainConfig], existing: DatasetRecord, *, is_extended: bool) -> None:
    """Checks that an existing output fits the job, and updates its record."""
    _check_options(job, is_extended=is_extended)
    if is_extended:
        _reopen(job)
    if is_extended or existing.text("flow") != job.values["flow"]:
        update_record(job.output.url, job.values)


def default_steps(config: TrainConfig, flow: FlowDataset, begun: DatasetRecord | None) -> int:
    """Returns the default `num_steps`, as far as it can be determined without downloading or copying a model."""
    initial, segmenter = config.initial_model, config.segmenter
    if initial and _is_at_hand(initial):
        is_residual = Model.open(initial).segmenter().residual_head is not None
    else:
        is_residual = (
            segmenter.uses_general_model
            and segmenter.suits_residual_head
            and config.objective.suits_residual_head
            and segmenter.backbone.name == BackboneConfig().name
        )
    return _steps(
        config, flow, begun, has_probe=is_residual and (begun is None or begun.settings.trains_probe)
    )


def _steps(config: TrainConfig, flow: FlowDataset, begun: DatasetRecord | None, *, has_probe: bool) -> int:
    batch_size = config.batch_size if begun is None or begun.settings.scales_steps_with_batch else STEP_FRAMES
    return steps_for(flow.num_frames, has_probe=has_probe, batch_size=batch_size)


def _asks_for_more_steps(config: TrainConfig, begun: DatasetRecord, flow: FlowDataset) -> bool:
    if begun.kind != "model" or config.num_steps in (0, before := begun.number("num_steps")):
        return False
    history = published_state(config.output).history
    return config.num_steps > (
        before or (history[-1]["step"] if history else default_steps(config, flow, begun))
    )


def _reopen(job: Job[TrainConfig]) -> None:
    """Marks a finished training as unfinished so that it can be extended; copies its model to `step-N/`."""
    output = job.output.url
    if not storage.exists(storage.join(output, CONFIG_FILE)):
        return
    checkpoint, _ = Checkpoints(storage.join(output, CHECKPOINTS)).newest()
    if checkpoint is None:
        raise GwmError(
            f"{output} has no checkpoint to continue from: train into another output with initial_model={output}."
        )
    ownership.check_nested_outputs(output, layouts.TRAINING)
    earlier = copy_segmenter(output, storage.join(output, f"step-{step_of(checkpoint.name)}"))
    ownership.delete(storage.join(output, CONFIG_FILE), ownership.proven)  # it was just copied
    say(f"gwm: training continues to step {job.config.num_steps:,}; the model so far is kept in {earlier}.")


def training_job(
    config: TrainConfig, existing: DatasetRecord | None, *, has_network: bool
) -> Job[TrainConfig]:
    """Returns the training job with its architecture and any initial model resolved; writes nothing."""
    segmenter, initial_model = config.segmenter, config.initial_model
    if is_builtin(initial_model) and segmenter.architecture in ("auto", "residual"):
        # A residual head starts as the built-in model.
        segmenter, initial_model = replace(segmenter, architecture="residual"), None
    if segmenter.architecture == "auto" and not config.objective.suits_residual_head:
        segmenter = replace(segmenter, architecture="maskformer")
    segmenter = with_original_architecture(segmenter, existing)
    config = config_paths.with_absolute_paths(
        replace(config, segmenter=segmenter, initial_model=initial_model, classes=())  # those only validate
    )
    if config.initial_model is None:
        return resolve("train", config, existing, has_network=has_network)
    url = model_folder(config.initial_model, config.tracking, config.output)
    model, config = Model.open(url), replace(config, initial_model=url)
    contents = {"initial_model_sha256": model.sha256}
    return resolve("train", config, existing, contents, has_network=has_network, model=model)


def video_split(training: TrainingPlan) -> VideoSplit | None:
    """Splits the videos into training and validation; None if comparing with the built-in model is not possible."""
    segmenter, job = training.segmenter, training.job
    has_whole_features = segmenter.config.backbone.frozen and segmenter.reduction is None
    is_comparable = has_whole_features and segmenter.general_probe() is not None
    if not (job.output.record.settings.trains_probe and is_comparable) or job.config.objective.is_published:
        return None
    split = split_videos(training.flow)
    return split if split and (split.holds_out or segmenter.object_probe is not None) else None


def train_segmenter(run: Run, training: TrainingPlan) -> TrainingState:
    """Trains from the last checkpoint to the last step, and writes the segmenter; returns the final state."""
    job, flow = training.job, training.flow
    if training.fraction_read < 1:
        say(
            f"gwm: training reads {100 * training.fraction_read:.3g} % of the {flow.num_frames:,} frames: "
            f"{job.config.num_steps:,} steps of {job.config.batch_size} frames (num_steps and batch_size of "
            "gwm train). To compute less flow next time, give gwm prepare max_frames=N."
        )
    with run.start(job, training.workload, unit="steps", total=job.config.num_steps) as running:
        for part in flow.parts() if running.is_main else ():
            run.logger.log_dataset(part.dataset.url, part.shards, context="training")
        log = TrainingLog(job.output.url, run.logger, running.progress)
        if job.output.record.settings.groups_recordings:
            flow = with_recordings(flow)
        split = video_split(replace(training, flow=flow)) if running.is_main else None
        work = TrainJob(
            config=job.config,
            segmenter=training.segmenter,
            flow=flow,
            events=Listener(log.take),
            split=split,
            trains_instances=(with_head := running.is_main and training.trains_instances),
            sam=load_sam_for_labels(job.config, may_use=job.output.record.settings.may_label_with_sam)
            if with_head
            else None,
            calibrates=job.output.record.settings.calibrates_instance_head,
        )
        with log.nested:
            if running.executor.on_ray:
                from gwm.training.on_ray import train_on_ray

                if training.segmenter.residual_head is not None:
                    compute_labels(work, training.segmenter)
                train_on_ray(work)
            else:
                train_worker(work, Ranks())
        log.check_finished()
    ownership.delete_temporary_files(job.output.url, layouts.TRAINING)
    return log.state
