import numpy as np
import pytest

from gwm_model.extras.tracks import linking
from gwm_model.extras.tracks.detection import DETECTION
from gwm_model.extras.tracks.linking import Limits, link


def frames(scene, seconds, rate):
    """`scene` gives x, y and side of the squares at a time; all look alike."""
    for number in range(round(seconds * rate)):
        squares = scene(number / rate)
        found = [
            ((x, y, x + side, y + side), side**2, 1, n, False, 9) for n, (x, y, side) in enumerate(squares)
        ]
        yield number / rate, np.array(found, DETECTION)


def linked(scene, seconds, rate=10, **options):
    limits = Limits(step_s=1 / rate, **{"max_hidden_s": 2.0, "min_length_s": 0.25} | options)
    return [*link(frames(scene, seconds, rate), limits)]


@pytest.mark.parametrize("rate", [5, 25, 120])
@pytest.mark.parametrize(("hidden_s", "number"), [(1.8, 1), (2.4, 2)])
def test_limits_mean_the_same_at_any_rate(rate, hidden_s, number):
    def scene(time_s):
        return [(20 * time_s, 0, 20)] * (not 1 <= time_s < 1 + hidden_s) + [(0, 200, 20)] * (time_s < 0.19)

    numbers = linked(scene, 4.5, rate)
    assert (numbers[0], numbers[-1]) == ([1, 0], [number])


def test_two_that_cross_keep_their_courses():
    numbers = linked(lambda t: [(30 * t, 0, 20)] + [(180 - 30 * t, 2, 20)] * (abs(t - 3) > 0.4), 6)
    assert {*map(tuple, numbers)} == {(1, 2), (1,)}


def test_a_head_that_the_mask_cuts_off_stays_with_its_body():
    numbers = linked(lambda t: [(9 * t, 13, 30)] + [(9 * t + 9, 0, 12)] * (1 < t < 5), 6)
    assert {*map(tuple, numbers)} == {(1,), (1, 1)}


@pytest.mark.parametrize("window", [16, 50, 999])
def test_a_known_number_of_objects_bridges_any_gap(window, monkeypatch):
    monkeypatch.setattr(linking, "WINDOW_FRAMES", (window, window))

    def scene(time_s):
        return [(0, 0, 20)] + [(100, 0, 20)] * (not 3 < time_s < 17) + [(0, 300, 16)] * (1 < time_s < 2)

    assert linked(scene, 20)[-1] == [1, 4]
    assert {*map(tuple, linked(scene, 20, num_objects=2))} == {(1, 2), (1, 2, 0), (1,)}


@pytest.mark.parametrize("num_objects", [None, 1, 3])
def test_numbers_count_up_whatever_is_detected(num_objects, monkeypatch):
    monkeypatch.setattr(linking, "WINDOW_FRAMES", (20, 20))
    random = np.random.default_rng(0)
    numbers = linked(
        lambda _: random.uniform(9, (90, 90, 30), (random.integers(6), 3)), 12, num_objects=num_objects
    )
    used = {number for frame in numbers for number in frame} - {0}
    assert used == {*range(1, (num_objects or len(used)) + 1)}


def test_an_endless_video_is_linked_as_it_comes():
    endless = frames(lambda t: [(t, 0, 20)] * (t % 3 < 2), 1e9, 10)
    numbers = link(endless, Limits(step_s=0.1, max_hidden_s=2.0, min_length_s=0.25))
    assert {tuple(next(numbers)) for _ in range(1000)} == {(), (1,)}


def test_what_comes_into_view_has_its_number_from_the_first_sliver():
    assert linked(lambda t: [(0, 0, min(90, 2 + 400 * t))], 3) == [[1]] * 30


def test_a_wing_that_is_spread_is_no_object():
    scene = [*frames(lambda t: [(0, 0, 30)] + [(25, 0, 25)] * (2 < t < 8), 10, 10)]
    for _, found in scene:
        found["component"], found["score"][1:] = 1, 0.45
    assert {*map(tuple, link(scene, Limits(step_s=0.1, max_hidden_s=2.0, min_length_s=0.1)))} == {
        (1,),
        (1, 1),
    }


@pytest.mark.parametrize("rate", [5, 25, 120])
def test_fast_objects_need_not_overlap_themselves(rate):
    assert linked(lambda t: [(150 * t, 0, 10), (300 - 150 * t, 60, 10)], 2, rate) == [[1, 2]] * 2 * rate


def test_the_front_of_an_object_comes_out_while_its_back_still_goes_in():
    numbers = linked(lambda t: [(20 * t, 0, 20)] * (t < 3) + [(20 * t + 26, 0, 20)] * (t > 2.4), 6)
    assert {*map(tuple, numbers)} == {(1,), (1, 1)}


@pytest.mark.parametrize(("side", "numbers"), [(20, {1}), (40, {1, 2})])
def test_a_head_beyond_a_trunk_is_no_object_but_a_companion_is(side, numbers):
    def scene(time_s):
        return [(0, 0, 40), *[(55, 0, min(side, 2 * 4 ** (time_s - 1)))] * (time_s >= 1)]

    assert {*linked(scene, 6)[-1]} == numbers
