"""Cuts are found in frames alone: every one, and nothing else that changes a picture."""

import cv2
import numpy as np
import pytest

from gwm.extras.demo.scenes import render_scene
from gwm_model.flow.shots import find_cuts


@pytest.fixture(scope="module")
def scenes() -> list[np.ndarray]:
    return [render_scene(seed, num_frames=25).frames for seed in range(6)]


@pytest.mark.parametrize("step", [1, 5])
def test_every_cut_and_no_other_place(step: int, scenes: list[np.ndarray]) -> None:
    """At 25 and at 5 frames a second: objects then move by up to 15 % of the height."""
    shots = [frames[::step] for frames in scenes]
    begins = np.cumsum([len(frames) for frames in shots])[:-1]
    assert np.flatnonzero(find_cuts(np.concatenate(shots))).tolist() == (begins - 1).tolist()


def test_a_fast_pan_a_fade_and_a_flash_are_no_cuts(scenes: list[np.ndarray]) -> None:
    wide = cv2.resize(scenes[0][0], (1728, 960), interpolation=cv2.INTER_CUBIC)
    pan = [wide[300:540, 60 * t : 60 * t + 432] for t in range(20)]  # 14 % of the width from frame to frame
    assert not find_cuts(pan).any()
    light = np.linspace(1, 0, 25)[:, None, None, None]
    assert not find_cuts((scenes[1] * light).astype(np.uint8)).any()
    flash = scenes[2].copy()
    flash[10] = np.clip(flash[10] * 1.3 + 50, 0, 255)
    assert not find_cuts(flash).any()


def test_frames_without_texture(scenes: list[np.ndarray]) -> None:
    """A still black picture is one shot, and a picture after it is another."""
    black = np.zeros((3, 24, 32, 3), np.uint8)
    picture = cv2.resize(scenes[3][0], (32, 24))
    assert find_cuts([*black, picture]).tolist() == [False, False, True]
    assert find_cuts(black[:1]).shape == (0,)
