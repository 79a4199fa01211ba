"""Finds the mask and the objects of photo.jpg with the graph of `gwm export model model.onnx`.

The image must keep its aspect ratio, and have the area of the model's input size. For the default model, that size is
252 x 448, and each side must be a multiple of 14. Only `objects_from_graph` needs gwm.
"""

import json
from pathlib import Path

import cv2
import numpy as np
import onnxruntime


def rough_boxes(cells: np.ndarray, metadata: dict[str, str], width: int, height: int) -> np.ndarray:
    """Returns boxes as left, top, width and height, by non-maximum suppression of the cells' votes.

    They are more than gwm's, because gwm also lowers the scores of votes that few cells share.
    """
    head = json.loads(metadata["gwm_instance_head"])
    left, top, right, bottom, iou, objectness, likeness = cells
    y, x = np.indices(iou.shape) + 0.5
    cell_px = np.tile([width / iou.shape[1], height / iou.shape[0]], 2)
    votes = np.dstack([x - left, y - top, left + right, top + bottom]).reshape(-1, 4) * cell_px
    scores = (iou * objectness * (likeness > 0.5)).ravel()
    threshold = head["calibration"]["threshold"]
    kept = cv2.dnn.NMSBoxes(votes, scores, threshold, head["detector"]["decoding"]["nms_iou"])
    return votes[[*kept]]


config = json.loads(Path("model/segmenter.json").read_text())["segmenter"]
patch_px = 16 if config["architecture"] == "unet" else 14
photo = cv2.imread("photo.jpg", cv2.IMREAD_COLOR_RGB)
height, width = photo.shape[:2]
zoom = (config["height_px"] * config["width_px"] / (height * width)) ** 0.5
size = [round(side * zoom / patch_px) * patch_px for side in (width, height)]
images = cv2.resize(photo, size, interpolation=cv2.INTER_AREA).transpose(2, 0, 1)[None]

session = onnxruntime.InferenceSession("model.onnx")
masks, probability, *head_outputs = session.run(None, {"images": images})
mask = cv2.resize(probability[0], (width, height)) > 0.5

if head_outputs:  # the model has an instance head
    cells = head_outputs[0][0]  # those of the batch's first image
    metadata = session.get_modelmeta().custom_metadata_map
    boxes = rough_boxes(cells, metadata, width, height)

    from gwm_model import objects_from_graph

    objects = objects_from_graph(cells, metadata, photo)  # each has a `box`, a `confidence` and a `mask`
