"""The labeller's pseudo-labels, and the agreement of masks with motion."""

from collections.abc import Callable

import cv2
import numpy as np
import pytest
import torch

from gwm_model.learning.labeller import (
    OUTDOORS_FILE,
    SCALE,
    WEIGHTS_FILE,
    FrameLabel,
    labels_of_cues,
    motion_cues,
    without_overlays,
)
from gwm_model.learning.motion_agreement import motion_agreement
from gwm_model.learning.pseudo_labels import SURE
from gwm_model.scene.alignment import alignment
from gwm_model.scene.background import Background, NumberedFrame, temporal_variation
from tests.helpers.paths import PROJECT

HEIGHT, WIDTH, NUM_FRAMES = 72, 128, 16
"""The grid of the masks; frames have SCALE times its size."""
SIZE = SCALE * WIDTH, SCALE * HEIGHT
PICTURE = cv2.imread(str(PROJECT / "infra/guides/pictures/cutouts.jpg"), cv2.IMREAD_COLOR_RGB)
SCENERY = cv2.resize(np.random.default_rng(0).integers(90, 200, (30, 60, 3), np.uint8), (480, 240))
NO_OPINION = np.full((HEIGHT, WIDTH), -2.0, np.float32)
"""The general model's logits where it knows none of the objects."""

Boxes = Callable[[int], list[tuple[int, int, int, int]]]
"""Top, left, height and width of a frame's objects, in cells."""
Camera = Callable[[int], np.ndarray]
"""From the scenery to a frame."""


def camera(shift_px: Callable[[int], float] = lambda _: 0, zoom: float = 0.0) -> Camera:
    return lambda t: (
        cv2.getRotationMatrix2D((200, 110), 0, 1 + zoom * t) - [[0, 0, 70 + shift_px(t)], [0, 0, 40]]
    )


CAMERAS = {
    "stands": camera(),
    "shakes": camera(lambda t: 3 * np.sin(5 * t)),
    "pans": camera(lambda t: 4 * t),
    "zooms": camera(zoom=0.015),
}


def filmed(boxes: Boxes, view: Camera = CAMERAS["stands"]) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Noisy frames of dark boxes, their masks on the grid, and their flow."""
    frames = np.stack([cv2.warpAffine(SCENERY, view(t), SIZE) for t in range(NUM_FRAMES)])
    masks, flows = (
        np.zeros((NUM_FRAMES, HEIGHT, WIDTH), np.bool_),
        np.zeros((NUM_FRAMES, 2, *SIZE[::-1]), np.float32),
    )
    pixels = np.stack([*np.mgrid[: SIZE[1], : SIZE[0]][::-1], np.ones(SIZE[::-1])])
    for t in range(NUM_FRAMES):
        step = view(t + 1) @ np.linalg.inv(np.vstack([view(t), [0, 0, 1]])) - np.eye(3)[:2]
        flows[t] = np.tensordot(step, pixels, 1)
        for (top, left, height, width), later in zip(boxes(t), boxes(t + 1), strict=True):
            masks[t, top : top + height, left : left + width] = True
            rows, columns = (
                slice(SCALE * top, SCALE * (top + height)),
                slice(SCALE * left, SCALE * (left + width)),
            )
            frames[t, rows, columns] = 30
            flows[t, :, rows, columns] = SCALE * np.array([later[1] - left, later[0] - top])[:, None, None]
    return (frames + np.random.default_rng(1).normal(0, 2, frames.shape)).astype(np.uint8), masks, flows


def labelled(frames: np.ndarray, flows: np.ndarray, t: int, prior: np.ndarray = NO_OPINION) -> FrameLabel:
    timed = [*map(NumberedFrame, frames, range(NUM_FRAMES))]
    view = timed[NUM_FRAMES // 2]
    background = Background.around(view, timed, []).moved(alignment(view.picture, frames[t]))
    frame_cues = motion_cues(frames[t], background, temporal_variation(frames), flows[t : t + 1])
    return labels_of_cues([frame_cues], prior[None])[0]


def moving(*given: object) -> np.ndarray:
    return labelled(*given).label > SURE / 2


def overlap(mask: np.ndarray, other: np.ndarray) -> float:
    return (mask & other).sum() / (mask | other).sum()


@pytest.mark.parametrize(
    "boxes",
    [
        pytest.param(lambda t: [(30, 10 + 3 * t, 5, 4)], id="small"),
        pytest.param(lambda t: [(30, 40 + t // 2, 14, 3)], id="slow"),
        pytest.param(lambda t: [(4 + 11 * n, 5 + 12 * n + 2 * t, 7, 6) for n in range(6)], id="many"),
        pytest.param(lambda t: [(52, 5 * t, 20, 25)], id="at the border"),
    ],
)
def test_what_moves_is_the_object_though_the_general_model_does_not_know_it(boxes: Boxes) -> None:
    frames, masks, flows = filmed(boxes)
    assert np.mean([overlap(moving(frames, flows, t), masks[t]) for t in (1, 8, 14)]) > 0.7


@pytest.mark.parametrize("name", CAMERAS)
def test_what_stands_out_but_stands_still_is_scenery_whatever_the_camera_does(name: str) -> None:
    frames, masks, flows = filmed(lambda t: [(45, 10 + 5 * t, 12, 10)], CAMERAS[name])
    prior = NO_OPINION.copy()
    prior[5:25, 70:90] = 3.0
    assert overlap(moving(frames, flows, 10, prior), masks[10]) > 0.7


@pytest.mark.parametrize("name", CAMERAS)
def test_frames_are_aligned_within_a_pixel(name: str) -> None:
    frames, _, _ = filmed(lambda t: [(20, 5 * t, 40, 30)], view := CAMERAS[name])
    points = np.array([[170, 220, 270], [80, 140, 110], [1, 1, 1]])
    found = alignment(frames[2], frames[12]) @ np.vstack([view(2) @ points, np.ones(3)])
    assert np.abs(found[:2] / found[2] - view(12) @ points).max() < 1
    assert alignment(cv2.resize(PICTURE, SIZE), frames[12]) is None


def test_an_empty_view_is_empty_and_a_change_of_exposure_is_no_object() -> None:
    frames, _, flows = filmed(lambda _: [])
    frames[5] += 35
    assert not moving(frames, flows, 5).any()


@pytest.mark.parametrize("stops_at", [10, 3])
def test_what_pauses_is_still_the_object_even_for_most_of_the_time(stops_at: int) -> None:
    frames, masks, flows = filmed(lambda t: [(30, 10 + 110 // (stops_at + 3) * min(t, stops_at), 14, 10)])
    assert not flows[13].any()
    assert overlap(moving(frames, flows, 13), masks[13]) > 0.7


def test_what_visitors_hide_most_of_the_time_is_scenery_though_it_stands_out() -> None:
    frames, _, flows = filmed(lambda _: [])
    frames[:, 60:100, 110:140] = 240
    prior, visitor = NO_OPINION.copy(), np.zeros((HEIGHT, WIDTH), np.bool_)
    prior[30:50, 55:70], visitor[20:60, 50:75] = 2.5, True
    for visit, colour in (
        ([1, 2, 3, 4], (20, 20, 20)),
        ([6, 7, 8], (70, 20, 10)),
        ([10, 11, 12, 13], (10, 40, 70)),
    ):
        frames[visit, 40:120, 100:150] = colour
    assert not moving(frames, flows, 5, prior).any()
    assert overlap(moving(frames, flows, 7, prior), visitor) > 0.8


def test_a_clock_before_a_panning_camera_is_no_object_and_leaves_the_flow() -> None:
    frames, masks, flows = filmed(lambda t: [(15, 10 + 5 * t, 12, 10)], CAMERAS["pans"])
    for t, frame in enumerate(frames):
        cv2.putText(frame, f"12:47:{t:02d}", (150, 130), cv2.FONT_HERSHEY_SIMPLEX, 0.5, (255, 255, 255), 2)
    flows[:, :, 118:132, 150:222] = 0
    label, is_overlay = labelled(frames, flows, 8)
    assert overlap(label > SURE / 2, masks[8]) > 0.7
    flow = without_overlays(flows[8, :, ::SCALE, ::SCALE], is_overlay)
    assert np.median(flow[0, 59:66, 75:111]) == pytest.approx(-4, abs=0.2)
    assert (flow[0][masks[8]] == 10).all()


def test_its_weights_are_small() -> None:
    assert WEIGHTS_FILE.stat().st_size + OUTDOORS_FILE.stat().st_size < 2e6


def test_agreement_with_the_flow_of_a_moving_camera() -> None:
    truth = torch.zeros(HEIGHT, WIDTH, dtype=torch.bool)
    truth[20:45, 70:100] = True
    camera = torch.linspace(1, 4, WIDTH).expand(1, 2, HEIGHT, WIDTH)
    flow = camera + 6 * truth
    assert motion_agreement(truth, flow, None) > 0.8
    assert motion_agreement(truth.flip(1), flow, None) < 0.1
    assert motion_agreement(truth & False, flow, None) == pytest.approx(0, abs=1e-3)
    assert motion_agreement(truth, camera, None) is None


def test_near_ground_is_no_object_though_it_explains_more_flow_than_the_object() -> None:
    truth, ground = torch.zeros(2, HEIGHT, WIDTH, dtype=torch.bool)
    truth[20:35, 70:90], ground[48:] = True, True
    parallax = 12 * torch.linspace(-2, 1, HEIGHT).clamp_min(0)[:, None].expand(1, 2, -1, WIDTH)
    flow = parallax + 3 * truth
    assert motion_agreement(truth, flow, None) > 0.5
    assert motion_agreement(ground, flow, None) < 0.2


def test_scenery_in_a_mask_disagrees_with_a_fixed_camera_though_it_explains_the_flow() -> None:
    truth = torch.zeros(HEIGHT, WIDTH, dtype=torch.bool)
    truth[40:50, 70:76] = True
    flow, with_wall = 3.0 * truth.expand(1, 2, -1, -1), truth.clone()
    with_wall[:15] = True
    assert motion_agreement(truth, flow, SURE * truth.float()) == 1
    assert motion_agreement(with_wall, flow, SURE * truth.float()) < 0.05
    assert motion_agreement(truth, flow, torch.zeros(HEIGHT, WIDTH)) is None
