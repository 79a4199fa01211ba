"""On Ray, a training's pseudo-labels are computed before its workers start: each once, and on all CPUs of the cluster.

This costs a second backbone pass, which is cheap on a GPU. Without Ray, labels are made while training.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import Any

import numpy as np
import torch

from gwm.common.console import Progress
from gwm.common.placement import ClusterPlacement, StagePlacement, TaskPlacement
from gwm.config import TrainConfig
from gwm.engine.executor import Executor
from gwm.engine.stage import Stage
from gwm.formats.flow_reader import FlowDataset, FrameReader
from gwm.resume.units import Timed
from gwm.training.batches import BackbonePass, BatchLoader, without_bars
from gwm.training.gates import gate_frames
from gwm.training.label_store import encode_label
from gwm.training.loop import TrainJob, set_up_training
from gwm.training.pseudo_labels import Cues, PseudoLabels
from gwm.training.sample_cache import SampleCache, nameless_file
from gwm.training.validation import Validation
from gwm_model.images import Image
from gwm_model.learning.labeller import label_of_cues, prior_of
from gwm_model.networks.segmenter import Segmenter

UNIT_FRAMES = 16
"""Minimum frames in a unit, which always ends at a shard boundary; one frame's cues take 2 MB."""


@dataclass(slots=True, kw_only=True)
class FramesToLabel(Timed):
    """A unit of work for pseudo-labelling: some frames, and once computed, their network inputs and pseudo-labels."""

    source: str
    flow: FlowDataset
    """The part of the flow dataset that is needed to read these frames and compute their backgrounds."""
    ids: dict[int, int]
    """Each frame's id in the training, by its id in `flow`."""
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
        labels, unit.cues = PseudoLabels(FrameReader(unit.flow), self._mask_size, torch.device("cpu")), {}
        for own, frame_id in unit.ids.items():
            if (frame := labels.reader.read(own)).has_flow.any():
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
        frames, device = iter((unit.cues or {}).items()), self._pass.device
        while some := [*islice(frames, 1 if device.type == "cpu" else UNIT_FRAMES)]:  # as in `BatchLoader`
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
    Validation(loader)  # which chooses the frames that are held out
    drawn = chain.from_iterable(islice(loader.frame_ids(config.batch_size, 0), config.num_steps))
    store, left = loader.pseudo_labels.store, {*gate_frames(loader), *loader.held_out, *drawn}
    left -= {frame_id for frame_id in left if frame_id in store}
    if not left:
        return
    num_gpus, last = config.placement.train_worker.num_gpus, LabelFrames(loader)
    workers = StagePlacement(
        num_cpus=1.0, num_gpus=num_gpus, num_actors=config.num_workers if num_gpus else None
    )
    stages: list[Stage[Any, Any]] = [ComputeCues(config, loader.mask_size), last] if num_gpus else [last]
    executor = Executor(_Placement(compute_cues=TaskPlacement(), label_frames=workers), on_ray=True)
    try:
        with Progress("pseudo-labels", unit="frames", total=len(left)) as progress:
            for unit in executor.run(stages, lambda: units_of(loader.reader, sorted(left))):
                for frame_id, label in unit.labels.items():
                    store.add(frame_id, label)
                left.difference_update(unit.ids.values())
                progress.advance(len(unit.ids))
    finally:
        store.write()


def units_of(reader: FrameReader, frame_ids: Iterable[int]) -> Iterator[FramesToLabel]:
    """Groups frames into units of work by video and flow file, so that no background is estimated twice."""
    flow, videos, ids = reader.flow, reader.flow.index.videos, np.array([*frame_ids], np.int64)
    shards = np.searchsorted(reader.first_ids, ids, side="right") - 1
    order, by_video = np.lexsort((ids, videos[shards])), np.argsort(videos, kind="stable")
    ids, shards, ordered, start = ids[order], shards[order], videos[by_video], 0

    def needed(shard: int) -> np.ndarray:
        if flow.is_sampled_at(shard):
            return np.array([shard])
        return by_video[slice(*np.searchsorted(ordered, [videos[shard], videos[shard] + 1]))]

    for stop in (*(1 + np.flatnonzero(np.diff(shards))).tolist(), len(ids)):
        if stop - start >= UNIT_FRAMES or stop == len(ids) > start:
            own, at = ids[start:stop], shards[start:stop]
            places = np.unique(np.concatenate([*map(needed, np.unique(at).tolist())]))
            part = flow.of_shards(places)
            in_part = part.first_ids()[np.searchsorted(places, at)] + own - reader.first_ids[at]
            ids_of = dict(zip(in_part.tolist(), own.tolist(), strict=True))
            yield FramesToLabel(source=flow.shards[int(at[0])].source, flow=part, ids=ids_of)
            start = stop
