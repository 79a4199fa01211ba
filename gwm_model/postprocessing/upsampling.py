"""Upsamples masks to the image's size along its edges, with the guided filter or a fully connected CRF.

The guided filter (He, Sun and Tang, TPAMI 2013) has a guide in colour here. As in the fast guided filter (He and Sun,
2015) its local models are fitted on the grid of the masks and applied to the whole image, so that filtering and
upsampling are one step.

In the CRF (Kraehenbuehl and Koltun, NeurIPS 2011) every pixel is a neighbour of every other: pixels that lie near
each other, and pixels of like colour however far apart, are drawn to the same region. pydensecrf (the extra `crf`)
solves it by mean-field inference, on one CPU.
"""

from functools import reduce

import cv2
import numpy as np
import torch
from jaxtyping import Float, UInt8
from torch import Tensor
from torch.nn import functional as F

from gwm_model.config import RefineConfig
from gwm_model.images import Image, downscaled_size

CRF_STEPS = 10
"""Steps of mean-field inference."""
CRF_SIDE_PX = 427
"""Longest side of the grid on which the CRF is solved, half of DAVIS 480p; the reaches below are in its pixels."""
NEAR_REACH_PX = 1.0
"""The standard deviation of the CRF's smoothness kernel, which joins pixels by their position alone."""
NEAR_WEIGHT = 3.0
"""The weight of the smoothness kernel."""
COLOUR_REACH_PX = 67.0
"""The standard deviation in position of the CRF's appearance kernel, which joins pixels by position and colour."""
COLOUR_REACH_LEVELS = 3.0
"""The standard deviation in colour (0 to 255) of the appearance kernel."""
COLOUR_WEIGHT = 4.0
"""The weight of the appearance kernel."""
MIN_PROBABILITY = 1e-5
"""Lower bound on probabilities, so that the CRF's unary energy (their negative logarithm) is finite."""


def as_batch(image: Image, device: str = "cpu") -> Float[Tensor, "1 3 H W"]:
    """Converts an image to a batch of one, with colours in [0, 1]."""
    return torch.from_numpy(np.stack(cv2.split(image)))[None].to(device) / 255


def upsample(
    masks: Float[Tensor, "B K h w"], images: Float[Tensor, "B 3 H W"], config: RefineConfig
) -> Float[Tensor, "B K H W"]:
    """Upsamples probabilities to their images' size by `config.method`; the CRF needs them to sum to 1."""
    if config.method == "none":
        return F.interpolate(masks, images.shape[2:], mode="bilinear")
    if config.method == "crf":
        return crf_upsample(masks, images)
    return guided_upsample(masks, images, config)


def guided_upsample(
    masks: Float[Tensor, "B K h w"], images: Float[Tensor, "B 3 H W"], config: RefineConfig
) -> Float[Tensor, "B K H W"]:
    """Upsamples masks from the network's grid to the size of their images (RGB in [0, 1]) with the guided filter.

    Around every cell a mask is fitted by a linear function of the colour, in a window of `radius_cells` to each side
    (Eqs. 19 and 20); a pixel takes the mean of the functions that cover it (Eq. 21). The filter is linear in the masks
    and keeps constants, so that masks that sum to 1 still do; a value may lie a little outside [0, 1].
    """
    guide = F.interpolate(images, masks.shape[-2:], mode="bilinear", antialias=True)
    models = local_models(masks, guide, config).flatten(1, 2)
    models = F.interpolate(models, images.shape[-2:], mode="bilinear")
    models = models.view(*masks.shape[:2], 4, *images.shape[-2:])
    *slopes, filtered = models.unbind(2)
    for slope, colour in zip(slopes, images[:, :, None].unbind(1), strict=True):
        filtered = torch.addcmul(filtered, slope, colour)
    return filtered


def local_models(
    masks: Float[Tensor, "B K h w"], guide: Float[Tensor, "B 3 h w"], config: RefineConfig
) -> Float[Tensor, "B K 4 h w"]:
    """Returns the guided filter's linear function of the colour in each cell: three slopes and an offset."""
    radius = config.radius_cells
    mean_guide = _window_mean(guide, radius)
    mean_mask = _window_mean(masks, radius)
    variance = _window_mean(_outer_products(guide, guide), radius) - _outer_products(mean_guide, mean_guide)
    covariance = _window_mean(_outer_products(masks, guide), radius) - _outer_products(mean_mask, mean_guide)
    slope = (_inverse(variance, config.epsilon)[:, None] * covariance[:, :, None]).sum(3)
    offset = mean_mask - (slope * mean_guide[:, None]).sum(2)
    return _window_mean(torch.cat([slope, offset[:, :, None]], dim=2), radius)


def _window_mean(maps: Float[Tensor, "B *C h w"], radius: int) -> Float[Tensor, "B *C h w"]:
    """Averages over square windows of side 2 * radius + 1, which are truncated at the border."""
    return _window_sum(maps, radius) / _window_sum(maps.new_ones(maps.shape[-2:]), radius)


def _window_sum(maps: Float[Tensor, "*C h w"], radius: int) -> Float[Tensor, "*C h w"]:
    """Sums over square windows, first down and then across. A CPU does not vectorise `avg_pool2d`."""
    height, width = maps.shape[-2:]
    padded = F.pad(maps, [radius] * 4)
    offsets = range(2 * radius + 1)
    columns = reduce(torch.add, (padded[..., top : top + height, :] for top in offsets))
    return reduce(torch.add, (columns[..., left : left + width] for left in offsets))


def _outer_products(
    left: Float[Tensor, "B K h w"], right: Float[Tensor, "B C h w"]
) -> Float[Tensor, "B K C h w"]:
    """Returns the per-pixel outer product of two maps' channels."""
    return left[:, :, None] * right[:, None]


def _inverse(variance: Float[Tensor, "B 3 3 h w"], epsilon: float) -> Float[Tensor, "B 3 3 h w"]:
    """Inverts the symmetric 3x3 matrix variance + epsilon * I in every cell, by the cross products of its rows."""
    matrix = variance + epsilon * torch.eye(3, device=variance.device)[:, :, None, None]
    first, second, third = matrix.unbind(1)
    cofactors = [
        torch.linalg.cross(second, third, dim=1),
        torch.linalg.cross(third, first, dim=1),
        torch.linalg.cross(first, second, dim=1),
    ]
    determinant = (first * cofactors[0]).sum(1)
    inverse: Tensor = torch.stack(cofactors, 1) / determinant[:, None, None]
    return inverse


def crf_upsample(
    masks: Float[Tensor, "B K h w"], images: Float[Tensor, "B 3 H W"]
) -> Float[Tensor, "B K H W"]:
    """Upsamples masks that sum to 1 over K to the size of their images (RGB in [0, 1]), as a CRF's marginals.

    They sum to 1 again, and are interpolated from the grid on which the CRF is solved. Its parameters are usual for
    unsupervised segmentation by spectral methods (Melas-Kyriazi et al., CVPR 2022). Raises ModuleNotFoundError where
    pydensecrf is not installed.
    """
    size = downscaled_size(images.shape[2], images.shape[3], CRF_SIDE_PX)
    small_images = F.interpolate(images, size, mode="bilinear", antialias=True).permute(0, 2, 3, 1)
    colours = (255 * small_images).round().clamp(0, 255).to(torch.uint8).cpu().numpy()
    priors = F.interpolate(masks, size, mode="bilinear").cpu().numpy()
    marginals = np.stack([_marginals(prior, image) for prior, image in zip(priors, colours, strict=True)])
    return F.interpolate(torch.from_numpy(marginals).to(masks), images.shape[-2:], mode="bilinear")


def _marginals(
    prior: Float[np.ndarray, "K h w"], colours: UInt8[np.ndarray, "h w 3"]
) -> Float[np.ndarray, "K h w"]:
    """Solves the CRF of one image, given the network's probabilities; returns each region's probability per pixel."""
    from pydensecrf.densecrf import DenseCRF2D

    regions, height, width = prior.shape
    crf = DenseCRF2D(width, height, regions)
    energy = -np.log(prior.clip(MIN_PROBABILITY, 1.0))
    crf.setUnaryEnergy(np.ascontiguousarray(energy.reshape(regions, -1), np.float32))
    crf.addPairwiseGaussian(sxy=NEAR_REACH_PX, compat=NEAR_WEIGHT)
    crf.addPairwiseBilateral(
        sxy=COLOUR_REACH_PX,
        srgb=COLOUR_REACH_LEVELS,
        rgbim=np.ascontiguousarray(colours),
        compat=COLOUR_WEIGHT,
    )
    return np.asarray(crf.inference(CRF_STEPS), np.float32).reshape(prior.shape)
