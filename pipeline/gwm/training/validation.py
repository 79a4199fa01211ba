"""Checks a segmenter's masks against the motion in its training videos; `held_out.py` checks other videos."""

from collections import defaultdict
from collections.abc import Sequence
from functools import cached_property
from statistics import mean
from typing import Any

import torch
from torch import Tensor

from gwm.formats.validation import CORRECT_THEM, judged
from gwm.training.batches import BatchLoader
from gwm_model.cores import in_lists
from gwm_model.images import anchor_positions
from gwm_model.inference.object_finder import ObjectFinder
from gwm_model.learning.motion_agreement import is_label_reliable, motion_agreement
from gwm_model.learning.training import TrainBatch
from gwm_model.networks.segmenter import Segmenter

MOST_HELD_OUT = 64
"""The most frames that are held out for validation."""
ONE_IN = 8
"""At most one in this many frames of the dataset is held out."""
BATCH_FRAMES = 16
"""Validation passes this many frames through the network at once."""


class Validation:
    """Measures `motion_agreement` on sample frames, which are held out of training if they come from clips."""

    def __init__(self, loader: BatchLoader):
        self.loader, num_frames = loader, loader.flow.num_frames
        if not loader.config.objective.is_published:
            count = num_frames if loader.flow.is_sampled else num_frames // ONE_IN
            loader.held_out = frozenset(anchor_positions(num_frames, min(MOST_HELD_OUT, count)))

    @cached_property
    def _batches(self) -> list[TrainBatch]:
        return [self.loader.batch(ids) for ids in in_lists(sorted(self.loader.held_out), BATCH_FRAMES)]

    @torch.no_grad()
    def run(self) -> dict[str, Any]:
        """Returns the summary's `motion_agreement`, `video_agreements`, `disagreeing_videos` and `warning`, if any."""
        loader, segmenter = self.loader, self.loader.segmenter
        if not self._batches:
            return {}
        was_training = segmenter.training
        segmenter.eval()
        outputs = (regions_of(segmenter, each.to(loader.device)) for each in self._batches)
        regions, features = map(torch.cat, zip(*outputs, strict=True))
        rows = defaultdict[str, list[int]](list)
        for row, frame_id in enumerate(sorted(loader.held_out)):
            rows[loader.flow.sources([frame_id])[0]].append(row)
        scores = {
            video: self._scores(object_masks(segmenter, regions[of_video], features[of_video]), of_video)
            for video, of_video in rows.items()
        }
        segmenter.train(was_training)
        means = {video: mean(values) for video, values in scores.items() if values}
        return summarised(means, is_residual=segmenter.residual_head is not None)

    def _scores(self, masks: Tensor, rows: Sequence[int]) -> list[float]:
        """Returns the motion agreement of each of one video's frames, skipping frames in which nothing moves."""
        has_prior = self.loader.general_probe is not None
        scores = []
        for mask, row in zip(masks, rows, strict=True):
            batch, place = self._batches[row // BATCH_FRAMES], row % BATCH_FRAMES
            flow = batch.flow[place].to(mask.device).float()
            label = None
            if batch.pseudo_labels is not None and is_label_reliable(flow, has_prior=has_prior):
                label = batch.pseudo_labels[place].to(mask.device).float()
            scores.append(motion_agreement(mask, flow, label))
        return [score for score in scores if score is not None]


def regions_of(segmenter: Segmenter, batch: TrainBatch) -> tuple[Tensor, Tensor]:
    """Returns a batch's region probabilities [N, K, h, w], and the feature maps by which regions are compared."""
    if batch.features:
        logits, maps = segmenter.logits(batch.features, batch.images), batch.features
    else:
        logits, maps = segmenter.forward_resized(batch.images)
    return logits.softmax(1), segmenter.compared_features(maps)


def object_masks(segmenter: Segmenter, regions: Tensor, features: Tensor) -> Tensor:
    """Returns the object masks [N, h, w] for the `regions_of` frames of one video, without postprocessing."""
    return ObjectFinder(segmenter=segmenter).decide(regions, features).probability(regions, features) > 0.5


def summarised(scores: dict[str, float], *, is_residual: bool) -> dict[str, Any]:
    """Returns the summary fields of a validation, given the motion agreement of each video in which something moves."""
    if not scores:
        return {
            "warning": (
                "No moving object was seen in the frames that were checked, so the masks may show anything: inspect "
                "them, and for very slow objects run gwm prepare with decode.stride=5, then gwm train."
            )
        }
    return judged(scores, advice_for(is_residual=is_residual))


def advice_for(*, is_residual: bool) -> str:
    """Returns advice for the user whose segmenter fails on its own training videos."""
    if not is_residual:
        return "train again with the default architecture, and without a model to start from"
    return (
        f"{CORRECT_THEM}; or train longer and on better flow (gwm adapt into a new "
        "output, with num_steps=1000 estimator=raft_large); or crop the videos if the objects are tiny"
    )
