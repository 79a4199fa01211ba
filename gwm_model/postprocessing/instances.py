"""Merges the candidate objects of an image and of its tiles into objects that do not overlap, at the image's size."""

from collections.abc import Sequence
from dataclasses import dataclass

import cv2
import numpy as np
from jaxtyping import Bool

from gwm_model.config import MIN_CONFIDENCE
from gwm_model.images import Image
from gwm_model.postprocessing.boxes import area, intersections, size
from gwm_model.postprocessing.components import around, iou
from gwm_model.postprocessing.votes import Candidate, View, Window, candidates_of, pixels_of

MAX_OBJECTS = 1000
MAX_TAKEN = 0.4
"""A candidate is a duplicate if more confident objects have taken a larger share of its pixels."""
CUT_WEIGHT = 0.5
"""The factor on the confidence of an object that a tile cuts, and that no neighbouring tile completes."""
SMALL, LARGE = 0.06, 0.22
"""Sizes of objects, as the root of their window's share of the image. Beside tiles, the whole image's candidates count
half up to the first size, and fully from the second on. Those go first, so that tiles cannot cut them into parts."""


@dataclass(frozen=True, slots=True, eq=False)
class Instance:
    """One object of an image."""

    mask: Bool[np.ndarray, "h w"]
    """Its pixels within its tight box."""
    left: int
    top: int
    confidence: float

    @staticmethod
    def of(mask: Bool[np.ndarray, "H W"], confidence: float, left: int = 0, top: int = 0) -> "Instance":
        """Crops a mask, whose upper left corner is at `left` and `top` in the image, to its pixels."""
        rows, columns = around(mask)
        return Instance(mask[rows, columns].copy(), left + columns.start, top + rows.start, confidence)

    @property
    def box(self) -> tuple[int, int, int, int]:
        """The left, top, right and bottom edge in pixels."""
        return self.left, self.top, self.left + self.mask.shape[1], self.top + self.mask.shape[0]

    @property
    def place(self) -> tuple[slice, slice]:
        """The rows and columns of its box."""
        left, top, right, bottom = self.box
        return slice(top, bottom), slice(left, right)

    def whole_mask(self, size_px: Sequence[int]) -> Bool[np.ndarray, "H W"]:
        """Its mask at the size of the image."""
        mask = np.zeros(size_px, np.bool_)
        mask[self.place] = self.mask
        return mask


def find_instances(
    views: Sequence[View],
    size_px: tuple[int, int],
    image: Image | None,
    *,
    within: Bool[np.ndarray, "H W"] | None = None,
    min_confidence: float = MIN_CONFIDENCE,
) -> list[Instance]:
    """Returns an image's objects, the most confident first. No object's mask depends on `min_confidence`.

    Args:
        views: the instance head's outputs for the whole image, and then for its tiles.
        size_px: the image's height and width.
        image: the downscaled image, whose edges the masks follow.
        within: where objects may be; None for anywhere.
        min_confidence: objects with a lower confidence are left out.
    """
    whole = [*candidates_of(views[0], image, min(min_confidence, MIN_CONFIDENCE))]
    first, others = [], whole
    if views[1:]:
        first = [each for each in whole if _size(each) >= LARGE and each.confidence >= MIN_CONFIDENCE]
        others = [
            _weighted(each, float(np.interp(_size(each), (SMALL, LARGE), (0.5, 1))))
            for each in whole
            if _size(each) < LARGE or each.confidence < MIN_CONFIDENCE
        ]
        others += _joined_at_seams([[*candidates_of(view, image)] for view in views[1:]])
    others = [each for each in others if each.confidence >= min_confidence]

    instances, is_taken = [], np.zeros(size_px, np.bool_)
    for candidate in [*_by_confidence(first), *_by_confidence(others)][:MAX_OBJECTS]:
        place = rows, columns = pixels_of(candidate.window, size_px)
        mask = cv2.resize(candidate.mask, is_taken[place].shape[::-1]) > 0.5
        free = mask & ~is_taken[place] if within is None else mask & ~is_taken[place] & within[place]
        if np.count_nonzero(free) > (1 - MAX_TAKEN) * np.count_nonzero(mask):
            is_taken[place] |= free
            instances.append(Instance.of(free, round(candidate.confidence, 4), columns.start, rows.start))
    kept = (each for each in instances if each.confidence >= min_confidence)
    return sorted(kept, key=lambda each: -each.confidence)


def _joined_at_seams(tiles: Sequence[Sequence[Candidate]]) -> list[Candidate]:
    """Returns the candidates of all tiles. Parts of one object that neighbouring tiles cut become one candidate."""
    uncut = [each for tile in tiles for each in tile if not each.is_cut]
    parts: list[Candidate] = []
    for tile in tiles:
        earlier = len(parts)
        for part in (each for each in tile if each.is_cut):
            other = next((place for place in range(earlier) if _continues(parts[place], part)), None)
            if other is None:
                parts.append(part)
            else:
                parts[other] = _union(parts[other], part)
    return uncut + [_weighted(each, CUT_WEIGHT if each.is_cut else 0.9) for each in parts]


def _continues(part: Candidate, other: Candidate) -> bool:
    """Whether two cut candidates are about as confident, and agree on the pixels that both windows cover."""
    windows = np.array([part.window, other.window])
    weaker, stronger = sorted((part.confidence, other.confidence))
    if weaker < stronger / 3 or intersections(windows[:1], windows[1:])[0, 0] < 0.1 * area(windows).min():
        return False
    masks, _ = _on_one_grid(part, other)
    common = np.isfinite(masks).all(0)
    one, another = masks[:, common] > 0.5
    return iou(one, another, both_empty=0) > 0.5


def _union(part: Candidate, other: Candidate) -> Candidate:
    masks, window = _on_one_grid(part, other)
    return Candidate(masks.max(0).clip(0), window, max(part.confidence, other.confidence), is_cut=False)


def _on_one_grid(part: Candidate, other: Candidate) -> tuple[np.ndarray, Window]:
    """Draws two masks of one scale into the window around both; outside its own window, each is minus infinity."""
    windows = np.array([part.window, other.window])
    start, stop = windows[:, :2].min(0), windows[:, 2:].max(0)
    width, height = np.rint(
        (stop - start) / (windows[0, 2:] - windows[0, :2]) * part.mask.shape[::-1]
    ).astype(int)
    masks = np.full((2, height, width), -np.inf, np.float32)
    for drawn, candidate, window in zip(masks, (part, other), windows, strict=True):
        left, top, right, bottom = (window - np.tile(start, 2)) / np.tile(stop - start, 2)
        place = pixels_of((left, top, right, bottom), drawn.shape)
        drawn[place] = cv2.resize(candidate.mask, drawn[place].shape[::-1])
    return masks, (start[0], start[1], stop[0], stop[1])


def _size(candidate: Candidate) -> float:
    return float(size(np.array(candidate.window)))


def _weighted(candidate: Candidate, weight: float) -> Candidate:
    return candidate._replace(confidence=weight * candidate.confidence)


def _by_confidence(candidates: Sequence[Candidate]) -> list[Candidate]:
    return sorted(candidates, key=lambda each: -each.confidence)
