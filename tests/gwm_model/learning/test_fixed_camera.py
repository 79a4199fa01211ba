"""Pseudo-labels of fixed cameras, the loss that learns from them, and the agreement of masks with motion."""

from collections.abc import Callable

import cv2
import numpy as np
import pytest
import torch

from gwm_model.learning.fixed_camera import NO_LABEL, UNSURE, Background, may_be_fixed, pseudo_label
from gwm_model.learning.motion_agreement import motion_agreement
from gwm_model.learning.pseudo_labels import pseudo_label_loss

HEIGHT, WIDTH, NUM_FRAMES = 72, 128, 16
SCENERY = cv2.resize(np.random.default_rng(0).integers(90, 200, (18, 48, 3), np.uint8), (192, HEIGHT))
NO_OPINION = np.full((HEIGHT, WIDTH), -3.0, np.float32)
"""The general model's logits where it knows none of the objects."""

Boxes = Callable[[int], list[tuple[int, int, int, int]]]
"""Top, left, height and width of a frame's objects."""


def filmed(boxes: Boxes, pan_px: int = 0) -> tuple[np.ndarray, np.ndarray]:
    """Noisy frames of dark boxes, and their masks."""
    frames = np.stack([SCENERY[:, pan_px * t :][:, :WIDTH] for t in range(NUM_FRAMES)])
    masks = np.zeros(frames.shape[:3], np.bool_)
    for t, mask in enumerate(masks):
        for top, left, height, width in boxes(t):
            mask[top : top + height, left : left + width] = True
    frames[masks] = 30
    return (frames + np.random.default_rng(1).normal(0, 3, frames.shape)).astype(np.uint8), masks


def label_of(frames: np.ndarray, t: int, prior: np.ndarray = NO_OPINION) -> np.ndarray | None:
    background = Background.of(frames)
    return pseudo_label(frames[t], background, background, prior)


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
    frames, masks = filmed(boxes)
    for t in (1, 8, 14):
        assert overlap(label_of(frames, t) == 1, masks[t]) > 0.7


def test_a_change_of_exposure_is_no_object() -> None:
    frames, masks = filmed(lambda t: [(30, 10 + 5 * t, 12, 10)])
    frames[8] += 35
    assert overlap(label_of(frames, 8) == 1, masks[8]) > 0.7


def test_what_stands_out_but_stands_still_is_scenery() -> None:
    frames, _ = filmed(lambda t: [(5, 100, 20, 20), (45, 10 + 5 * t, 12, 10)])
    prior = NO_OPINION.copy()
    prior[5:25, 100:120] = 3.0
    assert not label_of(frames, 8, prior)[:30].any()


def test_an_object_that_lingers_is_not_called_scenery() -> None:
    """The median frame shows it too. If the general model knows it, it is labelled; otherwise it teaches nothing."""
    frames, masks = filmed(lambda t: [(30, 60, 8, 4)])
    frames[masks] += np.repeat(np.arange(NUM_FRAMES, dtype=np.uint8) * 4, 32)[
        :, None
    ]  # it turns in the light
    assert (label_of(frames, 8)[masks[8]] == UNSURE).all()
    assert (label_of(frames, 8, np.where(masks[8], 3.0, NO_OPINION))[masks[8]] == 1).all()


def test_a_camera_that_moves_has_no_pseudo_label() -> None:
    frames, _ = filmed(lambda t: [(30, 10 + 5 * t, 12, 10)], pan_px=2)
    assert all(label_of(frames, t) is None for t in range(NUM_FRAMES))
    flow = np.zeros((1, 2, HEIGHT, WIDTH), np.float32)
    flow[..., :70] = 5.0
    assert may_be_fixed(flow)
    assert not may_be_fixed(flow + 2.0)


def test_the_loss_follows_a_fixed_cameras_label_and_elsewhere_the_general_model() -> None:
    labels = torch.tensor([[[1.0, 0.0, UNSURE]], [[NO_LABEL] * 3]])
    prior = torch.tensor([[[-3.0, 3.0, 3.0]], [[3.0, -1.0, -3.0]]])
    logits = torch.zeros(2, 1, 3, requires_grad=True)
    pseudo_label_loss(logits, prior, labels).backward()
    fixed, moving = -logits.grad[:, 0]
    assert fixed.sign().tolist() == [1, -1, 0]
    assert moving[0] > 0 > moving[1] > moving[2]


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
    assert motion_agreement(truth, flow, truth.float()) == 1
    assert motion_agreement(with_wall, flow, truth.float()) < 0.05
    assert motion_agreement(truth, flow, torch.zeros(HEIGHT, WIDTH)) is None
