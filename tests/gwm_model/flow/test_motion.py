import pytest
import torch

from gwm_model.flow.motion import NUM_TERMS, fit_motion, motion_basis, pixel_grid


def smooth_masks(batch: int, regions: int, height: int, width: int) -> torch.Tensor:
    coarse = torch.randn(batch, regions, 4, 6)
    return torch.nn.functional.interpolate(coarse * 2, (height, width), mode="bilinear").softmax(1)


def test_convention_x_is_right_and_y_is_down_between_minus_one_and_one() -> None:
    x, y = pixel_grid(5, 4)
    assert x[0].tolist() == x[4].tolist() == [-0.75, -0.25, 0.25, 0.75]
    assert torch.all(y[:, 0].diff() > 0)
    assert y[2, 0] == 0


@pytest.mark.parametrize("motion", ["constant", "affine", "quadratic"])
def test_each_region_recovers_its_own_motion(motion: str) -> None:
    left = torch.zeros(24, 40)
    left[:, :18] = 1
    phi = motion_basis(motion, 24, 40, torch.device("cpu"), torch.float32).phi
    flows = [(3 * torch.randn(2, NUM_TERMS[motion]) @ phi).view(2, 24, 40) for _ in range(2)]
    fitted = fit_motion(
        torch.stack([left, 1 - left])[None], torch.where(left.bool(), *flows)[None], motion=motion
    )
    for region, truth in enumerate(flows):  # the fit extends over the whole frame, outside the region too
        assert (fitted[0, region] - truth).abs().max() < 2e-3


def test_agrees_with_float64_least_squares() -> None:
    masks, flow = smooth_masks(2, 3, 30, 50), 5 * torch.randn(2, 2, 30, 50)
    fitted = fit_motion(masks, flow)
    phi = motion_basis("quadratic", 30, 50, torch.device("cpu"), torch.float64).phi
    for image in range(2):
        for region in range(3):
            weight = masks[image, region].double().flatten().sqrt()[:, None]
            solved = torch.linalg.lstsq(weight * phi.T, weight * flow[image].double().flatten(1).T).solution
            expected = (solved.T @ phi).view(2, 30, 50)
            assert (fitted[image, region].double() - expected).norm() / expected.norm() < 1e-4


def test_empty_and_one_pixel_regions_are_finite() -> None:
    masks = torch.zeros(1, 3, 16, 16)
    masks[0, 0] = 1
    masks[0, 0, 5, 5], masks[0, 1, 5, 5] = 0, 1
    fitted = fit_motion(masks, torch.full((1, 2, 16, 16), 3.0))
    assert torch.isfinite(fitted).all()
    assert (fitted[0, 0] - 3).abs().max() < 1e-3
    assert (fitted[0, 1, :, 5, 5] - 3).abs().max() < 1e-3
    assert fitted[0, 2].abs().max() == 0


def test_unknown_motion_is_refused() -> None:
    with pytest.raises(ValueError, match="motion is one of"):
        fit_motion(torch.ones(1, 1, 8, 8), torch.ones(1, 2, 8, 8), motion="cubic")  # type: ignore[arg-type]
