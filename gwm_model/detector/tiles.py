"""Tiled inference: N x N overlapping parts of an image pass the network too, so that small objects become large."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import NamedTuple

import numpy as np
import torch
from jaxtyping import Float, UInt8
from torch import Tensor
from torch.nn import functional as F

from gwm_model.config import InferencePrecision
from gwm_model.cores import MOST_AT_ONCE, in_lists, on_device
from gwm_model.detector.decoding import View
from gwm_model.images import TILE_OVERLAP, Downscaled, Image, as_pixels, scaled_size
from gwm_model.memory import in_halves
from gwm_model.networks.heads import joined
from gwm_model.networks.precision import autocast
from gwm_model.networks.segmenter import Segmenter
from gwm_model.stills import shrink_quickly

MAX_ENLARGEMENT = 1.7
"""More tiles gain nothing once the network sees an image's pixels enlarged by this much."""


class _Tile(NamedTuple):
    image: int
    grid: tuple[int, int]
    """The rows and columns of patches that the whole image has."""
    place: tuple[slice, slice]
    pixels: Image


@dataclass(frozen=True, slots=True)
class FeatureExtractor:
    """Passes images through a segmenter's backbone in batches. It never waits for a result of the device."""

    segmenter: Segmenter
    precision: InferencePrecision
    batch_size: int
    progress: Callable[[int], None] | None = None

    @property
    def device(self) -> torch.device:
        """The device that holds the segmenter."""
        return next(self.segmenter.parameters()).device

    def __call__(self, images: Sequence[Image]) -> Float[Tensor, "B C i j"]:
        """Returns the concatenated feature maps of one batch of images of one size."""

        @torch.no_grad()
        def forward(batch: UInt8[Tensor, "b H W 3"]) -> Tensor:
            pixels = batch.to(self.device, non_blocking=True).permute(0, 3, 1, 2) / 255.0
            with autocast(self.device, self.precision):
                return joined(self.segmenter.features(pixels))

        return torch.cat([*in_halves(torch.from_numpy(np.stack(images)), forward)])

    def of_tiles(
        self, images: Iterable[tuple[Downscaled, tuple[float, float], tuple[int, int]]]
    ) -> Iterator[Float[Tensor, "C i j"]]:
        """Yields one feature map for each image, given with the size at which it is seen and the size of its tiles.

        Tiles of consecutive images share batches. Where tiles overlap, their features are blended, so that the
        instance head meets no seams.
        """
        tiles = (tile for number, each in enumerate(images) for tile in self._tiles_of(number, *each))
        for (_, grid), own in groupby(self._with_features(tiles), lambda each: each[0][:2]):
            sums = weights = torch.zeros(grid, device=self.device)
            for tile, maps in own:
                sums = weights.new_zeros(len(maps), *grid) if sums is weights else sums
                y, x = (torch.arange(side, device=self.device) + 0.5 for side in weights[tile.place].shape)
                maps = F.adaptive_avg_pool2d(maps, (len(y), len(x)))  # a backbone's patches may overlap
                to_edge = torch.minimum(y, y.flip(0)).outer(torch.minimum(x, x.flip(0)))
                sums[:, *tile.place] += to_edge * maps
                weights[tile.place] += to_edge
            yield sums.div_(weights)

    def _tiles_of(
        self, number: int, image: Downscaled, size: tuple[float, float], tile: tuple[int, int]
    ) -> Iterator[_Tile]:
        patch = self.segmenter.inputs().multiple_px
        pixels = shrink_quickly(as_pixels(image), *scaled_size(size, 1.0, patch))
        grid = len(pixels) // patch, pixels.shape[1] // patch
        for y in _spans(grid[0], tile[0] // patch):
            for x in _spans(grid[1], tile[1] // patch):
                own = pixels[patch * y.start : patch * y.stop, patch * x.start : patch * x.stop]
                yield _Tile(number, grid, (y, x), own)

    def _with_features(self, tiles: Iterable[_Tile]) -> Iterator[tuple[_Tile, Tensor]]:
        at_once = MOST_AT_ONCE if self.device.type == "cpu" else 1
        for _, alike in groupby(tiles, lambda tile: tile.pixels.shape):
            for batches in in_lists(in_lists(alike, self.batch_size), at_once):
                made = [*on_device(self.device, self, [[tile.pixels for tile in each] for each in batches])]
                for batch, maps in zip(batches, made, strict=True):
                    if self.progress:
                        self.progress(len(batch))
                    yield from zip(batch, maps, strict=True)


def _spans(length: int, tile: int) -> list[slice]:
    """Covers a row of patches with overlapping tiles."""
    count = max(-(-length // tile), round((length / tile - TILE_OVERLAP) / (1 - TILE_OVERLAP)))
    return [slice(round(start), round(start) + tile) for start in np.linspace(0, length - tile, count)]


@torch.no_grad()
def view_of(segmenter: Segmenter, maps: Float[Tensor, "C i j"]) -> View:
    """Runs the instance head on one image's concatenated feature maps."""
    return View(segmenter.instance_cells([maps[None]])[0], calibration=segmenter.calibration)


def usual_size(sizes: Float[np.ndarray, " N"]) -> float:
    """Returns the median of objects' sizes, each weighted by itself, so that specks count little."""
    return float(np.quantile(sizes, 0.5, weights=sizes, method="inverted_cdf"))
