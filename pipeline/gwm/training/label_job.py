"""On Ray, a training's pseudo-labels are computed before its workers start: each once, and on all CPUs of the cluster.

This costs a second backbone pass, which is cheap on a GPU. Without Ray, labels are made while training.
"""

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from gwm.common.placement import ClusterPlacement, StagePlacement, TaskPlacement
from gwm.config import TrainConfig
from gwm.engine.executor import Executor
from gwm.engine.resources import num_cpus_at
from gwm.engine.stage import Stage
from gwm.formats.checkpoints import CHECKPOINTS, Checkpoints, step_of
from gwm.formats.flow_reader import FlowDataset, FrameReader
from gwm.io import storage
from gwm.resume.units import Timed
from gwm.training.batches import BackbonePass, BatchLoader, without_bars
from gwm.training.gates import gate_frames
from gwm.training.held_out import compared_frames
from gwm.training.instances import num_rounds, round_frames
from gwm.training.label_store import encode_label
from gwm.training.loop import TrainJob, pictured_frames
from gwm.training.pseudo_labels import Cues, PseudoLabels, background_shards
from gwm.training.sample_cache import SampleCache, nameless_file
from gwm.training.steps import set_up_training
from gwm.training.validation import Validation
from gwm_model.cores import in_lists
from gwm_model.images import Image
from gwm_model.learning.labeller import label_of_cues, prior_of
from gwm_model.networks.segmenter import Segmenter

UNIT_FRAMES = 16
"""Minimum frames in a unit, which always ends at a shard boundary; one frame's cues take 2 MB."""
CORES_OF_A_GPU = 64
"""The stage takes one of the training's GPUs for this many cores of the cluster, as the cores do most of the work."""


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
    cues: dict[int, tuple[Image, Cues]] | None = None
    labels: dict[int, bytes] = field(default_factory=dict)
    """Encoded pseudo-labels, keyed like `cues` by the frame's id in the training; frames without flow have none."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Placement(ClusterPlacement):
    compute_cues: TaskPlacement
    label_frames: StagePlacement


class ComputeCues(Stage[FramesToLabel, FramesToLabel]):
    """The CPU stage that estimates frames' backgrounds, and computes the pseudo-labelling network's input channels."""

    def __init__(self, config: TrainConfig, mask_size: tuple[int, int]) -> None:
        self._config, self._mask_size = config, mask_size

    def work(self, unit: FramesToLabel) -> Iterator[FramesToLabel]:
        """Computes the pseudo-labelling network's input (`cues`) for a group of frames, and yields the group."""
        reader, unit.cues = FrameReader(unit.flow), {}
        labels = PseudoLabels(reader, self._mask_size, torch.device("cpu"), shards=unit.background_shards)
        for own, frame_id in unit.ids.items():
            if (frame := reader.read(own)).has_flow.any():
                picture, flows = without_bars(frame, self._config)
                unit.cues[frame_id] = picture, labels.cues(own, picture, flows)
        yield unit


class LabelFrames(Stage[FramesToLabel, FramesToLabel]):
    """The stage that runs the backbone and the pseudo-labelling network on frames, computing any missing inputs."""

    has_network = True

    def __init__(self, loader: BatchLoader) -> None:
        self._config, self._segmenter = loader.config, loader.segmenter
        self._input_size, self._mask_size = loader.input_size, loader.mask_size

    def load(self, device: str, num_threads: int) -> None:
        """Moves the segmenter to the device."""
        set_up_training(StagePlacement(num_cpus=num_threads, num_gpus=float(device == "cuda")))
        self._pass = BackbonePass(self._segmenter.to(device), self._config, self._input_size)

    def work(self, unit: FramesToLabel) -> Iterator[FramesToLabel]:
        """Computes pseudo-labels for a group of frames, frees the inputs (`cues`), and yields the group."""
        if unit.cues is None:
            (unit,) = ComputeCues(self._config, self._mask_size).work(unit)
        frames, device = (unit.cues or {}).items(), self._pass.device
        for some in in_lists(frames, 1 if device.type == "cpu" else UNIT_FRAMES):  # as in `BatchLoader`
            _, maps = self._pass([picture for _, (picture, _) in some])
            for place, (frame_id, (_, cues)) in enumerate(some):
                own = [each[place : place + 1] for each in maps]
                prior = prior_of(self._segmenter.general_probe(), own, self._mask_size)
                unit.labels[frame_id] = encode_label(label_of_cues(cues, prior, device))
        unit.cues = None
        yield unit


def compute_labels(job: TrainJob, segmenter: Segmenter) -> None:
    """Computes and stores the missing pseudo-labels of all frames that the training will read."""
    config, flow = job.config, job.split.training_flow(job.flow) if job.split else job.flow
    with nameless_file(None) as file:
        loader = BatchLoader(flow, segmenter, SampleCache(file, max_bytes=0), config, stores_labels=True)
    store = loader.pseudo_labels.store
    left = {frame_id for frame_id in frames_to_read(job, loader) if frame_id not in store}
    if not left:
        return
    num_gpus, last, total = config.placement.train_worker.num_gpus, LabelFrames(loader), len(left)
    workers = StagePlacement(
        num_cpus=1.0, num_gpus=num_gpus, num_actors=num_gpu_workers(config) if num_gpus else None
    )
    stages: list[Stage[Any, Any]] = [ComputeCues(config, loader.mask_size), last] if num_gpus else [last]
    executor = Executor(_Placement(compute_cues=TaskPlacement(), label_frames=workers), on_ray=True)
    job.events.put({"prepared": 0, "total": total})
    try:
        for unit in executor.run(stages, lambda: units_of(loader.reader, sorted(left))):
            for frame_id, label in unit.labels.items():
                store.add(frame_id, label)
            left.difference_update(unit.ids.values())
            job.events.put({"prepared": total - len(left), "total": total})
    finally:
        store.write()


def num_gpu_workers(config: TrainConfig) -> int:
    """Returns how many of the training's GPU workers the label stage takes."""
    num_cpus = num_cpus_at(ClusterPlacement(address=config.placement.address))
    return min(config.num_workers, max(1, math.ceil(num_cpus / CORES_OF_A_GPU)))


def frames_to_read(job: TrainJob, loader: BatchLoader) -> set[int]:
    """Returns the ids of all frames that the ranks will read from the newest checkpoint on."""
    config = job.config
    checkpoint, _ = Checkpoints(storage.join(config.output, CHECKPOINTS)).newest()
    step = step_of(checkpoint.name) if checkpoint else 0
    Validation(loader)  # which chooses the frames that are held out
    drawn = islice(loader.frame_ids(config.batch_size, step), max(0, config.num_steps - step))
    ids = {*loader.held_out, *pictured_frames(loader), *chain.from_iterable(drawn)}
    if step == 0:
        ids.update(gate_frames(loader))
    if job.split and not job.split.holds_out:
        ids.update(compared_frames(loader))
    for number in range(num_rounds(config) if job.trains_instances else 0):
        ids.update(round_frames(loader, number))
    return ids


def units_of(reader: FrameReader, frame_ids: Iterable[int]) -> Iterator[FramesToLabel]:
    """Groups frames into units of work by video and flow file, so that no background is estimated twice."""
    flow, videos, ids = reader.flow, reader.flow.index.videos, np.array([*frame_ids], np.int64)
    shards = np.searchsorted(reader.first_ids, ids, side="right") - 1
    order, by_video = np.lexsort((ids, videos[shards])), np.argsort(videos, kind="stable")
    ids, shards, start = ids[order], shards[order], 0
    starts = np.searchsorted(videos[by_video], np.arange(videos.max() + 2))

    def of_its_video(shard: int) -> npt.NDArray[np.int64]:
        return background_shards(by_video[starts[videos[shard]] : starts[videos[shard] + 1]])

    for stop in (*(1 + np.flatnonzero(np.diff(shards))).tolist(), len(ids)):
        if stop - start >= UNIT_FRAMES or stop == len(ids) > start:
            own, at = ids[start:stop], shards[start:stop]
            others = [
                of_its_video(shard) for shard in np.unique(at).tolist() if not flow.is_sampled_at(shard)
            ]
            places = np.unique(np.concatenate([at, *others]))
            part, others = flow.of_shards(places), [np.searchsorted(places, each) for each in others]
            in_part = part.first_ids()[np.searchsorted(places, at)] + own - reader.first_ids[at]
            yield FramesToLabel(
                source=flow.shards[int(at[0])].source,
                flow=part,
                ids=dict(zip(in_part.tolist(), own.tolist(), strict=True)),
                background_shards={int(part.index.videos[each[0]]): each for each in others},
            )
            start = stop
