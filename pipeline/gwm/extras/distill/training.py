"""Trains the compact detector and any co-teacher, with the loop and the Ray Train workers of `gwm train`."""

import math
import time
from collections.abc import Iterator, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from typing import NamedTuple

import torch

from gwm.common.console import counted, inform
from gwm.common.errors import GwmError
from gwm.common.once import Once
from gwm.config import TrainConfig
from gwm.engine.resources import torch_device, with_devices
from gwm.engine.run import Run
from gwm.engine.workload import Workload
from gwm.extras.distill.detector.loss import Batch
from gwm.extras.distill.detector.model import CompactDetector
from gwm.extras.distill.detector.network import CompactNetwork
from gwm.extras.distill.detector.pieces import PIECE_PX, SPARE_RESOLUTION
from gwm.extras.distill.detector.recipes import LIGHT
from gwm.extras.distill.detector.sampling import SAMPLING, CropSampler
from gwm.extras.distill.detector.training import make_optimizer, train_step
from gwm.extras.distill.detector.workers import share_batch_norm
from gwm.extras.distill.plan import DistillPlan
from gwm.extras.distill.teacher import LabelledSample
from gwm.extras.distill.training_set import (
    TrainingSet,
    WriteFusedPieces,
    WriteOutlinedPieces,
    WritePieces,
    store_training_set,
)
from gwm.formats import ownership
from gwm.formats.checkpoints import TrainingState
from gwm.formats.model import Model, write_segmenter
from gwm.formats.model_folder import has_model
from gwm.io import storage
from gwm.io.listing import in_order
from gwm.tracking.mlflow_logger import MlflowLogger
from gwm.training.log import Listener, TrainingLog
from gwm.training.ranks import Ranks
from gwm.training.steps import StepLoop, Trained, WorkerJob
from gwm_model.detector.examples import last_fold
from gwm_model.errors import first_line

TRAINED = "trained"
INTERIM = "interim"
"""The folders in the work folder with the final network, and with the last one that has not seen all examples."""
CO_TEACHER = "co-teacher"
"""The folder in the work folder in which the co-teacher is trained."""
CO_TEACHER_STEPS_SHARE = 1 / 3
"""The co-teacher takes this share of the detector's steps."""
LEFT_OUT_STEPS_SHARE = 0.4
"""One fold of the examples joins the training only after this share of the steps, so that it can be scored then."""
LEFT_OUT_SHARE_WITHOUT_TEACHER = 0.6
"""That fold then bounds the threshold, so the network must be nearer to its final scores."""
USUAL_STEPS = 800
USUAL_IMAGES = 64
STEPS_WITHOUT_TEACHER = 600
USUAL_AREA_PX = 1_000_000
"""The steps and the examples' share of the crops grow once the examples have this area at the network's input."""
CHECKPOINT_EVERY_STEPS = 200
BATCHES_AHEAD = 8
"""So many batches are read and augmented in threads, while the network takes its steps."""
CACHED_PIXELS = 2**26
"""A worker keeps decoded pieces with about so many pixels, of five bytes each."""
STEPS_PER_PIECE = 8
"""If not all pieces are cached, each position in the batch takes its crops from one piece for so many steps. Reading a
piece takes ten times as long as cropping it."""


class TrainingData(NamedTuple):
    """The stored pieces, the names of the examples among their images, and those of them that join late."""

    pieces: TrainingSet
    examples: Sequence[str]
    left_out: Sequence[str] = ()
    left_out_share: float = LEFT_OUT_STEPS_SHARE
    example_share: float = SAMPLING.example_share


@dataclass(frozen=True, slots=True, kw_only=True)
class DetectorJob(WorkerJob):
    """The training of a compact detector, as every worker receives it."""

    detector: CompactDetector
    data: TrainingData

    def train(self, ranks: Ranks) -> None:
        """Trains from the newest checkpoint to the last step. Rank 0 then writes the network."""
        rank = DetectorRank(self, ranks)
        rank.tell({"state": rank.state, "begins": True})
        if rank.take_steps(rank, rank.batches(), rank.after_step):
            rank.write_detector(TRAINED)
        if not rank.must_stop:
            rank.tell({"state": rank.state})


class DetectorRank(StepLoop):
    """One rank of that training."""

    def __init__(self, job: DetectorJob, ranks: Ranks) -> None:
        super().__init__(job.config, job.events, ranks)
        self._job = job
        self._network = deepcopy(job.detector.network).to(torch_device(job.config.placement.train_worker))
        if ranks.share.world_size > 1:
            share_batch_norm(self._network)
        self._optimizer = make_optimizer(self._network)
        self.state = self.restore(self._network, self._optimizer)
        ranks.share_weights(self._network.train())
        self._interim_step = int(job.data.left_out_share * self.num_steps)
        pieces, examples, left_out, *_ = job.data
        piece_px = min(PIECE_PX, round(SPARE_RESOLUTION * pieces.pyramid.side_px))
        num_cached = CACHED_PIXELS // piece_px**2
        self._read = Once(pieces.read, num_cached)
        self._caches_all = len(pieces.entries_of(pieces.entries)) <= num_cached
        self._early_sampler = self._sampler({*examples} - {*left_out})
        self._late_sampler = self._sampler({*examples})

    def _sampler(self, examples: set[str]) -> CropSampler:
        pieces = self._job.data.pieces
        pseudo_labelled = pieces.entries_of(pieces.entries.keys() - self._job.data.examples)
        return CropSampler(
            pseudo_labelled,
            pieces.entries_of(examples),
            self._read,
            pieces.pyramid.crop_px,
            self._job.data.example_share,
        )

    def batches(self) -> Iterator[Batch]:
        """Yields this rank's part of each remaining batch."""
        return in_order(self._batch, range(self.state.step, self.num_steps), BATCHES_AHEAD)

    def _batch(self, step: int) -> Batch:
        sampler = self._early_sampler if step < self._interim_step else self._late_sampler
        places = self.share.part(range(self.config.batch_size))
        crops = [
            sampler.crop((self.config.seed, step, place), self._piece_seed(step, place)) for place in places
        ]
        return Batch.of(crops)

    def _piece_seed(self, step: int, place: int) -> tuple[int, ...] | None:
        """Returns a seed that stays for some steps, unless all pieces are cached. The places change theirs in turn."""
        if self._caches_all:
            return None
        return self.config.seed, (step + place) // STEPS_PER_PIECE, place, STEPS_PER_PIECE

    def update(self, batch: Batch) -> dict[str, float]:
        """Trains on one batch; returns its metrics."""
        if self._job.data.left_out and self.state.step == self._interim_step:
            self.write_detector(INTERIM)
        began_s = time.monotonic()
        values = train_step(
            self._network,
            self._optimizer,
            batch,
            self.state.step,
            self.num_steps,
            self.ranks.average_gradients,
        )
        return values | {"step_s": time.monotonic() - began_s, "data_wait_s": began_s - self.idle_since_s}

    def after_step(self) -> None:
        """Logs metrics and saves a checkpoint when each is due."""
        self.log_if_due()
        self.save_if_due(self)

    def write_checkpoint(self) -> None:
        """Saves a checkpoint, on rank 0."""
        if self.share.rank == 0 and self.state.step:
            self.checkpoints.write(self._network, self._optimizer, self.state)

    def write_detector(self, name: str) -> None:
        """Saves the network as an uncalibrated detector in the work folder, on rank 0."""
        if self.share.rank == 0:
            write_segmenter(
                replace(self._job.detector, network=self._network),
                ownership.mark_nested(storage.join(self.config.output, name)),
            )

    def why_stopped(self, trained: Trained) -> str:
        """Returns the error message for a run that stopped after too many non-finite batches."""
        return (
            f"{trained.state.bad_batches} batches gave a loss or gradient that is not finite, which points to a faulty "
            "device: run gwm distill into another output on another device, such as device=cpu."
        )


def initial_network(plan: DistillPlan) -> CompactNetwork:
    """Builds the network on the driver, so that no worker downloads weights. Raises GwmError without them."""
    try:
        with torch.random.fork_rng([]):
            torch.manual_seed(plan.config.seed)
            return CompactNetwork(max(1, len(plan.classes)), weights="pretrained")
    except ValueError as error:
        if not isinstance(error.__cause__, OSError):
            raise GwmError(str(error)) from error
        raise GwmError(
            f"The weights of {LIGHT.backbone} cannot be downloaded ({first_line(error.__cause__)}): run "
            "python -m gwm_model.download where there is a network, and copy its cache, as infra/guides/installing.md "
            "says."
        ) from error


def training_config(plan: DistillPlan) -> TrainConfig:
    """Returns the options of the training loop. Raises GwmError if its workers cannot be placed."""
    config = plan.config
    training = TrainConfig(
        flow="",
        output=plan.work_url(),
        num_steps=config.num_steps,
        batch_size=config.batch_size,
        num_workers=config.num_workers,
        seed=config.seed,
        checkpoint_every_steps=CHECKPOINT_EVERY_STEPS,
    )
    return with_devices(plan.options.applied_to(training))


def left_out_examples(sample: LabelledSample) -> list[str]:
    """Returns the names of the examples that the interim detector has not seen."""
    names = [*sample.examples]
    return [names[index] for index in last_fold([*sample.examples.values()])]


def with_usual_steps(config: TrainConfig, detector: CompactDetector, sample: LabelledSample) -> TrainConfig:
    """Returns the config with the number of steps for a labelled sample, unless the user has given one."""
    growth = max(_growth_by_examples(detector, sample), _growth(len(sample.titles) / USUAL_IMAGES))
    return replace(config, num_steps=config.num_steps or round(USUAL_STEPS * growth))


def train_detector(
    run: Run, config: TrainConfig, detector: CompactDetector, sample: LabelledSample, teacher: Model
) -> TrainingState:
    """Trains a detector from its last checkpoint on, into the folder TRAINED; returns the final state."""
    config = with_usual_steps(config, detector, sample)
    stage = WritePieces(sample, detector, config.output)
    if sample.examples and sample.titles:
        inform("gwm: a co-teacher learns from the examples alone, and then revises the teacher's labels.")
        co_teacher = train_co_teacher(run, config, detector, sample.only_examples())
        stage = WriteFusedPieces(sample, teacher, co_teacher, config.output)
    data = TrainingData(
        store_training_set(run, stage),
        [*sample.examples],
        left_out_examples(sample),
        example_share=example_share(detector, sample),
    )
    inform(f"gwm: training the detector for {counted(config.num_steps, 'step')}.")
    return _train(run, config, detector, data, run.logger)


def example_share(detector: CompactDetector, sample: LabelledSample) -> float:
    """Returns the share of the training crops that show examples. It grows with their area."""
    least = SAMPLING.example_share_with_classes if detector.classes else SAMPLING.example_share
    return 1 - (1 - least) / _growth_by_examples(detector, sample)


def _growth_by_examples(detector: CompactDetector, sample: LabelledSample) -> float:
    return _growth(len(sample.examples) * detector.pyramid.side_px**2 / USUAL_AREA_PX)


def _growth(times_the_usual_data: float) -> float:
    """Returns the factor by which more data lengthens the training."""
    return math.sqrt(max(1, times_the_usual_data))


def outline_examples(
    run: Run, plan: DistillPlan, detector: CompactDetector, sample: LabelledSample
) -> TrainingSet:
    """Stores the examples with SAM's outlines as the training set, unless an earlier run has."""
    return store_training_set(run, WriteOutlinedPieces(sample, detector, plan.work_url()))


def train_on_examples(
    run: Run, config: TrainConfig, detector: CompactDetector, sample: LabelledSample, pieces: TrainingSet
) -> TrainingState:
    """Trains a detector as `train_detector` does, but on the stored examples alone."""
    usual_steps = round(STEPS_WITHOUT_TEACHER * _growth(pieces.area_px / USUAL_AREA_PX))
    config = replace(config, num_steps=config.num_steps or usual_steps)
    data = TrainingData(pieces, [*sample.examples], left_out_examples(sample), LEFT_OUT_SHARE_WITHOUT_TEACHER)
    inform(f"gwm: training the detector for {counted(config.num_steps, 'step')}.")
    return _train(run, config, detector, data, run.logger)


def train_co_teacher(
    run: Run, config: TrainConfig, detector: CompactDetector, sample: LabelledSample
) -> Model:
    """Trains the same network briefly on a part of the sample, unless an earlier run has. MLflow gets no curves."""
    folder = ownership.mark_nested(storage.join(config.output, CO_TEACHER))
    if not has_model(storage.join(folder, TRAINED)):
        pieces = store_training_set(run, WritePieces(sample, detector, folder))
        config = replace(
            config, output=folder, num_steps=math.ceil(CO_TEACHER_STEPS_SHARE * config.num_steps)
        )
        _train(run, config, detector, TrainingData(pieces, [*sample.examples]), MlflowLogger(None))
    return Model.open(storage.join(folder, TRAINED))


def _train(
    run: Run, config: TrainConfig, detector: CompactDetector, data: TrainingData, logger: MlflowLogger
) -> TrainingState:
    workload = Workload(training_workers=config.num_workers)
    with run.start(run.job, workload, unit="steps", total=config.num_steps, is_last=False) as running:
        log = TrainingLog(config.output, logger, running.progress)
        work = DetectorJob(config=config, events=Listener(log.take), detector=detector, data=data)
        if running.executor.on_ray:
            from gwm.training.on_ray import train_on_ray

            train_on_ray(work)
        else:
            work.train(Ranks())
        log.check_finished()
    return log.state
