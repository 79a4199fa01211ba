"""Builds training batches: draws frames in a deterministic order, reads or looks them up, and stacks them."""

from collections import deque
from collections.abc import Iterator, Mapping, Sequence, Set
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from itertools import islice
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

from gwm.config import TrainConfig
from gwm.formats.flow_reader import FlowDataset, Frame, FrameReader
from gwm.io.listing import in_order
from gwm.roi import RegionsOfInterest
from gwm.training.label_store import LabelStore
from gwm.training.pseudo_labels import Cues, PseudoLabels
from gwm.training.sample_cache import CachedFrame, SampleCache
from gwm_model.bars import WHOLE, Content, find_content
from gwm_model.config import InferencePrecision, ObjectiveConfig
from gwm_model.cores import one_thread_each
from gwm_model.images import Image, anchor_positions
from gwm_model.learning.labeller import prior_of, without_overlays
from gwm_model.learning.motion_agreement import is_label_reliable
from gwm_model.learning.pseudo_labels import NO_LABEL
from gwm_model.learning.training import TrainBatch
from gwm_model.networks.precision import autocast, inference_precision
from gwm_model.networks.segmenter import Segmenter

READERS = 16
"""Minimum number of threads that prefetch frames, and so of concurrent requests to a bucket."""
SHAPES_COMPARED = 15

T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class Share:
    """The part of each global batch that one DDP rank trains on."""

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
        self.input_size = (
            segmenter.input_size() if segmenter.residual_head is None else self._usual_input_size()
        )
        self.mask_size = output_size(segmenter, self.input_size)
        self.backbone_pass = BackbonePass(segmenter, config, self.input_size)
        store = LabelStore(config.output if stores_labels else None, self.mask_size)
        self.pseudo_labels = PseudoLabels(self.reader, self.mask_size, self.device, store)
        self._cues: dict[int, Cues] = {}
        """The labeller's input cues of frames that were prefetched for a GPU, by frame id."""
        self._reading: dict[int, Future[Frame]] = {}
        self._roi = {each.url: RegionsOfInterest.of(each) for each in flow.datasets if each.record.has_roi}
        self.general_probe = segmenter.general_probe()
        self.held_out: Set[int] = frozenset()
        """Ids of validation frames; batches use the preceding frame instead, except in datasets of single frames."""
        self.probe_weights: npt.NDArray[np.float32] | None = None
        """Each video's loss weight for each validation probe; see `VideoSplit.probe_weights`."""

    def _usual_input_size(self) -> tuple[int, int]:
        """Returns the input size for the frames' median aspect ratio: inference keeps that ratio too."""
        images = (
            self.reader.read(id_).image for id_ in anchor_positions(self.flow.num_frames, SHAPES_COMPARED)
        )
        sizes = [
            self.segmenter.inputs().for_image(*find_content(each).crop(each).shape[:2]) for each in images
        ]
        return sorted(sizes)[len(sizes) // 2]

    def batches(self, batch_size: int, first_step: int, share: Share) -> Iterator[TrainBatch]:
        """Yields batches endlessly from `first_step`; rank r of w takes frames r, r + w, ... of each global batch."""
        readers = ThreadPoolExecutor(num_readers(), thread_name_prefix="reader")
        try:
            drawn = self.frame_ids(batch_size, first_step)
            begun = ((ids, self.begin_reading(share.part(ids), readers)) for ids in drawn)
            batches_ahead = -(-num_readers() * share.world_size // batch_size)
            made = (
                self.batch(ids, step, share, frames)
                for step, (ids, frames) in enumerate(drawn_ahead(begun, batches_ahead), first_step)
            )
            for batch in made if self.device.type == "cpu" else made_ahead(made):
                yield batch.to(self.device)
        finally:
            readers.shutdown(wait=False, cancel_futures=True)
            self._reading.clear()

    def frame_ids(self, batch_size: int, first_step: int) -> Iterator[list[int]]:
        """Yields the frame ids of each global batch from `first_step` on."""
        by_video = self.config.sampling.frames == "by_video"
        drawn = self.flow.batches(self.config.seed, batch_size, first_step, by_video=by_video)
        if self.flow.is_sampled:
            return drawn
        return ([id_ - (id_ in self.held_out) for id_ in ids] for ids in drawn)

    def videos_of(self, ids: Sequence[int]) -> npt.NDArray[np.int32]:
        """Returns the index of the video to which each frame belongs."""
        return self.flow.index.videos[[*map(self.reader.shard_of, ids)]]

    def begin_reading(self, ids: Sequence[int], readers: ThreadPoolExecutor) -> Frames:
        """Starts reading the frames that are not cached; returns their futures by frame id."""
        frames = {}
        for id_ in (id_ for id_ in dict.fromkeys(ids) if not self.cache.holds(id_)):
            frames[id_] = self._reading[id_] = self._reading.get(id_) or readers.submit(self._read, id_)
        return frames

    def _read(self, frame_id: int) -> Frame:
        """Reads a frame and any stored label. If it has none, computes the labeller's input ahead for a GPU."""
        frame, labels = self.reader.read(frame_id), self.pseudo_labels
        lacks_label = self._gets_label(frame, frame_id) and labels.store.get(frame_id) is None
        if lacks_label and self.device.type != "cpu":
            self._cues[frame_id] = labels.cues(frame_id, *without_bars(frame, self.config))
        return frame

    def batch(
        self, ids: list[int], step: int = 0, share: Share = ALL, frames: Frames = NO_FRAMES
    ) -> TrainBatch:
        """Returns one rank's part of the batch of `step`, on the CPU; reads any frame not prefetched in `frames`."""
        rank_ids = share.part(ids)
        missing = [id_ for id_ in dict.fromkeys(rank_ids) if not self.cache.holds(id_)]
        ready = dict(zip(missing, self.uncached(missing, frames), strict=True)) if missing else {}
        samples = [self.cache.get(id_, ready.__getitem__) for id_ in rank_ids]
        for id_ in rank_ids:
            self._reading.pop(id_, None)
            self._cues.pop(id_, None)
        flow = [
            self.shown_flow(each, step, place)
            for each, place in zip(samples, share.part(range(len(ids))), strict=True)
        ]
        features = [np.stack(maps) for maps in zip(*(each.features for each in samples), strict=True)]
        weights = self.probe_weights
        return TrainBatch(
            images=torch.from_numpy(np.stack([each.image for each in samples])),
            features=[torch.from_numpy(maps) for maps in features],
            flow=torch.from_numpy(np.stack(flow)),
            progress=step / self.config.num_steps,
            pseudo_labels=torch.from_numpy(np.stack([each.pseudo_label for each in samples])),
            probe_weights=None if weights is None else torch.from_numpy(weights[self.videos_of(rank_ids)]),
        )

    def shown_flow(
        self, sample: CachedFrame, step: int, place: int
    ) -> np.ndarray[tuple[int, ...], np.dtype[np.float16]]:
        """Returns a frame's training flows [G, 2, H, W]; a missing gap repeats another, as zeros give no signal."""
        existing = np.flatnonzero(sample.has_flow)
        if not len(existing):
            existing = np.zeros(1, np.int64)
        if self.config.sampling.gaps == "first_of_pair":  # drawn by (seed, step, place)
            generator = np.random.default_rng([self.config.seed, step, place])
            return sample.flow[[generator.choice(existing, min(2, len(existing)), replace=False).min()]]
        return sample.flow[np.resize(existing, len(sample.flow))]

    def uncached(self, ids: Sequence[int], frames: Frames = NO_FRAMES) -> list[CachedFrame]:
        """Reads frames and computes their features, resized flow and pseudo-labels: batched on a GPU, threaded on CPUs.

        On CPUs, the labeller thus uses all cores too, and results do not depend on how frames are batched, which
        differs in a resumed run.
        """

        def read(id_: int) -> Frame:
            begun = frames.get(id_) or self._reading.get(id_)
            return begun.result() if begun else self._read(id_)

        if self.device.type != "cpu":
            return self.samples([*in_order(read, ids, num_readers())], ids)
        with one_thread_each(self.device) as on_cores:
            return [*on_cores(lambda id_: self.sample(read(id_), id_), ids)]

    def sample(self, frame: Frame, frame_id: int | None = None) -> CachedFrame:
        """Turns one frame into a training sample: its resized image and flow, backbone features and pseudo-label."""
        return self.samples([frame], [frame_id])[0]

    @torch.no_grad()
    def samples(self, frames: Sequence[Frame], ids: Sequence[int | None]) -> list[CachedFrame]:
        """Crops letterboxing, resizes frames and computes their features; frames with an id get a pseudo-label."""
        contents = [_content(each, self.config) for each in frames]
        pictures = [content.crop(frame.image) for content, frame in zip(contents, frames, strict=True)]
        images, maps = self.backbone_pass(pictures)
        # Contiguous as in the cache: from another layout a convolution computes other last bits.
        features = [each.half().cpu().contiguous().numpy() for each in maps]
        pixels = images.byte().cpu().numpy()
        samples, is_residual = [], self.segmenter.residual_head is not None
        for place, (frame, frame_id) in enumerate(zip(frames, ids, strict=True)):
            stored = torch.from_numpy(contents[place].crop_maps(frame.flow))
            flow = flow_for_loss(stored, self.mask_size, self.config.objective)
            label = np.full(self.mask_size, NO_LABEL, np.int8)
            if (
                frame_id is not None
                and self._gets_label(frame, frame_id)
                and self._is_label_used(flow[torch.tensor(frame.has_flow)])
            ):
                prior = prior_of(
                    self.general_probe, [each[place : place + 1] for each in maps], self.mask_size
                )
                label, is_overlay = self.pseudo_labels.label(
                    frame_id, pictures[place], stored.numpy()[frame.has_flow], prior, self._cues.get(frame_id)
                )
                if is_residual and flow.shape[2:] == is_overlay.shape:
                    flow = torch.from_numpy(
                        np.stack([without_overlays(each, is_overlay) for each in flow.numpy()])
                    )
            if frame_id is not None and (inside := self.watched(frame_id, frame)) is not None:
                label[(cv2.resize(inside, label.shape[::-1]) < 0.5) & (label != NO_LABEL)] = 0
                outside = cv2.resize(inside, (flow.shape[3], flow.shape[2])) < 0.5
                flow = torch.from_numpy(np.stack([without_overlays(each, outside) for each in flow.numpy()]))
            frame_features = [maps[place] for maps in features]
            samples.append(
                CachedFrame(pixels[place], frame_features, flow.half().numpy(), frame.has_flow, label)
            )
        return [*map(self.reduced, samples)]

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

    def _gets_label(self, frame: Frame, frame_id: int) -> bool:
        return bool(frame.has_flow.any()) and (
            self.segmenter.residual_head is not None or frame_id in self.held_out
        )

    def _is_label_used(self, flow: Float[Tensor, "G 2 H W"]) -> bool:
        """Whether a frame with this flow needs its pseudo-label, for the default head's loss or for validation."""
        is_residual = self.segmenter.residual_head is not None
        return is_residual or is_label_reliable(flow, has_prior=self.general_probe is not None)

    def watched(self, frame_id: int, frame: Frame) -> np.ndarray | None:
        """Returns a frame's region of interest, or None. Anything outside it counts as background, even if it moves."""
        if not self._roi:
            return None
        dataset, video = self.flow.origin(self.reader.shard_of(frame_id))
        height_px, width_px = frame.image.shape[:2]
        if (roi := self._roi.get(dataset.url)) is None:
            return None
        inside = roi.watched(video, self.reader.source_size(frame_id), (height_px, width_px))
        return None if inside is None else _content(frame, self.config).crop_maps(inside.astype(np.float32))


class BackbonePass:
    """Resizes frames to one input size, and passes them through the backbone if that is frozen."""

    def __init__(self, segmenter: Segmenter, config: TrainConfig, input_size: tuple[int, int]) -> None:
        self.segmenter, self.input_size = segmenter, input_size
        self.device = next(segmenter.parameters()).device
        self.precision: InferencePrecision = config.precision
        if config.int8_features:
            self.precision = inference_precision(segmenter, self.device, config.precision)

    @torch.no_grad()
    def __call__(self, pictures: Sequence[Image]) -> tuple[Tensor, list[Tensor]]:
        """Returns the resized images [N, 3, h, w], rounded to 0..255, and a frozen backbone's feature maps."""
        images, backbone = torch.cat([*map(self._resized, pictures)]), self.segmenter.backbone
        with autocast(self.device, self.precision):
            maps = self.segmenter.features(images / 255.0) if backbone and backbone.config.frozen else []
        return images, maps

    def _resized(self, picture: Image) -> Tensor:
        pixels = torch.from_numpy(np.ascontiguousarray(picture.transpose(2, 0, 1)))[None].to(self.device)
        return self.segmenter.resize(pixels, self.input_size).mul(255.0).round().clamp(0, 255)


def without_bars(frame: Frame, config: TrainConfig) -> tuple[Image, np.ndarray]:
    """Returns a frame's image and its available flows with letterboxing cropped, as input for the labeller."""
    content = _content(frame, config)
    return content.crop(frame.image), content.crop_maps(frame.flow)[frame.has_flow]


def _content(frame: Frame, config: TrainConfig) -> Content:
    return WHOLE if config.objective.is_published else find_content(frame.image)


def drawn_ahead(items: Iterator[T], num_ahead: int) -> Iterator[T]:
    """Yields the items of an endless iterator, while staying `num_ahead` items ahead of the consumer."""
    waiting = deque(islice(items, num_ahead))
    for item in items:
        waiting.append(item)
        yield waiting.popleft()


def made_ahead(batches: Iterator[TrainBatch]) -> Iterator[TrainBatch]:
    """Yields the batches of an endless iterator, while a thread prepares the next one."""
    with ThreadPoolExecutor(1, thread_name_prefix="next-batch") as pool:
        upcoming = pool.submit(next, batches)
        while True:
            batch = upcoming.result()
            upcoming = pool.submit(next, batches)
            yield batch


def flow_for_loss(
    flow: Float[Tensor, "G 2 H W"], mask_size: tuple[int, int], objective: ObjectiveConfig
) -> Float[Tensor, "G 2 h w"]:
    """Resizes flow to the mask grid without scaling its vectors, or to the objective's own size with scaling."""
    size = mask_size
    if objective.height_px and objective.width_px:
        size = objective.height_px, objective.width_px
        flow = flow * torch.tensor([size[1] / flow.shape[3], size[0] / flow.shape[2]]).view(2, 1, 1)
    if objective.flow_resize == "nearest":
        return F.interpolate(flow, size=size, mode="nearest")
    if objective.flow_resize == "centre":
        return F.interpolate(flow, size=size, mode="nearest-exact")
    return F.interpolate(flow, size=size, mode="bilinear", antialias=True)


@torch.no_grad()
def output_size(segmenter: Segmenter, input_size: tuple[int, int] | None = None) -> tuple[int, int]:
    """Returns the height and width of the segmenter's logits."""
    device = next(segmenter.parameters()).device
    logits, _ = segmenter.forward_resized(
        torch.zeros(1, 3, *(input_size or segmenter.input_size()), device=device)
    )
    return logits.shape[2], logits.shape[3]
