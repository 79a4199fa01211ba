"""The tiles follow the size of the objects, and `tiles=auto` leaves a model's default only on clear evidence."""

from collections.abc import Mapping

import numpy as np
import pytest

from gwm_model.detector.scale import (
    Trial,
    best_tiles,
    choose_tiles,
    default_tiles_for_all_sizes,
    needs_close_ups,
    training_scale,
    with_room_for_close_ups,
)
from gwm_model.detector.settings import Calibration
from gwm_model.images import InputSize

INPUTS = InputSize((252, 448), 14)
ONE_SIZE = Calibration(tiles=4, object_px=64)
"""With four tiles, objects of 18 px have the size that this head has learned."""


@pytest.mark.parametrize(
    ("size_px", "max_zoom", "tiles", "object_px"),
    [(64, 8, 1, 64), (18, 8, 4, 63.9), (18, 2, 2, 33.3), (18, 0.5, 1, 18)],
)
def test_a_head_learns_at_the_tiles_that_enlarge_its_objects_best(
    size_px: float, max_zoom: float, tiles: int, object_px: float
) -> None:
    with_specks = np.array([size_px] * 10 + [1] * 20, float)
    scale = training_scale(with_specks, max_zoom, INPUTS)
    assert (scale.tiles, scale.object_px, scale.side_px) == (tiles, object_px, 224)


@pytest.mark.parametrize(("size_px", "has_close_ups", "side_px"), [(64, True, 336), (18, False, 224)])
def test_a_head_without_tiles_learns_close_ups(size_px: float, has_close_ups: bool, side_px: int) -> None:
    scale = with_room_for_close_ups(training_scale(np.array([size_px], float), 8, INPUTS), INPUTS)
    assert (needs_close_ups(scale), scale.side_px) == (has_close_ups, side_px)


def test_only_small_components_get_tiles_by_default() -> None:
    assert default_tiles_for_all_sizes(np.array([15.0]), INPUTS) == 2
    assert default_tiles_for_all_sizes(np.array([40.0]), INPUTS) == 1


def chosen(calibration: Calibration, found: Mapping[int, tuple[int, float]], shrinkage: float = 4.3) -> int:
    """The choice, where each number of tiles finds a number of objects of one size."""

    def trial(tiles: int) -> Trial:
        count, size_px = found.get(tiles, (0, 0.0))
        return Trial(np.full(count, size_px, float), 0.8 * count)

    return choose_tiles(calibration, shrinkage, trial).tiles


@pytest.mark.parametrize(
    ("found", "tiles"),
    [
        pytest.param({4: (1, 200), 1: (1, 200)}, 4, id="one large object is no evidence"),
        pytest.param({}, 4, id="no object at all"),
        pytest.param({4: (30, 20), 1: (90, 20)}, 4, id="objects of the learned size"),
        pytest.param({4: (30, 60), 1: (32, 60)}, 1, id="many large objects"),
        pytest.param({4: (30, 60), 1: (5, 60)}, 4, id="large objects that fewer tiles do not find"),
        pytest.param({4: (30, 9), 8: (70, 9)}, 8, id="many small objects"),
        pytest.param({4: (2, 9), 6: (3, 9), 8: (70, 9)}, 8, id="objects too small for the default"),
    ],
)
def test_auto_for_a_head_of_one_size(found: Mapping[int, tuple[int, float]], tiles: int) -> None:
    assert chosen(ONE_SIZE, found) == tiles


@pytest.mark.parametrize(
    ("counts", "shrinkage", "tiles"),
    [
        ({1: 0, 2: 12, 4: 60, 6: 66, 8: 200}, 4.3, 4),
        ({1: 0, 2: 12, 4: 60}, 1.5, 2),
        ({1: 40, 2: 44, 4: 200}, 4.3, 1),
        ({1: 1, 2: 3, 4: 5}, 4.3, 1),
    ],
)
def test_auto_for_a_head_of_all_sizes(counts: Mapping[int, int], shrinkage: float, tiles: int) -> None:
    assert (
        chosen(Calibration(), {number: (count, 10) for number, count in counts.items()}, shrinkage) == tiles
    )


@pytest.mark.parametrize(
    ("scores", "wanted"), [({1: 0.93, 2: 0.77}, 1), ({1: 0.5, 2: 0.8}, 2), ({1: 0.81, 2: 0.8}, 2), ({}, 2)]
)
def test_held_out_frames_overrule_the_size_of_the_objects_if_they_are_clear(
    scores: dict[int, float], wanted: int
) -> None:
    assert best_tiles(2, scores) == wanted
