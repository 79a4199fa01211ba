"""The objects of one frame: their pixels, and the short descriptions by which they are linked."""

from collections.abc import Callable
from typing import NamedTuple

import cv2
import numpy as np
from jaxtyping import Bool, UInt8

from gwm_model.extras.tracks.composites import OBJECT_PX, network_input
from gwm_model.postprocessing.boxes import Boxes, ious, padded, size
from gwm_model.postprocessing.components import Labels, nearest_label

Pixels = UInt8[np.ndarray, "h w 3"]
Mask = Bool[np.ndarray, "h w"]
Network = Callable[[np.ndarray], np.ndarray]
"""`Separator.votes`."""

LEVELS, BANDS = 12, 3
"""A look has histograms of brightness and two hues, with so many levels, for so many bands from top to bottom."""
DETECTION = np.dtype(
    [
        ("box", "f4", 4),  # of the whole object, also where it is hidden
        ("area", "f4"),
        ("score", "f4"),
        ("component", "i4"),  # the same for objects that touch
        ("at_border", "?"),
        ("look", "u1", BANDS * 3 * LEVELS),
    ]
)
SAME_IOU = 0.5
"""Votes that overlap so much are for one object."""
MIN_SUPPORT = 0.2
"""An object needs the votes of this share of the foreground in its box, weighted by their confidence."""
MARGIN_PX = 6
LONGER_SIDE_PX = 384, 1280
SCALES = 1.0, 1.8, 3.2, 6.0
MAX_ZOOM = 3.0


class Components(NamedTuple):
    """The connected components of a mask; that with label 1 is the first."""

    labels: Labels
    boxes: Boxes
    areas: np.ndarray

    @staticmethod
    def of(mask: Mask, min_area_px: float = 0.0) -> "Components":
        """Those that are no specks."""
        _, labels, stats, _ = cv2.connectedComponentsWithStats(np.ascontiguousarray(mask).view(np.uint8))
        kept = np.r_[False, stats[1:, 4] >= min_area_px]
        if not kept[1:].all():
            labels[mask] = (kept.cumsum() * kept)[labels[mask]]
        corners = stats[kept, :2].astype(float)
        return Components(
            np.asarray(labels), np.hstack([corners, corners + stats[kept, 2:4]]), stats[kept, 4]
        )


def working_size(size_px: tuple[int, int], object_px: float) -> tuple[tuple[int, int], float]:
    """The size at which to look at frames with such objects, and its share of their own."""
    longer = max(size_px)
    zoom = min(1.0, float(np.clip(longer * OBJECT_PX / object_px, *LONGER_SIDE_PX)) / longer)
    return (max(1, round(zoom * size_px[0])), max(1, round(zoom * size_px[1]))), zoom


def detect(
    pixels: Pixels, mask: Mask, object_px: float, network: Network | None = None, largest: float = 1.0
) -> tuple[Labels, np.ndarray]:
    """Each pixel's object from 1, and a DETECTION for each. Without a network, objects are the mask's components.

    `object_px` is the usual size of an object in this frame, and single ones are known up to `largest` times that.
    """
    components = Components.of(mask, min(2e-4 * mask.size, 0.05 * object_px**2))
    labels, boxes, scores = components.labels, components.boxes, np.ones(len(components.boxes))
    if network is not None and len(boxes):
        labels, boxes, scores = _separated(
            components, _votes(pixels, components, min(MAX_ZOOM, OBJECT_PX / object_px), network, largest)
        )
    y, x = np.divmod(np.flatnonzero(labels > 0), mask.shape[1])
    used, owners = np.unique(labels[y, x] - 1, return_inverse=True)
    found = np.zeros(len(used), DETECTION)
    if len(used):
        found["box"], found["score"], found["area"] = boxes[used], scores[used], np.bincount(owners)
        around = components.labels[y, x]
        found["component"] = [np.bincount(around[owners == each]).argmax() for each in range(len(used))]
        is_outermost = (np.minimum(x, y) == 0) | (y == mask.shape[0] - 1) | (x == mask.shape[1] - 1)
        found["at_border"][owners[is_outermost]] = True
        found["look"] = looks_of(pixels[y, x], y, owners, boxes[used])
        labels[y, x] = owners + 1
    return labels, found


class _Votes(NamedTuple):
    x: np.ndarray
    y: np.ndarray
    boxes: Boxes
    confidence: np.ndarray
    component: np.ndarray

    def where(self, chosen: np.ndarray | slice) -> "_Votes":
        return _Votes(*(column[chosen] for column in self))


def _votes(pixels: Pixels, components: Components, zoom: float, network: Network, largest: float) -> _Votes:
    """A large component is a crowd, or near the camera: it is seen at the scale at which the network is surest.

    From afar a crowd looks like one object, so a scale at which no single one is known must be much surer.
    """
    levels, sureness, labels = list[_Votes](), list[np.ndarray](), components.labels
    for scale in SCALES:
        doubt = (0.03 if largest > 0.8 * scale else 0.2) * bool(levels)
        if levels:
            is_large = np.r_[False, size(components.boxes) * zoom > 0.85 * scale * OBJECT_PX]
            if not (is_open := is_large & (np.max(sureness, 0) < 0.88 - doubt)).any():
                break
            labels = labels * is_open.take(labels)
        levels.append(votes := _votes_at(pixels, labels, zoom / scale, network))
        sums = [
            np.bincount(votes.component, each, len(components.boxes) + 1) for each in (votes.confidence, None)
        ]
        sureness.append(sums[0] / sums[1].clip(1) - doubt)
    best = np.argmax(sureness, 0)
    chosen = [votes.where(best[votes.component] == level) for level, votes in enumerate(levels)]
    return _Votes(*map(np.concatenate, zip(*chosen, strict=True)))


def _votes_at(pixels: Pixels, labels: Labels, zoom: float, network: Network) -> _Votes:
    """The network sees only the rows and columns near the foreground."""
    height, width = labels.shape
    shape = max(1, round(zoom * width)), max(1, round(zoom * height))
    small = cv2.resize(labels, shape, interpolation=cv2.INTER_NEAREST_EXACT)
    near = np.ones((2 * MARGIN_PX + 1, 1), np.uint8)
    rows, columns = (
        np.flatnonzero(cv2.dilate(small.any(axis)[:, None].view(np.uint8), near)) for axis in (1, 0)
    )
    pixels = cv2.resize(pixels, shape, interpolation=cv2.INTER_AREA if zoom < 0.5 else cv2.INTER_LINEAR)
    small, pixels = small[rows].take(columns, 1), pixels[rows].take(columns, 1)
    i, j = np.nonzero(small[::2, ::2])
    found = network(network_input(pixels, small > 0))[i, j] if len(i) else np.zeros((0, 5))
    x, y = (columns[2 * j] + 0.5) * width / shape[0], (rows[2 * i] + 0.5) * height / shape[1]
    boxes = np.c_[x, y, x, y] + found[:, :4] * [-1, -1, 1, 1] / zoom
    return _Votes(x, y, boxes, found[:, 4], small[2 * i, 2 * j])


def _elected(votes: _Votes) -> tuple[Boxes, np.ndarray]:
    """The boxes on which enough votes agree, and their support.

    The instance head's plain non-maximum suppression did as well on four videos, but lost 7.6 of HOTA on TUD-Campus.
    """
    boxes, scores = [], []
    votes, is_open = votes.where(np.argsort(votes.x, kind="stable")), np.ones(len(votes.x), bool)
    for seed in filter(is_open.__getitem__, np.argsort(-votes.confidence, kind="stable")):
        box = votes.boxes[seed]
        strip = slice(*np.searchsorted(votes.x, [2 * box[0] - box[2] - 1, 2 * box[2] - box[0] + 1]))
        near = votes.where(strip)
        weights = (ious(box[None], near.boxes)[0] - SAME_IOU).clip(0) * near.confidence**2 * is_open[strip]
        box = (weights[:, None] * near.boxes).sum(0) / (weights.sum() + 1e-12)
        agree = (ious(box[None], near.boxes)[0] > SAME_IOU) & is_open[strip]
        inside = (near.x > box[0]) & (near.y > box[1]) & (near.x < box[2]) & (near.y < box[3])
        if (support := near.confidence[agree].sum() / (inside.sum() + 4)) > MIN_SUPPORT:
            boxes.append(box)
            scores.append(support)
        is_open[strip] &= ~agree
    return np.reshape(boxes, (-1, 4)), np.array(scores)


def _separated(components: Components, votes: _Votes) -> tuple[Labels, Boxes, np.ndarray]:
    """Each pixel goes to the object that is most like its vote. A component that votes for none is its own."""
    boxes, scores = _elected(votes)
    labels, reaches = components.labels.copy(), ious(components.boxes, padded(boxes, 0.5)) > 0
    for number, (left, top, right, bottom) in enumerate(components.boxes.astype(int), 1):
        own = votes.where(votes.component == number)
        near = np.flatnonzero(reaches[number - 1])
        places = np.c_[own.x, own.y][:, None]
        outside = np.maximum(boxes[near, :2] - places, places - boxes[near, 2:]).max(2).clip(0)
        fits = ious(own.boxes, boxes[near]) - 2 * outside / size(boxes[near])
        if fits.size and fits.max(1).mean() > 0:
            seeds = np.zeros((bottom - top, right - left), np.int32)
            y, x = own.y.astype(int).clip(top, bottom - 1), own.x.astype(int).clip(left, right - 1)
            seeds[y - top, x - left] = 1 + len(components.boxes) + near[fits.argmax(1)]
            window = labels[top:bottom, left:right]
            np.copyto(window, nearest_label(seeds), where=window == number)
    return labels, np.r_[components.boxes, boxes], np.r_[np.full(len(components.boxes), MIN_SUPPORT), scores]


def looks_of(colours: np.ndarray, y: np.ndarray, owners: np.ndarray, boxes: Boxes) -> np.ndarray:
    """The roots of each object's histograms, so that a dot product compares them."""
    red, green, blue = np.sqrt(colours.T / 255)
    values = np.c_[
        (red + green + blue) / 3, 0.5 + 2.5 * (red - green), 0.5 + 2.5 * (blue - (red + green) / 2)
    ]
    rest, level = np.modf(values.clip(0, 0.999) * (LEVELS - 1))
    top, bottom = boxes[owners, 1::2].T
    band = (BANDS * (y + 0.5 - top) / (bottom - top)).clip(0, BANDS - 1).astype(int)
    cells = (((owners * BANDS + band)[:, None] * 3 + np.arange(3)) * LEVELS + level.astype(int)).ravel()
    shares = np.r_[1 - rest.ravel(), rest.ravel()]
    counts = np.bincount(np.r_[cells, cells + 1], shares, len(boxes) * BANDS * 3 * LEVELS).reshape(-1, LEVELS)
    return np.asarray(255 * np.sqrt(counts / (counts.sum(1, keepdims=True) + 1))).reshape(len(boxes), -1)
