"""A batch whose maps have several grids, as after crop refinement, is a list of parts with one grid each."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
import torch
from jaxtyping import Int64
from torch import Tensor

from gwm_model.devices.transfer import upload_numbers

Rows = Int64[np.ndarray, " N"]
"""Rising indices of images in a batch."""


class Part(NamedTuple):
    """Some images of a batch, and a map of each."""

    rows: Rows | None
    """None stands for all images, whose number an exported graph does not know."""
    maps: Tensor


def rows_of(batch: Tensor, rows: Rows | None) -> Tensor:
    """Returns some rows of a batch."""
    if rows is None or len(rows) == len(batch):
        return batch
    return batch.index_select(0, upload_numbers(rows, batch.device))


def order_of(parts: Sequence[Part]) -> Rows:
    """Returns the row in the batch of each map of these parts."""
    return np.concatenate([np.arange(len(part.maps)) if part.rows is None else part.rows for part in parts])


def joined(parts: Sequence[Part], to_common_grid: Callable[[Part], Tensor]) -> Tensor:
    """Brings all parts to one grid, and returns them as a batch in its first order."""
    maps = [*map(to_common_grid, parts)]
    if len(maps) == 1:
        return maps[0]
    return torch.cat(maps).index_select(0, upload_numbers(order_of(parts).argsort(), maps[0].device))
