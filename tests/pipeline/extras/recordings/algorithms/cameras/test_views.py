"""Tests which frames count as the same view, how backgrounds are updated, and how the zoom is chosen."""

import numpy as np
import pytest

from gwm.extras.recordings.algorithms.cameras.pseudo_label_training import zoom_for
from gwm.extras.recordings.algorithms.cameras.views import find_views, main_view, nearest_views, thumbnail
from gwm_model.scene.background import Background
from tests.helpers.fixed_camera import SIZE, footage, scenery


def thumbnails(frames):
    return np.stack([thumbnail(frame.astype(np.uint8).transpose(2, 0, 1)) for frame in frames])


@pytest.mark.parametrize(
    "change",
    [lambda f: f * 0.3, lambda f: f * np.linspace(0.5, 1, SIZE[1])[:, None], lambda f: np.roll(f, 6, 2)],
    ids=["dusk", "lamp", "knocked"],
)
def test_a_changed_scene_is_a_new_view_but_a_passing_object_is_not(change):
    frames = footage(50)[0]
    small = thumbnails([*frames, *change(frames[:30])])
    views = find_views(small, 8)
    assert [view.tolist() for view in views] == [[*range(50)], [*range(50, 80)]]
    medians = np.stack([np.median(small[view], 0) for view in views])
    assert nearest_views(small, medians)[0].tolist() == [0] * 50 + [1] * 30


@pytest.mark.parametrize("bars_px", [0, 80])
def test_a_pan_has_no_view_even_with_letterboxing(bars_px):
    def view(step_px):
        frames = [
            np.pad(np.roll(scenery(), step_px * n, 1), [(0, 0), (bars_px,) * 2, (0, 0)]) for n in range(7)
        ]
        return main_view([*thumbnails(frames)], may_change=False)

    assert view(0) is not None
    assert view(9) is None


@pytest.mark.parametrize("moves", [False, True])
def test_a_background_update_adopts_static_changes_but_not_an_object_that_moves_in_place(moves):
    frames = np.stack([scenery()] * 12)
    for number, frame in enumerate(frames):
        frame[20:40, 30 + moves * (number % 4) :][:, :16] = 250
    renewed = Background.of(frames, np.ones(frames.shape[:3], bool), np.arange(12.0)).apply_static_changes(
        scenery()
    )
    assert np.array_equal(renewed, scenery() if moves else frames[0])


@pytest.mark.parametrize(("side", "native", "zoom"), [(30, 3, 1), (7, 3, 1.5), (3, 3, 2), (3, 1.2, 1)])
def test_small_objects_get_a_higher_zoom_if_the_video_has_the_resolution(side, native, zoom):
    assert zoom_for([np.pad(np.ones((side, side), bool), (0, 100 - side))], native) == zoom
