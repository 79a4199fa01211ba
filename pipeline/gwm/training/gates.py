"""Before training, fits the k-means centres by which the model later tells if an image resembles its training data."""

import math
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from gwm.training.batches import BatchLoader, Share, maps_of_frame
from gwm.training.phases import PhaseClock
from gwm.training.ranks import summed
from gwm.training.reduction import fit_on_all_ranks
from gwm.training.split import VideoSplit
from gwm_model.images import anchor_positions
from gwm_model.learning.pseudo_labels import NO_LABEL, SURE
from gwm_model.networks.appearance import unit_patches
from gwm_model.networks.heads import joined
from gwm_model.networks.reduced_head import feature_moments
from gwm_model.networks.residual_head import ResidualHead
from gwm_model.networks.residual_maskformer import ResidualMaskFormer

GATE_FRAMES = 192
"""The usual number of frames to which the gates are fitted."""
GATE_PATCHES = 128
"""The number of patches per frame for the scene gate."""
ONE_FRAME_IN = 16
"""A large training samples every n-th frame, so that rare objects get prototypes; each then gives less scenery."""
MAX_GATE_FRAMES = 4096
MIN_PATCH_SHARE = 0.25
"""However many frames are sampled, each gives this share of GATE_PATCHES and SCENERY_PATCHES."""
OBJECT_PATCHES = 16
"""The most object patches that are sampled per frame."""
OBJECT_LABEL = 0.5
"""The pseudo-label above which a patch counts as object."""
SCENERY_PATCHES = 48
"""The most background patches that are sampled per frame."""
SCENERY_LABEL = 0.05
"""The pseudo-label below which a patch counts as background."""


class _GateSamples(NamedTuple):
    """The features to which the gates are fitted, with one row for each frame. Patches are unit vectors."""

    scenes: Tensor
    """Patches from anywhere in the frame [frames, patches, channels]."""
    objects: Tensor
    """Patches of objects, padded with zeros."""
    scenery: Tensor
    """Patches of background, padded with zeros."""
    means: Tensor
    """Each frame's mean feature, with the channels of all layers [frames, channels]."""


def gate_frames(loader: BatchLoader) -> list[int]:
    """Returns the ids of evenly spread frames whose features will represent the training scenes and objects."""
    config = loader.config
    num_read = min(loader.flow.num_frames, config.num_steps * config.batch_size)
    count = min(num_read, max(GATE_FRAMES, num_read // ONE_FRAME_IN), MAX_GATE_FRAMES)
    return anchor_positions(loader.flow.num_frames, count)


def fit_gates(
    head: ResidualMaskFormer,
    loader: BatchLoader,
    share: Share,
    split: VideoSplit | None,
    report: Callable[[int, int], None],
    phases: PhaseClock,
) -> None:
    """Fits a new head's principal components, and any head's k-means centres of scenes and objects, on all ranks."""
    reduction = head.maskformer.reduction
    moments = reduction.no_moments()
    ids = gate_frames(loader)
    samples = _zero_samples(head, len(ids), loader.device)
    rank_rows = share.part(range(len(ids)))
    rank_batch_size = max(1, loader.config.batch_size // share.world_size)
    num_batches = math.ceil(len(rank_rows) / rank_batch_size)
    phases.begin("features")
    for number in range(num_batches):
        report(number * len(ids) // num_batches, len(ids))
        # A batch's frames are far apart, or several cores would compute one clip's background.
        rows = rank_rows[number::num_batches]
        row_by_id = {ids[row]: row for row in rows}
        for part_ids, batch in loader.batch_by_shape([*row_by_id]):
            for index, frame_id in enumerate(part_ids):
                label = None if batch.pseudo_labels is None else batch.pseudo_labels[index]
                _fill_row(samples, row_by_id[frame_id], maps_of_frame(batch.features, index), label)
            if reduction.is_new:
                moments += feature_moments([maps.to(loader.device) for maps in batch.features])
        phases.report()
    report(len(ids), len(ids))

    phases.begin("gates")
    # The rows of other ranks are still zero, so the sum gives every rank all rows.
    for tensor in samples:
        summed(tensor, share)
    if reduction.is_new:
        fit_on_all_ranks(reduction, moments, share)

    head.gate.learn(samples.scenes, may_widen=head.probe is None)
    _fit_object_gates(head, samples, loader.videos_of(ids), loader.flow.num_recordings(), split)


def _zero_samples(head: ResidualHead, num_frames: int, device: torch.device) -> _GateSamples:
    """Allocates the samples of some frames. Beyond GATE_FRAMES, each has fewer patches of scenes and scenery."""
    patch_share = max(MIN_PATCH_SHARE, min(1.0, GATE_FRAMES / num_frames))
    channels = head.channels[-1]
    return _GateSamples(
        scenes=torch.zeros(num_frames, round(patch_share * GATE_PATCHES), channels, device=device),
        objects=torch.zeros(num_frames, OBJECT_PATCHES, channels, device=device),
        scenery=torch.zeros(num_frames, round(patch_share * SCENERY_PATCHES), channels, device=device),
        means=torch.zeros(num_frames, sum(head.channels), device=device),
    )


def _fill_row(samples: _GateSamples, row: int, maps: list[Tensor], label: Tensor | None) -> None:
    """Fills a row of the samples with a frame's mean feature and random patches, which are seeded by the row."""
    device = samples.scenes.device
    generator = np.random.default_rng(row)
    (patches,) = unit_patches(maps[-1])
    scene_patches = patches[generator.choice(len(patches), samples.scenes.shape[1])]
    samples.scenes[row] = scene_patches.to(device)
    samples.means[row] = joined(maps).float().mean((0, 2, 3)).to(device)
    if label is None:
        return

    def draw_into(destination: Tensor, is_eligible: np.ndarray) -> None:
        chosen = generator.permutation(np.flatnonzero(is_eligible))[: len(destination)]
        destination[: len(chosen)] = patches[chosen].to(device)

    coverage = _patch_coverage(label, maps[-1])
    draw_into(samples.objects[row], coverage > OBJECT_LABEL)
    draw_into(samples.scenery[row], coverage < SCENERY_LABEL)


def _patch_coverage(label: Tensor, features: Tensor) -> np.ndarray:
    """Returns the fraction of each patch that a pseudo-label covers; NaN where the frame has no label."""
    shares = torch.where(label == NO_LABEL, torch.nan, label.float() / SURE)
    return F.adaptive_avg_pool2d(shares[None], (features.shape[2], features.shape[3])).numpy()


def _fit_object_gates(
    head: ResidualHead,
    samples: _GateSamples,
    videos: np.ndarray,
    num_videos: int,
    split: VideoSplit | None,
) -> None:
    """Fits each linear probe's k-means centres to object and background patches. `videos` has each frame's video.

    Each probe is centred on the mean of its own frames. If the centre included the videos that it is validated on,
    these would lie opposite to its own, and it would raise their logits by as much as it lowers those of its scenery.
    """
    if head.probe is None:
        return
    is_new = not head.probe.weight.any()  # the weights of an initial model rest on its own centre
    if is_new:
        head.probe.centre.copy_(samples.means.mean(0))
    head.probe.learn_prototypes(0, _unpadded(samples.objects), _unpadded(samples.scenery), num_videos)

    probes = head.validation_probes
    if probes is None or split is None:
        return
    probes.centre.copy_(head.probe.centre)
    for number, video_weights in enumerate(split.probe_weights.T):
        trains_on_frame = video_weights[videos] > 0
        rows = torch.from_numpy(trains_on_frame).to(samples.means.device)
        if is_new and trains_on_frame.any():
            probes.centre[number] = samples.means[rows].mean(0)
        probes.learn_prototypes(
            number,
            _unpadded(samples.objects[rows]),
            _unpadded(samples.scenery[rows]),
            split.probe_videos[number],
        )


def _unpadded(patches: Tensor) -> Tensor:
    """Flattens patches [frames, patches, channels] to [N, channels], without the zeros that pad them."""
    return patches[patches.any(2)]
