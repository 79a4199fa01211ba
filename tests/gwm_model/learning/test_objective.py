import math

import pytest
import torch
from torch.nn import functional as F

from gwm_model.config import ObjectiveConfig
from gwm_model.flow.motion import pixel_grid
from gwm_model.learning.objective import motion_loss, normalize_flow, training_loss
from gwm_model.networks.appearance import appearance_cut

OBJECTIVES = ["expected", "composite"]


def random_case(
    batch: int = 2, regions: int = 3, height: int = 24, width: int = 40
) -> tuple[torch.Tensor, torch.Tensor]:
    """Masks and flow that vary slowly."""
    generator = torch.Generator().manual_seed(0)
    logits = 2 * torch.randn(batch, regions, 4, 6, generator=generator)
    flow = 5 * torch.randn(batch, 2, 5, 7, generator=generator)
    masks = F.interpolate(logits, (height, width), mode="bilinear").softmax(1)
    return masks, F.interpolate(flow, (height, width), mode="bicubic")


def published_loss(masks: torch.Tensor, flow: torch.Tensor, objective: str) -> torch.Tensor:
    """Per-pixel least squares by QR: method of the published code for `composite`, Eq. 3 literally for `expected`."""
    height, width = flow.shape[2:]
    rows, columns = torch.meshgrid(torch.arange(height) / height, torch.arange(width) / width, indexing="ij")
    terms = [rows, columns, rows**2, columns**2, rows * columns, torch.ones_like(rows)]
    phi = torch.stack(terms, -1).view(1, -1, 6).to(flow)
    target, total = flow.flatten(2).mT, torch.zeros_like(flow.flatten(2).mT)
    expected = flow.new_zeros(())
    for k in range(masks.shape[1]):
        mask = masks[:, k].flatten(1)[..., None]
        weight = mask if objective == "composite" else mask.sqrt()
        q, r = torch.linalg.qr(weight * phi)
        theta = torch.linalg.solve_triangular(r, q.mT @ (weight * target), upper=True)
        total = total + mask * (phi @ theta)
        expected = expected + (mask * (target - phi @ theta).square()).sum()
    return (target - total).square().mean() if objective == "composite" else expected / flow.numel()


@pytest.mark.parametrize("objective", OBJECTIVES)
def test_value_and_gradient_agree_with_float64_least_squares(objective: str) -> None:
    given, flow = random_case()
    masks, reference = given.clone().requires_grad_(), given.double().requires_grad_()
    loss = motion_loss(masks, flow, objective=objective)
    expected = published_loss(reference, flow.double(), objective)
    loss.backward()
    expected.backward()
    assert abs(loss.item() / expected.item() - 1) < 1e-4
    assert (masks.grad.double() - reference.grad).norm() / reference.grad.norm() < 1e-4


@pytest.mark.parametrize(
    ("objective", "motion", "residual"),
    [
        *((objective, motion, "squared") for objective in OBJECTIVES for motion in ("constant", "quadratic")),
        ("composite", "quadratic", "root"),
    ],
)
def test_gradcheck(objective: str, motion: str, residual: str) -> None:
    masks, flow = random_case(1, 2, 6, 7)
    values = {"motion": motion, "objective": objective, "residual": residual}
    assert torch.autograd.gradcheck(
        lambda m: motion_loss(m, flow.double(), **values), masks.double().requires_grad_(), atol=1e-5
    )


@pytest.mark.parametrize("residual", ["squared", "root"])
def test_objectives_agree_for_one_hot_masks(residual: str) -> None:
    masks, flow = random_case()
    masks = F.one_hot(masks.argmax(1), 3).movedim(-1, 1).float()
    losses = [motion_loss(masks, flow, objective=objective, residual=residual) for objective in OBJECTIVES]
    assert losses[0].item() == pytest.approx(losses[1].item(), rel=1e-5)


@pytest.mark.parametrize("objective", OBJECTIVES)
def test_two_true_motions_are_fully_explained(objective: str) -> None:
    x, y = (axis.float() for axis in pixel_grid(30, 40))
    inside = (x.square() + y.square() < 0.3).float()
    motions = torch.stack([torch.stack([3 + x, y * x]), torch.stack([-5 + y, 2 * y.square()])])
    flow = (inside * motions[0] + (1 - inside) * motions[1])[None]
    assert motion_loss(split(inside), flow, objective=objective) < 1e-6
    assert motion_loss(split((x > 0).float()), flow, objective=objective) > 0.5


@pytest.mark.parametrize("objective", OBJECTIVES)
@pytest.mark.parametrize("residual", ["squared", "root"])
def test_saturated_logits_and_empty_regions_stay_finite(objective: str, residual: str) -> None:
    _, flow = random_case(1, 3)
    logits = torch.zeros(1, 3, 24, 40)
    logits[:, 0, :12], logits[:, 1, 12:] = 1e4, 1e4  # region 2 is empty, the others one-hot
    logits.requires_grad_()
    masks = logits.softmax(1)
    loss = motion_loss(masks, flow, objective=objective, residual=residual)
    (loss + appearance_cut(masks, torch.randn(1, 5, 6, 10))).backward()
    assert torch.isfinite(loss)
    assert torch.isfinite(logits.grad).all()


def test_bfloat16_masks_are_computed_in_float32() -> None:
    masks, flow = random_case()
    with torch.autocast("cpu", torch.bfloat16):
        loss = motion_loss(masks.bfloat16(), flow)
    assert loss.dtype == torch.float32
    assert loss.item() == pytest.approx(motion_loss(masks, flow).item(), rel=2e-2)


def test_normalized_flow_ignores_global_motion_and_scale_and_does_not_blow_up_noise() -> None:
    masks, flow = random_case()
    x, y = (axis.float() for axis in pixel_grid(24, 40))
    moved = flow * 10 + torch.stack([40 + 9 * x * y, 7 * y.square() - 20])
    losses = [motion_loss(masks, normalize_flow(each)).item() for each in (flow * 10, moved)]
    assert losses[0] == pytest.approx(losses[1], rel=1e-3)
    assert 0.1 < losses[0] <= 1  # what one motion leaves is one by definition
    assert normalize_flow(0.05 * torch.randn(1, 2, 24, 40)).abs().max() < 0.5


def test_shapes_names_and_values_are_checked() -> None:
    masks, flow = torch.ones(1, 2, 8, 8), torch.ones(1, 2, 8, 9)
    with pytest.raises(ValueError, match="do not match"):
        motion_loss(masks, flow)
    with pytest.raises(ValueError, match="No such objective"):
        motion_loss(masks, masks, objective="mixed")  # type: ignore[arg-type]
    for values in ({"height_px": 480}, {"width_px": 854}, {"motion_weight": -1.0}):
        with pytest.raises(ValueError, match=r"height_px and objective.width_px|motion_weight"):
            ObjectiveConfig(**values)


def split(mask: torch.Tensor) -> torch.Tensor:
    return torch.stack([mask, 1 - mask])[None]


def test_appearance_decides_between_parallax_and_the_object() -> None:
    """Near and far ground look alike and move apart; a thing before them looks different."""
    thing, near = torch.zeros(2, 36, 64)
    thing[12:24, 16:32], near[20:] = 1.0, 1.0
    features = F.avg_pool2d(torch.stack([1 - thing, thing, 0.1 * torch.ones_like(thing)])[None], 4)
    flow = torch.stack([4.0 * near + 3 * thing, -2 * thing])[None]
    losses = [training_loss(split(mask), flow, ObjectiveConfig()) for mask in (thing, near)]
    cuts = [appearance_cut(split(mask), features) for mask in (thing, near)]
    assert losses[0] > losses[1]
    assert losses[0] + cuts[0] < losses[1] + cuts[1]


def test_masks_meet_a_finer_flow_enlarged_between_pixel_centres() -> None:
    """The published code: probabilities, not logits, enlarged with align_corners False; its weight scales the loss."""
    masks, (_, flow) = random_case()[0], random_case(height=60, width=90)
    config = ObjectiveConfig(kind="composite", flow_normalization="none", motion_weight=0.03)
    fine = F.interpolate(masks, (60, 90), mode="bilinear", align_corners=False)
    expected = 0.03 * motion_loss(fine, flow.clamp(-20, 20), objective="composite")
    torch.testing.assert_close(training_loss(masks, flow, config), expected)


def gradient_norms(masks: torch.Tensor, flow: torch.Tensor, config: ObjectiveConfig) -> torch.Tensor:
    masks = masks.clone().requires_grad_()
    training_loss(masks, flow, config).backward()
    return masks.grad.flatten(1).norm(dim=1)


def test_a_frame_that_no_regions_explain_hardly_trains_with_a_frame_loss_scale() -> None:
    square = F.pad(torch.ones(8, 8), (16, 16, 8, 8))
    masks = torch.stack([1 - square, square]).expand(2, -1, -1, -1)
    waves = torch.randn(2, 24, 40, generator=torch.Generator().manual_seed(0))
    flow = 5 * torch.stack([square.expand(2, -1, -1), waves])
    plain = gradient_norms(masks, flow, ObjectiveConfig())
    of_square, of_waves = gradient_norms(masks, flow, ObjectiveConfig(frame_loss_scale=0.01)) / plain
    assert of_square == pytest.approx(1 / 0.01, rel=0.05)
    assert of_waves < 0.01 * of_square


def test_the_scaled_loss_does_not_depend_on_how_workers_divide_a_batch() -> None:
    masks, flow = random_case(batch=4)
    config = ObjectiveConfig(frame_loss_scale=0.5)
    halves = [training_loss(*half, config) for half in zip(masks.chunk(2), flow.chunk(2), strict=True)]
    torch.testing.assert_close(training_loss(masks, flow, config), sum(halves) / 2)


@pytest.mark.parametrize("limit", [0.0, -1.0, float("inf"), float("nan")])
def test_the_frame_loss_scale_is_positive_and_finite(limit: float) -> None:
    with pytest.raises(ValueError, match="frame_loss_scale"):
        ObjectiveConfig(frame_loss_scale=limit)


@pytest.mark.parametrize(("residual", "has_ring"), [("squared", True), ("root", True), ("log", False)])
def test_only_the_log_residual_gains_nothing_by_a_ring_along_an_uncertain_outline(
    residual: str, has_ring: bool
) -> None:
    """Each pixel of the middle band moves with either side, and no mask can know with which."""
    band = torch.arange(30).expand(20, -1) // 10
    is_odd_row = torch.arange(20)[:, None] % 2 == 1
    moves = (band == 2) | ((band == 1) & is_odd_row)
    flow = 3 * torch.stack([moves, ~moves])[None].float()
    masks = F.one_hot(band, 3).movedim(-1, 0)[None].float().requires_grad_()
    motion_loss(masks, flow, motion="constant", residual=residual).backward()
    of_left, of_ring, of_right = masks.grad[0][:, band == 1].sum(1)
    assert (of_ring < min(of_left, of_right)) == has_ring


def test_the_log_residual_is_the_cauchy_loss() -> None:
    flow = torch.zeros(1, 2, 2, 4)
    flow[0, 0] = torch.tensor([[0.6], [-0.6]])
    loss = motion_loss(torch.ones(1, 1, 2, 4), flow, motion="constant", residual="log")
    assert loss.item() == pytest.approx(0.5**2 * math.log(1 + 0.6**2 / 0.5**2) / 2)


def test_the_composite_loss_has_no_log_residual() -> None:
    with pytest.raises(ValueError, match="residual=log needs kind=expected"):
        ObjectiveConfig(kind="composite", residual="log")
    with pytest.raises(ValueError, match="No such objective"):
        motion_loss(*random_case(), objective="composite", residual="log")
