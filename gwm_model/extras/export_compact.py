"""A compact detector as one ONNX graph, from an image of any size to its final boxes."""

import json
import warnings

import torch
from jaxtyping import Float
from torch import Tensor, nn
from torch.export import Dim

from gwm_model.config import MIN_CONFIDENCE
from gwm_model.detector.compact.boxes import as_maps, detect, in_image, levels_of
from gwm_model.detector.compact.model import CompactDetector
from gwm_model.detector.compact.scale import LEVEL_FACTOR, MAX_ENLARGEMENT, MULTIPLE_PX
from gwm_model.extras.export import OPSET

OUTPUTS = ("boxes", "confidences", "class_ids")
"""Only a detector with classes has the last one."""
CLASSES_METADATA_KEY = "gwm_classes"

RESIZING = """
<ir_version: {ir_version}, opset_import: ["" : {opset}]>
resizing (uint8[height, width, 3] image) => (float[1, 3, ?, ?] pixels, float[2] input_xy, float[2] image_xy)
<
    double side = {{{side_px}}}, double max_zoom = {{{max_zoom}}}, double step = {{{step_px}}},
    float half = {{0.5}},
    int64[1] first = {{0}}, int64[2] swapped = {{1, 0}}, int64[2] leading = {{1, 3}}, bool[2] is_width = {{0, 1}}
>
{{
    image_hw = Shape <end = 2> (image)
    sides = Cast <to = 11> (image_hw)
    image_area = ReduceProd (sides)
    image_side = Sqrt (image_area)
    wanted_zoom = Div (side, image_side)
    zoom = Min (wanted_zoom, max_zoom)
    zoomed_sides = Mul (sides, zoom)
    steps = Div (zoomed_sides, step)
    whole_steps = Round (steps)
    rounded_sides = Mul (whole_steps, step)
    input_sides = Max (rounded_sides, step)
    input_hw = Cast <to = 7> (input_sides)
    narrow_hw = Where (is_width, input_hw, image_hw)
    narrow_shape = Concat <axis = 0> (leading, narrow_hw)
    input_shape = Concat <axis = 0> (leading, input_hw)

    planes = Transpose <perm = [2, 0, 1]> (image)
    batch = Unsqueeze (planes, first)
    original = Cast <to = 1> (batch)
    narrow = Resize <mode = "linear", antialias = 1, exclude_outside = 1> (original, , , narrow_shape)
    narrow_raised = Add (narrow, half)
    narrow_rounded = Floor (narrow_raised)
    resized = Resize <mode = "linear", antialias = 1, exclude_outside = 1> (narrow_rounded, , , input_shape)
    resized_raised = Add (resized, half)
    pixels = Floor (resized_raised)

    input_wh = Gather (input_hw, swapped)
    input_xy = Cast <to = 1> (input_wh)
    image_wh = Gather (image_hw, swapped)
    image_xy = Cast <to = 1> (image_wh)
}}
"""
"""`AreaResizer` in ONNX's text format. As Pillow does, it resizes and rounds the width first, and then the height."""


class _Boxes(nn.Module):
    """A resized image, and the width and height of it and of its original -> OUTPUTS."""

    def __init__(self, detector: CompactDetector) -> None:
        super().__init__()
        self.network = detector.network.fused().to(memory_format=torch.contiguous_format)
        self.ids = nn.Buffer(torch.tensor([category.id for category in detector.classes]))
        self._pyramid = detector.pyramid
        self._threshold = detector.threshold

    def forward(self, pixels: Float[Tensor, "1 3 H W"], input_xy: Tensor, image_xy: Tensor) -> list[Tensor]:
        levels = [as_maps(self.network(level))[0] for level in levels_of(pixels, self._pyramid.num_levels)]
        found = detect(levels, self._pyramid, self._threshold, MIN_CONFIDENCE)
        outputs = [in_image(found.boxes, input_xy, image_xy), found.confidences]
        if len(self.ids):
            outputs.append(self.ids[found.class_indices])
        return outputs


def export_compact_onnx(detector: CompactDetector) -> bytes:
    """Returns the graph from `image`, uint8 RGB [H, W, 3], to OUTPUTS. ImportError without onnx and onnxscript."""
    import onnx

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
    text = RESIZING.format(
        ir_version=network.ir_version,
        opset=OPSET,
        side_px=detector.pyramid.side_px,
        max_zoom=MAX_ENLARGEMENT,
        step_px=MULTIPLE_PX,
    )
    resizing = onnx.compose.add_prefix(onnx.parser.parse_model(text), "resizing/", rename_inputs=False)
    model = onnx.compose.merge_models(resizing, network, [(f"resizing/{name}", name) for name in inputs])
    if detector.classes:
        onnx.helper.set_model_props(model, {CLASSES_METADATA_KEY: json.dumps(dict(detector.classes))})
    return bytes(model.SerializeToString())
