"""From the compact network's maps to objects: their boxes are found, and then the foreground is divided among them."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import torch
from jaxtyping import Float

from gwm.extras.distill.detector.boxes import BOX_MAPS, MASK_MAPS, detect, in_image, opencv_nms
from gwm.extras.distill.detector.scale import Pyramid
from gwm.extras.distill.detector.votes import Candidate, Votes
from gwm_model.config import MIN_CONFIDENCE
from gwm_model.detector.interface import DecodingRequest
from gwm_model.detector.objects import MAX_OBJECTS, Box, Category, Instance
from gwm_model.postprocessing.components import around

AREA_COST = 0.01
"""The `Votes.area_cost` of a detector with classes. Of two objects with one centre, the smaller then lies in
front."""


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

    def decode(self, request: DecodingRequest) -> list[Instance]:
        """Returns the image's objects, the most confident first. No pixel belongs to two of them."""
        candidates = self._candidates(request)
        votes = Votes(
            levels=[maps[MASK_MAPS] for maps in self.levels],
            input_px=self.input_px,
            size_px=request.size_px,
            within=request.within,
            area_cost=AREA_COST if self.classes else 0.0,
        )
        instances = []
        for candidate, in_box in zip(candidates, votes.masks(candidates), strict=True):
            rows, columns = around(in_box)
            mask = in_box[rows, columns]
            if candidate.confidence >= request.min_confidence and mask.size:
                instance = Instance(
                    mask=mask.copy(),
                    left=candidate.box.left + columns.start,
                    top=candidate.box.top + rows.start,
                    confidence=candidate.confidence,
                    extent=candidate.box,
                    category=self.classes[candidate.class_index] if self.classes else None,
                )
                instances.append(instance)
        return instances

    @torch.inference_mode()
    def _candidates(self, request: DecodingRequest) -> list[Candidate]:
        """Returns the boxes that are asked for or have the default confidence, if their centres are watched."""
        lowest = min(request.min_confidence, MIN_CONFIDENCE)
        levels = [torch.tensor(maps[BOX_MAPS]) for maps in self.levels]
        found = detect(
            levels,
            self.pyramid,
            self.threshold,
            lowest,
            separates_classes=bool(self.classes),
            nms=opencv_nms,
        )
        boxes = in_image(found.boxes, torch.tensor(self.input_px[::-1]), torch.tensor(request.size_px[::-1]))
        columns = found.confidences.tolist(), found.class_indices.tolist(), found.levels.tolist()
        candidates = [*map(Candidate, map(Box._make, boxes.int().tolist()), *columns)]
        if request.within is not None:
            candidates = [candidate for candidate in candidates if request.within[_centre(candidate.box)]]
        return candidates[:MAX_OBJECTS]


def _centre(box: Box) -> tuple[int, int]:
    return (box.top + box.bottom) // 2, (box.left + box.right) // 2
