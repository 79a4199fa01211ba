"""On Ray, a training's pseudo-labels are computed before its workers start: each once, and on all CPUs of the cluster.

This costs a second backbone pass, which is cheap on a GPU. Workers that have most of the only machine's CPUs, and no
GPU, make their labels while training, as does a training without Ray.
"""

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import chain
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch

from gwm.common.local_ray import is_one_machine
from gwm.common.placement import ClusterPlacement, StagePlacement, TaskPlacement
from gwm.config import TrainConfig
from gwm.engine.executor import Executor
from gwm.engine.resources import num_cpus_at
from gwm.engine.stage import Stage
from gwm.formats.checkpoints import CHECKPOINTS, Checkpoints, step_of
from gwm.formats.flow_reader import FlowDataset, FrameReader
from gwm.io import storage
from gwm.resume.units import Timed
from gwm.training.backbone_pass import BackbonePass
from gwm.training.batches import BatchLoader, without_bars
from gwm.training.gates import gate_frames
from gwm.training.held_out import compared_frames
from gwm.training.instances import num_rounds, round_frames
from gwm.training.label_store import encode_label
from gwm.training.loop import TrainJob, pictured_frames
from gwm.training.pseudo_labels import Cues, PseudoLabels, background_shards
from gwm.training.sample_cache import SampleCache, nameless_file
from gwm.training.shapes import FrameShapes, ShardShapes, Size
from gwm.training.steps import set_up_training
from gwm.training.validation import validation_frames
from gwm_model.cores import in_lists
from gwm_model.images import Image
from gwm_model.learning.labeller import labels_of_cues, priors_of
from gwm_model.networks.segmenter import Segmenter

UNIT_FRAMES = 16
"""Minimum frames in a unit, which always ends at a shard boundary; one frame's cues take 2 MB."""
CORES_PER_GPU = 64
"""The stage takes one of the training's GPUs for this many cores of the cluster, as the cores do most of the work."""


class LabellerInput(NamedTuple):
    """What the backbone and the pseudo-labelling network need of one frame."""

    picture: Image
    cues: Cues
    input_size: Size


@dataclass(slots=True, kw_only=True)
class FramesToLabel(Timed):
    """A unit of work for pseudo-labelling: some frames, and once computed, their network inputs and pseudo-labels."""

    source: str
    flow: FlowDataset
    """The part of the flow dataset that is needed to read these frames and compute their backgrounds."""
    ids: dict[int, int]
    """Each frame's id in the training, by its id in `flow`."""
    background_shards: dict[int, npt.NDArray[np.int64]]
    """For each video in `flow` that has consecutive frames, the shards from which its background is estimated."""
    cues: dict[int, LabellerInput] | None = None
    labels: dict[int, bytes] = field(default_factory=dict)
    """Encoded pseudo-labels, keyed like `cues` by the frame's id in the training; frames without flow have none."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Placement(ClusterPlacement):
    compute_cues: TaskPlacement
    label_frames: StagePlacement


class ComputeCues(Stage[FramesToLabel, FramesToLabel]):
    """The CPU stage that estimates frames' backgrounds, and computes the pseudo-labelling network's input channels."""

    def __init__(self, config: TrainConfig, shapes: FrameShapes) -> None:
        self._config = config
        self._shapes = shapes

    def work(self, unit: FramesToLabel) -> Iterator[FramesToLabel]:
        """Computes the pseudo-labelling network's input (`cues`) for a group of frames, and yields the group."""
        reader = FrameReader(unit.flow)
        labels_at = cache(
            partial(PseudoLabels, reader, device=torch.device("cpu"), shards=unit.background_shards)
        )
        shard_shapes = ShardShapes(reader, self._shapes, self._config.objective)
        unit.cues = {}
        for id_in_unit, frame_id in unit.ids.items():
            frame = reader.read(id_in_unit)
            if frame.has_flow.any():
                picture, flows = without_bars(frame, self._config)
                cues = labels_at(shard_shapes.mask_size(id_in_unit)).cues(id_in_unit, picture, flows)
                unit.cues[frame_id] = LabellerInput(picture, cues, shard_shapes.input_size(id_in_unit))
        yield unit


class LabelFrames(Stage[FramesToLabel, FramesToLabel]):
    """The stage that runs the backbone and the pseudo-labelling network on frames, computing any missing inputs."""

    has_network = True

    def __init__(self, loader: BatchLoader) -> None:
        self._config = loader.config
        self._segmenter = loader.segmenter
        self._shapes = loader.shapes

    def load(self, device: str, num_threads: int) -> None:
        """Moves the segmenter to the device."""
        set_up_training(StagePlacement(num_cpus=num_threads, num_gpus=1.0 if device == "cuda" else 0.0))
        self._backbone_pass = BackbonePass(self._segmenter.to(device), self._config)

    def work(self, unit: FramesToLabel) -> Iterator[FramesToLabel]:
        """Computes pseudo-labels for a group of frames, frees the inputs (`cues`), and yields the group."""
        if unit.cues is None:
            (unit,) = ComputeCues(self._config, self._shapes).work(unit)
        inputs = unit.cues or {}
        device = self._backbone_pass.device
        batch_size = 1 if device.type == "cpu" else UNIT_FRAMES  # as in `BatchLoader`
        for batch_ids in in_lists(inputs, batch_size):
            pictures = [inputs[frame_id].picture for frame_id in batch_ids]
            sizes = [inputs[frame_id].input_size for frame_id in batch_ids]
            for rows, _, maps in self._backbone_pass(pictures, sizes):
                ids = [batch_ids[row] for row in rows]
                mask_size = self._shapes.mask_size(sizes[rows[0]])
                priors = priors_of(self._segmenter.general_probe(), maps, mask_size, len(ids))
                labels = labels_of_cues([inputs[frame_id].cues for frame_id in ids], priors, device)
                unit.labels.update(zip(ids, map(encode_label, labels), strict=True))
        unit.cues = None
        yield unit


def pays_to_label_ahead(config: TrainConfig) -> bool:
    """Returns whether the label stages are worth their second backbone pass: with a GPU, or with more CPUs."""
    at = ClusterPlacement(address=config.placement.address)
    worker = config.placement.train_worker
    if worker.num_gpus or not is_one_machine(at):
        return True
    return num_cpus_at(at) > 2 * config.num_workers * (worker.num_cpus or 1.0)


def compute_labels(job: TrainJob, segmenter: Segmenter) -> None:
    """Computes and stores the missing pseudo-labels of all frames that the training will read."""
    with nameless_file(None) as file:
        no_cache = SampleCache(file, max_bytes=0)
        loader = BatchLoader(job.training_flow(), segmenter, no_cache, job.config, stores_labels=True)
    loader.held_out = validation_frames(loader)
    store = loader.label_store
    missing = {frame_id for frame_id in frames_to_read(job, loader) if frame_id not in store}
    if not missing:
        return
    stages = _label_stages(loader)
    executor = Executor(_label_placement(job.config), on_ray=True)
    total = len(missing)
    job.events.put({"prepared": 0, "total": total})
    try:
        for unit in executor.run(stages, lambda: units_of(loader.reader, sorted(missing))):
            for frame_id, label in unit.labels.items():
                store.add(frame_id, label)
            missing.difference_update(unit.ids.values())
            job.events.put({"prepared": total - len(missing), "total": total})
    finally:
        store.write()


def _label_stages(loader: BatchLoader) -> list[Stage[Any, Any]]:
    """Returns the stages that label frames. Beside a GPU, the work for CPUs has a stage of its own."""
    if loader.config.placement.train_worker.num_gpus:
        return [ComputeCues(loader.config, loader.shapes), LabelFrames(loader)]
    return [LabelFrames(loader)]


def _label_placement(config: TrainConfig) -> _Placement:
    """Returns the resources of the stages: a labelling worker has one core, and the GPUs of a training worker."""
    num_gpus = config.placement.train_worker.num_gpus
    num_actors = num_gpu_workers(config) if num_gpus else None
    workers = StagePlacement(num_cpus=1.0, num_gpus=num_gpus, num_actors=num_actors)
    return _Placement(compute_cues=TaskPlacement(), label_frames=workers)


def num_gpu_workers(config: TrainConfig) -> int:
    """Returns how many of the training's GPU workers the label stage takes."""
    num_cpus = num_cpus_at(ClusterPlacement(address=config.placement.address))
    return min(config.num_workers, max(1, math.ceil(num_cpus / CORES_PER_GPU)))


def frames_to_read(job: TrainJob, loader: BatchLoader) -> set[int]:
    """Returns the ids of all frames that the ranks will read from the newest checkpoint on."""
    config = job.config
    checkpoint, _ = Checkpoints(storage.join(config.output, CHECKPOINTS)).newest()
    step = step_of(checkpoint.name) if checkpoint else 0
    batches = loader.frame_ids(config.batch_size, step)
    ids = {*loader.held_out, *pictured_frames(loader), *chain.from_iterable(batches)}
    if step == 0:
        ids.update(gate_frames(loader))
    if job.split and not job.split.holds_out:
        ids.update(compared_frames(loader))
    if job.trains_instances:
        for number in range(num_rounds(config)):
            ids.update(round_frames(loader, number))
    return ids


def units_of(reader: FrameReader, frame_ids: Iterable[int]) -> Iterator[FramesToLabel]:
    """Groups frames into units of work by video and flow file, so that no background is estimated twice."""
    videos = reader.flow.index.videos
    ids = np.array([*frame_ids], np.int64)
    shards = np.searchsorted(reader.first_ids, ids, side="right") - 1
    by_video_and_id = np.lexsort((ids, videos[shards]))
    ids = ids[by_video_and_id]
    shards = shards[by_video_and_id]
    video_shards = _VideoShards(videos)
    for frames in _unit_slices(shards):
        yield _make_unit(reader, ids[frames], shards[frames], video_shards)


class _VideoShards:
    """Looks up the shards of a video, without a search through all shards."""

    def __init__(self, video_by_shard: npt.NDArray[np.int32]) -> None:
        self._shards = np.argsort(video_by_shard, kind="stable")
        num_videos = video_by_shard.max() + 1
        self._starts = np.searchsorted(video_by_shard[self._shards], np.arange(num_videos + 1))

    def __getitem__(self, video: int) -> npt.NDArray[np.int64]:
        return self._shards[self._starts[video] : self._starts[video + 1]]


def _unit_slices(shard_by_frame: np.ndarray) -> Iterator[slice]:
    """Cuts a list of frames where the shard changes, into slices of at least UNIT_FRAMES and a remainder."""
    shard_changes = 1 + np.flatnonzero(np.diff(shard_by_frame))
    start = 0
    for stop in shard_changes.tolist():
        if stop - start >= UNIT_FRAMES:
            yield slice(start, stop)
            start = stop
    if start < len(shard_by_frame):
        yield slice(start, None)


def _make_unit(
    reader: FrameReader, ids: np.ndarray, shard_by_frame: np.ndarray, video_shards: _VideoShards
) -> FramesToLabel:
    """Returns the unit of some frames, with a dataset of only their shards and those that their backgrounds need."""
    flow = reader.flow
    backgrounds = {}
    for shard in np.unique(shard_by_frame).tolist():
        if not flow.is_sampled_at(shard):  # a shard of single frames holds all that their backgrounds need
            video = int(flow.index.videos[shard])
            backgrounds[video] = background_shards(video_shards[video])
    needed_shards = np.unique(np.concatenate([shard_by_frame, *backgrounds.values()]))
    unit_flow = flow.of_shards(needed_shards)

    # Shards, frames and videos have other numbers in the smaller dataset.
    rows_in_shard = ids - reader.first_ids[shard_by_frame]
    unit_shard_by_frame = np.searchsorted(needed_shards, shard_by_frame)
    ids_in_unit = unit_flow.first_ids()[unit_shard_by_frame] + rows_in_shard
    unit_backgrounds = {}
    for shards in backgrounds.values():
        shards_in_unit = np.searchsorted(needed_shards, shards)
        video_in_unit = int(unit_flow.index.videos[shards_in_unit[0]])
        unit_backgrounds[video_in_unit] = shards_in_unit
    return FramesToLabel(
        source=flow.shards[int(shard_by_frame[0])].source,
        flow=unit_flow,
        ids=dict(zip(ids_in_unit.tolist(), ids.tolist(), strict=True)),
        background_shards=unit_backgrounds,
    )
