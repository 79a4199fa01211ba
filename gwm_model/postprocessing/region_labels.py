"""Finds the likeliest of K regions in each pixel of a large image, without enlarging K maps."""

from collections.abc import Iterator
from typing import NamedTuple

import cv2
import numpy as np
from jaxtyping import Float, Int, UInt

TINY = np.float32(1e-30)
"""Stands in for zero where the differences of two regions are divided."""


class LabelRuns(NamedTuple):
    """A map of labels as runs of pixels, which are counted down the columns. Neighbouring runs differ."""

    bounds: Int[np.ndarray, " M"]
    labels: Int[np.ndarray, " N"]


def enlarged_labels(regions: Float[np.ndarray, "K h w"], size_px: tuple[int, int]) -> LabelRuns:
    """Returns the argmax of the bilinearly enlarged maps, up to rounding.

    The maps are enlarged in width only. Between two of their rows they are then straight lines, so the label changes
    only where these rows differ, at the points where the highest line is crossed.
    """
    height_px, width_px = size_px
    num_regions, num_rows, _ = regions.shape
    wide = np.empty((num_regions, width_px, num_rows), regions.dtype)
    for region, columns in zip(regions, wide, strict=True):
        cv2.resize(cv2.transpose(region), (num_rows, width_px), columns)
    # The values are counted down the columns from here on, as the runs' pixels are.
    values = wide.reshape(num_regions, -1)
    likeliest = _likeliest(values)
    differs = likeliest[:-1] != likeliest[1:]
    differs[num_rows - 1 :: num_rows] = False
    above = np.flatnonzero(differs)

    # A change of the label lies between a value and the next, at a share of the way. Each column begins with one.
    tops = np.arange(width_px) * num_rows
    changes = [(tops, np.zeros(width_px, np.float32), likeliest[tops])]
    changes += _crossings(values, above, likeliest[above], likeliest[above + 1])
    places, shares, labels = map(np.concatenate, zip(*changes, strict=True))
    columns = places // num_rows
    rows = places - columns * num_rows + shares
    starts = columns * height_px + np.ceil((rows + 0.5) * (height_px / num_rows) - 0.5).astype(np.int64)
    starts[:width_px] = np.arange(width_px) * height_px
    order = np.argsort(places + shares.astype(np.float64), kind="stable")
    return _as_runs(starts[order], labels[order].astype(np.int64), height_px * width_px)


def _crossings(
    values: Float[np.ndarray, "K V"],
    places: Int[np.ndarray, " N"],
    first: UInt[np.ndarray, " N"],
    last: UInt[np.ndarray, " N"],
) -> Iterator[tuple[np.ndarray, np.ndarray, np.ndarray]]:
    """Follows the highest of K lines from each of these places to the next one, from the line `first` to `last`.

    Each step yields the places that have one more crossing, its share of the way, and the line that takes over.
    """
    current, reached = first, np.zeros(len(places), values.dtype)
    for steps_left in reversed(range(len(values) - 1)):  # no line is the highest twice
        own = current.astype(np.int64) * values.shape[1] + places
        leads = values.take(own) - values.take(places, 1)
        losses = leads - (values.take(own + 1) - values.take(places + 1, 1))
        # A line that does not gain crosses beyond the end, and one that is as high at first does so at once.
        crossings = np.maximum(leads, TINY) / np.maximum(losses, TINY / 2)
        shares = crossings.min(0)
        following = np.where(shares < 1, _likeliest(-crossings), last) if steps_left else last
        shares = shares.clip(reached, 1)  # rounding must not lead back
        yield places, shares, following
        left = np.flatnonzero(following != last)
        places, current, last, reached = places[left], following[left], last[left], shares[left]


def _as_runs(starts: Int[np.ndarray, " N"], labels: Int[np.ndarray, " N"], num_pixels: int) -> LabelRuns:
    """Leaves out the empty runs, and joins neighbours with one label."""
    has_pixels = np.flatnonzero(np.diff(starts, append=num_pixels))
    starts, labels = starts[has_pixels], labels[has_pixels]
    is_new = np.flatnonzero(np.diff(labels, prepend=-1))
    return LabelRuns(np.append(starts[is_new], num_pixels), labels[is_new])


def _likeliest(regions: Float[np.ndarray, "K V"]) -> UInt[np.ndarray, " V"]:
    """Returns `regions.argmax(0)`, which takes NumPy several times as long."""
    labels, best = np.zeros(regions.shape[1:], np.min_scalar_type(len(regions))), regions[0]
    for number, region in enumerate(regions[1:], 1):
        np.maximum(labels, (region > best).view(np.uint8) * labels.dtype.type(number), out=labels)
        best = np.maximum(best, region)
    return labels
