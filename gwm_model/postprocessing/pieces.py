"""Removes specks, pinholes and faint components from masks, in a fixed number of tensor operations."""

import torch
from jaxtyping import Bool, Float, Int64
from torch import Tensor
from torch.nn import functional as F

from gwm_model.config import RefineConfig

SURE = 0.8
"""A mask component's confidence is the fraction of its pixels whose probability exceeds this."""
FAINT = 0.25
"""A component is faint, and is removed, if its confidence is less than this times the main component's."""
SPECK = 0.01
"""A component below this fraction of the largest is removed. A fraction of the whole mask would remove crowds."""
PINHOLE = 0.005
"""A hole below this fraction of the mask's area is filled."""
CELL_PX = 3
"""Components are found among cells of this size, so pixels that lie closer count as connected."""
ROUNDS = 5
"""How often touching components are joined. The number is fixed, so that an exported graph needs no loop."""
JUMPS_PER_ROUND = 4
"""How often in a round each cell takes its label's label, which halves the chain to its component's last cell."""


def without_minor_pieces(
    mask: Bool[Tensor, "B 1 H W"], probability: Float[Tensor, "B 1 H W"], config: RefineConfig
) -> Bool[Tensor, "B 1 H W"]:
    """Fills tiny holes, and removes components that are far smaller or far less confident than the main one."""
    if not (config.runs("remove_specks") or config.runs("remove_faint_components")):
        return mask
    inside = mask.float()
    margin = rounded_margin(probability)
    labels, totals = _component_sums(torch.cat([inside, inside * (probability > SURE), inside * margin], 1))
    area = totals[:, 0]
    confidence = totals[:, 1] / totals[:, 0].clamp_min(1)  # the fraction of sure pixels
    is_kept = area > 0
    if config.runs("remove_faint_components"):
        main_component = totals[:, 2].argmax(1, keepdim=True)
        is_kept = is_kept & (confidence >= FAINT * confidence.gather(1, main_component))
    if not config.runs("remove_specks"):
        return mask & _pixels_of(is_kept, labels, mask)

    is_kept = is_kept & (area >= SPECK * area.amax(1, keepdim=True))
    kept = mask & _pixels_of(is_kept, labels, mask)
    hole_labels, hole_area = _component_sums((~kept).float())
    is_pinhole = (hole_area[:, 0] > 0) & (hole_area[:, 0] < PINHOLE * area.sum(1, keepdim=True))
    return kept | _pixels_of(is_pinhole, hole_labels, mask)


def rounded_margin(probability: Float[Tensor, "*B"]) -> Float[Tensor, "*B"]:
    """Returns 64 * (probability - 0.5), rounded to whole numbers so that a GPU's sums do not depend on their order."""
    return (64 * probability - 32).round()


def _component_sums(maps: Float[Tensor, "B C H W"]) -> tuple[Int64[Tensor, "B h w"], Float[Tensor, "B C N"]]:
    """Finds connected components of the first map on a coarser grid; returns labels and each map's sum per label."""
    cells = _cell_sums(maps)
    labels = component_labels(cells[:, 0] > 0)
    values = cells.flatten(2)
    totals = torch.zeros_like(values).scatter_add(2, labels[:, None].expand_as(values), values)
    return labels.view_as(cells[:, 0]), totals


def _pixels_of(
    chosen: Bool[Tensor, "B N"], labels: Int64[Tensor, "B h w"], like: Tensor
) -> Bool[Tensor, "B 1 H W"]:
    """Returns a mask, at the size of `like`, of the pixels whose component is chosen."""
    cells = chosen.float().gather(1, labels.flatten(1)).view_as(labels)[:, None]
    # Enlarging and cropping would tie an exported graph to the example's remainders.
    rows = torch.arange(like.shape[2], device=like.device) // CELL_PX
    columns = torch.arange(like.shape[3], device=like.device) // CELL_PX
    return cells.index_select(3, columns).index_select(2, rows) > 0.5


def component_labels(mask: Bool[Tensor, "B h w"]) -> Int64[Tensor, "B N"]:
    """Labels each cell with the index of the last cell of its 8-connected component (Shiloach and Vishkin, 1982).

    Labels are pointers, and each cell first points to itself. In each round, a cell that is pointed to takes the
    highest label beside the cells that point to it, and then all cells follow the pointers. Background cells keep
    their own labels. The number of rounds is fixed, so a winding component may stay in several parts.
    """
    inside = mask.flatten(1)
    labels = torch.arange(inside.shape[1], device=mask.device).expand_as(inside)
    for _ in range(ROUNDS):
        highest_nearby = _max_of_3x3((labels * inside).float().view_as(mask))
        labels = labels.scatter_reduce(1, labels, highest_nearby.flatten(1).long() * inside, "amax")
        for _ in range(JUMPS_PER_ROUND):
            labels = labels.gather(1, labels)
    return labels


def _max_of_3x3(maps: Float[Tensor, "B h w"]) -> Float[Tensor, "B h w"]:
    """Returns the maximum of each cell and its eight neighbours, with zeros beyond the border."""
    maps = F.pad(maps, (1, 1, 1, 1))
    maps = torch.maximum(torch.maximum(maps[:, :-2], maps[:, 1:-1]), maps[:, 2:])
    return torch.maximum(torch.maximum(maps[..., :-2], maps[..., 1:-1]), maps[..., 2:])


def _cell_sums(maps: Float[Tensor, "B C H W"]) -> Float[Tensor, "B C h w"]:
    """Sums each map over cells of CELL_PX by CELL_PX pixels."""
    ones = maps.new_ones(maps.shape[1], 1, CELL_PX, CELL_PX)
    return F.conv2d(F.pad(maps, (0, CELL_PX - 1, 0, CELL_PX - 1)), ones, stride=CELL_PX, groups=maps.shape[1])
