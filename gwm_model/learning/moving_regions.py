"""Gives each of two objects that move differently a region of its own, in the default head.

Left to itself, the motion loss explains the second object by the scenery's region, and lets the spare moving region die
or become a ring around the first object. Both functions need a head with a region for scenery.
"""

import torch
from jaxtyping import Float
from torch import Tensor

SURE_POWER = 3
"""The power of a cell's target by which it leaves the scenery. Of a doubtful cell, the motion loss still decides."""


def masks_for_motion_loss(
    logits: Float[Tensor, "B K h w"], moving: Float[Tensor, "B h w"]
) -> Float[Tensor, "B K h w"]:
    """Returns the regions' masks, in which the moving regions take the scenery's share of cells that are `moving`.

    The motion loss then gains nothing by calling such a cell scenery, and must explain it by a moving region.
    """
    background, scenery, objects = logits.softmax(1).tensor_split([1, 2], 1)
    taken = scenery * moving[:, None] ** SURE_POWER
    return torch.cat([background, scenery - taken, objects + taken * logits[:, 2:].softmax(1)], 1)


def balance_loss(logits: Float[Tensor, "B K h w"]) -> Float[Tensor, ""]:
    """Returns a loss that is 0 if the moving regions share each frame's objects equally, and grows as one dies.

    It changes only how the objects are divided, and not their union.
    """
    objects = logits.detach().softmax(1)[:, 2:].sum(1, keepdim=True)
    areas = (objects * logits[:, 2:].softmax(1)).sum((2, 3)) + 0.5  # half a cell, for empty frames
    return -(areas / areas.mean(1, keepdim=True)).log().mean()
