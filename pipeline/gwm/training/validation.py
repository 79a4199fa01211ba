"""Checks a segmenter's masks against the motion in its training videos; `held_out.py` checks other videos."""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from statistics import mean
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor

from gwm.formats.validation import CORRECT_THEM, judged
from gwm.training.batches import BatchLoader
from gwm_model.cores import in_lists
from gwm_model.images import anchor_positions
from gwm_model.inference.region_merger import RegionMerger
from gwm_model.learning.motion_agreement import is_label_reliable, motion_agreement
from gwm_model.learning.training import TrainBatch
from gwm_model.networks.segmenter import Segmenter

MAX_HELD_OUT_FRAMES = 64
"""The most frames that are held out for validation."""
HOLD_OUT_ONE_IN = 8
"""At most one in this many frames of the dataset is held out."""
BATCH_FRAMES = 16
"""Validation passes this many frames through the network at once."""


def validation_frames(loader: BatchLoader) -> frozenset[int]:
    """Returns the ids of the evenly spread frames to validate on; the published objective has none."""
    if loader.config.objective.is_published:
        return frozenset()
    num_frames = loader.flow.num_frames
    # Single frames are trained on all the same, so any number of them can be taken.
    count = num_frames if loader.flow.is_sampled else num_frames // HOLD_OUT_ONE_IN
    return frozenset(anchor_positions(num_frames, min(MAX_HELD_OUT_FRAMES, count)))


class _Prediction(NamedTuple):
    """A segmenter's output for one frame, with that frame's flow and pseudo-label."""

    regions: Tensor
    features: Tensor
    flow: Tensor
    label: Tensor


class Validation:
    """Measures `motion_agreement` on sample frames, which are held out of training if they come from clips."""

    def __init__(self, loader: BatchLoader):
        """Makes the loader hold out its `validation_frames`."""
        self.loader = loader
        loader.held_out = validation_frames(loader)

    @cached_property
    def _batches(self) -> list[tuple[list[int], TrainBatch]]:
        ids_by_batch = in_lists(sorted(self.loader.held_out), BATCH_FRAMES)
        return [part for ids in ids_by_batch for part in self.loader.batch_by_shape(ids)]

    @torch.no_grad()
    def run(self) -> dict[str, Any]:
        """Returns the summary's `motion_agreement`, `video_agreements`, `disagreeing_videos` and `warning`, if any."""
        if not self._batches:
            return {}
        segmenter = self.loader.segmenter
        agreements = defaultdict[str, list[float]](list)
        with evaluation_mode(segmenter):
            for (video, _), frames in self._predictions().items():
                regions = torch.stack([frame.regions for frame in frames])
                features = torch.stack([frame.features for frame in frames])
                for mask, frame in zip(object_masks(segmenter, regions, features), frames, strict=True):
                    agreement = self._agreement(mask, frame)
                    if agreement is not None:
                        agreements[video].append(agreement)
        video_agreements = {video: mean(values) for video, values in agreements.items()}
        return summarised(video_agreements, is_residual=segmenter.residual_head is not None)

    def _predictions(self) -> dict[tuple[str, torch.Size], list[_Prediction]]:
        """Runs the segmenter on all frames; returns the results by video and by shape."""
        predictions = defaultdict[tuple[str, torch.Size], list[_Prediction]](list)
        for ids, batch in self._batches:
            regions, features = regions_of(self.loader.segmenter, batch.to(self.loader.device))
            labels = cast("Tensor", batch.pseudo_labels)
            for row, frame_id in enumerate(ids):
                (video,) = self.loader.flow.sources([frame_id])
                prediction = _Prediction(regions[row], features[row], batch.flow[row], labels[row])
                predictions[video, regions[row].shape].append(prediction)
        return predictions

    def _agreement(self, mask: Tensor, frame: _Prediction) -> float | None:
        """Returns a frame's motion agreement, or None if nothing moves in it."""
        flow = frame.flow.to(mask.device).float()
        has_prior = self.loader.general_probe is not None
        label = frame.label.to(mask.device).float() if is_label_reliable(flow, has_prior=has_prior) else None
        return motion_agreement(mask, flow, label)


@contextmanager
def evaluation_mode(segmenter: Segmenter) -> Iterator[None]:
    """Puts a segmenter into evaluation mode for a block, and then back into the mode that it had."""
    was_training = segmenter.training
    segmenter.eval()
    try:
        yield
    finally:
        segmenter.train(was_training)


def regions_of(segmenter: Segmenter, batch: TrainBatch) -> tuple[Tensor, Tensor]:
    """Returns a batch's region probabilities [N, K, h, w], and the feature maps by which regions are compared."""
    if batch.features:
        maps = batch.features
        logits = segmenter.logits(maps, batch.images)
    else:
        logits, maps = segmenter.forward_resized(batch.images)
    return logits.softmax(1), segmenter.compared_features(maps)


def object_masks(segmenter: Segmenter, regions: Tensor, features: Tensor) -> Tensor:
    """Merges the regions of one video's frames into object masks [N, h, w], without postprocessing."""
    merger = RegionMerger(segmenter)
    return merger.probability_in_shot(regions, features, merger.decide(regions, features)) > 0.5


def summarised(scores: dict[str, float], *, is_residual: bool) -> dict[str, Any]:
    """Returns the summary fields of a validation, given the motion agreement of each video in which something moves."""
    if not scores:
        return {
            "warning": (
                "No moving object was seen in the frames that were checked, so the masks may show anything: inspect "
                "them, and for very slow objects run gwm prepare with decode.stride=5, then gwm train."
            )
        }
    return judged(scores, advice_for(is_residual=is_residual), "checked videos of this training")


def advice_for(*, is_residual: bool) -> str:
    """Returns advice for the user whose segmenter fails on its own training videos."""
    if not is_residual:
        return "train again with the default architecture, and without a model to start from"
    return (
        f"{CORRECT_THEM}; or train into a new output, for more steps and on flow from raft_large; or crop the "
        "videos if the objects are tiny"
    )
