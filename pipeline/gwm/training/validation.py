"""Checks a segmenter's masks against the motion in its training videos; `held_out.py` checks other videos."""

from collections import defaultdict
from statistics import mean
from typing import Any

import torch

from gwm.formats.validation import judged
from gwm.training.batches import BatchLoader, Share
from gwm_model.images import anchor_positions
from gwm_model.inference.object_finder import ObjectFinder
from gwm_model.learning.motion_agreement import motion_agreement
from gwm_model.learning.training import TrainBatch
from gwm_model.networks.segmenter import Segmenter

MOST_HELD_OUT, ONE_IN = 64, 8
"""Most frames held out for validation, and the limit on their share of the dataset (one in ONE_IN)."""


class Validation:
    """Measures `motion_agreement` on sample frames, which are held out of training if they come from clips."""

    def __init__(self, loader: BatchLoader):
        self.loader, num_frames = loader, loader.flow.num_frames
        if not loader.config.objective.is_published:
            count = num_frames if loader.flow.is_sampled else num_frames // ONE_IN
            loader.held_out = frozenset(anchor_positions(num_frames, min(MOST_HELD_OUT, count)))
        self._videos = defaultdict[str, list[TrainBatch]](list)

    def run(self) -> dict[str, Any]:
        """Returns the summary's `motion_agreement`, `video_agreements`, `disagreeing_videos` and `warning`, if any."""
        loader, segmenter = self.loader, self.loader.segmenter
        if not self._videos:
            for frame_id in sorted(loader.held_out):
                self._videos[loader.flow.sources([frame_id])[0]].append(loader.batch([frame_id], 0, Share()))
        was_training = segmenter.training
        segmenter.eval()
        scores = {video: mean(own) for video, frames in self._videos.items() if (own := self._scores(frames))}
        segmenter.train(was_training)
        return summarised(scores, is_residual=segmenter.residual_head is not None) if self._videos else {}

    @torch.no_grad()
    def _scores(self, frames: list[TrainBatch]) -> list[float]:
        """Returns the motion agreement of each of one video's frames, skipping frames in which nothing moves."""
        segmenter, batches = self.loader.segmenter, [each.to(self.loader.device) for each in frames]
        masks = object_masks(segmenter, batches)
        scores = (
            motion_agreement(
                mask, each.flow[0], None if each.pseudo_labels is None else each.pseudo_labels[0]
            )
            for mask, each in zip(masks, batches, strict=True)
        )
        return [score for score in scores if score is not None]


@torch.no_grad()
def object_masks(segmenter: Segmenter, batches: list[TrainBatch]) -> torch.Tensor:
    """Returns the predicted object masks [N, h, w] for frames of one video, without postprocessing."""
    outputs = [
        (segmenter.logits(each.features, each.images), each.features)
        if each.features
        else segmenter.forward_resized(each.images)
        for each in batches
    ]
    regions = torch.cat([logits for logits, _ in outputs]).softmax(1)
    features = torch.cat([maps[segmenter.compared_map] for _, maps in outputs])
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
        "inspect them, and correct a few with gwm review; or train longer and on better flow (gwm adapt into a new "
        "output, with num_steps=1000 estimator=raft_large); or crop the videos if the objects are tiny"
    )
