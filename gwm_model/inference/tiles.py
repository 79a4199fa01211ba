"""Tiled inference: N x N overlapping parts of an image pass the network too, so that small objects become large."""

from collections.abc import Callable, Sequence
from dataclasses import replace

import cv2
import numpy as np
import torch

from gwm_model.images import Downscaled, Image, as_pixels, tile_zoom
from gwm_model.networks.object_probe import IMAGE_GATE
from gwm_model.postprocessing.postprocess import NetworkOutput
from gwm_model.postprocessing.votes import Window, pixels_of


def tile_windows(tiles: int) -> list[Window]:
    """The windows of `tiles` x `tiles` overlapping tiles, row by row."""
    side = 1 / tile_zoom(tiles)
    starts, stops = np.linspace(0, 1 - side, tiles).tolist(), np.linspace(side, 1, tiles).tolist()
    spans = [*zip(starts, stops, strict=True)]
    return [(left, top, right, bottom) for top, bottom in spans for left, right in spans]


def with_tiles(
    whole: NetworkOutput,
    image: Downscaled,
    tiles: int,
    predict: Callable[[Sequence[Image]], list[NetworkOutput]],
) -> NetworkOutput:
    """Runs `predict` on overlapping tiles of an image, and merges the objects found into the whole image's output.

    With an instance head, the tiles' views are kept, and `postprocess` adds their objects to the mask. Without one, the
    mask gains each component that lies wholly inside a tile.
    """
    pixels = as_pixels(image)
    height, width = pixels.shape[:2]
    places = [pixels_of(window, pixels.shape) for window in tile_windows(tiles)]
    windows = [(x.start / width, y.start / height, x.stop / width, y.stop / height) for y, x in places]
    outputs = zip(windows, predict([np.ascontiguousarray(pixels[place]) for place in places]), strict=True)
    if whole.views:
        views = [output.views[0]._replace(window=window, is_tile=True) for window, output in outputs]
        return replace(whole, views=(*whole.views, *views), tiles=tiles)

    scale = tile_zoom(tiles)
    probability = cv2.resize(whole.probability.numpy(), None, fx=scale, fy=scale)
    for window, output in outputs:
        if output.object_score is None or output.object_score >= IMAGE_GATE[0]:
            part = probability[pixels_of(window, probability.shape)]
            np.maximum(
                part, _uncut(cv2.resize(output.probability.numpy(), part.shape[::-1]), window), out=part
            )
    return replace(whole, probability=torch.from_numpy(probability), tiles=tiles)


def _uncut(probability: np.ndarray, window: Window) -> np.ndarray:
    """Keeps a tile's probability only on the components that touch none of its edges inside the image."""
    _, labels = cv2.connectedComponents((probability > 0.5).view(np.uint8))
    edges = labels[:, 0], labels[0], labels[:, -1], labels[-1]
    cut = np.concatenate([[0], *(edge for edge, side in zip(edges, window, strict=True) if 0 < side < 1)])
    return np.where(np.isin(labels, cut), 0, probability)
