import numpy as np
import pytest

from gwm.extras.recordings.algorithms.tracks import linking
from gwm.extras.recordings.algorithms.tracks.detection import DETECTION
from gwm.extras.recordings.algorithms.tracks.linking import link
from gwm.extras.recordings.algorithms.tracks.window import LinkSettings


def frames(scene, seconds, rate):
    """Yields timed detections of squares of one appearance. `scene` returns their x, y and side at a time."""
    for index in range(round(seconds * rate)):
        squares = scene(index / rate)
        detections = [
            ((x, y, x + side, y + side), side**2, 1, n, False, 9) for n, (x, y, side) in enumerate(squares)
        ]
        yield index / rate, np.array(detections, DETECTION)


def linked(scene, seconds, rate=10, **options):
    settings = LinkSettings(step_s=1 / rate, **{"max_hidden_s": 2.0, "min_length_s": 0.25} | options)
    return [*link(frames(scene, seconds, rate), settings)]


def set_window_frames(monkeypatch, num_frames):
    monkeypatch.setattr(linking, "MIN_WINDOW_FRAMES", num_frames)
    monkeypatch.setattr(linking, "MAX_WINDOW_FRAMES", num_frames)


@pytest.mark.parametrize("rate", [5, 25, 120])
@pytest.mark.parametrize(("hidden_s", "last_id"), [(1.8, 1), (2.4, 2)])
def test_time_limits_do_not_depend_on_the_frame_rate(rate, hidden_s, last_id):
    def scene(time_s):
        return [(20 * time_s, 0, 20)] * (not 1 <= time_s < 1 + hidden_s) + [(0, 200, 20)] * (time_s < 0.19)

    ids = linked(scene, 4.5, rate)
    assert (ids[0], ids[-1]) == ([1, 0], [last_id])


def test_crossing_objects_keep_their_ids():
    ids = linked(lambda t: [(30 * t, 0, 20)] + [(180 - 30 * t, 2, 20)] * (abs(t - 3) > 0.4), 6)
    assert {*map(tuple, ids)} == {(1, 2), (1,)}


WHOLE = {"has_whole_objects": True, "size_px": (200, 400), "min_length_s": 0.1}


@pytest.mark.parametrize("lane", [50, 100])
@pytest.mark.parametrize("turn", [200, 360], ids=["behind a post", "at the border"])
def test_an_oncoming_object_does_not_continue_a_track(turn, lane):
    def scene(time_s):
        leaving = [(turn - 100 * (1 - time_s), 50, 40)] * (time_s < 1)
        return leaving + [(turn - 100 * (time_s - 1.3), lane, 40)] * (time_s > 1.25)

    ids = linked(scene, 2.5, **WHOLE)
    assert (ids[0], ids[-1]) == ([1], [2])
    assert linked(scene, 2.5, **WHOLE, num_objects=1)[-1] == [1]


def test_a_piece_of_a_mask_passes_its_id_to_no_oncoming_one_at_the_border():
    def scene(time_s):
        return [(360 - 100 * (abs(time_s - 1.1) - 0.1), 50 + 45 * (time_s > 1.1), 40)] * (
            abs(time_s - 1.1) > 0.05
        )

    timed = [*frames(scene, 2.2, 10)]
    for _, detections in timed:
        detections["at_border"] = detections["box"][:, 2] > 395
    ids = [*link(timed, LinkSettings(step_s=0.1, max_hidden_s=2.0, min_length_s=0.1))]
    assert (ids[0], ids[-1]) == ([1], [2])


def test_an_object_that_turns_in_view_keeps_its_id():
    assert linked(lambda t: [(360 - 100 * abs(t - 1), 50, 40)], 2, **WHOLE) == [[1]] * 20


def test_an_object_that_has_left_passes_its_id_to_none_that_appears_near_the_border():
    ids = linked(lambda t: [(270 + 100 * t, 50, 40)] * (t < 1) + [(360, 60, 40)] * (t > 1.35), 3, **WHOLE)
    assert (ids[0], ids[-1]) == ([1], [2])


def linked_whole(scene, seconds=4, rate=10, **options):
    """Links a detector's objects. `scene` returns their x, y, side, confidence and class at a time."""
    timed = [*frames(lambda time_s: [each[:3] for each in scene(time_s)], seconds, rate)]
    for time_s, detections in timed:
        detections["score"] = [each[3] for each in scene(time_s)]
        detections["component"] = [each[4] for each in scene(time_s)]
    return {*map(tuple, link(timed, LinkSettings(step_s=1 / rate, max_hidden_s=2.0, **WHOLE | options)))}


PAIR = [(100, 50, 40, 0.8, 0), (140, 50, 40, 0.8, 0)]


@pytest.mark.parametrize(
    ("spare", "last_s", "track_id"),
    [
        ((120, 50, 40, 0.8, 0), 1.5, 0),
        ((120, 50, 40, 0.4, 0), 4, 0),
        ((105, 55, 15, 0.4, 0), 4, 0),
        ((300, 50, 40, 0.35, 0), 1.5, 0),
        ((105, 55, 15, 0.4, 1), 4, 3),
        ((120, 60, 40, 0.8, 0), 4, 3),
        ((300, 50, 40, 0.35, 0), 4, 3),
    ],
    ids=[
        "brief",
        "doubtful",
        "part",
        "flicker",
        "another class on it",
        "sure neighbour",
        "faint but lasting",
    ],
)
def test_a_track_needs_evidence(spare, last_s, track_id):
    ids = linked_whole(lambda time_s: PAIR + [spare] * (1 < time_s < last_s))
    assert ids == {(1, 2), (1, 2, track_id)}


@pytest.mark.parametrize(
    ("large", "small"),
    [((100, 40, 100, 0.95, 0), (174, 70, 60, 0.84, 0)), ((100, 40, 90, 0.95, 0), (140, 80, 45, 0.8, 0))],
    ids=["a calf that is 43 % on its cow", "a child in front of a person"],
)
def test_a_long_and_confident_track_stays_whatever_it_lies_on(large, small):
    def scene(time_s):
        return [(x + 5 * time_s, *rest) for x, *rest in (large, small)]

    assert linked_whole(scene, seconds=20, rate=25) == {(1, 2)}


@pytest.mark.parametrize(("num_objects", "ids"), [(None, (1, 0, 0)), (1, (1, 0, 0)), (2, (1, 0, 2))])
def test_a_doubtful_track_stays_if_the_number_of_objects_needs_it(num_objects, ids):
    scene = [(100, 40, 100, 0.9, 0), (105, 45, 30, 0.35, 0), (160, 70, 60, 0.5, 0)]
    assert linked_whole(lambda _: scene, num_objects=num_objects) == {ids}


@pytest.mark.parametrize("side", [10, 25], ids=["tiny", "small"])
@pytest.mark.parametrize(("num_objects", "last_id"), [(None, 1), (2, 2)])
def test_a_small_companion_is_no_part_if_the_number_of_objects_needs_it(side, num_objects, last_id):
    ids = linked(lambda t: [(5 * t, 0, 60), (5 * t + 61, 20, side)], 4, num_objects=num_objects)
    assert {*map(tuple, ids)} == {(1, last_id)}


def test_no_part_takes_the_place_of_a_hidden_object():
    def scene(time_s):
        other = (300, 50, 40, 0.8, 0) if not 1 < time_s < 2.5 else (105, 55, 15, 0.4, 0)
        return [(100, 50, 40, 0.8, 0), other]

    assert linked_whole(scene, num_objects=2) == {(1, 2), (1, 0)}


def test_a_doubtful_object_that_crosses_the_frame_quickly_has_a_track():
    ids = linked_whole(lambda t: PAIR + [(900 * (t - 1), 120, 40, 0.35, 0)] * (0.99 < t < 1.4), rate=25)
    assert ids == {(1, 2), (1, 2, 3)}


def test_tracks_end_at_a_cut():
    settings = LinkSettings(step_s=0.1, max_hidden_s=2.0, min_length_s=0.1)
    ids = link(frames(lambda _: [(0, 0, 20)], 1, 10), settings, shot_starts={3, 4})
    assert [*ids] == [[1]] * 3 + [[2]] + [[3]] * 6


def test_a_head_that_the_mask_cuts_off_stays_with_its_body():
    ids = linked(lambda t: [(9 * t, 13, 30)] + [(9 * t + 9, 0, 12)] * (1 < t < 5), 6)
    assert {*map(tuple, ids)} == {(1,), (1, 1)}


@pytest.mark.parametrize("window", [16, 50, 999])
def test_a_known_number_of_objects_bridges_any_gap(window, monkeypatch):
    set_window_frames(monkeypatch, window)

    def scene(time_s):
        return [(0, 0, 20)] + [(100, 0, 20)] * (not 3 < time_s < 17) + [(0, 300, 16)] * (1 < time_s < 2)

    assert linked(scene, 20)[-1] == [1, 4]
    assert {*map(tuple, linked(scene, 20, num_objects=2))} == {(1, 2), (1, 2, 0), (1,)}


@pytest.mark.parametrize("num_objects", [None, 1, 3])
def test_ids_have_no_gaps_for_random_detections(num_objects, monkeypatch):
    set_window_frames(monkeypatch, 20)
    random = np.random.default_rng(0)
    ids = linked(
        lambda _: random.uniform(9, (90, 90, 30), (random.integers(6), 3)), 12, num_objects=num_objects
    )
    used = {track_id for frame in ids for track_id in frame} - {0}
    assert used == {*range(1, (num_objects or len(used)) + 1)}


def test_an_endless_video_is_linked_lazily():
    endless = frames(lambda t: [(t, 0, 20)] * (t % 3 < 2), 1e9, 10)
    ids = link(endless, LinkSettings(step_s=0.1, max_hidden_s=2.0, min_length_s=0.25))
    assert {tuple(next(ids)) for _ in range(1000)} == {(), (1,)}


def test_an_entering_object_has_its_id_from_its_first_frame():
    assert linked(lambda t: [(0, 0, min(90, 2 + 400 * t))], 3) == [[1]] * 30


def test_a_part_that_emerges_from_an_object_shares_its_id():
    scene = [*frames(lambda t: [(0, 0, 30)] + [(25, 0, 25)] * (2 < t < 8), 10, 10)]
    for _, detections in scene:
        detections["component"], detections["score"][1:] = 1, 0.45
    assert {*map(tuple, link(scene, LinkSettings(step_s=0.1, max_hidden_s=2.0, min_length_s=0.1)))} == {
        (1,),
        (1, 1),
    }


@pytest.mark.parametrize("rate", [5, 25, 120])
def test_fast_objects_need_not_overlap_themselves(rate):
    assert linked(lambda t: [(150 * t, 0, 10), (300 - 150 * t, 60, 10)], 2, rate) == [[1, 2]] * 2 * rate


def test_both_sides_of_a_narrow_occluder_share_an_id():
    ids = linked(lambda t: [(20 * t, 0, 20)] * (t < 3) + [(20 * t + 26, 0, 20)] * (t > 2.4), 6)
    assert {*map(tuple, ids)} == {(1,), (1, 1)}


@pytest.mark.parametrize(("side", "ids"), [(20, {1}), (40, {1, 2})])
def test_beyond_a_wide_occluder_a_part_shares_the_id_and_a_second_object_does_not(side, ids):
    def scene(time_s):
        return [(0, 0, 40), *[(55, 0, min(side, 2 * 4 ** (time_s - 1)))] * (time_s >= 1)]

    assert {*linked(scene, 6)[-1]} == ids
