"""Flow and frames as a shard stores them."""

import cv2
import numpy as np

from gwm.formats.flow_record import FLOW_TYPE, decode_flow, encode_flow, flow_schema
from gwm_model.images import decode_image, encode_image


def test_flow_survives_within_half_a_step_and_saturates() -> None:
    flow_px = np.random.default_rng(0).uniform(-500, 500, (2, 20, 30)).astype(np.float32)
    assert np.abs(decode_flow(encode_flow(flow_px)) - flow_px).max() <= 0.5 / 64 + 1e-4
    edges = np.float32([0.0, 1 / 64, -1 / 64, 0.9 / 64, -0.9 / 64, 511.0, 600.0, -1e6, np.inf])
    assert encode_flow(edges).tolist() == [0, 1, -1, 1, -1, 32704, 32704, -32704, 32704]


def test_images_are_jpeg_with_full_colour() -> None:
    coarse = np.random.default_rng(0).integers(0, 255, (13, 17, 3)).astype(np.uint8)
    image = cv2.resize(coarse, (65, 49), interpolation=cv2.INTER_CUBIC)
    encoded = encode_image(image)
    start = encoded.index(b"\xff\xc0")  # start of frame: sampling factors of the three components
    assert [encoded[start + 11 + 3 * component] for component in range(3)] == [0x11, 0x11, 0x11]
    assert np.abs(decode_image(encoded).astype(int) - image.astype(int)).mean() < 2
    assert encode_image(image) == encoded


def test_the_schema_says_how_to_read_the_flow() -> None:
    schema = flow_schema((1, -2), 24, 32, {"source": "a.mp4", "iterations": 12})
    assert schema.field("flow_p1").type == schema.field("flow_m2").type == FLOW_TYPE
    assert "has_flow_m2" in schema.names
    expected = {b"gaps": b"[1, -2]", b"flow_scale": b"64", b"source": b"a.mp4", b"iterations": b"12"}
    assert expected.items() <= schema.metadata.items()
