from dataclasses import replace

import pytest
import torch
from torch.nn import functional as F

from gwm_model.config import ObjectiveConfig, SegmenterConfig
from gwm_model.flow.flow_refinement import explain_flow
from gwm_model.learning.objective import training_loss
from gwm_model.learning.self_training import self_training_loss, sharpened
from gwm_model.learning.training import SegmenterLoss, TrainBatch
from gwm_model.networks.segmenter import build_segmenter

ROWS, COLUMNS = 24, 40
FINER = 3


def red_box():
    """A red box that moves right on a blue ground that moves left: image, flow, truth, and a mask beside the truth."""
    truth = torch.zeros(1, ROWS * FINER, COLUMNS * FINER)
    truth[:, 20:50, 31:82] = 1.0
    images = torch.stack([0.2 + 0.6 * truth, 0.3 + 0 * truth, 0.8 - 0.6 * truth], 1)
    covered = F.interpolate(truth[:, None], (ROWS, COLUMNS), mode="area")
    flow = torch.cat([6 * covered - 2, 0.1 * covered], 1)
    beside = F.interpolate(truth[:, None].roll((6, -9), (2, 3)), (ROWS, COLUMNS), mode="area")[:, 0]
    object_mask = 0.15 + 0.7 * beside
    return images, flow, truth[0] > 0.5, torch.stack([1 - object_mask, object_mask], 1)


def wrong_pixels(probability: torch.Tensor, truth: torch.Tensor) -> int:
    finer = F.interpolate(probability[None, None], truth.shape, mode="bilinear")[0, 0]
    return int(((finer > 0.5) != truth).sum())


@pytest.mark.parametrize("finer", [1, 2])
def test_a_mask_takes_the_shape_of_what_moves_on_whatever_grid_the_flow_is(finer: int) -> None:
    _, flow, truth, masks = red_box()
    flow = F.interpolate(flow, scale_factor=finer, mode="bilinear")[:, None]
    found = explain_flow(masks[:, 1], flow, torch.ones(1, 1, dtype=torch.bool))
    assert wrong_pixels(found[0], truth) < wrong_pixels(masks[0, 1], truth) / 4


def test_only_flows_that_exist_have_a_say() -> None:
    _, flow, _, masks = red_box()
    flow, mask = torch.stack([flow, 1e3 * torch.randn(flow.shape)], 1), masks[:, 1]
    first_only = explain_flow(mask, flow, torch.tensor([[True, False]]))
    assert torch.equal(first_only, explain_flow(mask, flow[:, :1], torch.tensor([[True]])))
    assert torch.equal(explain_flow(mask, flow, torch.zeros(1, 2, dtype=torch.bool)), mask)


@pytest.mark.parametrize("motion", [0.0, 5.0])
def test_flow_that_one_motion_explains_changes_no_decision(motion: float) -> None:
    """A camera that pans tells nothing about the object; nor is there anything to tell of empty and full masks."""
    pan, has_flow = torch.full((1, 1, 2, ROWS, COLUMNS), motion), torch.ones(1, 1, dtype=torch.bool)
    for mask in (red_box()[3][:, 1], torch.zeros(1, ROWS, COLUMNS), torch.ones(1, ROWS, COLUMNS)):
        found = explain_flow(mask, pan, has_flow)
        assert torch.equal(found > 0.5, mask > 0.5)
        assert ((found >= 0) & (found <= 1)).all()


def test_in_training_a_mask_becomes_what_its_frames_flow_and_edges_say() -> None:
    images, flow, truth, masks = red_box()
    target = sharpened(masks, flow[:, None], images)
    assert wrong_pixels(target[0, 1], truth) < wrong_pixels(masks[0, 1], truth) / 10
    torch.testing.assert_close(target.sum(1), torch.ones(1, *truth.shape), rtol=0, atol=0.02)
    still = torch.zeros_like(flow)  # what one frame does not show, another does
    for flows in ([still, flow], [flow, still]):
        target = sharpened(masks, torch.stack(flows, 1), images)
        assert wrong_pixels(target[0, 1], truth) < wrong_pixels(masks[0, 1], truth) / 10


def test_the_gradient_pulls_towards_the_target_and_not_the_target_along() -> None:
    images, flow, _, masks = red_box()
    images = F.interpolate(images, (ROWS, COLUMNS), mode="area")
    logits = masks.log().requires_grad_()
    self_training_loss(logits, flow[:, None], images).backward()
    expected = (masks - sharpened(masks, flow[:, None], images)) / (ROWS * COLUMNS)
    torch.testing.assert_close(logits.grad, expected, rtol=0, atol=1e-5)  # the target's sums are near 1


@pytest.mark.parametrize(("progress", "learns"), [(0.49, False), (0.5, True)])
def test_masks_learn_from_themselves_in_the_second_half(progress: float, learns: bool) -> None:
    config = SegmenterConfig(architecture="unet", height_px=48, width_px=80, hidden_channels=8)
    objective = ObjectiveConfig(self_training_weight=0.7)
    module = SegmenterLoss(build_segmenter(config), objective).eval()
    images, flow = (F.interpolate(maps, (48, 80), mode="bilinear") for maps in red_box()[:2])
    both = torch.stack([flow, flow.flip(3)], 1)  # to two other frames, which say different things
    batch = TrainBatch(images, [], both, progress).to("cpu")
    with torch.no_grad():
        logits = module.segmenter.logits([], images)
        masks = logits.softmax(1)
        expected = sum(training_loss(masks, each, objective) for each in both.unbind(1)) / 2
        learned = 0.7 * self_training_loss(logits, both, images) if learns else 0.0
        torch.testing.assert_close(module(batch), expected + learned)
        module.objective = replace(objective, self_training_weight=0.0)
        torch.testing.assert_close(module(batch), expected)
