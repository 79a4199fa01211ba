"""Fits what a head with `reduced_channels` learns without gradients: its principal components, and its background."""

from collections.abc import Callable, Sequence

import torch

from gwm.training.batches import ALL, BatchLoader, Share
from gwm.training.log import Event
from gwm.training.ranks import summed
from gwm.training.sample_cache import CachedFrame
from gwm.training.validation import BATCH_FRAMES, evaluation_mode, regions_of
from gwm_model.cores import MOST_AT_ONCE, in_lists, one_thread_each
from gwm_model.images import anchor_positions
from gwm_model.inference.merge import border_share
from gwm_model.networks.reduced_head import FeatureReduction, feature_moments

NUM_FRAMES = 64
"""Both are fitted to so many evenly spaced frames, whose whole features stay in memory until they are reduced."""
MIN_BACKGROUND_SHARE = 0.85
"""A model has divided its background if no region holds this share of the border. Close-ups leave it 0.87."""


def fit_reduction(loader: BatchLoader, share: Share, tell: Callable[[Event], None]) -> None:
    """Fits the segmenter's reduction if it has a new one, and caches those frames. All ranks must call it."""
    reduction = loader.segmenter.reduction
    if reduction is None or not reduction.is_new:
        return
    rank_ids = share.part(anchor_positions(loader.flow.num_frames, NUM_FRAMES))
    samples: list[CachedFrame] = []
    for ids in in_lists(rank_ids, MOST_AT_ONCE):
        samples += loader.compute_samples(ids)
        tell({"reduced": len(samples), "total": len(rank_ids)})

    moments = reduction.no_moments()
    for sample in samples:
        moments += feature_moments(loader.maps_of(sample))
    fit_on_all_ranks(reduction, moments, share)

    with one_thread_each(loader.device) as on_cores:  # as for a frame that a resumed run computes again
        reduced = dict(zip(rank_ids, on_cores(loader.reduced, samples), strict=True))
    for frame_id in rank_ids:
        loader.cache_for(reduced[frame_id]).get(frame_id, make=reduced.__getitem__)  # which caches it


def fit_on_all_ranks(reduction: FeatureReduction, moments: torch.Tensor, share: Share) -> None:
    """Fits a reduction to the sum of all ranks' `feature_moments`. All ranks must call it, and get the same axes."""
    reduction.fit(summed(moments, share))
    if share.world_size > 1:  # another machine may give an axis the opposite sign
        torch.distributed.broadcast(reduction.axes, 0)


@torch.no_grad()
def measure_border(loader: BatchLoader, share: Share) -> tuple[float, ...]:
    """Returns each region's mean share of the frames' border. All ranks that share the work must call it."""
    segmenter = loader.segmenter
    frame_ids = anchor_positions(loader.flow.num_frames, NUM_FRAMES)
    sums = torch.zeros(segmenter.config.head_sizes().num_masks, dtype=torch.float64, device=loader.device)
    with evaluation_mode(segmenter):
        for ids in in_lists(share.part(frame_ids), BATCH_FRAMES):
            for _, batch in loader.batch_by_shape(ids):
                regions, _ = regions_of(segmenter, batch.to(loader.device))
                sums += border_share(regions).sum(0)
    means = summed(sums, share) / len(frame_ids)
    return tuple(round(mean, 4) for mean in means.tolist())


def fit_background(loader: BatchLoader) -> None:
    """Records in a trained segmenter with a reduction how much of the frames' border each region usually holds."""
    if loader.segmenter.reduction is not None:
        loader.segmenter.usual_border = measure_border(loader, ALL)


def divided_background_warning(usual_border: Sequence[float] | None) -> str:
    """Returns a warning if training has spread the background over several regions; otherwise an empty string."""
    if usual_border is None or max(usual_border) >= MIN_BACKGROUND_SHARE:
        return ""
    return (
        "The model has divided the background among several regions, such as sky and ground, so its masks may be "
        "worse than usual. Train into another output with another seed= of gwm train."
    )
