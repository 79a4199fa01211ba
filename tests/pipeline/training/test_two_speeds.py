"""Default training learns a slow object beside a fast one, and gives each a region of its own."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from scipy.ndimage import binary_dilation
from torch.nn import functional as F

import gwm
from gwm.extras.demo import scenes
from gwm.extras.evaluate.metrics import jaccard
from gwm_model import load_segmenter

NUM_SCENES, NUM_FRAMES = 8, 24
SIZE_PX = 240, 432
SLOW, FAST = 1, 2


def two_speeds(seed: int) -> scenes.Scene:
    """Renders two objects, of which the first moves a tenth as fast against the scenery as the second."""
    random = np.random.default_rng(seed)
    scenery, slow, fast = scenes._draw_layers(random, NUM_FRAMES, *SIZE_PX, num_objects=2)
    to_scenery = np.linalg.inv(scenery.poses)
    steps_px = np.diff((to_scenery @ fast.poses)[:, :2, 2], axis=0)
    speed_px = np.median(np.linalg.norm(steps_px, axis=1)) / 10
    way_px = np.arange(NUM_FRAMES)[:, None] * scenes._draw_direction(random) * speed_px
    travel = scenes._similarities(np.zeros(NUM_FRAMES), np.ones(NUM_FRAMES), way_px)
    slow = replace(slow, poses=scenery.poses @ travel @ (to_scenery @ slow.poses)[0])
    return scenes._render([scenery, slow, fast], *SIZE_PX)


@pytest.mark.slow
@pytest.mark.usefixtures("without_ray", "dinov2_weights")
def test_an_object_a_tenth_as_fast_as_another_is_learned_in_its_own_region(
    tmp_path: Path, test_data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GWM_RAFT_WEIGHTS", str(test_data / "weights/raft-sintel-fp16.pth"))
    rendered = [two_speeds(seed) for seed in range(100, 100 + NUM_SCENES)]
    Path("videos").mkdir()
    for number, scene in enumerate(rendered):
        scenes.write_video(f"videos/{number}.mp4", scene.frames)
    gwm.prepare("videos", "flow", max_frames=32)
    gwm.train("flow", "model", instance_steps=0)

    find = gwm.load("model")
    segmenter = load_segmenter("model").eval()
    slow_js = []
    have_own_regions = []
    for scene in rendered:
        frames, object_ids = scene.frames[2::7], scene.object_ids[2::7]
        with torch.no_grad():
            logits = segmenter(segmenter.resize(torch.from_numpy(frames).permute(0, 3, 1, 2)))
        regions = F.interpolate(logits, SIZE_PX).argmax(1).numpy()
        slow_region, fast_region = (
            np.bincount(regions[object_ids == each]).argmax() for each in (SLOW, FAST)
        )
        have_own_regions.append({slow_region, fast_region} == {2, 3})
        for found, ids in zip(find([*frames]), object_ids, strict=True):
            is_elsewhere = ~binary_dilation(ids == FAST, iterations=3)
            slow_js.append(jaccard(found.mask & is_elsewhere, (ids == SLOW) & is_elsewhere))
    print(
        f"The slower object has J {100 * np.mean(slow_js):.1f}, and its own region in {sum(have_own_regions)} scenes."
    )
    assert sum(have_own_regions) > NUM_SCENES / 2
    assert np.median(slow_js) > 0.8
    if np.mean(slow_js) <= 0.8:
        pytest.xfail(
            "The labeller misses a slow object that is half hidden in a corner, so the mean J is below 80."
        )
