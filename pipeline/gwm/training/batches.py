"""Builds training batches: draws frames in a deterministic order, reads or looks them up, and stacks them."""

import math
from collections import deque
from collections.abc import Generator, Iterator, Mapping, Sequence, Set
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, islice
from types import MappingProxyType
from typing import TypeVar

import cv2
import joblib
import numpy as np
import numpy.typing as npt
import torch
from jaxtyping import Float
from torch import Tensor
from torch.nn import functional as F

from gwm.common.once import Once
from gwm.config import TrainConfig
from gwm.formats.flow_reader import MAX_STEPS, FlowDataset, Frame, FrameReader
from gwm.io.listing import in_order
from gwm.roi import RegionsOfInterest
from gwm.training.backbone_pass import BackbonePass
from gwm.training.device_frames import DeviceFrame, KeptFrames
from gwm.training.label_store import LabelStore
from gwm.training.order import batches_of_one_shape
from gwm.training.pseudo_labels import Cues, FrameToLabel, PseudoLabels
from gwm.training.sample_cache import CachedFrame, SampleCache, nameless_file
from gwm.training.shapes import MAX_SHAPES, FrameShapes, ShardShapes, Size, content_to_keep
from gwm_model.config import ObjectiveConfig
from gwm_model.cores import one_thread_each
from gwm_model.devices.transfer import download, upload_numbers
from gwm_model.images import Image, batches_by_key
from gwm_model.learning.labeller import priors_of, without_overlays
from gwm_model.learning.motion_agreement import is_label_reliable
from gwm_model.learning.pseudo_labels import NO_LABEL
from gwm_model.learning.training import TrainBatch
from gwm_model.networks.segmenter import Segmenter

READERS = 16
"""Minimum number of threads that prefetch frames, and so of concurrent requests to a bucket."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class Share:
    """The part of each global batch that one rank trains on."""

    rank: int = 0
    world_size: int = 1

    def part(self, of_batch: Sequence[int]) -> Sequence[int]:
        """Returns this rank's slice of a list that has one item per frame of the global batch."""
        return of_batch[self.rank :: self.world_size]


ALL = Share()
"""The share of a single process, which is the whole batch."""


def num_readers() -> int:
    """Returns the number of reader threads: at least one per core, as with a GPU they also compute backgrounds."""
    return max(READERS, int(joblib.cpu_count()))


Frames = Mapping[int, Future[Frame]]
"""Pending or finished frame reads, by frame id."""
NO_FRAMES: Frames = MappingProxyType({})


class BatchLoader:
    """Loads one rank's batches from a flow dataset. Frames are prefetched, and on a GPU so is the next batch.

    On CPUs, batching and training alternate in one thread. Two threads would each have their own OpenMP pool, and
    libgomp puts threads to sleep at every barrier when they outnumber the cores.
    """

    def __init__(
        self,
        flow: FlowDataset,
        segmenter: Segmenter,
        cache: SampleCache,
        config: TrainConfig,
        *,
        stores_labels: bool = False,
    ):
        """Sets up frame reading; with `stores_labels`, pseudo-labels are also cached in the training's output."""
        self.config = config
        self.flow = flow
        self.reader = FrameReader(flow)
        self.segmenter = segmenter
        self.cache = cache
        self.device = next(segmenter.parameters()).device
        self.shapes = FrameShapes.of(self.reader, segmenter, config.objective)
        self.shard_shapes = ShardShapes(self.reader, self.shapes, config.objective)
        self._caches = {self.shapes.usual_mask: cache}
        """The cache for each size of masks. Only that of the usual shape is shared between ranks."""
        self.backbone_pass = BackbonePass(segmenter, config)
        self.label_store = LabelStore(config.output if stores_labels else None)
        of_size = partial(PseudoLabels, self.reader, device=self.device, store=self.label_store)
        self.pseudo_labels = Once[Size, PseudoLabels](of_size, MAX_SHAPES)
        """Returns what computes the pseudo-labels of frames whose masks have a given size."""
        self._cues: dict[int, Cues] = {}
        """The labeller's input cues of frames that were prefetched for a GPU, by frame id."""
        self._reading: dict[int, Future[Frame]] = {}
        """The reads of frames that no batch has used yet, by frame id."""
        self._roi = {
            dataset.url: RegionsOfInterest.of(dataset) for dataset in flow.datasets if dataset.record.has_roi
        }
        self.general_probe = segmenter.general_probe()
        self.held_out: Set[int] = frozenset()
        """Ids of validation frames; batches use the preceding frame instead, except in datasets of single frames."""
        self.probe_weights: npt.NDArray[np.float32] | None = None
        """Each video's loss weight for each validation probe; see `VideoSplit.probe_weights`."""

    def batches(self, batch_size: int, first_step: int, share: Share) -> Generator[TrainBatch]:
        """Yields the batches from `first_step` on; rank r of w takes frames r, r + w, ... of each global batch."""
        readers = ThreadPoolExecutor(num_readers(), thread_name_prefix="reader")
        kept = KeptFrames(self.device)

        def lacking(ids: list[int]) -> list[int]:
            return [frame_id for frame_id in share.part(ids) if frame_id not in kept]

        def on_device(ids: list[int], step: int, reads: Frames) -> TrainBatch:
            new_ids = lacking(ids)
            new = dict(zip(new_ids, map(kept.add, new_ids, self._load_samples(new_ids, reads)), strict=True))
            frames = [new.get(frame_id) or kept[frame_id] for frame_id in share.part(ids)]
            return self._stacked(share.part(ids), frames, step, slots=share.part(range(len(ids))))

        try:
            batch_ids = self.frame_ids(batch_size, first_step)
            reads = ((ids, self.begin_reading(lacking(ids), readers)) for ids in batch_ids)
            num_batches_ahead = math.ceil(num_readers() * share.world_size / batch_size)
            numbered_reads = enumerate(drawn_ahead(reads, num_batches_ahead), first_step)
            batches: Generator[TrainBatch] = (
                on_device(ids, step, frames) for step, (ids, frames) in numbered_reads
            )
            if self.device.type != "cpu":
                batches = made_ahead(batches)
            with closing(batches):  # the thread of `made_ahead` must end before its reads are cancelled
                for batch in batches:
                    yield batch.to(self.device)
        finally:
            readers.shutdown(wait=False, cancel_futures=True)
            self._reading.clear()

    def frame_ids(self, batch_size: int, first_step: int) -> Iterator[list[int]]:
        """Yields the frame ids of each global batch from `first_step` to the last. A batch has frames of one shape.

        The draws of the whole training, or of MAX_STEPS at a time, are regrouped together.
        """
        config = self.config
        for start in range(first_step - first_step % MAX_STEPS, config.num_steps, MAX_STEPS):
            drawn = islice(self.drawn_ids(batch_size, start), min(MAX_STEPS, config.num_steps - start))
            ids = [*chain.from_iterable(drawn)]
            sizes = self.shard_shapes.input_sizes(ids, num_readers())
            generator = np.random.default_rng([config.seed, start])
            yield from batches_of_one_shape(ids, sizes, batch_size, generator)[max(0, first_step - start) :]

    def drawn_ids(self, batch_size: int, first_step: int) -> Iterator[list[int]]:
        """Yields the frame ids that are drawn for each step from `first_step` on, endlessly and in any shape."""
        by_video = self.config.sampling.frames == "by_video"
        drawn = self.flow.batches(self.config.seed, batch_size, first_step, by_video=by_video)
        if self.flow.is_sampled:
            return drawn
        return map(self._replace_held_out, drawn)

    def _replace_held_out(self, ids: Sequence[int]) -> list[int]:
        """Returns the frame ids with each validation frame replaced by the frame before it."""
        return [frame_id - 1 if frame_id in self.held_out else frame_id for frame_id in ids]

    def videos_of(self, ids: Sequence[int]) -> npt.NDArray[np.int32]:
        """Returns the index of the video to which each frame belongs."""
        shards = [self.reader.shard_of(frame_id) for frame_id in ids]
        return self.flow.index.videos[shards]

    def begin_reading(self, ids: Sequence[int], readers: ThreadPoolExecutor) -> Frames:
        """Starts reading the frames that are not cached; returns their futures by frame id."""
        frames = {}
        for frame_id in dict.fromkeys(ids):
            if self._cache_with(frame_id):
                continue
            future = self._reading.get(frame_id)
            if future is None:
                future = readers.submit(self._prefetch, frame_id)
            self._reading[frame_id] = future
            frames[frame_id] = future
        return frames

    def _prefetch(self, frame_id: int) -> Frame:
        """Reads a frame and any stored label. If it has none, computes the labeller's input ahead for a GPU."""
        frame = self.reader.read(frame_id)
        if not self._may_need_label(frame, frame_id):
            return frame
        picture, flows = without_bars(frame, self.config)
        mask_size = self.shard_shapes.mask_size(frame_id)
        stored_label = self.label_store.get(frame_id, mask_size)  # the store keeps it in memory for the batch
        if stored_label is None and self.device.type != "cpu":
            self._cues[frame_id] = self.pseudo_labels(mask_size).cues(frame_id, picture, flows)
        return frame

    def batch(self, ids: list[int], step: int = 0, share: Share = ALL) -> TrainBatch:
        """Returns one rank's part of a batch of one shape, on the CPU."""
        rank_ids = share.part(ids)
        return self._stacked(rank_ids, self._on_cpu(rank_ids), step, slots=share.part(range(len(ids))))

    def batch_by_shape(self, ids: Sequence[int]) -> list[tuple[list[int], TrainBatch]]:
        """Returns any frames as one batch for each shape, with their ids."""
        samples = self._on_cpu(ids)
        batches = []
        for rows in _rows_by_shape([sample.pseudo_label.shape for sample in samples]):
            batch_ids = [ids[row] for row in rows]
            batch = self._stacked(batch_ids, [samples[row] for row in rows], step=0, slots=rows)
            batches.append((batch_ids, batch))
        return batches

    def _on_cpu(self, ids: Sequence[int]) -> list[DeviceFrame]:
        return [DeviceFrame.of(sample, torch.device("cpu")) for sample in self._load_samples(ids, NO_FRAMES)]

    def _stacked(
        self, ids: Sequence[int], samples: Sequence[DeviceFrame], step: int, slots: Sequence[int]
    ) -> TrainBatch:
        """Stacks samples of one shape into a batch; `slots` are their places in the step's global batch."""
        flows = [
            sample.flow[gap]
            for sample, slot in zip(samples, slots, strict=True)
            for gap in self.shown_gaps(sample.has_flow, step, slot)
        ]
        features_by_layer = zip(*(sample.features for sample in samples), strict=True)
        probe_weights = None
        if self.probe_weights is not None:
            probe_weights = upload_numbers(self.probe_weights[self.videos_of(ids)], flows[0].device)
        return TrainBatch(
            images=torch.stack([sample.image for sample in samples]),
            features=[torch.stack(maps) for maps in features_by_layer],
            flow=torch.stack(flows).view(len(samples), -1, *flows[0].shape),
            progress=step / self.config.num_steps,
            pseudo_labels=torch.stack([sample.pseudo_label for sample in samples]),
            probe_weights=probe_weights,
        )

    def _load_samples(self, ids: Sequence[int], frames: Frames) -> list[CachedFrame]:
        """Returns the samples of some frames through the cache; those that it lacks are computed together."""
        caches = {frame_id: self._cache_with(frame_id) for frame_id in ids}
        missing = [frame_id for frame_id, cache in caches.items() if cache is None]
        computed: dict[int, CachedFrame] = {}
        if missing:
            computed = dict(zip(missing, self.compute_samples(missing, frames), strict=True))
        samples = []
        for frame_id in ids:
            cache = caches[frame_id] or self.cache_for(computed[frame_id])
            samples.append(cache.get(frame_id, make=computed.__getitem__))
        self._forget_prefetched(ids)
        return samples

    def _cache_with(self, frame_id: int) -> SampleCache | None:
        """Returns the cache that holds a frame, if there is one."""
        return next((cache for cache in [*self._caches.values()] if cache.holds(frame_id)), None)

    def cache_for(self, sample: CachedFrame) -> SampleCache:
        """Returns the cache for samples of this shape.

        A frame has the same slot in each of these sparse files, and fills only one. So together they take about
        `max_bytes`, as samples of all shapes have about one size.
        """
        height, width = sample.pseudo_label.shape
        if (height, width) not in self._caches:
            file = nameless_file(self.config.cache.directory)
            self._caches[height, width] = SampleCache(file, self.cache.max_bytes)
        return self._caches[height, width]

    def _forget_prefetched(self, ids: Sequence[int]) -> None:
        for frame_id in ids:
            self._reading.pop(frame_id, None)
            self._cues.pop(frame_id, None)

    def shown_gaps(self, has_flow: npt.NDArray[np.bool_], step: int, place: int) -> list[int]:
        """Returns the indices of the flows on which a frame is trained, at index `place` of a step's global batch.

        A missing gap repeats another, as zeros give no signal. `first_of_pair` draws two gaps, and takes the first.
        """
        gaps = np.flatnonzero(has_flow)
        if not len(gaps):
            gaps = np.zeros(1, np.int64)
        if self.config.sampling.gaps == "first_of_pair":
            generator = np.random.default_rng([self.config.seed, step, place])
            pair = generator.choice(gaps, min(2, len(gaps)), replace=False)
            return [int(pair.min())]
        return [*map(int, np.resize(gaps, len(has_flow)))]

    def compute_samples(self, ids: Sequence[int], frames: Frames = NO_FRAMES) -> list[CachedFrame]:
        """Reads frames and computes their features, resized flow and pseudo-labels: batched on a GPU, threaded on CPUs.

        On CPUs, the labeller thus uses all cores too, and results do not depend on how frames are batched, which
        differs in a resumed run.
        """

        def read(frame_id: int) -> Frame:
            future = frames.get(frame_id) or self._reading.get(frame_id)
            return future.result() if future else self._prefetch(frame_id)

        if self.device.type != "cpu":
            return self.samples([*in_order(read, ids, num_readers())], ids)
        with one_thread_each(self.device) as on_cores:
            return [*on_cores(lambda frame_id: self.sample(read(frame_id), frame_id), ids)]

    def sample(self, frame: Frame, frame_id: int) -> CachedFrame:
        """Turns one frame into a training sample: its resized image and flow, backbone features and pseudo-label."""
        return self.samples([frame], [frame_id])[0]

    @torch.no_grad()
    def samples(self, frames: Sequence[Frame], ids: Sequence[int]) -> list[CachedFrame]:
        """Crops letterboxing, resizes frames, and computes their features and pseudo-labels."""
        contents = [content_to_keep(frame.image, self.config.objective) for frame in frames]
        cropped = [
            Frame(content.crop(frame.image), content.crop_maps(frame.flow), frame.has_flow)
            for content, frame in zip(contents, frames, strict=True)
        ]
        pictures = [frame.image for frame in cropped]
        by_row = {}
        for rows, images, maps in self.backbone_pass(pictures, [*map(self.shard_shapes.input_size, ids)]):
            targets = self._flows_and_labels([cropped[row] for row in rows], [ids[row] for row in rows], maps)
            # Contiguous as in the cache: from another layout a convolution computes other last bits.
            on_host = download([images.byte(), *(layer.half().contiguous() for layer in maps)])
            for index, (row, (flow, label)) in enumerate(zip(rows, targets, strict=True)):
                roi = self.region_of_interest(ids[row], frames[row])
                loss_flow, loss_label = (flow, label) if roi is None else _restrict_to_roi(flow, label, roi)
                image, *features = (tensor[index].numpy() for tensor in on_host)
                by_row[row] = CachedFrame(
                    image, features, loss_flow.half().numpy(), frames[row].has_flow, loss_label
                )
        return [self.reduced(by_row[row]) for row in range(len(frames))]

    def _flows_and_labels(
        self, frames: Sequence[Frame], ids: Sequence[int], maps: Sequence[Tensor]
    ) -> list[tuple[Tensor, np.ndarray]]:
        """Returns each frame's flow for the loss, and its pseudo-label, which is all NO_LABEL if nothing would use it.

        The frames have one input size and no letterboxing, and `maps` are their backbone features.
        """
        mask_size = self.shard_shapes.mask_size(ids[0])
        flows = [
            flow_for_loss(torch.from_numpy(each.flow), mask_size, self.config.objective) for each in frames
        ]
        labels = [np.full(mask_size, NO_LABEL, np.int8) for _ in frames]
        wanted = {
            row: FrameToLabel(frame_id, frame.image, frame.flow[frame.has_flow], self._cues.get(frame_id))
            for row, (frame, frame_id) in enumerate(zip(frames, ids, strict=True))
            if self._may_need_label(frame, frame_id)
            and self._is_label_used(flows[row][torch.tensor(frame.has_flow)])
        }
        if wanted:
            priors = priors_of(self.general_probe, maps, mask_size, len(frames))[[*wanted]]
            found = self.pseudo_labels(mask_size).labels([*wanted.values()], priors)
            for row, (label, is_overlay) in zip(wanted, found, strict=True):
                labels[row] = label
                # An objective may have a size of its own.
                is_on_mask_grid = flows[row].shape[2:] == is_overlay.shape
                if self.segmenter.residual_head is not None and is_on_mask_grid:
                    flows[row] = _with_camera_flow(flows[row], where=is_overlay)
        return [*zip(flows, labels, strict=True)]

    def reduced(self, sample: CachedFrame) -> CachedFrame:
        """Returns a sample with the principal components of its features, if the head has them and they are fitted."""
        reduction = self.segmenter.reduction
        if reduction is None or reduction.is_new:
            return sample
        components = reduction(self.maps_of(sample))[0]
        sample = replace(sample, features=[components.half().cpu().contiguous().numpy()])
        if self.config.objective.self_training_weight:
            return sample
        # Nothing else reads the image, which would be most of a step's data.
        return replace(sample, image=sample.image[:, :1, :1].copy())

    def maps_of(self, sample: CachedFrame) -> list[Tensor]:
        """Returns a sample's features as a batch of one, on the segmenter's device."""
        return [torch.from_numpy(maps)[None].to(self.device).float() for maps in sample.features]

    def _may_need_label(self, frame: Frame, frame_id: int) -> bool:
        """Whether a frame has flow, and either trains the default head or is a validation frame."""
        if not frame.has_flow.any():
            return False
        return self.segmenter.residual_head is not None or frame_id in self.held_out

    def _is_label_used(self, flow: Float[Tensor, "G 2 H W"]) -> bool:
        """Whether a frame with this flow needs its pseudo-label, for the default head's loss or for validation."""
        is_residual = self.segmenter.residual_head is not None
        return is_residual or is_label_reliable(flow, has_prior=self.general_probe is not None)

    def region_of_interest(self, frame_id: int, frame: Frame) -> np.ndarray | None:
        """Returns a frame's region of interest, or None. Anything outside it counts as background, even if it moves."""
        if not self._roi:
            return None
        dataset, video = self.flow.origin(self.reader.shard_of(frame_id))
        roi = self._roi.get(dataset.url)
        if roi is None:
            return None
        height_px, width_px = frame.image.shape[:2]
        is_inside = roi.watched(video, self.reader.source_size(frame_id), (height_px, width_px))
        if is_inside is None:
            return None
        return content_to_keep(frame.image, self.config.objective).crop_maps(is_inside.astype(np.float32))


def _rows_by_shape(shapes: Sequence[tuple[int, ...]]) -> Iterator[list[int]]:
    """Yields the indices of the frames of each shape."""
    return batches_by_key(dict(enumerate(shapes)), len(shapes))


def without_bars(frame: Frame, config: TrainConfig) -> tuple[Image, np.ndarray]:
    """Returns a frame's image and its available flows with letterboxing cropped, as input for the labeller."""
    content = content_to_keep(frame.image, config.objective)
    return content.crop(frame.image), content.crop_maps(frame.flow)[frame.has_flow]


def maps_of_frame(maps: Sequence[Tensor], row: int) -> list[Tensor]:
    """Returns one frame's part of a batch's feature maps, as a batch of one."""
    return [layer[row : row + 1] for layer in maps]


def _with_camera_flow(flow: Float[Tensor, "G 2 H W"], where: np.ndarray) -> Float[Tensor, "G 2 H W"]:
    """Replaces the flow of some pixels by the camera's, so that they train as background."""
    return torch.from_numpy(np.stack([without_overlays(gap_flow, where) for gap_flow in flow.numpy()]))


def _restrict_to_roi(flow: Tensor, label: np.ndarray, roi: np.ndarray) -> tuple[Tensor, np.ndarray]:
    """Returns a frame's flow and pseudo-label with only background outside the region of interest."""

    def is_outside(height: int, width: int) -> np.ndarray:
        return np.asarray(cv2.resize(roi, (width, height)) < 0.5)

    label = label.copy()
    label[is_outside(*label.shape) & (label != NO_LABEL)] = 0
    return _with_camera_flow(flow, where=is_outside(*flow.shape[2:])), label


def drawn_ahead(items: Iterator[T], num_ahead: int) -> Iterator[T]:
    """Yields the items of an iterator, while staying `num_ahead` items ahead of the consumer."""
    waiting = deque(islice(items, num_ahead))
    for item in items:
        waiting.append(item)
        yield waiting.popleft()
    yield from waiting


def made_ahead(batches: Iterator[TrainBatch]) -> Generator[TrainBatch]:
    """Yields the batches of an iterator, while a thread prepares the next one."""
    with ThreadPoolExecutor(1, thread_name_prefix="next-batch") as pool:
        upcoming = pool.submit(next, batches, None)
        while (batch := upcoming.result()) is not None:
            upcoming = pool.submit(next, batches, None)
            yield batch


def flow_for_loss(
    flow: Float[Tensor, "G 2 H W"], mask_size: tuple[int, int], objective: ObjectiveConfig
) -> Float[Tensor, "G 2 h w"]:
    """Resizes flow to the mask grid without scaling its vectors, or to the objective's own size with scaling."""
    size = mask_size
    if objective.height_px and objective.width_px:
        size = objective.height_px, objective.width_px
        scale_x = objective.width_px / flow.shape[3]
        scale_y = objective.height_px / flow.shape[2]
        flow = flow * torch.tensor([scale_x, scale_y]).view(2, 1, 1)
    if objective.flow_resize == "nearest":
        return F.interpolate(flow, size=size, mode="nearest")
    if objective.flow_resize == "centre":
        return F.interpolate(flow, size=size, mode="nearest-exact")
    return F.interpolate(flow, size=size, mode="bilinear", antialias=True)
