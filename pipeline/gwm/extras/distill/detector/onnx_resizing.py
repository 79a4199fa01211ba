"""`BilinearResizer` as an ONNX graph that gives exactly the same pixels.

ONNX's own `Resize` rounds some pixels differently, and in a crowd that changes which boxes are suppressed. OpenCV
resizes one side after the other, with weights that are fixed-point numbers, so that its sums are exact in float32.
"""

import onnx.inliner
import onnx.parser

from gwm.extras.distill.detector.scale import MAX_ENLARGEMENT, MAX_SAMPLES, MULTIPLE_PX
from gwm_model.export import OPSET

BILINEAR_UNIT = 256
"""OpenCV's INTER_LINEAR_EXACT rounds each weight to a whole number of parts, of which this many make 1."""

RESIZING = """
<ir_version: {ir_version}, opset_import: ["" : {opset}, "gwm" : 1]>
resizing (uint8[height, width, 3] image) => (float[1, 3, ?, ?] pixels, float[2] input_xy, float[2] image_xy)
<
    double side = {{{side_px}}}, double max_zoom = {{{max_zoom}}}, double step = {{{step_px}}},
    int64 first = {{0}}, int64 second = {{1}}, int64[2] swapped = {{1, 0}}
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
    height = Gather (sides, first)
    width = Gather (sides, second)
    input_height = Gather (input_sides, first)
    input_width = Gather (input_sides, second)

    min_samples = Constant <value = double {{1}}> ()
    max_samples = Constant <value = double {{{max_samples}}}> ()
    shrinkage = Div (sides, input_sides)
    least_shrinkage = ReduceMin <keepdims = 0> (shrinkage)
    fitting_samples = Floor (least_shrinkage)
    samples = Clip (fitting_samples, min_samples, max_samples)
    sampled_height = Mul (input_height, samples)
    sampled_width = Mul (input_width, samples)

    # Rows of matrices are cheap to gather, and matrices to transpose.
    rows = Flatten (image)
    sampled_rows = gwm.InterpolateRows (rows, height, sampled_height)
    turned_rows = Transpose (sampled_rows)
    columns = gwm.Regroup (turned_rows, width)
    sampled_columns = gwm.InterpolateRows (columns, width, sampled_width)
    whole_columns = gwm.RoundHalfUp (sampled_columns)
    input_columns = gwm.AverageRows (whole_columns, samples)
    rows_of_planes = Transpose (input_columns)
    means = gwm.AverageRows (rows_of_planes, samples)
    whole_means = gwm.RoundHalfUp (means)

    batch_and_channels = Constant <value = int64[2] {{1, 3}}> ()
    input_hw = Cast <to = 7> (input_sides)
    input_shape = Concat <axis = 0> (batch_and_channels, input_hw)
    pixels = Reshape (whole_means, input_shape)

    input_wh = Gather (input_sides, swapped)
    input_xy = Cast <to = 1> (input_wh)
    image_wh = Gather (image_hw, swapped)
    image_xy = Cast <to = 1> (image_wh)
}}

<domain: "gwm", opset_import: ["" : {opset}, "gwm" : 1]>
InterpolateRows (rows, length, new_length) => (new_rows)
{{
    zero = Constant <value = double {{0}}> ()
    half = Constant <value = double {{0.5}}> ()
    one = Constant <value = double {{1}}> ()
    unit = Constant <value = double {{{bilinear_unit}}}> ()

    zoom = Div (new_length, length)
    scale = Reciprocal (zoom)
    new_centres = Range (half, new_length, one)
    centres = Mul (new_centres, scale)
    free_places = Sub (centres, half)
    last_place = Sub (length, one)
    places = Clip (free_places, zero, last_place)
    upper_places = Floor (places)
    lower_places = Ceil (places)

    fractions = Sub (places, upper_places)
    scaled_fractions = Mul (fractions, unit)
    whole_fractions = Round (scaled_fractions)
    shares = Div (whole_fractions, unit)
    share_column = Flatten (shares)
    weights = Cast <to = 1> (share_column)

    upper_rows = gwm.RowsAt (rows, upper_places)
    lower_rows = gwm.RowsAt (rows, lower_places)
    differences = Sub (lower_rows, upper_rows)
    changes = Mul (differences, weights)
    new_rows = Add (upper_rows, changes)
}}

<domain: "gwm", opset_import: ["" : {opset}]>
RowsAt (rows, places) => (values)
{{
    indices = Cast <to = 7> (places)
    gathered = Gather (rows, indices)
    values = Cast <to = 1> (gathered)
}}

<domain: "gwm", opset_import: ["" : {opset}]>
Regroup (values, num_rows) => (rows)
{{
    first_axis = Constant <value = int64[1] {{0}}> ()
    any_length = Constant <value = int64[1] {{-1}}> ()
    whole_number = Cast <to = 7> (num_rows)
    first_side = Unsqueeze (whole_number, first_axis)
    sides = Concat <axis = 0> (first_side, any_length)
    rows = Reshape (values, sides)
}}

<domain: "gwm", opset_import: ["" : {opset}]>
AverageRows (rows, count) => (means)
{{
    first_axis = Constant <value = int64[1] {{0}}> ()
    block_axis = Constant <value = int64[1] {{1}}> ()
    any_length = Constant <value = int64[1] {{-1}}> ()
    whole_count = Cast <to = 7> (count)
    block_height = Unsqueeze (whole_count, first_axis)
    row_length = Shape <start = 1> (rows)
    block_shape = Concat <axis = 0> (any_length, block_height, row_length)
    blocks = Reshape (rows, block_shape)
    means = ReduceMean <keepdims = 0> (blocks, block_axis)
}}

<domain: "gwm", opset_import: ["" : {opset}]>
RoundHalfUp (values) => (rounded)
{{
    half = Constant <value = float {{0.5}}> ()
    raised = Add (values, half)
    rounded = Floor (raised)
}}
"""


def resizing_graph(side_px: int, ir_version: int) -> onnx.ModelProto:
    """Returns the graph from an image to the network's input, and the width and height of that and of the image."""
    text = RESIZING.format(
        ir_version=ir_version,
        opset=OPSET,
        side_px=side_px,
        max_zoom=MAX_ENLARGEMENT,
        step_px=MULTIPLE_PX,
        max_samples=MAX_SAMPLES,
        bilinear_unit=BILINEAR_UNIT,
    )
    model = onnx.inliner.inline_local_functions(onnx.parser.parse_model(text))
    del model.opset_import[1:]  # only standard operators are left
    return model
