"""Makes the first values of weights, which a network that is only built to load stored ones does not need."""

from collections.abc import Callable

import torch
from torch import Tensor


def initial_values(fill: Callable[[Tensor], Tensor], *shape: int) -> Tensor:
    """Returns a tensor that a function of `torch.nn.init` has filled, or on the device `meta` an empty one.

    There, `torch.eye` and `torch.randn` would import torch's compiler, which takes seconds and 200 MB.
    """
    values = torch.empty(shape)
    return values if values.is_meta else fill(values)
