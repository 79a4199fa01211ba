"""Before training, fits the k-means centres by which the model later tells if an image resembles its training data."""

import math
from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from gwm.training.batches import BatchLoader, Share
from gwm.training.ranks import summed
from gwm.training.split import VideoSplit
from gwm_model.images import anchor_positions
from gwm_model.learning.pseudo_labels import NO_LABEL, SURE
from gwm_model.networks.appearance import unit_patches
from gwm_model.networks.heads import joined
from gwm_model.networks.residual_head import ResidualHead

GATE_FRAMES = 192
"""The usual number of frames to which the gates are fitted."""
GATE_PATCHES = 128
"""The number of patches per frame for the scene gate."""
ONE_FRAME_IN = 16
"""A large training samples every n-th frame, so that rare objects get prototypes; each then gives less scenery."""
MAX_GATE_FRAMES = 4096
OBJECT_PATCHES = 16
"""The most object patches that are sampled per frame."""
OBJECT_LABEL = 0.5
"""The pseudo-label above which a patch counts as object."""
SCENERY_PATCHES = 48
"""The most background patches that are sampled per frame."""
SCENERY_LABEL = 0.05
"""The pseudo-label below which a patch counts as background."""


def gate_frames(loader: BatchLoader) -> list[int]:
    """Returns the ids of evenly spread frames whose features will represent the training scenes and objects."""
    config = loader.config
    num_read = min(loader.flow.num_frames, config.num_steps * config.batch_size)
    count = min(num_read, max(GATE_FRAMES, num_read // ONE_FRAME_IN), MAX_GATE_FRAMES)
    return anchor_positions(loader.flow.num_frames, count)


def fit_gates(
    head: ResidualHead,
    loader: BatchLoader,
    share: Share,
    split: VideoSplit | None,
    report: Callable[[int, int], None],
) -> None:
    """Fits the head's k-means centres of training scenes and objects to sample frames; all ranks get the same."""
    config, flow = loader.config, loader.flow
    ids = gate_frames(loader)
    thinned = max(0.25, min(1.0, GATE_FRAMES / len(ids)))
    scenes, objects, scenery, means = (
        torch.zeros(len(ids), *shape, device=loader.device)
        for shape in (
            (round(thinned * GATE_PATCHES), head.channels[-1]),
            (OBJECT_PATCHES, head.channels[-1]),
            (round(thinned * SCENERY_PATCHES), head.channels[-1]),
            (sum(head.channels),),
        )
    )
    places = share.part(range(len(ids)))
    num_batches = math.ceil(len(places) / max(1, config.batch_size // share.world_size))
    for number in range(num_batches):
        report(number * len(ids) // num_batches, len(ids))
        some = places[number::num_batches]  # far apart, or several cores would compute one clip's background
        batch = loader.batch([ids[place] for place in some])
        for row, place in enumerate(some):
            maps, generator = [each[row : row + 1] for each in batch.features], np.random.default_rng(place)
            (patches,) = unit_patches(maps[-1])
            scenes[place] = patches[generator.choice(len(patches), scenes.shape[1])].to(loader.device)
            means[place] = joined(maps).float().mean((0, 2, 3)).to(loader.device)
            if batch.pseudo_labels is not None:
                covered = _covered(batch.pseudo_labels[row], maps[-1])
                for sample, is_eligible in (
                    (objects, covered > OBJECT_LABEL),
                    (scenery, covered < SCENERY_LABEL),
                ):
                    chosen = generator.permutation(np.flatnonzero(is_eligible))[: sample.shape[1]]
                    sample[place, : len(chosen)] = patches[chosen].to(loader.device)
    for tensor in (scenes, objects, scenery, means):
        summed(tensor, share)
    head.gate.learn(scenes, may_widen=head.probe is None)
    _fit_object_gates(
        head,
        (objects, scenery),
        means,
        loader.videos_of(ids),
        flow.num_recordings(),
        split,
    )
    report(len(ids), len(ids))


def _covered(label: Tensor, features: Tensor) -> np.ndarray:
    """Returns the fraction of each patch that a pseudo-label covers; NaN where the frame has no label."""
    shares = torch.where(label == NO_LABEL, torch.nan, label.float() / SURE)
    return F.adaptive_avg_pool2d(shares[None], (features.shape[2], features.shape[3])).numpy()


def _fit_object_gates(
    head: ResidualHead,
    samples: tuple[Tensor, Tensor],
    means: Tensor,
    videos: np.ndarray,
    num_videos: int,
    split: VideoSplit | None,
) -> None:
    """Fits each linear probe's k-means centres to `samples`: zero-padded object and background patch features.

    Each probe is centred on the `means` of its own frames. If the centre included the videos that it is validated on,
    these would lie opposite to its own, and it would raise their logits by as much as it lowers those of its scenery.
    """
    if head.probe is None:
        return
    is_new = not head.probe.weight.any()  # the weights of an initial model rest on its own centre
    if is_new:
        head.probe.centre.copy_(means.mean(0))

    def patches_of(frames: np.ndarray) -> tuple[Tensor, Tensor]:
        objects, scenery = (each[torch.from_numpy(frames).to(each.device)] for each in samples)
        return objects[objects.any(2)], scenery[scenery.any(2)]

    head.probe.learn_prototypes(0, *patches_of(np.ones(len(videos), bool)), num_videos)
    if head.validation_probes is not None and split is not None:
        head.validation_probes.centre.copy_(head.probe.centre)
        for number, is_seen in enumerate(split.probe_weights.T > 0):
            if is_new and is_seen[videos].any():
                seen_means = means[torch.from_numpy(is_seen[videos]).to(means.device)]
                head.validation_probes.centre[number] = seen_means.mean(0)
            head.validation_probes.learn_prototypes(
                number, *patches_of(is_seen[videos]), split.probe_videos[number]
            )
