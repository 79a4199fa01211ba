"""What tiles add to the output for a whole image: the instance head's view of them, or else parts of their masks."""

from collections.abc import Sequence
from dataclasses import replace
from typing import cast

import cv2
import numpy as np
import torch
from torch.nn import functional as F

from gwm_model.detector.decoding.merging import HeadViews
from gwm_model.detector.decoding.views import HeadView
from gwm_model.detector.interface import NetworkOutput
from gwm_model.detector.network import CELLS_PER_PATCH
from gwm_model.detector.tiles import FeatureExtractor, TiledImage
from gwm_model.devices.transfer import download
from gwm_model.images import Downscaled, Image, as_pixels, tile_zoom
from gwm_model.networks.object_probe import IMAGE_GATE, score_of
from gwm_model.postprocessing.boxes import Window, pixels_of

MIN_SCORED_OBJECTNESS = 0.2
"""Only the cells of tiles with a higher objectness count for an image's `object_score`."""
MIN_TILE_SCORE = IMAGE_GATE[0]
"""A tile with a lower `object_score` shows no trained object, and adds nothing to the mask."""


@torch.no_grad()
def tiled_views(
    extractor: FeatureExtractor,
    images: Sequence[Downscaled],
    tile_sizes: Sequence[tuple[int, int]],
    tiles: int,
) -> list[HeadView]:
    """Runs the instance head on the joined features of each image's tiles, which have this height and width."""
    order = sorted(range(len(images)), key=tile_sizes.__getitem__)  # tiles of one shape share batches
    features = extractor.of_tiles(TiledImage.of(images[index], tile_sizes[index], tiles) for index in order)
    cells = download([extractor.segmenter.instance_cells([feature_map[None]])[0] for feature_map in features])
    by_index = dict(zip(order, cells, strict=True))
    return [HeadView.of(by_index[index].numpy()) for index in range(len(images))]


def with_tiled_view(whole: NetworkOutput, view: HeadView, tiles: int, *, is_for_mask: bool) -> NetworkOutput:
    """Adds what the instance head sees in an image's tiles to its output; objects there raise its `object_score`."""
    views = replace(cast("HeadViews", whole.raw_objects), tiled=view)
    score = whole.object_score
    if score is not None:
        is_object = view.objectness > MIN_SCORED_OBJECTNESS
        patch_likeness = F.max_pool2d(torch.from_numpy(view.likeness * is_object)[None], CELLS_PER_PATCH)
        score = score.maximum(score_of(patch_likeness.view(1, 1, -1))[0, 0])
    return replace(whole, raw_objects=views, tiles=tiles, adds_small_objects=is_for_mask, object_score=score)


def tile_windows(tiles: int) -> list[Window]:
    """Returns the windows of `tiles` x `tiles` overlapping tiles, row by row."""
    side = 1 / tile_zoom(tiles)
    starts = np.linspace(0, 1 - side, tiles).tolist()
    stops = np.linspace(side, 1, tiles).tolist()
    spans = [*zip(starts, stops, strict=True)]
    return [(left, top, right, bottom) for top, bottom in spans for left, right in spans]


def tiles_of(image: Downscaled, tiles: int) -> list[Image]:
    """Cuts an image into its `tile_windows`."""
    pixels = as_pixels(image)
    return [np.ascontiguousarray(pixels[pixels_of(window, pixels.shape)]) for window in tile_windows(tiles)]


def with_tiled_masks(
    whole: NetworkOutput, tile_outputs: Sequence[NetworkOutput], tiles: int
) -> NetworkOutput:
    """For a model without an instance head, adds each component that lies wholly inside a tile to an image's mask."""
    scale = tile_zoom(tiles)
    probability = cv2.resize(whole.probability.numpy(), None, fx=scale, fy=scale)
    score = whole.object_score
    for window, tile in zip(tile_windows(tiles), tile_outputs, strict=True):
        if tile.object_score is None or tile.object_score >= MIN_TILE_SCORE:
            in_window = probability[pixels_of(window, probability.shape)]
            tile_probability = cv2.resize(tile.probability.numpy(), in_window.shape[::-1])
            tile_probability = _uncut_components(tile_probability, window)
            np.maximum(in_window, tile_probability, out=in_window)
            if score is not None and tile.object_score is not None and tile_probability.any():
                score = score.maximum(tile.object_score)
    return replace(whole, probability=torch.from_numpy(probability), tiles=tiles, object_score=score)


def _uncut_components(probability: np.ndarray, window: Window) -> np.ndarray:
    """Keeps a tile's probability only on the components that touch none of its edges inside the image."""
    _, labels = cv2.connectedComponents((probability > 0.5).view(np.uint8))
    edges = labels[:, 0], labels[0], labels[:, -1], labels[-1]  # left, top, right, bottom, as in a window
    inner_edges = [edge for edge, position in zip(edges, window, strict=True) if 0 < position < 1]
    dropped_labels = np.concatenate([[0], *inner_edges])  # 0 is the background
    return np.where(np.isin(labels, dropped_labels), 0, probability)
