"""A compact detector in ONNX: as one graph from an image of any size to its final boxes, or as its bare network."""

import json
import math
import warnings
from collections.abc import Mapping

import torch
from jaxtyping import Float
from torch import Tensor, nn
from torch.export import Dim

from gwm.extras.distill.detector.boxes import as_maps, detect, in_image, levels_of
from gwm.extras.distill.detector.model import CompactDetector
from gwm.extras.distill.detector.network import (
    HEAD_CHANNELS,
    INITIAL_SCORE_LOGIT,
    LOG_DISTANCE_RANGE,
    UNIT_PX,
)
from gwm.extras.distill.detector.predictor import CompactPredictor
from gwm.extras.distill.detector.scale import LEVEL_FACTOR, MULTIPLE_PX
from gwm_model.config import MIN_CONFIDENCE
from gwm_model.export import OPSET, with_metadata

OUTPUTS = ("boxes", "confidences", "class_ids")
"""Only a detector with classes has the last one."""
CLASSES_METADATA_KEY = "gwm_classes"


class _Boxes(nn.Module):
    """A resized image, and the width and height of it and of its original -> OUTPUTS."""

    def __init__(self, detector: CompactDetector) -> None:
        super().__init__()
        self.network = detector.network.fused().to(memory_format=torch.contiguous_format)
        self.ids = nn.Buffer(torch.tensor([category.id for category in detector.classes]))
        self._pyramid = detector.pyramid
        self._threshold = detector.threshold
        self._separates_classes = bool(detector.classes)

    def forward(self, pixels: Float[Tensor, "1 3 H W"], input_xy: Tensor, image_xy: Tensor) -> list[Tensor]:
        levels = [as_maps(self.network(level))[0] for level in levels_of(pixels, self._pyramid.num_levels)]
        found = detect(
            levels, self._pyramid, self._threshold, MIN_CONFIDENCE, separates_classes=self._separates_classes
        )
        outputs = [in_image(found.boxes, input_xy, image_xy), found.confidences]
        if len(self.ids):
            outputs.append(self.ids[found.class_indices])
        return outputs


def export_compact_onnx(detector: CompactDetector) -> bytes:
    """Returns the graph from `image`, uint8 RGB [H, W, 3], to OUTPUTS. ImportError without onnx and onnxscript."""
    import onnx
    import torchvision  # noqa: F401  # the exporter knows only the operators that are registered when it starts

    from gwm.extras.distill.detector.onnx_resizing import resizing_graph

    side_px = 3 * MULTIPLE_PX * LEVEL_FACTOR ** (detector.pyramid.num_levels - 1)
    inputs = {
        "pixels": torch.zeros(1, 3, side_px, 2 * side_px),
        "input_xy": torch.ones(2),
        "image_xy": torch.ones(2),
    }
    with warnings.catch_warnings(action="ignore", category=FutureWarning):  # torchvision's own use of torch
        program = torch.onnx.export(
            _Boxes(detector).eval(),
            tuple(inputs.values()),
            dynamic_shapes=[{2: Dim.DYNAMIC, 3: Dim.DYNAMIC}, None, None],
            output_names=OUTPUTS if detector.classes else OUTPUTS[:-1],
            opset_version=OPSET,
            verbose=False,
        )
    if program is None:
        raise RuntimeError("torch.onnx returned no model")
    for node in program.model.graph.all_nodes():
        node.metadata_props.clear()  # stack traces, with the paths of this machine
    network = program.model_proto
    resizing = resizing_graph(detector.pyramid.side_px, network.ir_version)
    resizing = onnx.compose.add_prefix(resizing, "resizing/", rename_inputs=False)
    model = onnx.compose.merge_models(resizing, network, [(f"resizing/{name}", name) for name in inputs])
    if detector.classes:
        onnx.helper.set_model_props(model, {CLASSES_METADATA_KEY: json.dumps(dict(detector.classes))})
    return bytes(model.SerializeToString())


def onnx_file(finder: CompactPredictor, metadata: Mapping[str, str]) -> bytes:
    """Returns the .onnx file of a finder's detector."""
    return with_metadata(export_compact_onnx(finder.detector), metadata)


def onnx_network_file(finder: CompactPredictor, metadata: Mapping[str, str]) -> bytes:
    """Returns a light detector's bare network, from resized `pixels` to maps, in operators that most runtimes have.

    The maps are the `distances` of `Cells`, their calibrated `confidences`, and their `class_logits`.
    """
    from gwm.extras.distill.detector.onnx_network import write_network
    from gwm_model.networks.onnx_graph import GraphWriter

    network = finder.detector.network.fused()
    graph = GraphWriter()
    output, _ = write_network(graph, network, "pixels")

    def channels(start: int, stop: int, name: str = "") -> str:
        bounds = (graph.constant(torch.tensor([value])) for value in (start, stop, 1))
        return graph.node("Slice", output, *bounds, name=name)

    def number(value: float) -> str:
        return graph.constant(torch.tensor(float(value)))

    num_distances = HEAD_CHANNELS[0]
    log_distances = graph.node("Clip", channels(0, num_distances), *map(number, LOG_DISTANCE_RANGE))
    graph.node("Mul", graph.node("Exp", log_distances), number(UNIT_PX), name="distances")
    # Calibration scales the odds, which shifts the logits.
    shift = INITIAL_SCORE_LOGIT + _logit(MIN_CONFIDENCE) - _logit(finder.detector.threshold)
    logits = graph.node("Add", channels(num_distances, num_distances + 1), number(shift))
    graph.node("Sigmoid", logits, name="confidences")
    channels(sum(HEAD_CHANNELS), network.head.out_channels, name="class_logits")
    depths = {"distances": num_distances, "confidences": 1, "class_logits": max(1, len(finder.classes))}
    model = graph.model({"pixels": [1, 3, "H", "W"]}, {name: [1, depths[name], "h", "w"] for name in depths})
    return with_metadata(model.SerializeToString(), metadata)


def _logit(probability: float) -> float:
    return math.log(probability / (1 - probability))
