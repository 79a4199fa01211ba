"""The network sees keyframes only, and the other frames lose nothing by it. A colour threshold stands in for it."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import cv2
import numpy as np
import pytest
import torch

from gwm_model.config import RefineConfig
from gwm_model.detector.interface import NetworkOutput
from gwm_model.images import InputSize, digest_of
from gwm_model.inference.keyframes import MIN_IOU, carried_outputs, predict_keyframes
from gwm_model.inference.object_finder import default_finder
from gwm_model.inference.postprocess import Prediction, postprocess
from gwm_model.inference.predictor import VideoPredictor
from gwm_model.inference.video import predict_video
from gwm_model.networks.segmenter import general_segmenter
from gwm_model.postprocessing import carrying
from gwm_model.postprocessing.carrying import MAX_GAP_FRAMES, FrameMotion, Span
from gwm_model.postprocessing.components import iou
from tests.helpers import small_things

SIZE_PX = (126, 224)
NUM_FRAMES = MAX_GAP_FRAMES + 1
RED = (230, 110, 110)
"""Only objects are so red."""
UNREFINED = RefineConfig(method="none")


def is_red(frames: np.ndarray) -> np.ndarray:
    return frames[..., 0].astype(int) - frames[..., 1] > 8


@dataclass(frozen=True, kw_only=True)
class RedThings(VideoPredictor):
    """Its object score is the mean brightness."""

    seen: list[np.ndarray] = field(default_factory=list)
    highest: float = 1.0
    inputs = InputSize(SIZE_PX, 1)

    def predict(self, images: Sequence[Any], *_: Any, **__: Any) -> list[NetworkOutput]:
        self.seen.extend(images)
        maps = [self.highest * torch.from_numpy(is_red(image)).float() for image in images]
        return [
            NetworkOutput(each[None], None, each, object_score=torch.tensor(image.mean() / 255))
            for each, image in zip(maps, images, strict=True)
        ]


def pan(num_frames: int = NUM_FRAMES, seed: int = 0) -> np.ndarray:
    """Frames of a grey texture that moves to the left, by a pixel in each."""
    coarse = np.random.default_rng(seed).integers(70, 190, (22, 50), np.uint8)
    texture = cv2.cvtColor(cv2.resize(coarse, None, fx=6, fy=6), cv2.COLOR_GRAY2RGB)
    return np.stack([texture[: SIZE_PX[0], time : time + SIZE_PX[1]] for time in range(num_frames)])


def walk(num_frames: int = NUM_FRAMES, seed: int = 0, start_px: int = 50) -> np.ndarray:
    """The pan, through which a large object moves to the right."""
    frames = pan(num_frames, seed)
    for time, frame in enumerate(frames):
        cv2.circle(frame, (start_px + time, 63), 30, RED, -1)
    return frames


def motion_of(frames: np.ndarray) -> FrameMotion:
    return FrameMotion.of(list(frames), range(len(frames)), RedThings.inputs)


def segment(
    frames: np.ndarray, refine: RefineConfig = UNREFINED, within: np.ndarray | None = None
) -> tuple[list[Prediction], list[int]]:
    """Returns the prediction of each frame, and the frames that the network has seen."""
    network = RedThings()
    motion = motion_of(frames)
    of_keyframes = predict_keyframes(network, motion, list(frames))
    assert len(network.seen) == len(of_keyframes)
    outputs = carried_outputs(motion, of_keyframes, list(frames), refine, has_region=within is not None)
    predictions = [
        postprocess(output, SIZE_PX, frame, refine, within=within)
        for output, frame in zip(outputs, frames, strict=True)
    ]
    return predictions, list(of_keyframes)


def worst_iou(predictions: Sequence[Prediction], truths: np.ndarray) -> float:
    return min(iou(prediction.mask, truth) for prediction, truth in zip(predictions, truths, strict=True))


@pytest.fixture(autouse=True, scope="module")
def remembered_flows() -> Any:
    """Most frames recur in many cases."""
    compute = carrying._flow
    flows = {}

    def flow(estimator: Any, *pictures: np.ndarray) -> np.ndarray:
        key = pictures[0].shape, *map(digest_of, pictures)
        if key not in flows:
            flows[key] = compute(estimator, *pictures)
        return flows[key]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(carrying, "_flow", flow)
        yield


@pytest.mark.parametrize("refine", [UNREFINED, RefineConfig(method="guided_filter")])
def test_few_keyframes_give_the_masks_of_smooth_motion(refine: RefineConfig) -> None:
    frames = walk()
    predictions, seen = segment(frames, refine)
    assert len(seen) <= 5
    assert worst_iou(predictions, is_red(frames)) > 0.9
    for frame in seen:
        (output,) = predict_video(RedThings(refine=refine), [frames[frame]])
        alone = postprocess(output, SIZE_PX, frames[frame], refine)
        assert np.array_equal(predictions[frame].probability, alone.probability)


@pytest.mark.parametrize(
    "length", [1, *(pytest.param(each, marks=pytest.mark.slow) for each in (2, 3, 4, 5))]
)
def test_a_small_object_is_found_in_the_few_frames_that_show_it_and_in_no_other(length: int) -> None:
    """It is beside a large object, so it hardly changes the IoU of two masks."""
    beside_the_large = np.s_[:, 120:]
    for first in range(NUM_FRAMES - length + 1):
        frames = walk()
        for time in range(first, first + length):
            cv2.circle(frames[time], (150 + 2 * time, 40), 4, RED, -1)
        predictions, _ = segment(frames)
        for prediction, truth in zip(predictions, is_red(frames), strict=True):
            assert iou(prediction.mask[beside_the_large], truth[beside_the_large]) > 0.5, first


def test_a_brief_object_is_found_in_dim_footage() -> None:
    frames = walk()
    cv2.circle(frames[5], (160, 40), 5, RED, -1)
    predictions, _ = segment(frames // 5)
    assert predictions[5].mask[40, 160]


@pytest.mark.parametrize("light", [1, 0.1])
def test_a_thin_faint_visitor_on_a_plain_background_makes_a_keyframe(light: float) -> None:
    frames = np.full((NUM_FRAMES, *SIZE_PX, 3), 180, np.uint8)
    cv2.line(frames[8], (100, 60), (112, 60), (150, 150, 150) if light == 1 else (80, 80, 80))
    assert 8 in motion_of((frames * light).astype(np.uint8)).keyframes


@pytest.mark.parametrize("seed", range(3))
def test_noise_alone_makes_no_keyframe(seed: int) -> None:
    frames = np.random.default_rng(seed).normal(20, 3, (NUM_FRAMES, *SIZE_PX, 3)).round().astype(np.uint8)
    motion = motion_of(frames)
    assert motion.keyframes == [0, 16]
    assert Span(motion, 0, 16).is_still()


def test_a_mask_that_vanishes_while_it_is_carried_sends_its_frame_to_the_network() -> None:
    """The flow of the middle frame leads past the object of both ends."""
    pictures = np.full((3, *SIZE_PX, 3), 100, np.uint8)
    probability = np.zeros(SIZE_PX, np.float32)
    probability[50:60, 5:15] = 1
    for shift_px, agrees in ((0, True), (20, False)):
        flow = np.full((*SIZE_PX, 2), shift_px, np.float32)
        motion = FrameMotion(list(pictures), {(1, 0): flow, (1, 2): flow}, keyframes=[0, 2])
        assert Span(motion, 0, 2).agrees({0: probability, 2: probability}, MIN_IOU) == agrees


@pytest.mark.parametrize(("moves", "num_seen"), [(True, NUM_FRAMES), (False, 2)])
def test_an_undecided_network_sees_every_frame_in_which_anything_moves(moves: bool, num_seen: int) -> None:
    frames = np.full((NUM_FRAMES, *SIZE_PX, 3), 100, np.uint8)
    for time, frame in enumerate(frames):
        cv2.circle(frame, (60 + 3 * time * moves, 63), 20, RED, -1)
    network = RedThings(highest=0.4)
    assert len(predict_keyframes(network, motion_of(frames), list(frames))) == num_seen


@pytest.mark.slow
@pytest.mark.parametrize("scene", small_things.SCENES[::3], ids=str)
def test_the_real_network_finds_a_small_thing_as_often_as_with_every_frame(scene: small_things.Scene) -> None:
    frames, truths = small_things.film(scene, seed=1)
    video = torch.from_numpy(frames).permute(0, 3, 1, 2)
    finder = default_finder(general_segmenter())
    by_default, with_every_frame = (
        small_things.num_found(finder.find_in_video(video, every_frame=every).numpy(), truths)
        for every in (False, True)
    )
    assert by_default >= 0.9 * with_every_frame


def test_the_network_sees_more_frames_where_its_masks_disagree() -> None:
    """The object turns red so slightly that the pictures explain each other."""
    frames = pan()
    for time in range(6, NUM_FRAMES):
        frames[time, 40:80, 100 - time : 140 - time] += np.array([5, 0, 0], np.uint8)
        frames[time, 40:80, 100 - time : 140 - time] -= np.array([0, 5, 0], np.uint8)
    assert motion_of(frames).keyframes == [0, 16]
    predictions, seen = segment(frames)
    assert {5, 6} <= set(seen)
    assert worst_iou(predictions, is_red(frames)) > 0.9


@pytest.mark.parametrize(("colour_change", "agrees"), [(0, True), (20, False)])
def test_masks_may_differ_in_a_limb_only_where_the_flow_is_right(colour_change: int, agrees: bool) -> None:
    pictures = np.full((3, *SIZE_PX, 3), 100, np.uint8)
    leg = np.s_[80:120, 100:108]
    pictures[1][leg] += colour_change
    body = np.zeros(SIZE_PX, np.float32)
    body[30:80, 90:115] = 1
    with_leg = body.copy()
    with_leg[leg] = 1
    at_rest = np.zeros((*SIZE_PX, 2), np.float32)
    motion = FrameMotion(list(pictures), {(1, 0): at_rest, (1, 2): at_rest}, keyframes=[0, 2])
    assert Span(motion, 0, 2).agrees({0: body, 2: with_leg}, MIN_IOU) == agrees


def test_keyframes_lie_as_far_apart_as_they_can() -> None:
    frames = pan(2 * MAX_GAP_FRAMES)
    cv2.circle(frames[11], (150, 40), 5, RED, -1)
    motion = motion_of(frames)
    assert motion.keyframes == [0, 11, 11 + MAX_GAP_FRAMES, len(frames) - 1]


def test_nothing_is_carried_over_a_cut() -> None:
    frames = np.concatenate([walk(6), walk(5, seed=1, start_px=160)])
    predictions, seen = segment(frames)
    assert {5, 6} <= set(seen)
    assert worst_iou(predictions, is_red(frames)) > 0.9


def test_the_network_sees_every_frame_of_a_time_lapse() -> None:
    frames = pan(1).repeat(6, 0)
    for time, frame in enumerate(frames):
        cv2.circle(frame, (20 + 75 * time % 190, 20 + 17 * time), 10, RED, -1)
    assert segment(frames)[1] == [*range(6)]


@pytest.mark.parametrize("num_frames", [1, 2, 3])
def test_a_video_of_a_few_frames_has_a_mask_for_each(num_frames: int) -> None:
    frames = walk(num_frames)
    assert worst_iou(segment(frames)[0], is_red(frames)) > 0.9


@pytest.mark.parametrize("size_px", [(14, 56), (56, 14), (1, 1)])
def test_tiny_frames_have_a_motion(size_px: tuple[int, int]) -> None:
    assert motion_of(np.zeros((3, *size_px, 3), np.uint8)).keyframes == [0, 2]


def test_sections_and_missing_frames_end_at_keyframes() -> None:
    positions = [60, 61, 62, 63, 64, 65, 66, 68, 69, 70]
    motion = FrameMotion.of([pan(1)[0]] * len(positions), positions, RedThings.inputs)
    assert [positions[index] for index in motion.keyframes] == [60, 63, 64, 66, 68, 70]


def test_carried_masks_stay_in_the_region_of_interest() -> None:
    frames = walk()
    within = np.zeros(SIZE_PX, np.bool_)
    within[:, :60] = True
    predictions, _ = segment(frames, within=within)
    assert not any(prediction.mask[~within].any() for prediction in predictions)
    assert worst_iou(predictions, is_red(frames) & within) > 0.85


def test_object_scores_are_interpolated() -> None:
    frames = pan(1) + np.arange(5, dtype=np.uint8).reshape(-1, 1, 1, 1)
    predictions, seen = segment(frames)
    assert seen == [0, 4]
    assert [each.object_score for each in predictions] == pytest.approx(frames.mean((1, 2, 3)) / 255)


@pytest.mark.parametrize("refine", [UNREFINED, RefineConfig(method="guided_filter")])
def test_an_object_that_crosses_a_region_of_interest_between_two_keyframes_is_found(
    refine: RefineConfig,
) -> None:
    frames = pan(17)
    for time, frame in enumerate(frames):
        cv2.circle(frame, (140 - time, 63), 2, RED, -1)  # it moves with the scene, so both ends explain it
    within = np.zeros(SIZE_PX, np.bool_)
    within[:, 132] = True
    predictions, seen = segment(frames, refine, within)
    assert seen == [0, 16]
    assert predictions[8].mask[63, 132]
    assert not any(prediction.mask[~within].any() for prediction in predictions)
