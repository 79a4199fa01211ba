"""Merges the candidate objects of an image and of its tiles into objects that do not overlap, at the image's size."""

from collections.abc import Sequence
from dataclasses import replace

import cv2
import numpy as np
from jaxtyping import Bool

from gwm_model.config import MIN_CONFIDENCE, Calibration
from gwm_model.detector.decoding import Candidate, View, candidates_of, pixels_of
from gwm_model.detector.objects import MAX_OBJECTS, Instance
from gwm_model.images import Image
from gwm_model.postprocessing.boxes import size
from gwm_model.postprocessing.sam import Sam

MAX_TAKEN = 0.4
"""A candidate is a duplicate if more confident objects have taken a larger share of its pixels."""
LOWEST_REDRAWN, GOOD_OUTLINE = 0.05, 0.88
"""SAM redraws objects from this score on. An outline with less than this expected IoU counts less."""
SMALL, LARGE = 0.06, 0.25
"""Sizes of objects, as the root of their window's share of the image. Beside tiles, the whole image's candidates count
half up to the first size, and fully from the second on. Those go first, so that tiles cannot cut them into parts."""


def find_instances(
    views: Sequence[View],
    size_px: tuple[int, int],
    image: Image | None,
    *,
    within: Bool[np.ndarray, "H W"] | None = None,
    min_confidence: float = MIN_CONFIDENCE,
    sam: Sam | None = None,
) -> list[Instance]:
    """Returns an image's objects, the most confident first. No object's mask depends on `min_confidence`.

    Args:
        views: the instance head's outputs for the whole image, and then for its tiles.
        size_px: the image's height and width.
        image: the downscaled image, whose edges the masks follow.
        within: where objects may be; None for anywhere.
        min_confidence: objects with a lower confidence are left out.
        sam: if given, it redraws each object from its box.
    """
    calibration, lowest = views[0].calibration, 0.0 if sam else min_confidence
    candidates = _by_score([*candidates_of(views[-1], image, lowest)])
    if views[1:]:
        first = list[Candidate]()
        for each in candidates_of(views[0], image, min(lowest, MIN_CONFIDENCE)):
            share = float(size(np.array(each.window)))
            if share >= LARGE and calibration.confidence(each.score) >= MIN_CONFIDENCE:
                first.append(each)
            else:
                candidates.append(
                    each._replace(score=each.score * float(np.interp(share, (SMALL, LARGE), (0.5, 1))))
                )
        candidates = _by_score(first) + _by_score(candidates)
    placed = _placed(candidates, size_px, within, calibration)
    if sam and image is not None:
        placed = _placed(_redrawn(placed, image, size_px, sam), size_px, within, calibration)
    kept = (each for each in placed if each.confidence >= min_confidence)
    return sorted(kept, key=lambda each: -each.confidence)[:MAX_OBJECTS]


def _placed(
    candidates: Sequence[Candidate],
    size_px: tuple[int, int],
    within: np.ndarray | None,
    calibration: Calibration,
) -> dict[Instance, Candidate]:
    """Gives each candidate, in their order, the pixels that are still free; leaves out those that find too few."""
    placed, is_taken = {}, np.zeros(size_px, np.bool_) if within is None else ~within
    for candidate in candidates:
        place = rows, columns = pixels_of(candidate.window, size_px)
        mask = cv2.resize(candidate.mask, is_taken[place].shape[::-1]) > 0.5
        free = mask > is_taken[place]
        if np.count_nonzero(free) > (1 - MAX_TAKEN) * np.count_nonzero(mask):
            is_taken[place] |= free
            found = Instance.of(
                free, round(calibration.confidence(candidate.score), 4), columns.start, rows.start
            )
            if calibration.voted_share:
                tight = np.divide(found.box, size_px[::-1] * 2)
                y, x = pixels_of(
                    (tight + calibration.voted_share * (candidate.box - tight)).tolist(), size_px
                )
                found = replace(found, extent=(x.start, y.start, x.stop, y.stop))
            placed[found] = candidate
    return placed


def _redrawn(
    placed: dict[Instance, Candidate], image: Image, size_px: tuple[int, int], sam: Sam
) -> list[Candidate]:
    """Returns the candidates with the masks that SAM draws in their boxes."""
    chosen = [each for each in placed if placed[each].score >= LOWEST_REDRAWN]
    boxes, redrawn = np.reshape([each.box for each in chosen], (-1, 4)) / (size_px[::-1] * 2), {**placed}
    for each, (logits, window, quality) in zip(chosen, sam.outlines(image, boxes), strict=True):
        if (logits > 0).any():
            score = placed[each].score * min(1.0, quality / GOOD_OUTLINE) ** 3
            redrawn[each] = Candidate(logits + 0.5, window.tolist(), placed[each].box, score)
    return _by_score([*redrawn.values()])


def _by_score(candidates: Sequence[Candidate]) -> list[Candidate]:
    return sorted(candidates, key=lambda each: -each.score)
