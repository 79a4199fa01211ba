"""Ridge regression from patch features to a value, by moments that images and workers can sum."""

import torch
from jaxtyping import Float
from torch import Tensor

# The rows and columns of a matrix of moments: C features, a constant one, and the target.
FEATURES = slice(None, -2)
ONE = -2
TARGET = -1


def moments_of(
    features: Float[Tensor, "C N"], target: Float[Tensor, "1 N"], weights: Float[Tensor, "1 N"] | None = None
) -> Float[Tensor, "D D"]:
    """Returns the second moments of N patches: the summed outer products of their vectors (features, 1, target)."""
    rows = torch.cat([features.float(), torch.ones_like(target), target])
    weighted = rows if weights is None else rows * weights
    return (weighted @ rows.T).double()


def solve_ridge(
    moments: Float[Tensor, "D D"], ridge: float, pull: float = 0.0, towards: Tensor | float = 0.0
) -> tuple[Float[Tensor, " C"], Float[Tensor, ""]]:
    """Solves a ridge regression from its `moments_of`; returns the slope and the bias.

    `ridge` draws the slope to zero, and `pull` to the slope `towards`. Both are in units of the features' variance.
    """
    num_patches = moments[ONE, ONE].clamp_min(1)
    moments = moments / num_patches
    feature_means = moments[FEATURES, ONE]
    target_mean = moments[ONE, TARGET]
    covariance = moments[FEATURES, FEATURES] - feature_means.outer(feature_means)
    target_covariance = moments[FEATURES, TARGET] - feature_means * target_mean
    variance = covariance.diagonal().mean().clamp_min(1e-12)
    covariance.diagonal().add_((ridge + pull) * variance)
    slope = torch.linalg.solve(covariance, target_covariance + pull * variance * towards)
    bias = target_mean - feature_means @ slope
    return slope, bias
