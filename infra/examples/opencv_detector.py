"""Finds a compact detector's boxes in photo.jpg with OpenCV 5 alone.

`gwm export detector/ network.onnx format=onnx_network` writes the bare network, which also runs in ONNX Runtime. It
takes resized RGB pixels from 0 to 255, and returns maps with a cell for each 4 x 4 pixels.

Unlike this script, gwm lets boxes of different classes overlap up to an IoU of 0.7. If the pyramid's `num_levels` is
above 1, it also runs the network on copies that are each three times smaller, for the largest objects.
"""

import json
from pathlib import Path

import cv2
import numpy as np

CELL_PX = 4
MIN_CONFIDENCE = 0.3
NMS_IOU = 0.45
AGREEMENT_IOU = 0.7


def resized(image: np.ndarray, side_px: int) -> np.ndarray:
    """Resizes an image to about the area of a square of `side_px`, with exactly the pixels that gwm computes."""
    image_size = image.shape[1::-1]
    zoom = min(3, side_px / np.prod(image_size) ** 0.5)
    size = np.array([16 * max(1, round(side * zoom / 16)) for side in image_size])
    samples = np.clip(min(image_size // size), 1, 3)
    sampled = cv2.resize(image, samples * size, interpolation=cv2.INTER_LINEAR_EXACT)
    return cv2.resize(sampled, size, interpolation=cv2.INTER_AREA)


def unsuppressed(boxes: np.ndarray, scores: np.ndarray) -> np.ndarray:
    """Returns the indices of the boxes that non-maximum suppression keeps."""
    as_xywh = np.hstack([boxes[:, :2], boxes[:, 2:] - boxes[:, :2]])
    return np.array(cv2.dnn.NMSBoxes(as_xywh.tolist(), scores.tolist(), 0, NMS_IOU), int)


def refined(corners: np.ndarray, scores: np.ndarray, row: int, column: int) -> np.ndarray:
    """Averages a cell's box with those of the nearby cells that agree with it."""
    box = corners[row, column]
    offsets = np.arange(-3, 4)
    rows = (row + offsets).clip(0, scores.shape[0] - 1)
    columns = (column + offsets).clip(0, scores.shape[1] - 1)
    near = np.ix_(rows, columns)
    top_left = corners[near][..., :2]
    bottom_right = corners[near][..., 2:]
    overlap = (np.minimum(bottom_right, box[2:]) - np.maximum(top_left, box[:2])).clip(0).prod(2)
    union = (bottom_right - top_left).prod(2) + (box[2:] - box[:2]).prod() - overlap
    weights = np.where(overlap > AGREEMENT_IOU * union, scores[near] ** 2, 0)
    return np.average(corners[near], (0, 1), weights)


pyramid = json.loads(Path("detector/segmenter.json").read_text())["compact_detector"]["pyramid"]
image = cv2.imread("photo.jpg", cv2.IMREAD_COLOR_RGB)
pixels = resized(image, pyramid["side_px"])
network = cv2.dnn.readNetFromONNX("network.onnx")
network.setInput(cv2.dnn.blobFromImage(pixels))
outputs = network.forward(["distances", "confidences", "class_logits"])
distances, (scores,), class_logits = (batch[0] for batch in outputs)

centres = CELL_PX * (np.indices(scores.shape)[::-1] + 0.5)
corners = np.dstack([*(centres - distances[:2]), *(centres + distances[2:])])
cells = np.argwhere(scores >= MIN_CONFIDENCE)
cells = cells[unsuppressed(corners[*cells.T], scores[*cells.T])]
boxes = np.reshape([refined(corners, scores, *cell) for cell in cells], (-1, 4))
kept = unsuppressed(boxes, scores[*cells.T])

image_limits = np.tile(image.shape[1::-1], 2)
scale = image_limits / np.tile(pixels.shape[1::-1], 2)
boxes = (boxes[kept] * scale).round().clip(0, image_limits)  # x1, y1, x2, y2
confidences = scores[*cells[kept].T]
class_indices = class_logits.argmax(0)[*cells[kept].T]  # into `classes` of segmenter.json
