"""The training loop of one rank, which runs in the command's own process or in a Ray Train worker."""

import gc
import json
import math
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, islice

import numpy as np
import torch

from gwm.config import TrainConfig
from gwm.engine.resources import torch_device
from gwm.formats import ownership
from gwm.formats.checkpoints import TrainingState
from gwm.formats.comparison import write_comparison
from gwm.formats.flow_reader import FlowDataset
from gwm.formats.model import Model, write_segmenter
from gwm.formats.validation import write_validation
from gwm.io import storage
from gwm.media.pictures import colour_flow, colour_regions, encode_jpeg, resize, side_by_side
from gwm.training.batches import BatchLoader
from gwm.training.gates import fit_gates
from gwm.training.held_out import Baselines, HeldOutVideos
from gwm.training.initial import initial_segmenter
from gwm.training.instances import InstanceTraining
from gwm.training.phases import PhaseClock
from gwm.training.ranks import Ranks
from gwm.training.reduction import fit_background, fit_reduction
from gwm.training.sample_cache import SampleCache, nameless_file
from gwm.training.split import VideoSplit
from gwm.training.starts import choose_start
from gwm.training.steps import Metrics, StepLoop, Trained, WorkerJob, is_due, mean_of_good
from gwm.training.validation import Validation, evaluation_mode, regions_of
from gwm_model import provenance
from gwm_model.learning.step_runner import run_step
from gwm_model.learning.training import (
    SegmenterLoss,
    TrainBatch,
    learning_rate_at,
    make_optimizer,
)
from gwm_model.networks.residual_maskformer import ResidualMaskFormer
from gwm_model.networks.segmenter import Segmenter
from gwm_model.postprocessing.sam import Sam

NUM_PICTURES = 6
"""The number of frames in a preview, each in a row of HEIGHT_PX."""
HEIGHT_PX = 120
ROW_GAP_PX = 4
APPEARANCE_FRAMES = 64
"""Number of frames to which the feature whitening (`Appearance`) is fitted."""
VALIDATE_EVERY_LOGS = 5
MAX_VALIDATIONS = 20
"""Rank 0 validates while the others wait, so a long training validates less often."""
METRICS_FILE = "metrics.json"
"""The file in the output that holds the metrics logged during training."""
SOURCES_NAMED = 3
"""The message about a bad batch names at most this many of its videos."""
BAD_HEAD = (
    "More than max_bad_batches={} batches gave a loss or gradient that is not finite, the last ones of the instance "
    "head: run gwm train into another output with precision=float32, or with instance_steps=0 to do without that head."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainJob(WorkerJob):
    """The training of a segmenter, as every worker receives it."""

    flow: FlowDataset
    model: Model | None = None
    """The model that training starts from."""
    segmenter: Segmenter | None = None
    """The initial segmenter, if the driver has built it: then no worker downloads weights."""
    split: VideoSplit | None = None
    """The split into training and validation videos; None skips validation on other videos."""
    baselines: Baselines = field(default_factory=Baselines)
    trains_instances: bool = False
    """Whether an instance head is trained after the segmenter."""
    sam: Sam | None = None
    """That head's teacher, if it may be needed. The driver loads it, so that no worker downloads weights."""

    def training_flow(self) -> FlowDataset:
        """Returns the flow without any videos that are held out."""
        return self.split.training_flow(self.flow) if self.split else self.flow

    def train(self, ranks: Ranks) -> None:
        """Runs one rank of this training."""
        train_worker(self, ranks)


def train_worker(job: TrainJob, ranks: Ranks) -> None:
    """Trains from the newest intact checkpoint to `num_steps`; rank 0 then writes the segmenter to `output`.

    It fits the reduction of features, chooses a start, fits the gates, and trains the segmenter and its instance head.
    The run also ends, on all ranks at once, when too many batches were bad; the last event's state says so.
    Ctrl-C and SIGTERM set `must_stop`, which ends it after the current step, with a checkpoint.
    """
    _train(Rank(job, ranks))
    gc.collect()  # a rank refers to itself, and would keep its cache's files and its device's memory


def _train(rank: "Rank") -> None:
    rank.tell({"state": rank.state, "begins": True})
    try:
        rank.phases.begin("reduction")
        fit_reduction(rank.loader, rank.share, rank.tell)
        rank.choose_start()
        rank.fit_gate()
    finally:
        rank.loader.label_store.write()
    rank.idle_since_s = time.monotonic()

    rank.phases.begin("segmenter_steps")
    loaded = rank.loader.batches(rank.config.batch_size, rank.state.step, rank.share)
    batches = rank.phases.waiting_for(loaded, "features")
    is_complete = rank.take_steps(rank, rank.learning_appearance(batches), rank.after_step)
    if is_complete:
        is_complete = rank.train_instance_head()
    if is_complete:
        rank.finish()
    if not rank.must_stop:
        rank.phases.report()
        rank.tell({"state": rank.state})


class Rank(StepLoop):
    """One rank of a training run: its networks, its batches, and how far the run has come."""

    def __init__(self, job: TrainJob, ranks: Ranks):
        config = job.config
        super().__init__(config, job.events, ranks)
        self.job = job
        self.phases = PhaseClock(self.tell)
        device = torch_device(config.placement.train_worker)

        self.segmenter = job.segmenter or initial_segmenter(config, job.model)
        add_validation_probes(self.segmenter, job.split)
        self.segmenter.to(device)
        # An initial model's instance head takes no part in the segmenter's steps and checkpoints.
        self.initial_head = self.segmenter.instance_head
        self.segmenter.instance_head = None
        if device == "cpu":  # 7 % less time; on GPUs it was not measured
            self.segmenter.head.to(memory_format=torch.channels_last)

        self.module = SegmenterLoss(self.segmenter, config.objective).train()
        self.optimizer = make_optimizer(self.module, config.optimizer)
        self.state = self.restored_state()
        ranks.share_weights(self.module)
        self.backward = ranks.backpropagation(torch.device(device))

        cache_file = ranks.cache_file(nameless_file(config.cache.directory))
        cache = SampleCache(cache_file, config.cache.max_bytes)
        self.has_checked_cache = False
        self.loader = BatchLoader(job.training_flow(), self.segmenter, cache, config, stores_labels=True)
        self.loader.probe_weights = job.split.probe_weights if job.split else None

        self.validation = Validation(self.loader)
        self.held_out: HeldOutVideos | None = None
        if job.split and self.share.rank == 0:
            self.held_out = HeldOutVideos(self.loader, job.flow, job.split, job.baselines)

    def restored_state(self) -> TrainingState:
        """Restores the segmenter and its optimiser; returns the state of their checkpoint, or a fresh one."""
        return self.restore(self.segmenter, self.optimizer)

    def choose_start(self) -> None:
        """Before the first step, tries random starts for the head, unless it comes from an initial model."""

        def trial(batches: Iterator[TrainBatch]) -> None:
            optimizer = make_optimizer(self.segmenter, self.config.optimizer)
            for step, batch in enumerate(batches):
                self._train_on(batch, step, optimizer)

        if self.job.model is None and self.state.step == 0:
            self.phases.begin("trials")
            choose_start(self.loader, self.share, trial, self.tell)

    def fit_gate(self) -> None:
        """Before the first step, fits the default head's principal components, and the k-means centres of its gates."""

        def report(done: int, total: int) -> None:
            self.tell({"read": done, "total": total})

        head = self.segmenter.head
        if isinstance(head, ResidualMaskFormer) and self.state.step == 0:
            fit_gates(head, self.loader, self.share, self.job.split, report, self.phases)

    def validate(self) -> dict[str, float]:
        """Returns the metrics of both validations: agreement with motion, and IoU on held-out videos."""
        with self.phases.during("validation"):
            checks = self.validation.run()
            comparison = self.held_out.compare() if self.held_out else None
        values = {name: value for name, value in checks.items() if isinstance(value, float)}
        if comparison:
            values |= {"held_out_trained": comparison.trained, "held_out_builtin": comparison.builtin}
            if over_initial := comparison.over_initial():
                values["held_out_initial"] = over_initial["initial"]
        return values

    def train_instance_head(self) -> bool:
        """Gives the trained segmenter its instance head, if there are usable objects; False if it stopped early."""
        job = self.job
        self.segmenter.instance_head = self.initial_head
        if not job.trains_instances:
            return True
        holds_out_videos = job.split is not None and job.split.holds_out
        self.phases.begin("instance_labels")
        training = InstanceTraining(
            self.loader, self.ranks, job.sam, self.tell, self.phases, holds_out=not holds_out_videos
        )
        self.phases.begin("instance_steps")
        if not self.take_steps(training, training.batches(), partial(self._after_head_step, training)):
            return False
        self.state.bad_batches += training.state.bad_batches
        if self.state.history:
            self.state.history[-1]["bad_batches"] = float(self.state.bad_batches)
        if training.state.step > 0 and self.share.rank == 0:
            held_out_loader = self.held_out.loader if self.held_out and holds_out_videos else None
            self.phases.begin("validation")
            training.calibrate(held_out_loader)
        return True

    def _after_head_step(self, training: InstanceTraining) -> None:
        """Logs the instance head's metrics and saves its checkpoint when each is due."""
        state = training.state
        if is_due(training, self.config.log_every_steps):
            values = mean_of_good(state.recent) | {"bad_batches": state.bad_batches}
            metrics = {f"instance_{name}": value for name, value in values.items()}
            self.tell({"of_head": metrics, "step": state.step})
            state.recent.clear()
        self.save_if_due(training)

    def finish(self) -> None:
        """On rank 0, finds the background's region, and writes the validation results and then the model."""
        if self.share.rank != 0:
            return
        config = self.config
        self.phases.begin("validation")
        fit_background(self.loader)
        write_validation(config.output, self.validation.run())
        if self.held_out:
            comparison = self.held_out.compare()
            if comparison:
                write_comparison(config.output, comparison, self.held_out.pictures(config.report.num_samples))
        if self.segmenter.residual_head is not None:
            self.segmenter.residual_head.validation_probes = None
        self.phases.begin("checkpoints")
        publish(self.segmenter, self.state, config.output)

    def learning_appearance(self, batches: Iterator[TrainBatch]) -> Iterator[TrainBatch]:
        """Fits the feature whitening to the first batches if it is still unfitted; returns all batches unchanged.

        Each rank sees different frames. Only rank 0's fit is kept, because that rank writes the model.
        """
        appearance = self.segmenter.appearance
        if appearance is None or not appearance.is_new:
            return batches
        num_batches = min(self.config.num_steps, math.ceil(APPEARANCE_FRAMES / self.config.batch_size))
        first_batches = list(islice(batches, num_batches))
        with torch.no_grad():
            features = [batch.features or self.segmenter.features(batch.images) for batch in first_batches]
        appearance.learn([self.segmenter.compared_features(maps) for maps in features])
        return chain(first_batches, batches)

    def update(self, batch: TrainBatch) -> Metrics:
        """Trains the segmenter on one batch; returns its metrics."""
        start_s = time.monotonic()
        values = self._train_on(batch, self.state.step, self.optimizer)
        return {**values, "step_s": time.monotonic() - start_s, "data_wait_s": start_s - self.idle_since_s}

    def _train_on(self, batch: TrainBatch, step: int, optimizer: torch.optim.Optimizer) -> Metrics:
        """Takes a step with that step's learning rate and random numbers; returns its metrics."""
        config = self.config
        learning_rate = learning_rate_at(step, config.num_steps, config.optimizer)
        torch.manual_seed(step_seed(config.seed, step, self.share.rank))
        values = run_step(
            self.module,
            optimizer,
            batch,
            learning_rate=learning_rate,
            max_gradient_norm=config.optimizer.max_gradient_norm,
            precision=config.precision,
            backward=self.backward,
        )
        return {**values, "learning_rate": learning_rate}

    def after_step(self) -> None:
        """Logs metrics, renders a preview and saves a checkpoint when each is due. All ranks must call it each step."""
        if self.share.rank == 0 and is_due(self, steps_between_validations(self.config)):
            self.log_if_due(more_values=self.validate)
        else:
            self.log_if_due()
        if self.share.rank == 0 and is_due(self, self.config.picture_every_steps):
            with self.phases.during("validation"):
                picture = training_picture(self.segmenter, self.loader)
            self.tell({"picture": picture, "step": self.state.step})
        self.save_if_due(self)
        self.warn_of_small_cache()

    def warn_of_small_cache(self) -> None:
        """After this process's first step, says if frames will pass the frozen backbone again for lack of room."""
        if self.has_checked_cache or self.share.rank != 0:
            return
        self.has_checked_cache = True
        num_frames = self.loader.flow.num_frames
        repeats_frames = self.config.num_steps * self.config.batch_size > num_frames
        backbone = self.segmenter.backbone
        caches_features = backbone is not None and backbone.config.frozen
        if not (repeats_frames and caches_features):
            return
        shortage = self.loader.cache.shortage(num_frames)
        if shortage:
            self.tell({"said": f"warning: {shortage}"})

    def write_checkpoint(self) -> None:
        """Saves new pseudo-labels, and on rank 0 a checkpoint of the state, which is the same on all ranks."""
        with self.phases.during("checkpoints"):
            self.loader.label_store.write()
            if self.share.rank == 0 and self.state.step:
                self.checkpoints.write(self.segmenter, self.optimizer, self.state)

    def why_stopped(self, trained: Trained | None = None) -> str:
        """Returns the error message for a run that stopped after too many non-finite batches."""
        if trained not in (None, self):
            return BAD_HEAD.format(self.config.max_bad_batches)
        state = self.state
        last_step = self.last_bad_step or state.step
        last_batch_ids = next(self.loader.frame_ids(self.config.batch_size, last_step - 1))
        sources = self.loader.flow.sources(last_batch_ids)
        named = ", ".join(sources[:SOURCES_NAMED])
        if len(sources) > SOURCES_NAMED:
            named += ", ..."
        return (
            f"{state.bad_batches} batches gave a loss or gradient that is not finite, more than "
            f"max_bad_batches={self.config.max_bad_batches}; the last was step {last_step}, with frames of {named}: "
            "look at these videos' flow, or if the loss rose before, train into another output with a lower "
            f"optimizer.learning_rate of gwm train (earlier checkpoints are kept in {self.checkpoints.url})."
        )


def pictured_frames(loader: BatchLoader) -> list[int]:
    """Returns the ids of the frames that a training's preview shows."""
    return [int(position) for position in np.linspace(0, loader.flow.num_frames - 1, NUM_PICTURES)]


@torch.no_grad()
def training_picture(segmenter: Segmenter, loader: BatchLoader) -> bytes:
    """Returns a preview JPEG with the image, flow and predicted regions of a few fixed frames, one row for each."""
    with evaluation_mode(segmenter):
        rows = [_preview_row(segmenter, loader, frame_id) for frame_id in pictured_frames(loader)]
    width_px = max(row.shape[1] for row in rows)
    padded_rows = []
    for row in rows:
        below_and_right = ((0, ROW_GAP_PX), (0, width_px - row.shape[1]), (0, 0))
        padded_rows.append(np.pad(row, below_and_right, constant_values=255))
    return encode_jpeg(np.concatenate(padded_rows))


def _preview_row(segmenter: Segmenter, loader: BatchLoader, frame_id: int) -> np.ndarray:
    """Draws a frame, its flow and its predicted regions side by side."""
    frame = loader.reader.read(frame_id)
    batch = loader.batch([frame_id]).to(loader.device)  # its features are in the cache
    regions, _ = regions_of(segmenter, batch)
    pictures = [frame.image, colour_flow(frame.flow[0]), colour_regions(regions[0].cpu().numpy())]
    return side_by_side([resize(picture, height_px=HEIGHT_PX) for picture in pictures])


def steps_between_validations(config: TrainConfig) -> int:
    """Returns the number of steps from one validation to the next, which is a multiple of `log_every_steps`."""
    num_logs = math.ceil(config.num_steps / config.log_every_steps)
    return config.log_every_steps * max(VALIDATE_EVERY_LOGS, math.ceil(num_logs / MAX_VALIDATIONS))


def add_validation_probes(segmenter: Segmenter, split: VideoSplit | None) -> None:
    """Adds copies of the head's linear probe, if any, for cross-validation; each trains on some of the videos."""
    head = segmenter.residual_head
    if split is not None and head is not None and head.probe is not None:
        num_probes = split.probe_weights.shape[1]
        head.validation_probes = head.probe.selected([0] * num_probes)


def publish(segmenter: Segmenter, state: TrainingState, output: str) -> None:
    """Writes the history and the finished segmenter to `output`; segmenter.json comes last and marks it as done."""
    ownership.write_by_product(output, METRICS_FILE, storage.encode_json(state.history))
    if segmenter.head_settings.labels == "sam2":
        segmenter.rests_on |= {provenance.SAM2}
    write_segmenter(segmenter, output)


def published_state(output: str) -> TrainingState:
    """Returns a finished training's state from its metrics.json, or a fresh state if that cannot be read."""
    url = storage.join(output, METRICS_FILE)
    with suppress(ValueError, TypeError, LookupError, RecursionError):
        content = storage.read_if_present(url)
        if content is not None:
            history = [dict(values) for values in json.loads(content)]
            return TrainingState(history=history, bad_batches=int(history[-1]["bad_batches"]))
    return TrainingState()


def step_seed(seed: int, step: int, rank: int) -> int:
    """Returns the seed of one step's dropout, so that a resumed run draws what an uninterrupted one would."""
    return int(np.random.SeedSequence([seed, step, rank]).generate_state(1)[0])
