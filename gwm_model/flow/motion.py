"""Parametric motion: weighted least squares of flow on a polynomial of the pixel coordinates.

A region's flow is modelled as `f(x, y) = theta @ phi(x, y)` with phi = (1), (1, x, y) or (1, x, y, x^2, x*y, y^2):
2, 6 or 12 parameters over the two flow components (Guess What Moves, Eq. 2). The normal equations need only
the moments `G = sum m phi phi^T` and `b = sum m phi F^T` of a region, so one pass over the pixels serves all of them,
where the published code factorises a matrix of P rows for each region.

The quadratic model is the default. The flow of a plane in rigid motion is a special case of it.
"""

import math
from functools import lru_cache
from typing import NamedTuple

import torch
from jaxtyping import Float, Int64
from torch import Tensor

from gwm_model.config import Motion

NUM_TERMS = {"constant": 1, "affine": 3, "quadratic": 6}
"""M, the number of terms in phi."""
PIXEL_RUNS = 8
"""Sums over pixels are split into up to this many parts, as one long, thin matrix product would use only one core."""
RELATIVE_RIDGE = 1e-7
"""Ridge as a fraction of the mean diagonal of G: too small to change a fit, and enough for a region of one pixel."""
ABSOLUTE_RIDGE = 1e-9
"""A constant ridge that keeps the normal equations of an empty region solvable; its parameters are then zero."""
NOISE_PX = 0.5
"""The noise floor in `normalize_flow`, in pixels, which keeps it from amplifying the flow of still frames."""


def pixel_grid(height: int, width: int, *, device: torch.device | str = "cpu") -> Float[Tensor, "2 H W"]:
    """Returns the coordinates of the pixel centres in (-1, 1), as float64: [0] = x to the right, [1] = y downwards."""
    x = (torch.arange(width, dtype=torch.float64, device=device) + 0.5) * (2.0 / width) - 1.0
    y = (torch.arange(height, dtype=torch.float64, device=device) + 0.5) * (2.0 / height) - 1.0
    return torch.stack(torch.meshgrid(x, y, indexing="xy"))


class Basis(NamedTuple):
    """The motion model's terms at every pixel of one grid."""

    phi: Float[Tensor, "M P"]
    products: Float[Tensor, "P N"]
    """The N = M (M + 1) / 2 distinct products of two terms at every pixel."""
    unpack: Int64[Tensor, " MM"]
    """For each entry of the flattened symmetric matrix phi phi^T (MM = M * M), its index in `products`."""


@lru_cache(maxsize=8)
@torch.inference_mode(False)  # a later training could not use tensors of that mode
def motion_basis(motion: Motion, height: int, width: int, device: torch.device, dtype: torch.dtype) -> Basis:
    """Returns the polynomial terms of `motion` on a pixel grid. Raises ValueError for an unknown motion."""
    if motion not in NUM_TERMS:
        raise ValueError(f"motion is one of {', '.join(NUM_TERMS)}, not {motion!r}.")
    x, y = pixel_grid(height, width, device=device).flatten(1)
    terms = torch.stack([torch.ones_like(x), x, y, x * x, x * y, y * y])[: NUM_TERMS[motion]]
    rows, columns = torch.triu_indices(len(terms), len(terms), device=device)
    products = (terms[rows] * terms[columns]).T.contiguous()
    unpack = torch.empty(len(terms), len(terms), dtype=torch.int64, device=device)
    product_indices = torch.arange(len(rows), device=device)
    unpack[rows, columns] = product_indices
    unpack[columns, rows] = product_indices
    return Basis(terms.to(dtype).contiguous(), products.to(dtype), unpack.flatten())


def fit_parameters(
    weights: Float[Tensor, "B K P"], flow: Float[Tensor, "B 2 P"], basis: Basis
) -> tuple[Float[Tensor, "B K M 2"], Float[Tensor, "B K M M"]]:
    """Fits every region's motion by weighted least squares, which is the minimum in Eq. 4.

    Returns the parameters theta and the matrices G of the normal equations G theta = b, both in float64.
    Accumulates in the dtype of the input, solves in float64 with a ridge: an empty region gives zeros, never an error.
    """
    num_images, num_regions, _ = weights.shape
    num_terms = len(basis.phi)
    moments = _sum_over_pixels(weights.flatten(0, 1), basis.products).double()
    gram = moments[:, basis.unpack].view(num_images, num_regions, num_terms, num_terms)
    terms_by_flow = (flow[:, :, None] * basis.phi).flatten(1, 2)
    right_side = (weights @ terms_by_flow.mT).double().view(num_images, num_regions, 2, num_terms)
    mean_diagonal = gram.diagonal(dim1=-2, dim2=-1).mean(-1)[..., None, None]
    eye = torch.eye(num_terms, dtype=torch.float64, device=gram.device)
    gram = gram + (RELATIVE_RIDGE * mean_diagonal + ABSOLUTE_RIDGE) * eye
    parameters = torch.linalg.solve_ex(gram, right_side.mT).result  # `solve` would wait for a GPU to check it
    return parameters, gram


def _sum_over_pixels(weights: Float[Tensor, "R P"], products: Float[Tensor, "P N"]) -> Float[Tensor, "R N"]:
    """Returns weights @ products, computed as a batch of smaller products so that several cores work on it."""
    num_rows, num_pixels = weights.shape
    num_runs = math.gcd(num_pixels, PIXEL_RUNS)
    run_length = num_pixels // num_runs
    weights_by_run = weights.view(num_rows, num_runs, run_length).transpose(0, 1)
    products_by_run = products.view(num_runs, run_length, -1)
    return torch.bmm(weights_by_run, products_by_run).sum(0)


def reconstruct_flow(parameters: Float[Tensor, "B K M 2"], basis: Basis) -> Float[Tensor, "B K 2 P"]:
    """Evaluates every region's motion model at every pixel, in the dtype of the basis."""
    return parameters.mT.to(basis.phi.dtype) @ basis.phi


def as_float(tensor: Tensor) -> Tensor:
    """Casts a tensor to float32 unless it is float64: the objective is never computed in lower precision."""
    return tensor if tensor.dtype == torch.float64 else tensor.float()


def fit_motion(
    masks: Float[Tensor, "B K H W"], flow: Float[Tensor, "B 2 H W"], *, motion: Motion = "quadratic"
) -> Float[Tensor, "B K 2 H W"]:
    """Returns each region's fitted flow at every pixel, in pixels; the masks (0 to 1) weight the fit.

    No gradient flows through the fit. An empty region's flow is zero.
    """
    height, width = flow.shape[-2:]
    with torch.no_grad(), torch.autocast(flow.device.type, enabled=False):
        masks = as_float(masks).flatten(2)
        flow = as_float(flow).flatten(2)
        basis = motion_basis(motion, height, width, flow.device, flow.dtype)
        parameters, _ = fit_parameters(masks.to(flow.dtype), flow, basis)
        return reconstruct_flow(parameters, basis).view(*masks.shape[:2], 2, height, width)


def normalize_flow(flow: Float[Tensor, "B 2 H W"]) -> Float[Tensor, "B 2 H W"]:
    """Divides each frame's flow by the root mean square residual of one quadratic motion fitted to the whole frame.

    Without this, fast frames and those with much parallax would dominate the loss. The frame's size has no influence.
    """
    return flow / (unexplained_energy(flow)[:, None, None, None] + NOISE_PX**2).sqrt()


def unexplained_energy(flow: Float[Tensor, "B 2 H W"]) -> Float[Tensor, " B"]:
    """Returns each frame's mean squared flow residual after fitting one quadratic motion to the whole frame."""
    whole_frame = flow.new_ones(len(flow), 1, *flow.shape[2:])
    return (flow - fit_motion(whole_frame, flow)[:, 0]).square().mean(dim=(1, 2, 3))
