"""Compares the trained model with the built-in and the initial one on unseen videos, by the overlap with pseudo-labels.

This tells a large gain from a small one, but does not estimate J: pseudo-labels miss stationary objects.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple, cast

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from gwm.formats.comparison import NEW_SCENE_MARGIN, HeldOutComparison, HeldOutFrame, suggested_threshold
from gwm.formats.flow_reader import FlowDataset
from gwm.media.pictures import covered_shares, encode_jpeg, overlay
from gwm.training.batches import BatchLoader
from gwm.training.sample_cache import SampleCache
from gwm.training.split import NO_FOLD, VideoSplit
from gwm.training.validation import BATCH_FRAMES, evaluation_mode, object_masks, regions_of
from gwm_model.cores import in_lists
from gwm_model.images import anchor_positions
from gwm_model.learning.motion_agreement import LEAST_AREA
from gwm_model.learning.pseudo_labels import SURE
from gwm_model.learning.training import TrainBatch
from gwm_model.networks.heads import LinearProbe, joined
from gwm_model.networks.object_probe import score_of
from gwm_model.networks.residual_head import enlarged
from gwm_model.networks.segmenter import Segmenter
from gwm_model.postprocessing.components import iou

MAX_FRAMES = 128
"""At most this many frames are compared; rank 0 keeps their features in memory."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ComparedFrame:
    """One frame with its pseudo-label, and the masks that the compared models predict on that label's grid."""

    frame_id: int
    video: str
    image: Tensor
    label: Tensor
    builtin: Tensor
    trained: Tensor
    initial: Tensor | None = None
    probe_masks: list[Tensor] = field(default_factory=list)
    """The masks of the validation probes, in the order of `split.SHARES`."""
    object_score: float | None = None

    def label_iou(self, mask: Tensor) -> float:
        """Returns the IoU of a mask with this frame's pseudo-label."""
        return iou(mask, self.label, both_empty=0)

    def pictures(self) -> list[bytes]:
        """Returns the frame as a JPEG under each of its masks, in the order of `comparison.MASKS`."""
        image = np.ascontiguousarray(self.image.permute(1, 2, 0))
        masks = (self.label, self.builtin, self.trained, self.initial)
        coverages = (covered_shares(mask.numpy(), *image.shape[:2]) for mask in masks if mask is not None)
        return [encode_jpeg(overlay(image, coverage)) for coverage in coverages]


class Baselines(NamedTuple):
    """The other networks with which a training's model is compared."""

    builtin: Segmenter | None = None
    """The built-in model, unless the training's own features serve it."""
    initial: Segmenter | None = None


def moving_labels(batch: TrainBatch) -> dict[int, Tensor]:
    """Returns the binary pseudo-labels of those frames of a batch in which something moves, by their rows."""
    labels = cast("Tensor", batch.pseudo_labels) > SURE / 2
    return {row: label for row, label in enumerate(labels) if label.float().mean() > LEAST_AREA}


class _ProbePredictions(NamedTuple):
    """What the validation probes that were not trained on a batch's videos predict for it."""

    masks: Tensor
    """The masks [frames, probes, h, w], with the probes in the order of `split.SHARES`."""
    object_scores: Sequence[float | None]
    """Each frame's object score, by the probe with the most training videos."""


def compared_frames(loader: BatchLoader) -> list[int]:
    """Returns the ids of the evenly spread frames on which the models are compared."""
    config = loader.config
    return anchor_positions(loader.flow.num_frames, min(MAX_FRAMES, config.num_steps * config.batch_size))


class HeldOutVideos:
    """Evaluates the model on the validation videos of a split, whose frames get pseudo-labels on first use."""

    def __init__(
        self, loader: BatchLoader, flow: FlowDataset, split: VideoSplit, baselines: Baselines
    ) -> None:
        """Sets up reading of validation frames; `loader` is the training's, and `flow` includes held-out videos."""
        self._split = split
        self.loader = loader
        self._baselines = baselines
        self._baseline_masks: dict[int, list[Tensor | None]] = {}
        """The masks of the baselines in each batch, by its first frame."""
        self._latest: list[ComparedFrame] = []
        self._similarities: dict[int, tuple[Tensor, Tensor]] = {}
        """The validation probes' `similarities` of each batch, by its first frame; they cost more than all else."""
        if split.holds_out:
            no_cache = SampleCache(loader.cache.file, max_bytes=0)
            held_out_flow = flow.of_videos(split.fold != NO_FOLD)
            self.loader = BatchLoader(held_out_flow, loader.segmenter, no_cache, loader.config)

    @cached_property
    def _batches(self) -> list[tuple[list[int], TrainBatch]]:
        """The ids and batches of the validation frames; the frames of a batch are of one fold and one shape."""
        ids = compared_frames(self.loader)
        if self._split.holds_out:
            self.loader.held_out = frozenset(ids)  # so they get pseudo-labels with any head
        folds = self._split.fold[self.loader.videos_of(ids)]
        ids_by_batch: list[list[int]] = []
        for fold in np.unique(folds):
            fold_ids = np.array(ids)[folds == fold].tolist()
            ids_by_batch.extend(in_lists(fold_ids, BATCH_FRAMES))
        return [part for batch_ids in ids_by_batch for part in self.loader.batch_by_shape(batch_ids)]

    def compare(self) -> HeldOutComparison | None:
        """Compares the current model with the baselines; returns None if nothing moves in the held-out frames."""
        frames = self._predict_frames()
        self._latest = frames
        if not frames:
            return None
        recording_ious = self._ious_by_recording(
            lambda frame: [frame.builtin, frame.trained, *frame.probe_masks]
        )
        initial_ious = self._ious_by_recording(lambda frame: [] if frame.initial is None else [frame.initial])
        builtin, trained, *probe_ious = _column_means([*recording_ious.values()])
        object_scores = [frame.object_score for frame in frames]
        return HeldOutComparison(
            builtin=builtin,
            trained=trained,
            num_frames=len(frames),
            is_cross_validated=not self._split.holds_out,
            videos={name: (ious[0], ious[1]) for name, ious in recording_ious.items()},
            # This is empty for a head without probes.
            by_num_videos=[*zip(self._split.num_videos_by_share(), probe_ious, strict=False)],
            min_object_score=suggested_threshold(object_scores, NEW_SCENE_MARGIN),
            initial_videos={name: ious[0] for name, ious in initial_ious.items() if ious},
        )

    def _ious_by_recording(self, masks_of: Callable[[ComparedFrame], list[Tensor]]) -> dict[str, list[float]]:
        """Returns, for each recording of the latest comparison, the mean IoUs of some masks with the labels."""
        frame_ious = defaultdict[str, list[list[float]]](list)
        for frame in self._latest:
            recording = self.loader.flow.recordings.get(frame.video, frame.video)
            frame_ious[recording].append([frame.label_iou(mask) for mask in masks_of(frame)])
        return {recording: _column_means(frame_ious[recording]) for recording in sorted(frame_ious)}

    def pictures(self, count: int) -> Iterator[HeldOutFrame]:
        """Yields frames of the latest comparison, worst first, with overlays of the pseudo-label and each model."""
        frames = sorted(self._latest, key=lambda frame: frame.label_iou(frame.trained))
        for position in anchor_positions(len(frames), count):
            frame = frames[position]
            _, frame_index = self.loader.reader.read_image(frame.frame_id)
            yield HeldOutFrame(frame.video, frame_index, frame.pictures())

    def _predict_frames(self) -> list[ComparedFrame]:
        """Returns the masks of all validation frames in which something moves, in the order of their ids."""
        batches = self._batches
        frames = []
        with evaluation_mode(self.loader.segmenter):
            for ids, batch in batches:
                frames.extend(self._predict_batch(ids, batch))
        return sorted(frames, key=lambda frame: frame.frame_id)

    @torch.no_grad()
    def _predict_batch(self, ids: list[int], cpu_batch: TrainBatch) -> list[ComparedFrame]:
        """Returns the masks of those frames of a batch in which something moves."""
        batch = cpu_batch.to(self.loader.device)
        maps = joined(batch.features)
        grid = cast("Tensor", batch.pseudo_labels).shape[1:]
        prior_logits = cast("LinearProbe", self.loader.general_probe).linear(maps)
        builtin, initial = self._predict_with_baselines(ids, batch, grid)
        if builtin is None:
            builtin = (F.interpolate(prior_logits, grid, mode="bicubic")[:, 0] > 0).cpu()
        probes = self._predict_with_probes(ids, maps, prior_logits)
        if self._split.holds_out:
            trained = _merged_as_stills(self.loader.segmenter, *regions_of(self.loader.segmenter, batch))
        else:  # the model has seen these videos, so the probe with the most other videos stands for it
            trained = probes.masks[:, -1]
        return [
            ComparedFrame(
                frame_id=ids[row],
                video=self.loader.flow.sources([ids[row]])[0],
                image=cpu_batch.images[row],
                label=label,
                builtin=builtin[row],
                trained=trained[row],
                initial=None if initial is None else initial[row],
                probe_masks=[*probes.masks[row]],
                object_score=probes.object_scores[row],
            )
            for row, label in moving_labels(cpu_batch).items()
        ]

    def _predict_with_baselines(
        self, ids: list[int], batch: TrainBatch, grid: torch.Size
    ) -> list[Tensor | None]:
        """Returns a batch's masks by each of the `Baselines`, which see it at their own input size, and only once."""

        def predict(segmenter: Segmenter) -> Tensor:
            logits, features = segmenter.to(self.loader.device).segment(batch.images)
            regions = F.interpolate(logits, grid, mode="bilinear").softmax(1)
            return _merged_as_stills(segmenter, regions, features)

        if ids[0] not in self._baseline_masks:
            self._baseline_masks[ids[0]] = [
                None if each is None else predict(each) for each in self._baselines
            ]
        return self._baseline_masks[ids[0]]

    def _predict_with_probes(self, ids: list[int], maps: Tensor, builtin_logits: Tensor) -> _ProbePredictions:
        """Corrects the built-in model's logits with each validation probe of the batch's fold, if the head has any."""
        head = self.loader.segmenter.residual_head
        if head is None or head.validation_probes is None:
            return _ProbePredictions(masks=torch.empty(len(ids), 0, 0, 0), object_scores=[None] * len(ids))
        first_video = int(self.loader.videos_of(ids)[0])
        probes = head.validation_probes.selected(self._split.probes_of(first_video))
        if ids[0] not in self._similarities:
            self._similarities[ids[0]] = probes.similarities(head.deepest_of(maps))
        object_similarity, scenery_similarity = self._similarities[ids[0]]
        logits = builtin_logits + probes.gated(probes(maps), object_similarity, scenery_similarity)
        return _ProbePredictions(
            masks=(enlarged(logits) > 0).cpu(), object_scores=score_of(object_similarity)[:, -1].tolist()
        )


def _merged_as_stills(segmenter: Segmenter, regions: Tensor, features: Tensor) -> Tensor:
    """Returns the masks of a batch on the CPU, with the regions of each frame merged on their own."""
    masks = [
        object_masks(segmenter, regions[row : row + 1], features[row : row + 1])
        for row in range(len(regions))
    ]
    return torch.cat(masks).cpu()


def _column_means(rows: Sequence[Sequence[float]]) -> list[float]:
    """Returns the mean of each column, rounded to four decimals."""
    means: list[float] = np.mean(rows, 0).round(4).tolist()
    return means
