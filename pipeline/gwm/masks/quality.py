"""Measures the distribution of `quality` in a whole output of masks, whichever runs wrote it."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import chain

import numpy as np

from gwm.common.errors import GwmError
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import READERS, ShardEntry
from gwm.io.listing import in_order
from gwm_model.images import anchor_positions

MAX_SHARDS = 256
"""So many shards are read at most, or each rerun on a large output would read millions."""
PERCENTILES = (5, 25, 50, 75, 95)


def quality_metrics(output: Dataset, shards: Sequence[ShardEntry]) -> dict[str, float]:
    """Returns the mean and the percentiles of the masks' quality, the share of empty masks, and how many were read.

    `shards` are sorted by their IDs, which are hashes, so evenly spaced ones are a random sample.
    """
    units = [shards[position].unit for position in anchor_positions(len(shards), MAX_SHARDS)]
    masks = [*chain.from_iterable(in_order(partial(_qualities_and_areas, output), units, READERS))]
    if not masks:
        return {}
    qualities, areas = np.array(masks).T
    return {
        "quality_mean": qualities.mean(),
        **{f"quality_p{rank:02d}": np.percentile(qualities, rank) for rank in PERCENTILES},
        "empty_share": (areas == 0).mean(),
        "measured_masks": len(masks),
    }


def _qualities_and_areas(output: Dataset, unit: str) -> list[tuple[float, float]]:
    # A measurement must not end a job, and another job may have just pruned the shard.
    with suppress(GwmError):
        masks = output.read_shard(unit, ["quality", "area_fraction"]).drop_null()
        return [*zip(masks["quality"].to_pylist(), masks["area_fraction"].to_pylist(), strict=True)]
    return []
