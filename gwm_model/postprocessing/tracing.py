"""Enlarges probability maps to their images' sizes, thresholds and scores them, and returns only their run lengths.

This is for GPUs: on a CPU, OpenCV draws a mask in less time (`postprocess.py`). The enlargement is bilinear, but
 no mask is ever drawn. Only the maps' width is enlarged. Along each column of pixels,
the probability is then linear between two rows of a map, so the pixel at which it crosses a threshold is computed.
The columns of all images lie in one array, so that images of any sizes share their operations.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch
from jaxtyping import Float, Int64
from torch import Tensor

from gwm_model.devices.transfer import download, upload_numbers
from gwm_model.postprocessing.mask_runs import POSSIBLE, SURE, MaskRuns, quality_from

MAX_CELLS = 2**26
"""So many values of enlarged maps are held at once, which take about 1 GB; more only for a single image."""
CROSSINGS_PER_COLUMN = 6
"""Room is made for so many crossings of a threshold, on average, because a GPU would be waited for to count them.
Masks with more are traced a second time."""


class _Traced(NamedTuple):
    """The result for some images, on their device."""

    edges: Int64[Tensor, " N"]
    """Where runs start and stop, counted down each image's columns, and then padding. A run ends with its column."""
    counts: Int64[Tensor, "4 B"]
    """Each image's edges, and its sure pixels, possible pixels, and foreground pixels along the border."""
    most_crossings: Int64[Tensor, ""]
    """The results are valid if `edges` has room for so many."""


def mask_runs(maps: Sequence[Float[Tensor, "B h w"]], sizes_px: Sequence[tuple[int, int]]) -> list[MaskRuns]:
    """Returns the mask of each map of these batches, where it is above one half at its image's height and width."""
    by_column, grids = _by_column(maps)
    shapes = np.hstack([grids, sizes_px])
    pieces = [*_pieces(shapes[:, 3] * by_column.shape[2])]
    traced = [_trace(by_column[piece], shapes[piece]) for piece in pieces]
    copies = iter(download([tensor for each in traced for tensor in each]))
    runs: list[MaskRuns] = []
    for piece in pieces:
        result = _Traced(next(copies), next(copies), next(copies))
        if (needed := int(result.most_crossings)) > len(result.edges):
            result = _Traced(*download(_trace(by_column[piece], shapes[piece], needed)))
        runs += _as_runs(result, sizes_px[piece])
    return runs


def _by_column(
    maps: Sequence[Float[Tensor, "B h w"]],
) -> tuple[Float[Tensor, "M W H"], Int64[np.ndarray, "M 2"]]:
    """Transposes all maps into one array, with zeros above and below each; also returns their heights and widths."""
    grids = np.repeat([batch.shape[1:] for batch in maps], [len(batch) for batch in maps], axis=0)
    height, width = grids.max(0).tolist()
    by_column = maps[0].new_zeros(len(grids), width, height + 2)
    for part, batch in zip(torch.split(by_column, [len(batch) for batch in maps]), maps, strict=True):
        part[:, : batch.shape[2], 1 : 1 + batch.shape[1]] = batch.mT
    return by_column, grids


def _pieces(num_cells: Int64[np.ndarray, " M"]) -> Iterator[slice]:
    """Divides images with so many values each into runs of at most MAX_CELLS."""
    start = 0
    while start < len(num_cells):
        stop = start + max(1, int(num_cells[start:].cumsum().searchsorted(MAX_CELLS, "right")))
        yield slice(start, stop)
        start = stop


def _trace(by_column: Float[Tensor, "B W H"], shapes: Int64[np.ndarray, "B 4"], room: int = 0) -> _Traced:
    """Finds the runs and the scores of some images. `shapes` has the height and width of each map and of its image."""
    num_columns = int(shapes[:, 3].sum())
    room = room or CROSSINGS_PER_COLUMN * num_columns
    first_columns = shapes[:, 3].cumsum() - shapes[:, 3]
    of_images = upload_numbers(np.vstack([shapes.T, first_columns]), by_column.device)
    numbers = torch.arange(num_columns, device=by_column.device)
    image = torch.searchsorted(of_images[4], numbers, right=True) - 1
    height, width, height_px, width_px, first_column = of_images.index_select(1, image)
    x = numbers - first_column

    source_x = ((x.double() + 0.5) * width / width_px - 0.5).clamp_min(0)
    left = source_x.long()
    right = torch.minimum(left + 1, width - 1)
    sides = (
        by_column.flatten(0, 1).index_select(0, image * by_column.shape[1] + side) for side in (left, right)
    )
    columns = next(sides).lerp_(next(sides), source_x.frac().float()[:, None])

    def sum_by_image(values: Tensor, column: Tensor) -> Tensor:
        return values.new_zeros(len(shapes)).index_add_(0, image.take(column), values)

    sure, possible, mask = (
        _crossings(columns, level, height, height_px, room) for level in (SURE, POSSIBLE, 0.5)
    )
    mask_x, mask_height_px = x.take(mask.column), height_px.take(mask.column)
    num_sides = (mask_x == 0).long() + (mask_x == width_px.take(mask.column) - 1)
    # A run that lies between two pixels starts and stops in the same row, and so adds nothing.
    on_border = mask.sign * (
        num_sides * mask.row + (mask.row > 0).long() + (mask.row == mask_height_px).long()
    )
    counts = [
        sum_by_image(mask.sign.abs(), mask.column),
        sum_by_image(sure.sign * sure.row, sure.column),
        sum_by_image(possible.sign * possible.row, possible.column),
        sum_by_image(on_border, mask.column),
    ]
    most_crossings = torch.stack([sure.total, possible.total, mask.total]).amax()
    return _Traced(mask_x * mask_height_px + mask.row, torch.stack(counts), most_crossings)


class _Crossings(NamedTuple):
    """The places at which columns of pixels cross a threshold, in their order, and then padding."""

    column: Int64[Tensor, " N"]
    row: Int64[Tensor, " N"]
    """The first pixel beyond the crossing."""
    sign: Int64[Tensor, " N"]
    """-1 where a run starts, 1 where it stops, and 0 in the padding."""
    total: Int64[Tensor, ""]


def _crossings(
    columns: Float[Tensor, "C H"],
    threshold: float,
    heights: Int64[Tensor, " C"],
    heights_px: Int64[Tensor, " C"],
    room: int,
) -> _Crossings:
    """Finds where columns of `heights` values between zeros cross a threshold, if they are enlarged to `heights_px`."""
    values = columns.flatten()
    is_above = values > threshold
    is_crossed = is_above[:-1] != is_above[1:]
    # The padding points to a zero, whose crossing is given no sign.
    places = torch.nonzero_static(is_crossed, size=room, fill_value=0)[:, 0]
    total = torch.count_nonzero(is_crossed)
    column = places // columns.shape[1]
    upper_row = places - column * columns.shape[1] - 1
    upper, lower = values.take(places).double(), values.take(places + 1).double()
    height, height_px = heights.take(column), heights_px.take(column)
    y = (upper_row + (threshold - upper) / (lower - upper) + 0.5) * height_px / height - 0.5
    is_start = lower > upper
    row = torch.where(is_start, y.floor() + 1, y.ceil())
    # Beyond its first and its last row, a map keeps their values.
    row = torch.where(upper_row < 0, 0, torch.where(upper_row == height - 1, height_px, row))
    is_found = torch.arange(room, device=places.device) < total
    sign = is_found * (1 - 2 * is_start.long())
    return _Crossings(column, row.clamp_min(0).minimum(height_px).long(), sign, total)


def _as_runs(traced: _Traced, sizes_px: Sequence[tuple[int, int]]) -> Iterator[MaskRuns]:
    """Divides the edges among their images, joins the runs that touch, and leaves out those without a pixel."""
    num_edges, *scores = traced.counts.numpy()
    ends = num_edges.cumsum()
    edges = traced.edges.numpy()[: ends[-1]]
    # Equal edges of an image cancel in pairs, so the last of an odd number stays.
    is_last = np.append(edges[1:] != edges[:-1], True)[: len(edges)]
    is_last[ends[num_edges > 0] - 1] = True
    lasts = np.flatnonzero(is_last)
    kept = lasts[np.diff(lasts, prepend=-1) % 2 == 1]
    by_image = np.split(edges[kept], kept.searchsorted(ends[:-1]))
    for own_edges, size_px, (num_sure, num_possible, num_on_border) in zip(
        by_image, sizes_px, np.transpose(scores).tolist(), strict=True
    ):
        border_share = num_on_border / (2 * sum(size_px))
        yield MaskRuns(own_edges, size_px, quality_from(num_sure, num_possible, border_share))
