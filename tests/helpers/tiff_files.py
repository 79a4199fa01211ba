"""Writes TIFF files, and reads them as the commands and Python do."""

import io
from typing import Any

import numpy as np
import tifffile

from gwm_model.image_io.decoding import MAX_PIXELS, decode_file, decode_original
from gwm_model.image_io.tiff.layout import TiffLayout
from gwm_model.image_io.tiff.reader import TiffReader


def noise(*shape: int) -> np.ndarray:
    return np.random.default_rng(shape).integers(0, 256, shape, np.uint8)


def written(pixels: np.ndarray, **options: Any) -> bytes:
    file = io.BytesIO()
    tifffile.imwrite(file, pixels, **options)
    return file.getvalue()


def seen(file: bytes, value_range: tuple[float, float] | None = None) -> np.ndarray:
    """The image in RGB, which must be the same for the commands and for Python."""
    image = decode_file("a.tif", file, value_range=value_range)[..., ::-1]
    assert np.array_equal(image, decode_original("a.tif", file, value_range).shown())
    return image


def frames_of(file: bytes) -> tuple[np.ndarray, TiffLayout]:
    reader = TiffReader(io.BytesIO(file), MAX_PIXELS)
    layout = reader.layout()
    return np.array([reader.read(frame).values for frame in layout.frames]), layout
