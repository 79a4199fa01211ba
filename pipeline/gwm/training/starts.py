"""Chooses the random initial weights of a head from scratch with `reduced_channels`, as k-means chooses a start.

Some starts divide the background between two regions, such as sky and ground. The motion loss hardly shows this, but
merging then loses several points of J. It is settled in the first steps, so each start is trained briefly and judged by
its regions. The training then begins anew from the chosen start, and takes the same steps again.
"""

from collections.abc import Callable, Iterator
from contextlib import closing
from copy import deepcopy
from itertools import islice

import numpy as np
import torch

from gwm.training.batches import BatchLoader, Share
from gwm.training.log import Event
from gwm.training.reduction import measure_border
from gwm_model.config import HeadSizes
from gwm_model.learning.training import TrainBatch
from gwm_model.networks.reduced_head import ReducedMaskFormerHead

TRIAL_STEPS = 60
"""Each start is trained for this many steps before its regions are judged."""
MAX_STARTS = 5
"""At most this many starts are tried, including the one that the training's seed gives."""
WHOLE_BACKGROUND = 0.95
"""A start is taken at once if one region holds this share of the border after its trial."""

Trial = Callable[[Iterator[TrainBatch]], None]
"""Trains the head on some batches, as the first steps of the training would."""


def choose_start(loader: BatchLoader, share: Share, trial: Trial, tell: Callable[[Event], None]) -> None:
    """Gives a new head the first start that keeps the background whole, or else the best. All ranks must call it.

    A training that is shorter than all trials together keeps its first start.
    """
    head = loader.segmenter.head
    config = loader.config
    if not isinstance(head, ReducedMaskFormerHead) or config.num_steps < MAX_STARTS * TRIAL_STEPS:
        return
    starts = []
    background_shares = []
    for number in range(MAX_STARTS):
        if number > 0:
            _draw_weights(head, loader.segmenter.config.head_sizes(), start_seed(config.seed, number))
        starts.append(deepcopy(head.state_dict()))
        with closing(loader.batches(config.batch_size, 0, share)) as batches:
            trial(_first_batches(batches, tell))
        background_shares.append(max(measure_border(loader, share)))
        if background_shares[-1] >= WHOLE_BACKGROUND:
            break
    head.load_state_dict(starts[np.argmax(background_shares)])


def start_seed(seed: int, number: int) -> int:
    """Returns the seed of a further start's weights, which is the same on all ranks."""
    return int(np.random.SeedSequence(seed, spawn_key=[number]).generate_state(1)[0])


def _draw_weights(head: ReducedMaskFormerHead, sizes: HeadSizes, seed: int) -> None:
    """Replaces a head's trainable weights in place with new random ones. Its reduction stays as it was fitted."""
    with torch.random.fork_rng([]):
        torch.default_generator.manual_seed(seed)
        fresh = ReducedMaskFormerHead([len(head.reduction.mean)], sizes)
    head.load_state_dict(dict(fresh.named_parameters()), strict=False)


def _first_batches(batches: Iterator[TrainBatch], tell: Callable[[Event], None]) -> Iterator[TrainBatch]:
    """Yields the batches of one trial, and reports its progress."""
    for done, batch in enumerate(islice(batches, TRIAL_STEPS), 1):
        yield batch
        tell({"tried": done, "total": TRIAL_STEPS})
