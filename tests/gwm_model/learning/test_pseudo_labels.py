"""The targets that the default head takes from pseudo-labels, and how its regions share what moves."""

import pytest
import torch

from gwm_model.learning.objective import motion_loss
from gwm_model.learning.pseudo_labels import (
    NO_LABEL,
    SURE,
    MotionTargets,
    masks_for_motion_loss,
    motion_targets,
    pseudo_label_loss,
)

FAST = (..., slice(5, 15), slice(5, 15))
OTHER = (..., slice(22, 34), slice(30, 50))
SIZE = 40, 64


def other_object(
    *, speed_px: float, label: int, is_salient: bool = True, fast_px: float = 10.0, noise_px: float = 0.03
) -> tuple[float, float]:
    """Returns the mean target and confidence of a second object, beside a fast one and under a camera that pans."""
    flow = 3 + noise_px * torch.randn(1, 2, 2, *SIZE)
    flow[FAST] += fast_px
    flow[OTHER] += speed_px
    labels = torch.zeros(1, *SIZE)
    labels[FAST] = SURE
    labels[OTHER] = label
    prior = torch.full_like(labels, -4.0)
    prior[OTHER] = 4.0 if is_salient else -4.0
    targets = motion_targets(labels, prior, flow)
    return targets.moving[OTHER].mean().item(), targets.confidence[OTHER].mean().item()


@pytest.mark.parametrize(("speed_px", "fast_px"), [(0.3, 0.0), (0.3, 3.0), (2.0, 20.0)])
@pytest.mark.parametrize("is_salient", [True, False])
def test_an_object_keeps_its_label_beside_one_ten_times_as_fast(
    speed_px: float, fast_px: float, is_salient: bool
) -> None:
    moving, confidence = other_object(speed_px=speed_px, label=SURE, is_salient=is_salient, fast_px=fast_px)
    assert moving > 0.95
    assert confidence > 0.9


def test_what_only_sways_beside_a_fast_object_is_scenery() -> None:
    assert other_object(speed_px=0.1, label=SURE)[0] < 0.2
    assert other_object(speed_px=0.1, label=SURE, fast_px=0.0)[0] > 0.95


def test_what_the_labeller_misses_is_an_object_only_if_it_is_salient_and_moves() -> None:
    assert other_object(speed_px=3.0, label=0)[0] > 0.9
    assert other_object(speed_px=0.0, label=0)[0] < 0.05
    assert other_object(speed_px=3.0, label=0, is_salient=False)[0] < 0.05


def test_only_precise_flow_with_other_motion_takes_back_a_label() -> None:
    assert other_object(speed_px=0.0, label=SURE)[0] < 0.2
    assert other_object(speed_px=0.0, label=SURE, fast_px=0.0)[0] > 0.95
    assert other_object(speed_px=0.0, label=SURE, noise_px=2.0)[0] > 0.85


def test_what_is_surely_still_counts_more_than_what_is_not_seen_to_move() -> None:
    assert other_object(speed_px=0.0, label=0)[1] > 0.85
    assert other_object(speed_px=0.0, label=0, fast_px=0.0)[1] < 0.5


def test_the_loss_follows_sure_labels_and_ignores_frames_without_one() -> None:
    labels = torch.tensor([SURE, 0, SURE / 2, NO_LABEL]).expand(1, 8, 4).repeat(1, 1, 2)
    targets = motion_targets(labels, torch.full_like(labels, -20.0), torch.zeros(1, 1, 2, 8, 8))
    logits = torch.zeros(1, 8, 8, requires_grad=True)
    pseudo_label_loss(logits, targets).backward()
    assert (-logits.grad[0, 0, :4]).sign().tolist() == [1, -1, 0, 0]


def test_the_loss_yields_where_the_flow_is_decisive() -> None:
    everywhere = torch.ones(2, 8, 8)
    logits = torch.zeros(2, 8, 8, requires_grad=True)
    pseudo_label_loss(
        logits, MotionTargets(everywhere, everywhere, everywhere, torch.tensor([1.0, 0.0]))
    ).backward()
    only_noise, decisive = -logits.grad[:, 0, 0]
    assert only_noise > 5 * decisive > 0


def logits_with_other_object_in(region: int) -> torch.Tensor:
    regions = torch.zeros(1, *SIZE, dtype=torch.long)
    regions[FAST] = 2
    regions[OTHER] = region
    logits = 20.0 * torch.nn.functional.one_hot(regions, 4).movedim(3, 1)
    logits[:, 2] += 10  # where neither moving region has a cell, the first leads
    return logits


def test_the_motion_loss_cannot_explain_a_moving_object_as_scenery() -> None:
    flow = torch.zeros(1, 2, *SIZE)
    flow[FAST] = torch.randn(10, 10).sign() + 10
    flow[OTHER] = -10
    moving = flow[:, 0].ne(0).float()

    def loss(region: int, moving: torch.Tensor) -> float:
        masks = masks_for_motion_loss(logits_with_other_object_in(region), moving)
        torch.testing.assert_close(masks.sum(1), torch.ones_like(moving))
        return motion_loss(masks, flow).item()

    assert loss(1, moving) == pytest.approx(loss(2, moving), rel=0.01)
    assert loss(3, moving) < loss(1, moving)
    assert loss(1, torch.zeros_like(moving)) < loss(1, moving)
