"""What the decoder says of files that it refuses."""

import io

import PIL.Image
import pytest

from gwm_model.image_io.decoding import UnreadableImageError, decode_file


def test_an_avif_with_too_many_pixels_names_the_limit() -> None:
    file = io.BytesIO()
    PIL.Image.new("RGB", (100, 60)).save(file, "AVIF")
    assert decode_file("a.avif", file.getvalue(), max_pixels=6000).shape == (60, 100, 3)
    with pytest.raises(UnreadableImageError, match=r"more pixels than decode\.max_bytes allows"):
        decode_file("a.avif", file.getvalue(), max_pixels=5999)
