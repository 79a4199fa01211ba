"""Turns the probabilities of a per-camera network into masks, by a shortcut that keeps up with so small a network."""

import math
from typing import Any, cast

import cv2
import numpy as np

from gwm.formats.masks import MaskRow
from gwm.formats.rle import encode_edges
from gwm.masks.chunks import PredictedChunk, rows_of, watched_regions
from gwm.media.images import Mask
from gwm.roi import RegionsOfInterest
from gwm_model.cores import on_all_cores
from gwm_model.detector.interface import NetworkOutput
from gwm_model.inference.postprocess import quality_of


def camera_rows(predicted: PredictedChunk, roi: RegionsOfInterest) -> list[MaskRow]:
    """Enlarges a chunk's probabilities to masks, on all cores; returns the chunk's rows."""
    chunk = predicted.chunk
    loaded = predicted.loaded
    sizes_px = loaded.readable(loaded.sizes_px)
    probabilities = (cast("NetworkOutput", output).probability.numpy() for output in predicted.outputs)
    frames = zip(probabilities, sizes_px, watched_regions(chunk, loaded, roi), strict=True)
    columns = list(on_all_cores(lambda frame: enlarged_mask_columns(*frame), frames))
    return rows_of(chunk, loaded, columns)


def enlarged_mask_columns(
    probability: np.ndarray, size_px: tuple[int, int], roi_mask: Mask | None
) -> dict[str, Any]:
    """Returns a shard's columns for one frame, as `mask_columns` does after `postprocess`, but faster."""
    height_px, width_px = size_px
    edges = _run_edges(probability, size_px, roi_mask)
    area_px = int((edges[1::2] - edges[::2]).sum())
    return {
        "height_px": height_px,
        "width_px": width_px,
        "mask_rle": encode_edges(edges, height_px, width_px),
        "area_fraction": area_px / (height_px * width_px),
        "quality": quality_of(probability) if area_px else 0.0,
    }


def _run_edges(probability: np.ndarray, size_px: tuple[int, int], roi_mask: Mask | None) -> np.ndarray:
    """Enlarges a probability map to a mask of `size_px`; returns where its runs start and stop, column by column.

    Only the strip of pixel columns that has any foreground is enlarged.
    """
    height_px, width_px = size_px
    small_columns = cv2.convertScaleAbs(cv2.transpose(probability), alpha=255)
    small_width = len(small_columns)
    with_foreground = np.flatnonzero(small_columns.max(1) > 127)
    if not len(with_foreground):
        return np.zeros(0, np.int64)
    # The strip begins and ends where the pixel borders of both sizes meet, so it is enlarged as the whole would be.
    step = small_width // math.gcd(small_width, width_px)
    start = max(0, with_foreground[0] - 1) // step * step
    stop = min(small_width, (with_foreground[-1] + 1) // step * step + step)
    left = start * width_px // small_width
    right = stop * width_px // small_width
    columns = cv2.resize(small_columns[start:stop], (height_px, right - left)) > 127
    if roi_mask is not None:
        columns &= cv2.transpose(roi_mask[:, left:right].view(np.uint8)).view(np.bool_)
    return np.asarray(
        left * height_px + np.flatnonzero(np.diff(columns.ravel(), prepend=False, append=False))
    )
