"""The quick conversion of frames to planar RGB changes no pixel."""

import numpy as np
import pytest
from av.video.frame import VideoFrame

from gwm.media.ffmpeg import pixels


@pytest.mark.parametrize("pixel_format", pixels.SAME_AS_PLANES)
@pytest.mark.parametrize("size_px", [(64, 96), (67, 101), (2, 4), (720, 34)])
@pytest.mark.parametrize("scale", [1, 0.44, 1.6])
def test_planar_and_packed_conversion_give_the_same_pixels(
    pixel_format: str, size_px: tuple[int, int], scale: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    noise = np.random.default_rng(0).integers(256, size=(*size_px, 3), dtype=np.uint8)
    frame = VideoFrame.from_ndarray(noise).reformat(format=pixel_format)
    resized_px = [round(scale * side) for side in size_px]
    planar = pixels.upright(frame, 3, *resized_px)
    monkeypatch.setattr(pixels, "SAME_AS_PLANES", ())
    assert np.array_equal(planar, pixels.upright(frame, 3, *resized_px))
