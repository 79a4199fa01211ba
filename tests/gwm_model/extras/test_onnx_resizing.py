"""The ONNX graph of a compact detector sees the same pixels as gwm."""

import numpy as np
import onnxruntime
import pytest

from gwm_model.detector.compact.scale import AreaResizer
from gwm_model.extras.onnx_resizing import resizing_graph


@pytest.mark.parametrize(
    "size_px", [(360, 640), (1080, 1920), (533, 701), (288, 288), (97, 120), (5, 90), (1, 1)]
)
def test_every_pixel_equals_that_of_the_area_resizer(size_px: tuple[int, int]) -> None:
    image = np.random.default_rng(0).integers(256, size=(*size_px, 3), dtype=np.uint8)
    expected = AreaResizer(288)(image)
    session = onnxruntime.InferenceSession(
        resizing_graph(288, ir_version=10, is_exact=True).SerializeToString()
    )
    pixels, input_xy, image_xy = session.run(None, {"image": image})
    assert np.array_equal(pixels[0].transpose(1, 2, 0), expected)
    assert (*input_xy, *image_xy) == (*expected.shape[1::-1], *size_px[::-1])
