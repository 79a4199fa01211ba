"""From the network's cells to final boxes: a threshold, and non-maximum suppression.

All of it is written in torch, so that the ONNX graph is this same code.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from jaxtyping import Float, Int64, Shaped
from torch import Tensor
from torch.nn import functional as F
from torchvision.ops import nms

from gwm_model.detector.compact.network import STRIDE_PX, Cells
from gwm_model.detector.compact.scale import LEVEL_FACTOR, Pyramid
from gwm_model.detector.settings import calibrated_confidence

MIN_SCORE = 0.05
NMS_IOU = 0.5
"""Boxes suppress each other whatever their classes. A small object on a large one has a low IoU with it, and stays."""

SCORE = 0
CLASS_INDEX = 1
DISTANCES = slice(2, 6)
MASK_MAPS = slice(6, 9)
"""The channels of `as_maps`. The last three are the mask's logit, and the offset in x and y."""


class Detections(NamedTuple):
    """The boxes of one image."""

    boxes: Float[Tensor, "N 4"]
    """In pixels of the finest level."""
    scores: Float[Tensor, " N"]
    class_indices: Int64[Tensor, " N"]
    levels: Int64[Tensor, " N"]

    def pick(self, which: Tensor) -> "Detections":
        """Returns the boxes with these indices, or those that a mask selects."""
        return Detections(*(values[which] for values in self))


def levels_of(images: Shaped[Tensor, "B 3 H W"], num_levels: int) -> Iterator[Tensor]:
    """Yields the levels of an image pyramid, beginning with the given one."""
    yield images
    for _ in range(1, num_levels):
        images = F.avg_pool2d(images.float(), LEVEL_FACTOR, ceil_mode=True, count_include_pad=False)
        yield images


def as_maps(cells: Cells) -> Float[Tensor, "B 9 h w"]:
    """Keeps what decoding needs of the cells. A score that a neighbour of the same class exceeds becomes 0."""
    scores = cells.score_logits.sigmoid()
    classes = cells.class_logits.max(1, keepdim=True).indices.float()
    is_peak = scores >= (_neighbours(scores) * (_neighbours(classes) == classes)).amax(1, keepdim=True)
    return torch.cat([scores * is_peak, classes, cells.distances, cells.mask_logits, cells.offsets], 1)


def _neighbours(values: Float[Tensor, "B 1 h w"]) -> Float[Tensor, "B 9 h w"]:
    padded = F.pad(values[:, 0], (1, 1, 1, 1))
    shifts = slice(None, -2), slice(1, -1), slice(2, None)
    return torch.stack([padded[:, rows, columns] for rows in shifts for columns in shifts], 1)


def detect(levels: Sequence[Float[Tensor, "9 _ _"]], pyramid: Pyramid, threshold: float) -> Detections:
    """Returns the boxes in the maps of one image, the best first. Their scores are calibrated confidences."""
    by_level = [_candidates(maps, level, pyramid) for level, maps in enumerate(levels)]
    candidates = Detections(*map(torch.cat, zip(*by_level, strict=True)))
    kept = candidates.pick(nms(candidates.boxes, candidates.scores, NMS_IOU))
    return kept._replace(scores=calibrated_confidence(kept.scores, threshold))


def _candidates(maps: Float[Tensor, "9 h w"], level: int, pyramid: Pyramid) -> Detections:
    left, top, right, bottom = maps[DISTANCES]
    suits_level = torch.maximum(left + right, top + bottom) >= pyramid.shortest_px(level)
    rows, columns = ((maps[SCORE] >= MIN_SCORE) & suits_level).nonzero().unbind(1)
    cells = maps.permute(1, 2, 0)[rows, columns]
    centres = (torch.stack([columns, rows], 1) + 0.5) * STRIDE_PX
    before, after = cells[:, DISTANCES].chunk(2, 1)
    return Detections(
        boxes=torch.cat([centres - before, centres + after], 1) * LEVEL_FACTOR**level,
        scores=cells[:, SCORE],
        class_indices=cells[:, CLASS_INDEX].long(),
        levels=torch.full_like(rows, level),
    )


def in_image(boxes: Float[Tensor, "N 4"], input_xy: Tensor, image_xy: Tensor) -> Float[Tensor, "N 4"]:
    """Scales boxes from the input's width and height to the image's. Each covers at least one whole pixel of it."""
    first, last = (boxes * (image_xy / input_xy).repeat(2)).round().chunk(2, 1)
    first = torch.minimum(first.relu(), image_xy - 1)
    last = torch.maximum(torch.minimum(last, image_xy), first + 1)
    return torch.cat([first, last], 1)
