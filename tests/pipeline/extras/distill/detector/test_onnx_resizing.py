"""The ONNX graph of a compact detector sees the same pixels as gwm."""

import numpy as np
import onnxruntime
import pytest

from gwm.extras.distill.detector.onnx_resizing import resizing_graph
from gwm.extras.distill.detector.scale import BilinearResizer


@pytest.mark.parametrize("side_px", [288, 256])
@pytest.mark.parametrize(
    "size_px", [(360, 640), (1080, 1920), (533, 701), (288, 288), (211, 211), (97, 120), (5, 90), (1, 1)]
)
def test_every_pixel_equals_that_of_the_resizer(side_px: int, size_px: tuple[int, int]) -> None:
    image = np.random.default_rng(0).integers(256, size=(*size_px, 3), dtype=np.uint8)
    expected = BilinearResizer(side_px)(image)
    session = onnxruntime.InferenceSession(resizing_graph(side_px, ir_version=10).SerializeToString())
    pixels, input_xy, image_xy = session.run(None, {"image": image})
    assert np.array_equal(pixels[0].transpose(1, 2, 0), expected)
    assert (*input_xy, *image_xy) == (*expected.shape[1::-1], *size_px[::-1])


@pytest.mark.parametrize("side_px", [128, 192, 384])
def test_the_bilinear_resizer_keeps_a_line_of_one_pixel_wherever_it_is(side_px: int) -> None:
    for column in range(20, 26):
        image = np.zeros((side_px, side_px, 3), np.uint8)
        image[:, column] = 255
        assert BilinearResizer(64)(image)[0, :, 0].sum() == pytest.approx(255 * 64 / side_px, abs=1)
