"""From the network's cells to final boxes: a threshold, and non-maximum suppression.

Every cell above the threshold takes part: local maxima alone would miss objects that overlap.
With `torchvision_nms`, all of it is written in torch, so that the ONNX graph is this same code.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import cv2
import numpy as np
import torch
from jaxtyping import Float, Int64, Shaped
from torch import Tensor
from torch.nn import functional as F

from gwm.extras.distill.detector.network import STRIDE_PX, Cells
from gwm.extras.distill.detector.scale import LEVEL_FACTOR, Pyramid
from gwm_model.detector.settings import calibrated_confidence

LOWEST_CONFIDENCE = 0.04
NMS_IOU = 0.45
"""Boxes with a higher IoU suppress each other. A small object on a large one has a low IoU with it, and stays."""
ACROSS_CLASSES_IOU = 0.7
"""Where classes are separated, boxes of different classes count as one object only above this IoU."""
AVERAGED_RADIUS = 3
AVERAGED_IOU = 0.7
"""A box that is kept is averaged with those of the cells within that radius which have this IoU with it."""

NUM_MAPS = 9
SCORE = 0
CLASS_INDEX = 1
DISTANCES = slice(2, 6)
BOX_MAPS = slice(0, 6)
MASK_MAPS = slice(6, 9)
"""The channels of `as_maps`. The last three are the mask's logit, and the offset in x and y."""

Nms = Callable[[Tensor, Tensor, float], Tensor]
"""Boxes, their confidences and an IoU -> the indices of the boxes that are kept, the most confident first."""


class Detections(NamedTuple):
    """The boxes of one image."""

    boxes: Float[Tensor, "N 4"]
    """In pixels of the finest level."""
    confidences: Float[Tensor, " N"]
    class_indices: Int64[Tensor, " N"]
    levels: Int64[Tensor, " N"]


def levels_of(images: Shaped[Tensor, "B 3 H W"], num_levels: int) -> Iterator[Tensor]:
    """Yields the levels of an image pyramid, beginning with the given one."""
    yield images
    for _ in range(1, num_levels):
        images = F.avg_pool2d(images.float(), LEVEL_FACTOR, ceil_mode=True, count_include_pad=False)
        yield images


def as_maps(cells: Cells) -> Float[Tensor, "B 9 h w"]:
    """Keeps what decoding needs of the cells, in a size that does not depend on the number of classes."""
    classes = cells.class_logits.max(1, keepdim=True).indices.float()
    return torch.cat(
        [cells.score_logits.sigmoid(), classes, cells.distances, cells.mask_logits, cells.offsets], 1
    )


def torchvision_nms(boxes: Float[Tensor, "N 4"], confidences: Tensor, iou: float) -> Tensor:
    """Suppresses boxes with the operator that ONNX graphs use."""
    from torchvision.ops import nms

    return torch.as_tensor(nms(boxes, confidences, iou))


def opencv_nms(boxes: Float[Tensor, "N 4"], confidences: Tensor, iou: float) -> Tensor:
    """Suppresses the same boxes except for rounding, and spares the seconds that torchvision takes to import."""
    as_xywh = boxes.numpy().astype(float)
    as_xywh[:, 2:] -= as_xywh[:, :2]
    kept = cv2.dnn.NMSBoxes(as_xywh.tolist(), confidences.tolist(), 0, iou)
    return torch.from_numpy(np.array(kept, np.int64))


def detect(
    levels: Sequence[Float[Tensor, "K _ _"]],
    pyramid: Pyramid,
    threshold: float,
    min_confidence: float,
    *,
    separates_classes: bool = False,
    nms: Nms = torchvision_nms,
) -> Detections:
    """Returns the boxes in the BOX_MAPS of one image, the most confident first. `threshold` is the detector's."""
    by_level = []
    for level, maps in enumerate(levels):
        confidences = calibrated_confidence(maps[SCORE], threshold)
        left, top, right, bottom = maps[DISTANCES]
        suits_level = torch.maximum(left + right, top + bottom) >= pyramid.shortest_px(level)
        is_candidate = (confidences >= max(min_confidence, LOWEST_CONFIDENCE)) & suits_level
        rows, columns = is_candidate.nonzero().unbind(1)
        boxes = _boxes_at(maps, rows, columns)
        classes = maps[CLASS_INDEX][rows, columns] if separates_classes else None
        winners = _unsuppressed(boxes, confidences[rows, columns], classes, nms)
        rows = rows[winners]
        columns = columns[winners]
        by_level.append(
            Detections(
                boxes=_averaged_boxes(maps, rows, columns) * LEVEL_FACTOR**level,
                confidences=confidences[rows, columns],
                class_indices=maps[CLASS_INDEX][rows, columns].long(),
                levels=torch.full_like(rows, level),
            )
        )
    found = Detections(*map(torch.cat, zip(*by_level, strict=True)))
    kept = _unsuppressed(
        found.boxes, found.confidences, found.class_indices if separates_classes else None, nms
    )
    return Detections(*(values[kept] for values in found))


def _unsuppressed(
    boxes: Float[Tensor, "N 4"], confidences: Tensor, classes: Tensor | None, nms: Nms
) -> Tensor:
    """Returns the indices of the boxes that non-maximum suppression keeps, the most confident first."""
    if classes is None:
        return nms(boxes, confidences, NMS_IOU)
    # Each class moves to a place of its own. The padding gives an empty image a maximum.
    spacing = 2 * F.pad(boxes.flatten().abs(), (0, 1)).max()
    kept = nms(boxes + spacing * classes[:, None], confidences, NMS_IOU)
    return kept[nms(boxes[kept], confidences[kept], ACROSS_CLASSES_IOU)]


def _boxes_at(maps: Float[Tensor, "K h w"], rows: Tensor, columns: Tensor) -> Float[Tensor, "... 4"]:
    centres = (torch.stack([columns, rows], -1) + 0.5) * STRIDE_PX
    distances = maps[DISTANCES].permute(1, 2, 0)[rows, columns]
    return torch.cat([centres - distances[..., :2], centres + distances[..., 2:]], -1)


def _averaged_boxes(maps: Float[Tensor, "K h w"], rows: Tensor, columns: Tensor) -> Float[Tensor, "N 4"]:
    """Averages the box of each of these cells with the nearby boxes that agree with it, as weighted NMS does."""
    shifts = torch.arange(-AVERAGED_RADIUS, AVERAGED_RADIUS + 1)
    near_rows = (rows[:, None] + shifts.repeat_interleave(len(shifts))).clamp(0, maps.shape[1] - 1)
    near_columns = (columns[:, None] + shifts.repeat(len(shifts))).clamp(0, maps.shape[2] - 1)
    near = _boxes_at(maps, near_rows, near_columns)
    winners = near[:, len(shifts) ** 2 // 2, None]
    overlap = _area(torch.maximum(near, winners)[..., :2], torch.minimum(near, winners)[..., 2:])
    union = _area(near[..., :2], near[..., 2:]) + _area(winners[..., :2], winners[..., 2:]) - overlap
    weights = (maps[SCORE][near_rows, near_columns].square() * (overlap > AVERAGED_IOU * union))[..., None]
    return (weights * near).sum(1) / weights.sum(1)


def _area(first: Float[Tensor, "... 2"], last: Float[Tensor, "... 2"]) -> Tensor:
    sides = (last - first).relu()
    return sides[..., 0] * sides[..., 1]


def in_image(boxes: Float[Tensor, "N 4"], input_xy: Tensor, image_xy: Tensor) -> Float[Tensor, "N 4"]:
    """Scales boxes from the input's width and height to the image's. Each covers at least one whole pixel of it."""
    first, last = (boxes * (image_xy / input_xy).repeat(2)).round().chunk(2, 1)
    first = torch.minimum(first.relu(), image_xy - 1)
    last = torch.maximum(torch.minimum(last, image_xy), first + 1)
    return torch.cat([first, last], 1)
