"""The last step of decoding: the candidates of an image's views become objects that do not overlap, at its size."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import cv2
import numpy as np
from jaxtyping import Float

from gwm_model.config import MIN_CONFIDENCE
from gwm_model.detector.decoding.masks import Candidate, decode_candidates
from gwm_model.detector.decoding.views import HeadView
from gwm_model.detector.interface import DecodingRequest
from gwm_model.detector.objects import MAX_OBJECTS, Instance
from gwm_model.detector.settings import HeadSettings
from gwm_model.images import Image
from gwm_model.postprocessing.boxes import Window, pixels_of, size
from gwm_model.postprocessing.sam import Sam

CONFIDENCE_DECIMALS = 4
MIN_REDRAWN_SCORE = 0.05
"""With `refine.method=sam2`, SAM redraws objects from this score on."""
GOOD_OUTLINE_IOU = 0.88
"""An object's score falls if SAM expects a lower IoU of its outline."""
OUTLINE_IOU_POWER = 3
"""The exponent with which it then falls."""
GRAPH_METADATA_KEY = "gwm_instance_head"
"""The entry of an exported graph's metadata that holds the head's settings as JSON."""


class PlacedCandidate(NamedTuple):
    """A candidate, and the object that it has become."""

    candidate: Candidate
    instance: Instance


@dataclass(frozen=True, slots=True, kw_only=True)
class HeadViews:
    """The instance head's output for one image. It implements `RawObjects`."""

    settings: HeadSettings
    whole: HeadView
    tiled: HeadView | None = None
    """The view of the joined features of the image's tiles, if it has several."""

    def decode(self, request: DecodingRequest) -> list[Instance]:
        """Returns the image's objects, the most confident first."""
        # SAM changes the scores, so all candidates are needed for it.
        candidates = self._candidates(request.image, 0.0 if request.sam else request.min_confidence)
        placed = self._place(candidates, request)
        if request.sam and request.image is not None:
            placed = self._place(_redrawn(placed, request.image, request.size_px, request.sam), request)
        instances = [instance for _, instance in placed if instance.confidence >= request.min_confidence]
        return sorted(instances, key=lambda instance: -instance.confidence)[:MAX_OBJECTS]

    def _candidates(self, image: Image | None, min_confidence: float) -> list[Candidate]:
        """Returns the candidates of all views, in the order in which they may take pixels."""
        if self.tiled is None:
            return _best_first(decode_candidates(self.whole, image, self.settings, min_confidence))
        decoding = self.settings.decoding
        large = []
        others = decode_candidates(self.tiled, image, self.settings, min_confidence)
        for candidate in decode_candidates(
            self.whole, image, self.settings, min(min_confidence, MIN_CONFIDENCE)
        ):
            image_share = float(size(np.array(candidate.window)))
            is_confident = self.settings.calibration.confidence(candidate.score) >= MIN_CONFIDENCE
            if is_confident and image_share >= decoding.large_image_share:
                large.append(candidate)
            else:
                shares = decoding.small_image_share, decoding.large_image_share
                weight = float(np.interp(image_share, shares, (decoding.small_candidate_weight, 1)))
                others.append(candidate._replace(score=candidate.score * weight))
        return _best_first(large) + _best_first(others)

    def _place(self, candidates: Sequence[Candidate], request: DecodingRequest) -> list[PlacedCandidate]:
        """Gives each candidate in turn the pixels that are still free, and leaves out those that find too few."""
        calibration = self.settings.calibration
        min_free_share = 1 - self.settings.decoding.max_taken_share
        is_taken = np.zeros(request.size_px, np.bool_) if request.within is None else ~request.within
        placed = []
        for candidate in candidates:
            rows, columns = pixels_of(candidate.window, request.size_px)
            is_taken_here = is_taken[rows, columns]
            mask = cv2.resize(candidate.mask, is_taken_here.shape[::-1]) > 0.5
            free = mask & ~is_taken_here
            if np.count_nonzero(free) <= min_free_share * np.count_nonzero(mask):
                continue
            is_taken_here |= free
            confidence = round(calibration.confidence(candidate.score), CONFIDENCE_DECIMALS)
            instance = Instance.of(free, confidence, columns.start, rows.start)
            if calibration.voted_share:
                instance = _towards_box(
                    instance, candidate.voted_box, calibration.voted_share, request.size_px
                )
            placed.append(PlacedCandidate(candidate, instance))
        return placed


def objects_from_graph(
    cells: Float[np.ndarray, "7 h w"],
    metadata: Mapping[str, str],
    image: Image,
    min_confidence: float = MIN_CONFIDENCE,
) -> list[Instance]:
    """Returns an image's objects from an exported graph's output `cells` for it, and that graph's metadata."""
    if GRAPH_METADATA_KEY not in metadata:
        raise ValueError("This graph has no calibration of an instance head: export the model again.")
    settings = HeadSettings.from_description(json.loads(metadata[GRAPH_METADATA_KEY]))
    height, width = image.shape[:2]
    request = DecodingRequest(size_px=(height, width), image=image, min_confidence=min_confidence)
    return HeadViews(settings=settings, whole=HeadView.of(cells)).decode(request)


def _towards_box(instance: Instance, box: Window, share: float, size_px: tuple[int, int]) -> Instance:
    """Moves an object's box this share of the way from the tight box of its mask to another."""
    tight = np.divide(instance.box, size_px[::-1] * 2)
    rows, columns = pixels_of((tight + share * (box - tight)).tolist(), size_px)
    return replace(instance, extent=(columns.start, rows.start, columns.stop, rows.stop))


def _redrawn(
    placed: Sequence[PlacedCandidate], image: Image, size_px: tuple[int, int], sam: Sam
) -> list[Candidate]:
    """Returns the candidates with the masks that SAM draws in their boxes."""
    candidates = [candidate for candidate, _ in placed]
    chosen = [index for index, candidate in enumerate(candidates) if candidate.score >= MIN_REDRAWN_SCORE]
    boxes = np.reshape([placed[index].instance.box for index in chosen], (-1, 4)) / (size_px[::-1] * 2)
    for index, outline in zip(chosen, sam.outlines(image, boxes), strict=True):
        if (outline.logits > 0).any():
            factor = min(1.0, outline.quality / GOOD_OUTLINE_IOU) ** OUTLINE_IOU_POWER
            candidates[index] = candidates[index]._replace(
                mask=outline.logits + 0.5,
                window=outline.window.tolist(),
                score=candidates[index].score * factor,
            )
    return _best_first(candidates)


def _best_first(candidates: Sequence[Candidate]) -> list[Candidate]:
    return sorted(candidates, key=lambda candidate: -candidate.score)
