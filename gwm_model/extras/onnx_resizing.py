"""`AreaResizer` as an ONNX graph, in a cheap form and in one that gives exactly the same pixels.

The cheap form is ONNX's own antialiased `Resize`, which rounds some pixels differently from Pillow. In a crowd, that
can change which boxes are suppressed. The exact form does what Pillow does: it resizes the width and then the height,
each with a triangular filter whose weights are fixed-point numbers. Their sums are exact in float64.
"""

import onnx.inliner
import onnx.parser

from gwm_model.detector.compact.scale import MAX_ENLARGEMENT, MULTIPLE_PX
from gwm_model.extras.export import OPSET

FIXED_POINT_UNIT = 2**22
"""Pillow rounds each weight to a whole number of parts, of which this many make 1."""

CHEAP_RESIZE = """
    input_hw = Cast <to = 7> (input_sides)
    input_rows = Resize <mode = "linear", antialias = 1, exclude_outside = 1, axes = [0, 1]> (image, , , input_hw)
"""
EXACT_RESIZE = """
    first = Constant <value = int64 {0}> ()
    second = Constant <value = int64 {1}> ()
    height = Gather (sides, first)
    width = Gather (sides, second)
    input_height = Gather (input_sides, first)
    input_width = Gather (input_sides, second)

    columns = Transpose <perm = [1, 0, 2]> (image)
    input_columns = gwm.ResizeRows (columns, width, input_width)
    rows = Transpose <perm = [1, 0, 2]> (input_columns)
    input_rows = gwm.ResizeRows (rows, height, input_height)
"""
RESIZING = """
<ir_version: {ir_version}, opset_import: ["" : {opset}, "gwm" : 1]>
resizing (uint8[height, width, 3] image) => (float[1, 3, ?, ?] pixels, float[2] input_xy, float[2] image_xy)
<
    double side = {{{side_px}}}, double max_zoom = {{{max_zoom}}}, double step = {{{step_px}}},
    int64[2] swapped = {{1, 0}}, int64[1] batch_axis = {{0}}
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
{resize}
    planes = Transpose <perm = [2, 0, 1]> (input_rows)
    batch = Unsqueeze (planes, batch_axis)
    pixels = Cast <to = 1> (batch)

    input_wh = Gather (input_sides, swapped)
    input_xy = Cast <to = 1> (input_wh)
    image_wh = Gather (image_hw, swapped)
    image_xy = Cast <to = 1> (image_wh)
}}

<domain: "gwm", opset_import: ["" : {opset}]>
ResizeRows (rows, length, new_length) => (new_rows)
{{
    zero = Constant <value = double {{0}}> ()
    half = Constant <value = double {{0.5}}> ()
    one = Constant <value = double {{1}}> ()
    unit = Constant <value = double {{{fixed_point_unit}}}> ()
    tap_axis = Constant <value = int64[1] {{1}}> ()
    flat_shape = Constant <value = int64[2] {{0, -1}}> ()
    rgb_shape = Constant <value = int64[3] {{0, -1, 3}}> ()

    scale = Div (length, new_length)
    radius = Max (scale, one)
    centre_list = Range (half, new_length, one)
    new_centres = Unsqueeze (centre_list, tap_axis)
    centres = Mul (new_centres, scale)
    starts = Sub (centres, radius)
    raised_starts = Add (starts, half)
    whole_starts = Floor (raised_starts)
    first_taps = Max (whole_starts, zero)
    diameter = Add (radius, radius)
    tap_offsets = Range (zero, diameter, one)
    taps = Add (first_taps, tap_offsets)

    tap_centres = Add (taps, half)
    offsets = Sub (tap_centres, centres)
    distances = Abs (offsets)
    nearness = Sub (radius, distances)
    triangle = Max (nearness, zero)
    is_inside = Less (taps, length)
    raw_weights = Where (is_inside, triangle, zero)
    totals = ReduceSum (raw_weights, tap_axis)
    shares = Div (raw_weights, totals)
    scaled_shares = Mul (shares, unit)
    raised_shares = Add (scaled_shares, half)
    whole_shares = Floor (raised_shares)
    rounded_shares = Div (whole_shares, unit)
    weights = Unsqueeze (rounded_shares, tap_axis)

    inner_taps = Where (is_inside, taps, zero)
    indices = Cast <to = 7> (inner_taps)
    flat_rows = Reshape (rows, flat_shape)
    gathered = Gather (flat_rows, indices)
    values = Cast <to = 11> (gathered)
    means = MatMul (weights, values)
    raised_means = Add (means, half)
    rounded_means = Cast <to = 2> (raised_means)
    new_rows = Reshape (rounded_means, rgb_shape)
}}
"""


def resizing_graph(side_px: int, ir_version: int, *, is_exact: bool) -> onnx.ModelProto:
    """Returns the graph from an image to the network's input, and the width and height of that and of the image."""
    text = RESIZING.format(
        ir_version=ir_version,
        opset=OPSET,
        resize=EXACT_RESIZE if is_exact else CHEAP_RESIZE,
        side_px=side_px,
        max_zoom=MAX_ENLARGEMENT,
        step_px=MULTIPLE_PX,
        fixed_point_unit=FIXED_POINT_UNIT,
    )
    model = onnx.inliner.inline_local_functions(onnx.parser.parse_model(text))
    del model.opset_import[1:]  # only standard operators are left
    return model
