"""Upsamples masks to the image's size along its edges, with the guided filter or a fully connected CRF.

The guided filter (He, Sun and Tang, TPAMI 2013) has a guide in colour here. As in the fast guided filter (He and Sun,
2015) its local models are fitted on the grid of the masks and applied to the whole image, so that filtering and
upsampling are one step.

In the CRF (Kraehenbuehl and Koltun, NeurIPS 2011) every pixel is a neighbour of every other: pixels that lie near
each other, and pixels of like colour however far apart, are drawn to the same region. pydensecrf (the extra `crf`)
solves it by mean-field inference, on one CPU.
"""

from itertools import product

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
NEAR_REACH_PX, NEAR_WEIGHT = 1.0, 3.0
"""Reach and weight of the kernel that joins pixels by their position alone."""
COLOUR_REACH_PX, COLOUR_REACH_LEVELS, COLOUR_WEIGHT = 67.0, 3.0, 4.0
"""Reach in position, reach in colour (0 to 255) and weight of the kernel that joins pixels by position and colour."""
MIN_PROBABILITY = 1e-5
"""Lower bound on probabilities, so that the CRF's unary energy (their negative logarithm) is finite."""


def upsample(
    masks: Float[Tensor, "K h w"], image: Image | None, config: RefineConfig
) -> Float[Tensor, "K H W"]:
    """Upsamples probabilities to the downscaled image's size by `config.method`; the CRF needs them to sum to 1.

    They stay on their grid if no step needs the image.
    """
    if not config.needs_image:
        return masks
    if image is None:
        raise ValueError("these postprocessing steps need the downscaled image")
    if config.method == "none":
        return F.interpolate(masks[None], image.shape[:2], mode="bilinear")[0]
    guide = torch.from_numpy(np.stack(cv2.split(image)))[None].float().div_(255)
    is_crf = config.method == "crf"
    return (crf_upsample(masks[None], guide) if is_crf else guided_upsample(masks[None], guide, config))[0]


def guided_upsample(
    masks: Float[Tensor, "B K h w"], images: Float[Tensor, "B 3 H W"], config: RefineConfig
) -> Float[Tensor, "B K H W"]:
    """Upsamples masks from the network's grid to the size of their images (RGB in [0, 1]) with the guided filter.

    Around every cell a mask is fitted by a linear function of the colour, in a window of `radius_cells` to each side
    (Eqs. 19 and 20); a pixel takes the mean of the functions that cover it (Eq. 21). The filter is linear in the masks
    and keeps constants, so that masks that sum to 1 still do; a value may lie a little outside [0, 1].
    """
    guide = F.interpolate(images, masks.shape[-2:], mode="bilinear", antialias=True)
    at_pixels = F.interpolate(
        local_models(masks, guide, config).flatten(1, 2), images.shape[-2:], mode="bilinear"
    )
    at_pixels = at_pixels.view(*masks.shape[:2], 4, *images.shape[-2:])
    return (at_pixels[:, :, :3] * images[:, None]).sum(2) + at_pixels[:, :, 3]


def local_models(
    masks: Float[Tensor, "B K h w"], guide: Float[Tensor, "B 3 h w"], config: RefineConfig
) -> Float[Tensor, "B K 4 h w"]:
    """Returns the guided filter's linear function of the colour in each cell: three slopes and an offset."""
    radius = config.radius_cells
    mean_guide, mean_mask = _window_mean(guide, radius), _window_mean(masks, radius)
    variance = _window_mean(_products(guide, guide), radius) - _products(mean_guide, mean_guide)
    covariance = _window_mean(_products(masks, guide), radius) - _products(mean_mask, mean_guide)
    slope = torch.einsum("bijhw,bkjhw->bkihw", _inverse(variance, config.epsilon), covariance)
    offset = mean_mask - (slope * mean_guide[:, None]).sum(2)
    return _window_mean(torch.cat([slope, offset[:, :, None]], dim=2), radius)


def _window_mean(maps: Float[Tensor, "B *C h w"], radius: int) -> Float[Tensor, "B *C h w"]:
    """Averages over square windows of side 2 * radius + 1, which are truncated at the border."""
    return _window_sum(maps, radius) / _window_sum(maps.new_ones(maps.shape[-2:]), radius)


def _window_sum(maps: Float[Tensor, "*C h w"], radius: int) -> Float[Tensor, "*C h w"]:
    """Sums over square windows, with the same rounding as `avg_pool2d`, which a CPU does not vectorise."""
    (height, width), padded, sums = maps.shape[-2:], F.pad(maps, [radius] * 4), torch.zeros_like(maps)
    for top, left in product(range(2 * radius + 1), repeat=2):
        sums += padded[..., top : top + height, left : left + width]
    return sums


def _products(left: Float[Tensor, "B K h w"], right: Float[Tensor, "B C h w"]) -> Float[Tensor, "B K C h w"]:
    """Returns the per-pixel outer product of two maps' channels."""
    return left[:, :, None] * right[:, None]


def _inverse(variance: Float[Tensor, "B 3 3 h w"], epsilon: float) -> Float[Tensor, "B 3 3 h w"]:
    """Inverts the symmetric 3x3 matrix variance + epsilon * I in every cell, by the cross products of its rows."""
    matrix = variance + epsilon * torch.eye(3, device=variance.device)[:, :, None, None]
    first, second, third = matrix.unbind(1)
    cofactors = [
        torch.linalg.cross(left, right, dim=1)
        for left, right in ((second, third), (third, first), (first, second))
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
    grounds = F.interpolate(images, size, mode="bilinear", antialias=True).permute(0, 2, 3, 1)
    colours = (255 * grounds).round().clamp(0, 255).to(torch.uint8).cpu().numpy()
    priors = F.interpolate(masks, size, mode="bilinear").cpu().numpy()
    marginals = np.stack([_marginals(*each) for each in zip(priors, colours, strict=True)])
    return F.interpolate(torch.from_numpy(marginals).to(masks), images.shape[-2:], mode="bilinear")


def _marginals(
    prior: Float[np.ndarray, "K h w"], colours: UInt8[np.ndarray, "h w 3"]
) -> Float[np.ndarray, "K h w"]:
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
