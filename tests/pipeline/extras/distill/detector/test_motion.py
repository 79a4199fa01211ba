"""Motion corrects a teacher's objects on a static camera, and says nothing where it cannot know."""

from collections.abc import Callable

import cv2
import numpy as np
import pytest

from gwm.extras.distill.detector.calibration import threshold_without_examples
from gwm.extras.distill.detector.familiarity import grey_outside
from gwm.extras.distill.detector.labels import IGNORED_CONFIDENCE, LabelRule, boxes_of
from gwm.extras.distill.detector.motion.camera import StaticCamera
from gwm.extras.distill.detector.motion.check import MotionCounts, compare_with_motion
from gwm.extras.distill.detector.motion.labels import corrected, relabelled, without_specks
from gwm.extras.distill.detector.motion.scene import FrameMotion, StaticScene
from gwm_model.detector.metrics import ImageComparison
from gwm_model.detector.objects import Box, Instance
from gwm_model.postprocessing.boxes import ious
from gwm_model.scene.background import NumberedFrame
from tests.helpers.street import PAINT, SIZE_PX, WALKER_PX, street, walkers

NUM_FRAMES = 48
Filming = Callable[[int], np.ndarray]


def scene_of(film: Filming) -> StaticScene | None:
    return StaticScene.of([NumberedFrame(film(time), time) for time in range(0, NUM_FRAMES, 3)])


def motion_at(time: int, film: Filming) -> FrameMotion:
    scene = scene_of(film)
    assert scene is not None
    motion = scene.motion_in(film(time))
    assert motion is not None
    return motion


def found(box: Box, confidence: float) -> Instance:
    return Instance(
        np.ones((box.bottom - box.top, box.right - box.left), bool), box.left, box.top, confidence
    )


def are_at(instances: list[Instance], boxes: list[Box]) -> bool:
    overlaps = ious(boxes_of(instances), np.array(boxes, float))
    return len(instances) == len(boxes) and bool((overlaps.max(0) > 0.6).all())


@pytest.fixture(scope="module")
def motion() -> FrameMotion:
    return motion_at(20, street)


def test_movers_are_added_or_confirmed_and_paint_becomes_background(motion: FrameMotion) -> None:
    seen, missed = walkers(20)
    correction = corrected([found(seen, 0.35), found(PAINT, 0.9)], motion, is_short_clip=False)
    assert are_at([*correction.objects], [seen, missed])
    assert min(instance.confidence for instance in correction.objects) == 1
    assert are_at([*correction.added], [missed])
    assert are_at([*correction.removed], [PAINT])


@pytest.mark.parametrize("confidence", [0.9, 0.25, 0.1])
def test_what_rests_through_a_short_clip_is_ignored(motion: FrameMotion, confidence: float) -> None:
    correction = corrected([found(PAINT, confidence)], motion, is_short_clip=True)
    (resting,) = (instance for instance in correction.objects if instance.box == PAINT)
    assert resting.confidence == IGNORED_CONFIDENCE


def test_at_a_quiet_place_a_mover_replaces_a_box_that_is_far_too_large() -> None:
    visitor = Box(100, 14, 112, 26)
    loose = Box(88, 2, 124, 38)

    def film(time: int) -> np.ndarray:
        return cv2.circle(street(time), (106, 20), 5, (250, 250, 0), -1) if time == 20 else street(time)

    correction = corrected([found(loose, 0.9)], motion_at(20, film), is_short_clip=False)
    assert are_at([*correction.added], [visitor, *walkers(20)])
    assert are_at([*correction.removed], [loose])


def test_objects_that_touch_keep_the_teachers_labels(motion: FrameMotion) -> None:
    (left, top, right, bottom), other = walkers(20)
    thirds = [Box(left, top, left + 5, bottom), Box(right - 5, top, right, bottom)]
    correction = corrected([found(box, 0.8) for box in thirds], motion, is_short_clip=False)
    assert are_at([*correction.objects], [*thirds, other])


def test_a_mover_around_one_label_confirms_it_and_adds_no_second_box(motion: FrameMotion) -> None:
    (left, top, _, bottom), other = walkers(20)
    without_shadow = Box(left + 1, top, left + 6, bottom)
    correction = corrected([found(without_shadow, 0.4)], motion, is_short_clip=False)
    assert [(each.box, each.confidence) for each in correction.confirmed] == [(without_shadow, 1)]
    assert are_at([*correction.objects], [without_shadow, other])


def test_a_tiny_mover_replaces_a_label_that_is_too_small() -> None:
    droplet = Box(102, 16, 110, 24)

    def film(time: int) -> np.ndarray:
        return cv2.circle(street(time), (106, 20), 3, (250, 250, 0), -1) if time == 20 else street(time)

    correction = corrected([found(Box(104, 18, 108, 22), 0.9)], motion_at(20, film), is_short_clip=False)
    assert are_at([*correction.objects], [droplet, *walkers(20)])


def test_movers_far_smaller_than_the_confirmed_objects_are_not_added() -> None:
    def film(time: int) -> np.ndarray:
        return cv2.circle(street(time), (20 + 2 * time, 20), 1, (255, 255, 0), -1)

    scene = scene_of(film)
    times = 4, 10, 20, 31
    frames = [
        corrected([found(walkers(time)[0], 0.9)], scene.motion_in(film(time)), is_short_clip=False)
        for time in times
    ]
    assert [len(frame.added) for frame in frames] == [2] * 4
    for time, frame in zip(times, without_specks(frames), strict=True):
        assert are_at([*frame.objects], walkers(time))


@pytest.mark.parametrize("zoom", [4, 10])
def test_a_larger_copy_of_a_video_gets_no_more_labels(zoom: int) -> None:
    def film(time: int) -> np.ndarray:
        frame = cv2.resize(street(time), None, fx=4, fy=4)
        frame[40, 20 + 9 * time] += 110  # a speck of one pixel
        return cv2.resize(frame, None, fx=zoom / 4, fy=zoom / 4)

    scene = StaticScene.of([NumberedFrame(film(time), time) for time in range(0, 15, 3)])
    truths = {time: [Box(*(zoom * edge for edge in box)) for box in walkers(time)] for time in (17, 20, 23)}
    frames = [
        corrected([found(truth[0], 0.9)], scene.motion_in(film(time)), is_short_clip=False)
        for time, truth in truths.items()
    ]
    for frame, truth in zip(without_specks(frames), truths.values(), strict=True):
        assert are_at([*frame.objects], truth)


@pytest.mark.parametrize("size_px", [(360, 640), (1080, 1920)])
def test_a_bird_of_a_few_pixels_is_added_in_a_frame_of_any_size(size_px: tuple[int, int]) -> None:
    sky = np.full((*size_px, 3), 200, np.uint8)
    sky[200:] = cv2.resize(street(0), (size_px[1], size_px[0] - 200))

    def bird(time: int) -> Box:
        return Box(20 + 12 * time, 50, 24 + 12 * time, 54)

    def film(time: int) -> np.ndarray:
        left, top, right, bottom = bird(time)
        frame = sky.copy()
        frame[top:bottom, left:right] = 175
        return frame

    scene = StaticScene.of([NumberedFrame(film(time), time) for time in range(0, 15, 3)])
    assert are_at([*corrected([], scene.motion_in(film(20)), is_short_clip=False).added], [bird(20)])


def camera_of(film: Filming, region: np.ndarray | None = None) -> StaticCamera:
    return StaticCamera.of([NumberedFrame(film(time), time) for time in range(0, NUM_FRAMES, 3)], region)


def seen_through(region: np.ndarray, film: Filming) -> Filming:
    return lambda time: grey_outside(film(time), region)


BAND = np.zeros(SIZE_PX, bool)
BAND[36:70] = True
"""A region of interest with a quarter of the frame, and one of the walkers."""


def test_a_region_has_the_movers_of_the_whole_frame() -> None:
    film = seen_through(BAND, street)
    motion = camera_of(film, BAND).motion_in(film(20))
    assert are_at([*corrected([], motion, is_short_clip=False).added], walkers(20)[:1])


def test_a_region_hides_neither_a_moving_camera_nor_a_change_of_light() -> None:
    panning = seen_through(BAND, lambda time: np.roll(street(time), 5 * time, axis=1))
    assert camera_of(panning, BAND).obstacle == "moving_camera"
    assert camera_of(seen_through(BAND, street), BAND).motion_in(grey_outside(street(20) // 4, BAND)) is None


def in_infrared(frame: np.ndarray) -> np.ndarray:
    return np.repeat(255 - frame[..., :1], 3, 2)


@pytest.mark.parametrize("at_night", [lambda frame: frame // 4, in_infrared], ids=["dark", "infrared"])
def test_day_and_night_each_have_their_background(at_night: Callable[[np.ndarray], np.ndarray]) -> None:
    def film(time: int) -> np.ndarray:
        return at_night(street(time)) if time > 26 else cv2.add(street(time), (20, 10, 0, 0))

    camera = camera_of(film)
    for time in (10, 40):
        assert are_at(
            [*corrected([], camera.motion_in(film(time)), is_short_clip=False).added], walkers(time)
        )


def test_a_video_without_a_scene_has_its_true_cause() -> None:
    frames = [NumberedFrame(street(time) // (1 + time // 2) ** 2, time) for time in range(6)]
    assert StaticCamera.of(frames).obstacle == "changing_light"
    assert StaticCamera.of(frames[:2]).obstacle == "few_frames"


def test_a_trembling_camera_and_a_change_of_exposure_keep_the_movers() -> None:
    def film(time: int) -> np.ndarray:
        return cv2.add(np.roll(street(time), time % 2, axis=1), (time % 5 * 6,) * 3)

    assert are_at([mover.instance for mover in motion_at(20, film).movers], walkers(20))


def test_a_moving_camera_has_no_scene() -> None:
    assert scene_of(lambda time: np.roll(street(time), 2 * time, axis=1)) is None


@pytest.mark.parametrize("change", [np.flipud, lambda frame: frame // 4], ids=["cut", "night"])
def test_motion_says_nothing_about_another_view_or_light(change: Callable[[np.ndarray], np.ndarray]) -> None:
    scene = scene_of(street)
    assert scene is not None
    motion = scene.motion_in(np.ascontiguousarray(change(street(20))))
    assert motion is None


def with_clock(seconds_per_frame: float) -> Filming:
    def film(time: int) -> np.ndarray:
        frame = street(time)
        minutes, seconds = divmod(round(50 + time * seconds_per_frame), 60)
        frame[:20, 100:] = 0
        return cv2.putText(frame, f"{minutes:02d}:{seconds:02d}", (104, 15), 0, 0.5, (255, 255, 255), 2)

    return film


def with_waves(time: int) -> np.ndarray:
    frame = street(time)
    frame[:30] = cv2.resize(np.random.default_rng(time).integers(40, 220, (8, 20, 1), np.uint8), (160, 30))[
        ..., None
    ]
    return frame


def with_lamp(time: int) -> np.ndarray:
    frame = street(time)
    frame[:36, 90:] = cv2.convertScaleAbs(frame[:36, 90:], alpha=1.5 if time in (7, 20, 44) else 1)
    return frame


@pytest.mark.parametrize(
    "film",
    [*map(with_clock, (0.3, 1, 7)), with_waves, with_lamp],
    ids=["slow", "clock", "fast", "waves", "lamp"],
)
def test_what_changes_in_place_is_no_object(film: Filming) -> None:
    scene = scene_of(film)
    assert scene is not None
    for time in (1, 7, 20, 31, 44):
        motion = scene.motion_in(film(time))
        assert motion is not None
        assert are_at([*corrected([], motion, is_short_clip=False).added], walkers(time))


def test_the_co_teacher_leads_in_a_still_image() -> None:
    seen, missed = walkers(0)
    part = Box(missed.left, missed.top, missed.left + WALKER_PX // 3, missed.bottom)
    of_teacher = [found(seen, 0.9), found(PAINT, 0.6), found(part, 0.2)]
    correction = relabelled(of_teacher, [found(seen, 0.7), found(missed, 0.7)])
    confidences = {Box(*map(round, instance.box)): instance.confidence for instance in correction.objects}
    assert confidences[seen] == confidences[missed] == 1
    assert confidences[PAINT] == IGNORED_CONFIDENCE


@pytest.mark.parametrize("of_teacher", [[], walkers(0)])
def test_what_only_the_co_teacher_sees_in_a_still_is_ignored(of_teacher: list[Box]) -> None:
    correction = relabelled([found(box, 0.9) for box in of_teacher], [found(PAINT, 0.9)])
    assert not correction.added
    assert [each.confidence for each in correction.objects if each.box == PAINT] == [IGNORED_CONFIDENCE]


def test_the_check_counts_missed_movers_and_objects_that_never_move(motion: FrameMotion) -> None:
    seen, missed = walkers(20)
    speck = Box(missed.left, missed.top, missed.left + WALKER_PX // 3, missed.top + WALKER_PX // 3)
    counts = compare_with_motion([found(box, 0.9) for box in (seen, speck, PAINT)], motion)
    assert counts == MotionCounts(movers=2, found_movers=1, objects=3, still_objects=1)
    assert compare_with_motion([], motion) == MotionCounts(movers=2)


@pytest.mark.parametrize(
    ("confidence", "score", "is_kept"),
    [(IGNORED_CONFIDENCE, 0.4, False), (IGNORED_CONFIDENCE, 0.66, True), (0.05, 0.4, False)],
    ids=["paint", "resting animal", "background"],
)
def test_the_threshold_cuts_off_what_rests_only_if_it_scores_lower(
    confidence: float, score: float, is_kept: bool
) -> None:
    sure = [found(box, 0.9) for box in walkers(0)]
    detected = [*map(found, (*walkers(0), PAINT), (0.68, 0.6, score))]
    image = ImageComparison.of_boxes((128, 160), boxes_of([]), boxes_of([]), detected)
    rule = LabelRule(min_confidence=0.3, full_confidence=0.9)
    threshold = threshold_without_examples([(image, [*sure, found(PAINT, confidence)])] * 3, rule)
    assert threshold <= 0.6
    assert (threshold <= score) == is_kept


def test_doubtful_labels_do_not_raise_the_count() -> None:
    labels = [found(walkers(0)[0], 0.9), found(PAINT, 0.4)]
    detected = [*map(found, walkers(0), (0.7, 0.4))]
    image = ImageComparison.of_boxes((128, 160), boxes_of([]), boxes_of([]), detected)
    rule = LabelRule(min_confidence=0.3, full_confidence=0.9)
    assert 0.4 < threshold_without_examples([(image, labels)], rule) < 0.7
