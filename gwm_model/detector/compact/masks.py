"""From the compact network's maps to objects: each foreground pixel joins the box whose centre it points at."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import NamedTuple

import cv2
import numpy as np
import torch
from jaxtyping import Float, Int16

from gwm_model.config import MIN_CONFIDENCE
from gwm_model.detector.compact.boxes import MASK_MAPS, detect, in_image
from gwm_model.detector.compact.network import STRIDE_PX
from gwm_model.detector.compact.scale import LEVEL_FACTOR, Pyramid
from gwm_model.detector.interface import DecodingRequest
from gwm_model.detector.objects import MAX_OBJECTS, Box, Category, Instance

FREE = 0
OUTSIDE = -1
"""The owners of pixels that no object has, inside and outside the region of interest. Objects count from 1."""
FALLBACK_SHARE = 0.15
"""A box that wins no foreground gets this share of its available pixels as its mask."""
AREA_COST = 0.01
"""Where classes are separated, this share of a box's area is added to its costs. Of two objects with the same centre,
the smaller then lies in front."""


class _Candidate(NamedTuple):
    box: Box
    confidence: float
    class_index: int
    level: int

    @property
    def place(self) -> tuple[slice, slice]:
        return slice(self.box.top, self.box.bottom), slice(self.box.left, self.box.right)

    @property
    def centre(self) -> tuple[int, int]:
        return (self.box.top + self.box.bottom) // 2, (self.box.left + self.box.right) // 2


@dataclass(frozen=True, slots=True, kw_only=True)
class CompactOutput:
    """The `RawObjects` of a compact detector."""

    levels: Sequence[Float[np.ndarray, "9 _ _"]]
    """The maps of each level of the pyramid."""
    input_px: tuple[int, int]
    pyramid: Pyramid
    threshold: float
    classes: tuple[Category, ...]
    embedding: Float[np.ndarray, " E"]
    is_unfamiliar: bool
    """Whether the image is unlike all that the detector was trained on."""
    separates_classes: bool = False

    def decode(self, request: DecodingRequest) -> list[Instance]:
        """Returns the image's objects, the most confident first. No pixel belongs to two of them."""
        candidates = self._candidates(request)
        owners = self._owners(candidates, request)
        instances = []
        for number, candidate in enumerate(candidates, 1):
            mask = owners[candidate.place] == number
            if candidate.confidence >= request.min_confidence and np.count_nonzero(mask):
                instance = Instance.of(mask, candidate.confidence, candidate.box.left, candidate.box.top)
                category = self.classes[candidate.class_index] if self.classes else None
                instances.append(replace(instance, extent=candidate.box, category=category))
        return instances

    def _candidates(self, request: DecodingRequest) -> list[_Candidate]:
        """Returns the boxes that are asked for or have the default confidence, if their centres are watched."""
        lowest = min(request.min_confidence, MIN_CONFIDENCE)
        levels = [*map(torch.tensor, self.levels)]
        found = detect(levels, self.pyramid, self.threshold, lowest, separates_classes=self.separates_classes)
        boxes = in_image(found.boxes, torch.tensor(self.input_px[::-1]), torch.tensor(request.size_px[::-1]))
        columns = found.confidences.tolist(), found.class_indices.tolist(), found.levels.tolist()
        candidates = [*map(_Candidate, map(Box._make, boxes.int().tolist()), *columns)]
        if request.within is not None:
            candidates = [candidate for candidate in candidates if request.within[candidate.centre]]
        return candidates[:MAX_OBJECTS]

    def _owners(self, candidates: Sequence[_Candidate], request: DecodingRequest) -> Int16[np.ndarray, "H W"]:
        """Returns the number of the object that each pixel belongs to.

        Objects of the default confidence compete for pixels. The others get what is left in turn, so that
        `min_confidence` changes no mask.
        """
        owners = np.zeros(request.size_px, np.int16)
        costs = np.zeros(request.size_px, np.float32)
        if request.within is not None:
            owners[~request.within] = OUTSIDE
        mask_maps = [cv2.merge([*maps[MASK_MAPS]]) for maps in self.levels]
        for number, candidate in enumerate(candidates, 1):
            place = candidate.place
            logits, cost = self._claim(candidate, mask_maps[candidate.level], request.size_px)
            is_free = owners[place] == FREE
            rival_costs = costs[place] if candidate.confidence >= MIN_CONFIDENCE else 0
            is_won = (logits > 0) & (is_free | (cost < rival_costs))
            if not np.count_nonzero(is_won):
                is_won = _cheapest(cost, is_free | (rival_costs > 0))
            # A cost of 0 cannot be beaten, so no object loses all its pixels to later ones.
            cost.flat[np.where(is_won, cost, np.inf).argmin()] = 0
            np.copyto(owners[place], number, where=is_won)
            np.copyto(costs[place], cost, where=is_won)
        return owners

    def _claim(
        self, candidate: _Candidate, mask_maps: Float[np.ndarray, "h w 3"], size_px: tuple[int, int]
    ) -> tuple[np.ndarray, np.ndarray]:
        """Returns, for each pixel of a box, the mask's logit and a cost: how far its vote misses the centre."""
        left, top, width, height = candidate.box.as_xywh()
        zoom_y = self.input_px[0] / size_px[0] / LEVEL_FACTOR**candidate.level
        zoom_x = self.input_px[1] / size_px[1] / LEVEL_FACTOR**candidate.level
        step_x = zoom_x / STRIDE_PX
        step_y = zoom_y / STRIDE_PX
        to_cells = np.array(
            [[step_x, 0, (left + 0.5) * step_x - 0.5], [0, step_y, (top + 0.5) * step_y - 0.5]]
        )
        flags = cv2.INTER_LINEAR | cv2.WARP_INVERSE_MAP
        in_box = cv2.warpAffine(
            mask_maps, to_cells, (width, height), flags=flags, borderMode=cv2.BORDER_REPLICATE
        )
        logits, offset_x, offset_y = cv2.split(in_box)
        miss_x = offset_x / zoom_x + _from_centre(width)
        miss_y = offset_y / zoom_y + _from_centre(height)[:, None]
        cost = miss_x * miss_x + miss_y * miss_y
        if self.separates_classes:
            cost += AREA_COST * width * height
        return logits, cost


@lru_cache(maxsize=1024)
def _from_centre(length_px: int) -> Float[np.ndarray, " L"]:
    """Returns the signed distance of each pixel along a box's side from its middle."""
    return np.arange(length_px, dtype=np.float32) - (length_px - 1) / 2


def _cheapest(cost: np.ndarray, is_available: np.ndarray) -> np.ndarray:
    """Returns the FALLBACK_SHARE of the available pixels that have the lowest costs."""
    if not is_available.any():
        return is_available
    return np.asarray(
        is_available & (cost <= np.quantile(cost[is_available], FALLBACK_SHARE, method="lower"))
    )
