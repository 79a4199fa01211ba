import numpy as np
import pytest

from gwm.extras.demo.scenes import Scene, render_scene


@pytest.fixture(scope="module")
def scenes() -> list[Scene]:
    return [render_scene(seed, num_frames=4, num_objects=1 + seed // 4) for seed in (0, 4)]


def test_same_seed_gives_the_same_scene_and_another_seed_another(scenes: list[Scene]) -> None:
    again = render_scene(0, num_frames=4)
    for name in ("frames", "masks", "object_ids"):
        assert np.array_equal(getattr(scenes[0], name), getattr(again, name))
    assert not np.array_equal(scenes[0].frames, scenes[1].frames)


def test_objects_move_over_a_moving_background(scenes: list[Scene]) -> None:
    for scene, num_objects in zip(scenes, (1, 2), strict=True):
        assert set(np.unique(scene.object_ids)) == set(range(num_objects + 1))
        assert np.array_equal(scene.masks, scene.object_ids > 0)
        assert 0.04 < scene.masks.mean((1, 2)).min() < scene.masks.mean((1, 2)).max() < 0.35
        places = [np.argwhere(mask).mean(0) for mask in scene.masks]
        assert np.linalg.norm(places[-1] - places[0]) > 3.0
        background = ~scene.masks.any(0)
        assert (scene.frames[1:, background] != scene.frames[:-1, background]).mean() > 0.5
