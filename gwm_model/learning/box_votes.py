"""The box regression loss for networks that predict, at each position of a grid, the box of the object there."""

import torch
from jaxtyping import Float
from torch import Tensor
from torch.nn import functional as F


def vote_losses(votes: Float[Tensor, "... 5"], distances: Float[Tensor, "... 4"]) -> Float[Tensor, "..."]:
    """Returns the loss of each predicted box (vote): for its IoU with the true box, and for its estimate of that IoU.

    A vote has the distances to the left, top, right and bottom of its box, and then the logit of the estimate.
    """

    def area(sides: Tensor) -> Tensor:
        return (sides[..., 0] + sides[..., 2]) * (sides[..., 1] + sides[..., 3])

    both = area(torch.minimum(votes[..., :4], distances))
    iou = both / (area(votes) + area(distances) - both)
    doubt = F.binary_cross_entropy_with_logits(votes[..., 4], iou.detach(), reduction="none")
    return doubt - ((iou + 0.2) / 1.2).log()
