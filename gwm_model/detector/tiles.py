"""Runs the backbone on overlapping tiles of an image, so that small objects become large, and joins their features."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Literal, NamedTuple, cast

import numpy as np
import torch
from jaxtyping import Float, UInt8
from torch import Tensor
from torch.nn import functional as F

from gwm_model.cores import MOST_AT_ONCE, in_lists, on_device
from gwm_model.detector.labels.image import LabelledImage
from gwm_model.devices.memory import in_halves
from gwm_model.devices.plan import Arithmetic
from gwm_model.images import TILE_OVERLAP, Downscaled, Image, as_pixels, scaled_size, tile_zoom
from gwm_model.networks.backbone import Backbone
from gwm_model.networks.heads import joined
from gwm_model.networks.precision import autocast
from gwm_model.networks.segmenter import Segmenter
from gwm_model.stills import shrink_quickly

MAX_UNTILED_AREA = 1.8
"""A crop of a training frame passes the backbone at once if it has less than this many times the input's area."""


class TiledImage(NamedTuple):
    """An image, and how it is cut into tiles."""

    image: Downscaled
    size_px: tuple[float, float]
    """The height and width at which the backbone sees the whole image."""
    tile_px: tuple[int, int]
    """The height and width of a tile."""

    @staticmethod
    def of(image: Downscaled, tile_px: tuple[int, int], tiles: int) -> "TiledImage":
        """Cuts an image into this number of tiles along each side."""
        zoom = tile_zoom(tiles)
        return TiledImage(image, (zoom * tile_px[0], zoom * tile_px[1]), tile_px)


class _Tile(NamedTuple):
    image_index: int
    image_grid: tuple[int, int]
    """The rows and columns of patches that the whole image has."""
    place: tuple[slice, slice]
    """The tile's patches among these."""
    pixels: Image


@dataclass(frozen=True, slots=True)
class FeatureExtractor:
    """Passes images through a segmenter's backbone in batches. It never waits for a result of the device."""

    segmenter: Segmenter
    precision: Literal["auto"] | Arithmetic
    batch_size: int
    progress: Callable[[int], None] | None = None
    """It is called with the number of tiles in each finished batch."""

    @property
    def device(self) -> torch.device:
        """The device that holds the segmenter."""
        return next(self.segmenter.parameters()).device

    @property
    def backbone(self) -> Backbone:
        """The segmenter's backbone, which every model with an instance head has."""
        return cast("Backbone", self.segmenter.backbone)

    def __call__(self, images: Sequence[Image]) -> Float[Tensor, "B C i j"]:
        """Returns the concatenated feature maps of one batch of images of one size."""

        @torch.no_grad()
        def forward(batch: UInt8[Tensor, "b H W 3"]) -> Tensor:
            pixels = batch.to(self.device, non_blocking=True).permute(0, 3, 1, 2) / 255.0
            with autocast(self.device, self.precision):
                return joined(self.segmenter.features(pixels))

        return torch.cat([*in_halves(torch.from_numpy(np.stack(images)), forward)])

    def of_tiles(self, images: Iterable[TiledImage]) -> Iterator[Float[Tensor, "C i j"]]:
        """Yields one feature map for each image. The tiles of consecutive images share batches."""
        tiles = (tile for index, image in enumerate(images) for tile in self._cut(index, image))
        for _, tiles_of_image in groupby(self._with_features(tiles), lambda pair: pair[0].image_index):
            yield self._blended(tiles_of_image)

    def of_frame(self, frame: LabelledImage, tiles: int) -> Float[Tensor, "C i j"]:
        """Returns the features of a training frame, or of a crop of one, at the scale of this many tiles."""
        inputs = self.segmenter.inputs()
        height, width = frame.objects.shape
        size_px = scaled_size((height, width), frame.scale * tile_zoom(tiles), inputs.multiple_px)
        tile_px = size_px
        if size_px[0] * size_px[1] >= MAX_UNTILED_AREA * inputs.side_px**2:
            tile_px = np.minimum(size_px, inputs.for_image(height, width)).tolist()
        (features,) = self.of_tiles([TiledImage(frame.image, size_px, tile_px)])
        return features

    def _cut(self, index: int, tiled: TiledImage) -> Iterator[_Tile]:
        patch_px = self.segmenter.inputs().multiple_px
        pixels = shrink_quickly(as_pixels(tiled.image), *scaled_size(tiled.size_px, 1.0, patch_px))
        grid = pixels.shape[0] // patch_px, pixels.shape[1] // patch_px
        for rows in _overlapping_spans(grid[0], tiled.tile_px[0] // patch_px):
            strip = pixels[patch_px * rows.start : patch_px * rows.stop]
            for columns in _overlapping_spans(grid[1], tiled.tile_px[1] // patch_px):
                tile = strip[:, patch_px * columns.start : patch_px * columns.stop]
                yield _Tile(index, grid, (rows, columns), tile)

    def _with_features(self, tiles: Iterable[_Tile]) -> Iterator[tuple[_Tile, Tensor]]:
        parallel_batches = MOST_AT_ONCE if self.device.type == "cpu" else 1
        for _, same_shape in groupby(tiles, lambda tile: tile.pixels.shape):
            for batches in in_lists(in_lists(same_shape, self.batch_size), parallel_batches):
                pixels = [[tile.pixels for tile in batch] for batch in batches]
                features_by_batch = [*on_device(self.device, self, pixels)]
                for batch, features in zip(batches, features_by_batch, strict=True):
                    if self.progress:
                        self.progress(len(batch))
                    yield from zip(batch, features, strict=True)

    def _blended(self, tiles: Iterable[tuple[_Tile, Tensor]]) -> Float[Tensor, "C i j"]:
        """Joins an image's tiles. Each counts less towards its edges, so that the instance head meets no seams."""
        sums = torch.empty(0)
        total_weights = torch.empty(0)
        for number, (tile, features) in enumerate(tiles):
            if number == 0:
                sums = torch.zeros(len(features), *tile.image_grid, device=self.device)
                total_weights = torch.zeros(tile.image_grid, device=self.device)
            rows, columns = tile.place
            weights = self._distances_to_ends(rows).outer(self._distances_to_ends(columns))
            # A backbone whose patches overlap returns more features than the tile has patches.
            sums[:, rows, columns] += weights * F.adaptive_avg_pool2d(
                features, (len(weights), weights.shape[1])
            )
            total_weights[rows, columns] += weights
        return sums.div_(total_weights)

    def _distances_to_ends(self, span: slice) -> Tensor:
        centres = torch.arange(span.stop - span.start, device=self.device) + 0.5
        return torch.minimum(centres, centres.flip(0))


def _overlapping_spans(length: int, tile_length: int) -> list[slice]:
    """Covers a row of patches with evenly spread tiles that overlap by about TILE_OVERLAP."""
    fewest = -(-length // tile_length)
    count = max(fewest, round((length / tile_length - TILE_OVERLAP) / (1 - TILE_OVERLAP)))
    starts = (round(start) for start in np.linspace(0, length - tile_length, count))
    return [slice(start, start + tile_length) for start in starts]
