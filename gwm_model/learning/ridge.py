"""Ridge regression from patch features to a value, by moments that images and workers can sum."""

import torch
from jaxtyping import Float
from torch import Tensor


def moments_of(features: Float[Tensor, "C N"], target: Float[Tensor, "1 N"]) -> Float[Tensor, "D D"]:
    """Returns the sums of all products of some patches' features, a one and their target."""
    rows = torch.cat([features.float(), torch.ones_like(target), target])
    return (rows @ rows.T).double()


def solve_ridge(
    moments: Float[Tensor, "D D"], ridge: float, pull: float = 0.0, towards: Tensor | float = 0.0
) -> tuple[Float[Tensor, " C"], Float[Tensor, ""]]:
    """Returns the slope and the bias. Both `ridge` and the `pull` towards a slope count in the features' variance."""
    moments = moments / moments[-2, -2].clamp_min(1)  # the number of patches
    means, wanted_mean = moments[:-2, -2], moments[-2, -1]
    covariance = moments[:-2, :-2] - means.outer(means)
    variance = covariance.diagonal().mean().clamp_min(1e-12)
    covariance.diagonal().add_((ridge + pull) * variance)
    slope = torch.linalg.solve(covariance, moments[:-2, -1] - means * wanted_mean + pull * variance * towards)
    return slope, wanted_mean - means @ slope
