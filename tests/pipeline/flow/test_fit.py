"""Flow that does not fit its frames is noticed, with its mistake, and right flow is not."""

import cv2
import numpy as np
import pytest
import torch

from gwm.flow.fit import likely_mistake
from gwm.formats.flow_record import resize_flow
from gwm.media.video import Frames
from gwm_model.flow.estimator import load_flow_estimator
from tests.helpers.stages import moving_texture

SIZE = 96, 160
CORNERS = [(10, 20), (16, 22), (18, 28), (26, 29), (29, 24), (37, 27), (39, 33), (47, 34)]
"""Where a square is in each frame, as (x, y). Its speed changes, or a shift would hardly show."""


def scene(gap: int) -> tuple[Frames, dict[int, np.ndarray]]:
    """Returns the frames of a square on a static, noisy ground, and their true flow."""
    generator = np.random.default_rng(0)
    ground = cv2.GaussianBlur(generator.uniform(0, 255, (*SIZE, 3)), (0, 0), 1.5).transpose(2, 0, 1) * 2 - 128
    frames, flows = np.stack([ground] * len(CORNERS)), {}
    for number, (x, y) in enumerate(CORNERS):
        frames[number, :, y : y + 32, x : x + 32] = ground[:, -32:, -32:] - 50
        if 0 <= number + gap < len(CORNERS):
            flows[number] = np.zeros((2, *SIZE), np.float32)
            step = np.subtract(CORNERS[number + gap], (x, y))
            flows[number][:, y : y + 32, x : x + 32] = step[:, None, None]
    return (frames + generator.normal(0, 3, frames.shape)).clip(0, 255).astype(np.uint8), flows


@pytest.mark.parametrize("gap", [1, -1, 2])
@pytest.mark.parametrize("size", [SIZE, (48, 80), (192, 320), (64, 64)])
def test_right_flow_of_any_size_fits(gap, size):
    frames, flows = scene(gap)
    resized = {number: resize_flow(flow, *size) for number, flow in flows.items()}
    assert likely_mistake(frames, resized, gap, SIZE) is None


@pytest.mark.parametrize(
    ("spoil", "said"),
    [
        (lambda flow: -flow, "opposite direction"),
        (lambda flow: flow * np.float32([1, -1])[:, None, None], "vertical direction"),
        (lambda flow: flow[::-1], "swapped"),
        (lambda flow: flow[:, ::-1], "from the bottom up"),
        (lambda flow: flow / 20, "scale is wrong"),
        (lambda flow: flow / np.float32([80, 48])[:, None, None], "scale is wrong"),
        (lambda flow: flow[:, ::2, ::2], "scale is wrong, with vectors about 2"),
        (lambda flow: flow[:, 16:80], "cropped or padded, since their shape is 160 x 64"),
        (lambda flow: flow[:, :72, :120], "cropped"),
        (lambda flow: np.pad(flow, ((0, 0), (0, 32), (0, 32))), "padded"),
        (np.zeros_like, "empty"),
    ],
)
def test_a_mistake_is_named(spoil, said):
    frames, flows = scene(1)
    spoiled = {number: np.ascontiguousarray(spoil(flow)) for number, flow in flows.items()}
    assert said in (likely_mistake(frames, spoiled, 1, SIZE) or "")


@pytest.mark.parametrize(
    ("gap", "shift", "said"), [(1, 1, "high by 1"), (-1, -1, "low by 1"), (-2, -2, "low by 2")]
)
def test_shifted_numbers_are_named(gap, shift, said):
    frames, flows = scene(gap)
    shifted = {number + shift: flow for number, flow in flows.items() if number + shift in flows}
    assert said in (likely_mistake(frames, shifted, gap, SIZE) or "")


def test_flow_that_misses_a_small_object_on_a_plain_background_fits():
    frames = np.full((2, 3, *SIZE), 200, np.uint8)
    frames[0, :, 40:50, 70:80] = frames[1, :, 40:50, 75:85] = 30
    assert likely_mistake(frames, {0: np.full((2, *SIZE), -0.01, np.float32)}, 1, SIZE) is None


def test_flow_that_misses_the_motion_of_the_whole_frame_does_not_fit():
    frames = moving_texture(2, *SIZE).transpose(0, 3, 1, 2)
    noise = np.random.default_rng(0).normal(0, 0.01, (2, *SIZE)).astype(np.float32)
    assert "other frames" in (likely_mistake(frames, {0: noise}, 1, SIZE) or "")


def test_estimated_flow_of_real_frames_fits_until_it_is_reversed(test_data):
    paths = sorted((test_data / "DAVIS2016/JPEGImages/480p/dog").iterdir())[:5]
    images = [cv2.resize(cv2.imread(str(path)), (212, 120), interpolation=cv2.INTER_AREA) for path in paths]
    frames = np.stack(images)[..., ::-1].transpose(0, 3, 1, 2).copy()
    flows = load_flow_estimator("dis")(torch.from_numpy(frames), (1,))[1][:-1].numpy()
    assert likely_mistake(frames, dict(enumerate(flows)), 1, (480, 854)) is None
    assert "opposite direction" in (likely_mistake(frames, dict(enumerate(-flows)), 1, (480, 854)) or "")
