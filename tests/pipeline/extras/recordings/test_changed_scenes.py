"""A recording whose scene changes is doubtful, and a hidden object gets no position where nothing can hide it."""

from collections.abc import Callable

import cv2
import numpy as np
import pytest

from gwm.extras.recordings.export.track_rows import _may_be_hidden
from gwm.extras.recordings.scenery import SIZE_PX, SegmentedVideo, background_warning

NUM_FRAMES, FPS = 300, 5
Drawn = Callable[[int], np.ndarray]


def disc(x: float, y: float, radius: int = 7, thickness: int = -1) -> np.ndarray:
    return cv2.circle(np.zeros(SIZE_PX, np.uint8), (round(x), round(y)), radius, 1, thickness) > 0


def nothing(_: int) -> np.ndarray:
    return np.zeros(SIZE_PX, np.bool_)


def walker(frame: int) -> np.ndarray:
    return disc(96 + 40 * np.cos(frame / 9), 72 + 30 * np.sin(frame / 9))


def from_frame(first: int, thing: np.ndarray) -> Drawn:
    return lambda frame: thing & (frame >= first)


def outing(frame: int) -> np.ndarray:
    return walker(frame) if 140 <= frame < 170 else disc(30, 30)


def doubt(shown: Drawn, marked: Drawn, fps: float = FPS, *, is_stated: bool = True) -> str:
    noise = np.random.default_rng(0)
    frames = [
        np.where(shown(n)[..., None], 30, 200) + noise.integers(0, 3, (*SIZE_PX, 3))
        for n in range(NUM_FRAMES)
    ]
    is_marked = np.array([marked(n).any() for n in range(NUM_FRAMES)])
    return background_warning(
        SegmentedVideo(
            np.arange(NUM_FRAMES) / fps,
            is_marked,
            lambda places: [*map(marked, places)],
            lambda places: np.stack([frames[place] for place in places]).astype(np.uint8),
            None if is_stated else np.arange(NUM_FRAMES),
        )
    )


@pytest.mark.parametrize(
    ("thing", "other"), [(disc(20, 20), walker), (disc(96, 72, 65, 3), nothing)], ids=["put down", "shifted"]
)
def test_scenery_that_stays_marked_is_doubtful(thing: np.ndarray, other: Drawn) -> None:
    def both(frame: int) -> np.ndarray:
        return other(frame) | from_frame(180, thing)(frame)

    assert "never moves" in doubt(both, both)
    assert doubt(both, other) == ""


def test_no_video_without_a_rate_is_too_short_to_be_doubtful() -> None:
    def both(frame: int) -> np.ndarray:
        return walker(frame) | from_frame(100, disc(20, 20))(frame)

    assert doubt(both, both, 60) == ""
    assert "around frame" in doubt(both, both, 60, is_stated=False)


def short_outing(frame: int) -> np.ndarray:
    return (
        disc(30 + 17 * np.cos(frame / 9), 30 + 17 * np.sin(frame / 9)) if 140 <= frame < 170 else disc(30, 30)
    )


@pytest.mark.parametrize("animal", [outing, short_outing])
def test_an_animal_that_is_lost_at_rest_is_doubtful_and_one_that_is_kept_is_not(animal: Drawn) -> None:
    assert "stationary for most of the time" in doubt(animal, lambda n: animal(n) & (140 <= n < 170))
    assert doubt(animal, animal) == ""


def test_a_passing_object_is_not_doubtful() -> None:
    def visit(frame: int) -> np.ndarray:
        return walker(frame) & (100 <= frame < 150)

    assert doubt(visit, visit) == ""


def box(left: int, num_seen: int = 2) -> dict[str, int]:
    return {"left": left, "top": 0, "right": left + 10, "bottom": 10, "num_seen": num_seen}


@pytest.mark.parametrize(
    ("after", "seen", "may_be"),
    [
        (box(100), [box(52)], True),  # behind another object
        (box(15), [box(200)], True),  # behind a post
        (box(100), [box(200)], False),  # across open ground
        (box(100), [box(52), box(200)], False),  # nobody is missing
    ],
)
def test_a_hidden_object_gets_a_position_only_where_something_can_hide_it(
    after: dict[str, int], seen: list[dict[str, int]], may_be: bool
) -> None:
    assert _may_be_hidden(box(0), after, box(after["left"] // 2), seen) == may_be
