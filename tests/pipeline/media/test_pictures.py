from io import BytesIO

import cv2
import numpy as np
import pytest
from PIL import Image

from gwm.extras.export.folders import encode_indexed_png
from gwm.media.pictures import (
    REGION_COLOURS,
    colour_flow,
    colour_regions,
    encode_jpeg,
    encode_png,
    overlay,
    overlay_objects,
    side_by_side,
    voc_palette,
)


def test_flow_colours_show_direction_and_length() -> None:
    flow = np.zeros((2, 1, 5), np.float32)
    flow[0, 0] = 4, -4, 1, 0, np.nan
    right, left, slow, still, missing = colour_flow(flow)[0].tolist()
    assert (right, left, still, missing) == ([255, 0, 0], [0, 255, 255], [255, 255, 255], [0, 0, 0])
    assert slow[0] == 255
    assert slow[1] > 150


def test_regions_take_their_colours_and_mix_them() -> None:
    probabilities = np.zeros((12, 2, 2), np.float32)  # more regions than colours
    probabilities[1, 0, 0] = 1
    probabilities[0, 1, 1] = probabilities[1, 1, 1] = 0.5
    picture = colour_regions(probabilities)
    assert np.array_equal(picture[0, 0], REGION_COLOURS[1])
    assert np.abs(picture[1, 1] - REGION_COLOURS[:2].mean(0)).max() <= 1


@pytest.mark.parametrize("dtype", [bool, np.float32])
def test_overlay_brightens_the_object_and_darkens_the_rest(dtype: type) -> None:
    image = np.full((20, 20, 3), 128, np.uint8)
    mask = np.zeros((20, 20), dtype)
    mask[5:15, 5:15] = 1
    picture = overlay(image, mask)
    assert picture[10, 10, 0] > 128 > picture[1, 1, 0]
    assert tuple(picture[5, 5]) == (255, 255, 255)
    assert (image == 128).all()


def test_objects_that_touch_are_kept_apart_by_an_outline() -> None:
    numbers = np.zeros((40, 40), np.uint8)
    numbers[10:30, 5:20], numbers[10:30, 20:35] = 1, 2
    picture = overlay_objects(np.full((40, 40, 3), 90, np.uint8), numbers)
    assert (picture[20, 19:21] == 255).all()
    assert np.argmax(picture[20, 12]) == 0
    assert np.argmax(picture[20, 28]) == 1


def test_pictures_side_by_side_have_one_height() -> None:
    row = side_by_side([np.zeros((10, 20, 3), np.uint8), np.zeros((20, 20, 3), np.uint8)], gap_px=2)
    assert row.shape == (10, 20 + 2 + 10, 3)
    assert (row[:, 20:22] == 255).all()


def test_encoded_pictures_decode_to_the_same_colours() -> None:
    image = np.zeros((16, 16, 3), np.uint8)
    image[..., 0] = 200
    lossless = cv2.imdecode(np.frombuffer(encode_png(image), np.uint8), cv2.IMREAD_COLOR_RGB)
    assert np.array_equal(lossless, image)
    lossy = cv2.imdecode(np.frombuffer(encode_jpeg(image), np.uint8), cv2.IMREAD_COLOR_RGB)
    assert np.abs(lossy.astype(int) - image).max() < 10


def test_an_indexed_picture_keeps_its_numbers_and_shows_the_palette_of_voc() -> None:
    numbers = np.arange(256, dtype=np.uint8).reshape(16, 16)
    picture = Image.open(BytesIO(encode_indexed_png(numbers)))
    assert np.array_equal(np.asarray(picture), numbers)
    assert np.array_equal(np.asarray(picture.convert("RGB")), voc_palette()[numbers])
    assert voc_palette()[[0, 1, 2, 255]].tolist() == [[0, 0, 0], [128, 0, 0], [0, 128, 0], [224, 224, 192]]
