"""Divides the foreground among boxes: each part of it joins the box whose centre it points at.

Objects of the default confidence compete. The others get what is left in turn, so `min_confidence` changes no mask.

The network's cells vote, for all boxes at once, and then what each box has won is enlarged. That takes less than half
as long as a vote of every pixel, and needs no costs at the image's size.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import cv2
import numpy as np
from jaxtyping import Bool, Float, Int

from gwm.extras.distill.detector.network import STRIDE_PX
from gwm.extras.distill.detector.scale import LEVEL_FACTOR
from gwm_model.config import MIN_CONFIDENCE
from gwm_model.detector.objects import Box

FREE = np.inf
"""The cost of a cell that no object has."""
FINAL = 0.0
"""The cost of one that no other object can win."""
LEFTOVER_COST = 1e12
"""A candidate below the default confidence has this cost for every cell, times its rank. It exceeds any other cost."""
FALLBACK_SHARE = 0.15
"""A box that wins no foreground gets this share of its available pixels or cells."""

Mask = Bool[np.ndarray, "_ _"]


class Candidate(NamedTuple):
    """A box that may become an object."""

    box: Box
    """In pixels of the image."""
    confidence: float
    class_index: int
    level: int


class _Claims(NamedTuple):
    """The claims of all candidates on cells of the finest level: those of each box in turn, row by row."""

    extents: Int[np.ndarray, "N 4"]
    """The left, top, width and height of each candidate's cells."""
    bounds: Int[np.ndarray, " N+1"]
    """Where the claims of each candidate begin, and where the last ones end."""
    cells: Int[np.ndarray, " C"]
    """The index of each claim's cell in a flat map."""
    logits: Float[np.ndarray, " C"]
    costs: Float[np.ndarray, " C"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Votes:
    """What the network says about the foreground of one image. A cost is the squared miss of a box's centre."""

    levels: Sequence[Float[np.ndarray, "3 _ _"]]
    """For each level of the pyramid, the mask's logit and the offset to the object's centre in x and y."""
    input_px: tuple[int, int]
    size_px: tuple[int, int]
    """The height and width of the image."""
    within: Mask | None
    """The image's region of interest."""
    area_cost: float
    """This share of a box's area is added to its costs."""

    def masks(self, candidates: Sequence[Candidate]) -> Iterator[Mask]:
        """Yields the mask of each candidate within its box, with a vote for each cell of the finest level."""
        if not candidates:
            return
        steps = np.divide(self.input_px, self.size_px)[::-1] / STRIDE_PX
        boxes = np.array([candidate.box for candidate in candidates]).reshape(-1, 2, 2)
        claims = self._claims_on_cells(boxes * steps, np.array([candidate.level for candidate in candidates]))
        is_won = _won(claims, np.array([candidate.confidence >= MIN_CONFIDENCE for candidate in candidates]))
        # With the signs of ownership, the logits still say where between two cells an edge lies.
        signed_logits = np.where(is_won, abs(claims.logits), -abs(claims.logits))
        to_cells = np.zeros((len(candidates), 2, 3))
        to_cells[..., :2] = np.diag(steps)
        to_cells[..., 2] = (boxes[:, 0] + 0.5) * steps - 0.5 - claims.extents[:, :2]

        is_free = np.ones(self.size_px, np.bool_) if self.within is None else self.within.copy()
        bounds = claims.bounds.tolist()
        for index, (candidate, num_rows) in enumerate(
            zip(candidates, claims.extents[:, 3].tolist(), strict=True)
        ):
            is_available = is_free[_place(candidate.box)]
            height, width = is_available.shape
            in_cells = signed_logits[bounds[index] : bounds[index + 1]].reshape(num_rows, -1)
            logits = _interpolated(in_cells, to_cells[index], width, height)
            mask = (logits > 0) & is_available
            if not np.count_nonzero(mask):
                mask = _cheapest(-logits, is_available)
            is_available ^= mask
            yield mask

    def _claims_on_cells(self, boxes: Float[np.ndarray, "N 2 2"], levels: Int[np.ndarray, " N"]) -> _Claims:
        """Lists the cells between whose centres each box lies. The boxes' corners are given in cells."""
        _, num_rows, num_columns = self.levels[0].shape
        firsts = np.floor(boxes[:, 0] - 0.5).clip(0).astype(int)
        sides = np.minimum(np.ceil(boxes[:, 1] + 0.5), (num_columns, num_rows)).astype(int) - firsts
        counts = sides.prod(1)
        bounds = np.append(0, counts.cumsum())
        places = np.arange(bounds[-1]) - bounds[:-1].repeat(counts)
        rows, columns = np.divmod(places, sides[:, 0].repeat(counts))
        cells = rows * num_columns + columns + (firsts @ (1, num_columns)).repeat(counts)

        maps = np.hstack([self._on_finest_cells(level).reshape(3, -1) for level in range(levels.max() + 1)])
        logits, offset_x, offset_y = maps.take(cells + (levels * num_rows * num_columns).repeat(counts), 1)
        first_misses = firsts + 0.5 - boxes.mean(1)
        costs = (self.area_cost * (boxes[:, 1] - boxes[:, 0]).prod(1)).repeat(counts)
        costs += np.square(offset_x / STRIDE_PX + columns + first_misses[:, 0].repeat(counts))
        costs += np.square(offset_y / STRIDE_PX + rows + first_misses[:, 1].repeat(counts))
        return _Claims(np.hstack([firsts, sides]), bounds, cells, logits, costs)

    def _on_finest_cells(self, level: int) -> Float[np.ndarray, "3 h w"]:
        """Returns the maps of a level on the cells of the finest one, and with the offsets in its pixels."""
        if level == 0:
            return self.levels[0]
        _, num_rows, num_columns = self.levels[0].shape
        factor = LEVEL_FACTOR**level
        shift = 0.5 / factor - 0.5
        to_cells = np.array([[1 / factor, 0, shift], [0, 1 / factor, shift]])
        maps = np.stack([_interpolated(each, to_cells, num_columns, num_rows) for each in self.levels[level]])
        maps[1:] *= factor
        return maps


def _won(claims: _Claims, competes: Bool[np.ndarray, " N"]) -> Bool[np.ndarray, " C"]:
    """Returns which claims win their cells. A competing candidate that wins none takes its cheapest from the others."""
    counts = np.diff(claims.bounds)
    leftover_costs = LEFTOVER_COST * np.arange(1, len(counts) + 1)
    costs = np.where(competes.repeat(counts), claims.costs, leftover_costs.repeat(counts))
    costs[claims.logits <= 0] = FREE
    lowest_costs = np.full(claims.cells.max() + 1, FREE)
    np.minimum.at(lowest_costs, claims.cells, costs)
    is_won = (costs == lowest_costs[claims.cells]) & (claims.logits > 0)

    wins_any = np.logical_or.reduceat(is_won, claims.bounds[:-1])
    is_final = np.zeros_like(is_won)
    for index in np.flatnonzero(competes & ~wins_any):
        own = slice(claims.bounds[index], claims.bounds[index + 1])
        is_final[own] = _cheapest(claims.costs[own], lowest_costs[claims.cells[own]] > FINAL)
        lowest_costs[claims.cells[own][is_final[own]]] = FINAL
    return np.asarray(is_final | (is_won & (costs == lowest_costs[claims.cells])))


def _place(box: Box) -> tuple[slice, slice]:
    return slice(box.top, box.bottom), slice(box.left, box.right)


def _interpolated(
    maps: np.ndarray, to_cells: Float[np.ndarray, "2 3"], width: int, height: int
) -> np.ndarray:
    """Returns maps on a finer grid, given the affine transform from its points to their cells."""
    flags = cv2.INTER_LINEAR | cv2.WARP_INVERSE_MAP
    return np.asarray(
        cv2.warpAffine(maps, to_cells, (width, height), flags=flags, borderMode=cv2.BORDER_REPLICATE)
    )


def _cheapest(costs: np.ndarray, is_available: np.ndarray) -> np.ndarray:
    """Returns the FALLBACK_SHARE of the available pixels or cells that have the lowest costs."""
    available = costs[is_available]
    if not len(available):
        return np.zeros_like(is_available)
    rank = int((len(available) - 1) * FALLBACK_SHARE)
    return np.asarray(is_available & (costs <= np.partition(available, rank)[rank]))
