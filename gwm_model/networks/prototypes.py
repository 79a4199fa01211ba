"""Summarises patch features by k-means centres (prototypes), to measure how much an image resembles training data."""

import torch
from jaxtyping import Float
from torch import Tensor
from torch.nn import functional as F

NUM_PROTOTYPES = 512
KMEANS_ROUNDS = 5


def fit_prototypes(points: Float[Tensor, "N C"], earlier: Float[Tensor, "K C"]) -> Float[Tensor, "K C"]:
    """Clusters unit vectors by spherical k-means. Nonzero `earlier` prototypes weigh as much as all the points."""
    if earlier.any():
        points = torch.cat([points, earlier.repeat(1 + len(points) // NUM_PROTOTYPES, 1)])
    seeds = torch.randint(len(points), (NUM_PROTOTYPES,), generator=torch.Generator().manual_seed(0))
    centres = points[seeds.to(points.device)]
    for _ in range(KMEANS_ROUNDS):
        centres = F.normalize(centres.index_add(0, (points @ centres.T).argmax(1), points), dim=1)
    return centres
