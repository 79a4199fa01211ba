"""Compares the trained and the built-in model on videos that were not trained on, by their overlap with pseudo-labels.

This tells a large gain from a small one, but does not estimate J: pseudo-labels miss stationary objects.
"""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from statistics import mean
from typing import cast

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from gwm.formats.comparison import NEW_SCENE_MARGIN, HeldOutComparison, HeldOutFrame, suggested_threshold
from gwm.formats.flow_reader import FlowDataset
from gwm.media.pictures import covered_shares, encode_jpeg, overlay
from gwm.training.batches import BatchLoader
from gwm.training.sample_cache import SampleCache
from gwm.training.split import SHARES, VideoSplit
from gwm.training.validation import BATCH_FRAMES, object_masks, regions_of
from gwm_model.cores import in_lists
from gwm_model.images import anchor_positions
from gwm_model.learning.motion_agreement import LEAST_AREA
from gwm_model.learning.pseudo_labels import SURE
from gwm_model.learning.training import TrainBatch
from gwm_model.networks.heads import LinearProbe, joined
from gwm_model.networks.object_probe import score_of
from gwm_model.networks.residual_head import enlarged
from gwm_model.postprocessing.components import iou

MAX_FRAMES = 128
"""At most this many frames are compared; rank 0 keeps their features in memory."""


@dataclass(frozen=True, slots=True)
class _Compared:
    """One validation frame with its pseudo-label, and the masks that the built-in and the trained model predict."""

    frame_id: int
    video: str
    image: Tensor
    label: Tensor
    builtin: Tensor
    trained: Tensor
    by_share: list[Tensor]
    """The masks of the validation probes, in the order of SHARES."""
    object_score: float | None


def compared_frames(loader: BatchLoader) -> list[int]:
    """Returns the ids of the evenly spread frames on which the models are compared."""
    config = loader.config
    return anchor_positions(loader.flow.num_frames, min(MAX_FRAMES, config.num_steps * config.batch_size))


class HeldOutVideos:
    """Evaluates the model on the validation videos of a split, whose frames get pseudo-labels on first use."""

    def __init__(self, loader: BatchLoader, flow: FlowDataset, split: VideoSplit) -> None:
        """Sets up reading of validation frames; `loader` is the training's, and `flow` includes held-out videos."""
        self._split, self.loader = split, loader
        self._latest: list[_Compared] = []
        self._similarities: dict[int, tuple[Tensor, Tensor]] = {}
        """The validation probes' `similarities` of each batch, by its first frame; they cost more than all else."""
        if split.holds_out:
            no_cache = SampleCache(loader.cache.file, max_bytes=0)
            self.loader = BatchLoader(
                flow.of_videos(split.fold >= 0), loader.segmenter, no_cache, loader.config
            )

    @cached_property
    def _batches(self) -> list[tuple[list[int], TrainBatch]]:
        """The ids and batches of the validation frames; the frames of a batch are of one fold."""
        loader, ids = self.loader, np.array(compared_frames(self.loader))
        if self._split.holds_out:
            loader.held_out = frozenset(ids.tolist())  # so they get pseudo-labels with any head
        folds = self._split.fold[loader.videos_of(ids.tolist())]
        of_folds = (ids[folds == fold].tolist() for fold in np.unique(folds))
        return [
            (part, loader.batch(part)) for of_fold in of_folds for part in in_lists(of_fold, BATCH_FRAMES)
        ]

    def compare(self) -> HeldOutComparison | None:
        """Compares the current model with the built-in one; returns None if nothing moves in the held-out frames."""
        frames = self._latest = self._compared()
        videos = defaultdict[str, list[list[float]]](list)
        for frame in frames:
            masks = frame.builtin, frame.trained, *frame.by_share
            recording = self.loader.flow.recordings.get(frame.video, frame.video)
            videos[recording].append([iou(mask, frame.label, both_empty=0) for mask in masks])
        if not videos:
            return None
        means = {name: np.mean(rows, 0).round(4).tolist() for name, rows in sorted(videos.items())}
        builtin, trained, *by_share = np.mean([*means.values()], 0).round(4).tolist()
        num_videos = np.reshape(self._split.probe_videos, (-1, len(SHARES))).T.tolist()
        return HeldOutComparison(
            builtin=builtin,
            trained=trained,
            num_frames=len(frames),
            is_cross_validated=not self._split.holds_out,
            videos={name: (scores[0], scores[1]) for name, scores in means.items()},
            by_num_videos=[
                (round(mean(counts)), value) for counts, value in zip(num_videos, by_share, strict=False)
            ],
            min_object_score=suggested_threshold([each.object_score for each in frames], NEW_SCENE_MARGIN),
        )

    def pictures(self, count: int) -> Iterator[HeldOutFrame]:
        """Yields frames of the latest comparison, worst first, with overlays of the pseudo-label and both models."""
        frames = sorted(self._latest, key=lambda frame: iou(frame.trained, frame.label, both_empty=0))
        for frame in (frames[place] for place in anchor_positions(len(frames), count)):
            image = np.ascontiguousarray(frame.image.permute(1, 2, 0))
            drawn = (
                encode_jpeg(overlay(image, covered_shares(mask.numpy(), *image.shape[:2])))
                for mask in (frame.label, frame.builtin, frame.trained)
            )
            yield HeldOutFrame(frame.video, self.loader.reader.read_image(frame.frame_id)[1], [*drawn])

    def _compared(self) -> list[_Compared]:
        batches, segmenter = self._batches, self.loader.segmenter
        was_training = segmenter.training
        segmenter.eval()
        compared = [frame for ids, batch in batches for frame in self._compare_batch(ids, batch)]
        segmenter.train(was_training)
        return sorted(compared, key=lambda frame: frame.frame_id)

    @torch.no_grad()
    def _compare_batch(self, ids: list[int], frames: TrainBatch) -> list[_Compared]:
        """Returns the masks of those frames of a batch in which something moves."""
        loader, segmenter, batch = self.loader, self.loader.segmenter, frames.to(self.loader.device)
        head, maps, deepest = segmenter.residual_head, joined(batch.features), batch.features[-1]
        labels = cast("Tensor", frames.pseudo_labels) > SURE / 2
        prior = cast("LinearProbe", loader.general_probe).linear(maps)
        builtin = (F.interpolate(prior, labels.shape[1:], mode="bicubic")[:, 0] > 0).cpu()
        by_share, scores = builtin[:, None][:, :0], [None] * len(ids)
        if head is not None and head.validation_probes is not None:
            probes = head.validation_probes.selected(self._split.probes_of(int(loader.videos_of(ids)[0])))
            if ids[0] not in self._similarities:
                self._similarities[ids[0]] = probes.similarities(deepest)
            similarities = self._similarities[ids[0]]
            by_share = (enlarged(prior + probes.gated(probes(maps), *similarities)) > 0).cpu()
            scores = score_of(similarities[0])[:, -1].tolist()
        if self._split.holds_out:
            stills = zip(*(torch.split(each, 1) for each in regions_of(segmenter, batch)), strict=True)
            trained = torch.cat([object_masks(segmenter, *still) for still in stills]).cpu()
        else:
            trained = by_share[:, -1]
        return [
            _Compared(
                frame_id=frame_id,
                video=loader.flow.sources([frame_id])[0],
                image=frames.images[row],
                label=labels[row],
                builtin=builtin[row],
                trained=trained[row],
                by_share=[*by_share[row]],
                object_score=scores[row],
            )
            for row, frame_id in enumerate(ids)
            if labels[row].float().mean() > LEAST_AREA
        ]
