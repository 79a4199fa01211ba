from importlib.util import find_spec

import numpy as np
import pytest
import torch
from torch.nn import functional as F

from gwm_model.config import RefineConfig
from gwm_model.detector.interface import NetworkOutput
from gwm_model.inference.postprocess import postprocess
from gwm_model.postprocessing.upsampling import CRF_SIDE_PX, crf_upsample, guided_upsample

needs_crf = pytest.mark.skipif(find_spec("pydensecrf") is None, reason="the extra crf is not installed")
BOTH = [
    pytest.param(lambda masks, images: guided_upsample(masks, images, RefineConfig()), id="guided_filter"),
    pytest.param(crf_upsample, id="crf", marks=needs_crf),
]


def disk(noise: float):
    """An image of a textured disk on another colour [1, 3, 120, 160], and its mask [1, 1, 120, 160]."""
    rows, columns = torch.meshgrid(torch.arange(120), torch.arange(160), indexing="ij")
    mask = ((rows - 61) ** 2 + (columns - 83) ** 2 <= 37**2).float()
    inside, outside = torch.tensor([0.8, 0.3, 0.2]), torch.tensor([0.3, 0.4, 0.6])
    image = torch.where(mask > 0, inside[:, None, None], outside[:, None, None])
    return (image + noise * torch.randn(image.shape)).clamp(0, 1)[None], mask[None, None]


def two_regions(probability):
    return torch.cat([1 - probability, probability], 1)


def jaccard(prediction, truth):
    return float(((prediction > 0.5) & (truth > 0.5)).sum() / ((prediction > 0.5) | (truth > 0.5)).sum())


@pytest.mark.parametrize("refine", BOTH)
def test_a_coarse_mask_moves_to_the_edges_of_the_image(refine):
    image, mask = disk(noise=0.005)
    coarse = F.avg_pool2d(mask, 8).roll(1, 2) * 0.8 + 0.1  # one cell too low
    assert jaccard(F.interpolate(coarse, mask.shape[-2:], mode="bilinear"), mask) < 0.85
    assert jaccard(refine(two_regions(coarse), image)[:, 1:], mask) > 0.95


@pytest.mark.parametrize("refine", BOTH)
def test_masks_that_sum_to_one_still_do_and_images_do_not_touch_each_other(refine):
    image, _ = disk(noise=0.03)
    masks, images = torch.randn(2, 3, 15, 20).softmax(1), torch.cat([image, image.flip(3)])
    together = refine(masks, images)
    assert together.shape == (2, 3, 120, 160)
    torch.testing.assert_close(together.sum(1), torch.ones(2, 120, 160), atol=1e-4, rtol=0)
    torch.testing.assert_close(together[1:], refine(masks[1:], images[1:]), atol=1e-5, rtol=0)


def test_the_guided_filter_agrees_with_least_squares_in_every_window():
    image, mask = torch.rand(1, 3, 9, 11, dtype=torch.float64), torch.rand(1, 1, 9, 11, dtype=torch.float64)
    colours, values = image[0].permute(1, 2, 0).numpy(), mask[0, 0].numpy()

    def windows():
        for row, column in np.ndindex(9, 11):
            yield row, column, np.s_[max(0, row - 1) : row + 2, max(0, column - 1) : column + 2]

    models, expected = np.zeros((9, 11, 4)), np.zeros((9, 11))
    for row, column, window in windows():
        x, y = colours[window].reshape(-1, 3), values[window].ravel()
        spread = np.cov(x.T, bias=True) + 0.01 * np.eye(3)
        slope = np.linalg.solve(spread, (x - x.mean(0)).T @ (y - y.mean()) / len(y))
        models[row, column] = [*slope, y.mean() - slope @ x.mean(0)]
    for row, column, window in windows():
        model = models[window].reshape(-1, 4).mean(0)
        expected[row, column] = model[:3] @ colours[row, column] + model[3]
    found = guided_upsample(mask, image, RefineConfig(radius_cells=1, epsilon=0.01))
    assert found[0, 0].numpy() == pytest.approx(expected, abs=1e-9)


@needs_crf
def test_the_crf_mends_noise_and_zeros_and_refines_large_images_as_their_smaller_selves():
    image, mask = disk(noise=0.005)
    noisy = torch.where(torch.rand(mask.shape) < 0.2, 1 - mask, mask) * 0.4 + 0.3
    for given in (noisy, mask):
        assert jaccard(crf_upsample(two_regions(given), image)[:, 1:], mask) > 0.98
    large = F.interpolate(image, scale_factor=6, mode="nearest")
    assert large.shape[-1] > CRF_SIDE_PX
    found = crf_upsample(two_regions(F.avg_pool2d(mask, 8)), large)[:, 1:]
    assert jaccard(found, F.interpolate(mask, scale_factor=6)) > 0.97


def test_convention_upsampling_is_bilinear_between_pixel_centres():
    """The published code upsamples with align_corners False: the corner pixels of a doubled map keep their value."""
    probability = torch.tensor([[0.0, 1.0]])
    output = NetworkOutput(probability[None], torch.empty(0), probability)
    found = postprocess(output, (1, 4), None, RefineConfig(method="none"))
    assert found.probability.flatten().tolist() == [0.0, 0.25, 0.75, 1.0]
