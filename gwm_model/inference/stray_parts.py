"""Removes stray parts, which only move with an object: a bow wave, or leaves that hang nearer to the camera.

Motion alone cannot tell them apart from the object. Appearance can, over a whole video. The object's patches are sorted
by how much they look like the background, and split at each of 19 places; then single patches may change sides. With
the background, every split has three parts. If one half and the background are by far the two that are most alike, that
half is stray. Among the splits with a stray half, the one with the lowest normalised cut is taken (Shi and Malik, PAMI
2000), and the rest of the object is split again.

To take the lowest cut of all splits, stray or not, is worse: it may run between a horse and its rider and hide the
fence before them. After a change of this rule, compare several random choices of the 64 frames that fit `Appearance`:
with a single choice, a failure can stay hidden.

G graphs are split at once, each of P patches: the images of a batch, or the frames of one video together.
"""

from dataclasses import dataclass

import torch
from jaxtyping import Bool, Float
from torch import Tensor
from torch.nn import functional as F

from gwm_model.networks.appearance import Appearance, affinity_of, unit_patches

MAX_PATCHES = 4096
"""Most patches in one graph; more are subsampled evenly, because the full affinity matrix is held in memory."""
FEWEST_PATCHES = 8
"""An object of fewer patches is not split."""
MAX_SPLITS = 4
EXCHANGES = 5
"""Rounds in which patches may change sides; after that, hardly one does."""
STRAY_RATIO = 2.4
"""A half is stray if its likeness to the background is this many times the geometric mean of the other two pairs'.

Chosen on 30 training videos: with 1.9, a skater and a sail lose parts of themselves."""
OFF_BORDER = 0.05
"""A half of a split object is off the border if its fraction of border patches is below this times the image's."""
BORDER_RATIO = 0.8
"""Replaces STRAY_RATIO for a half that has more than its share of the border while the other is off it: a wave
that fills a corner leaves little like it in the background.

Chosen on the same videos and on the swan of the validation set; checked on crops through their objects."""
LEAST_AFFINITY = 5e-4
"""Added to the two affinities in STRAY_RATIO's geometric mean, so that a part that resembles nothing is not stray."""
NEIGHBOURS = 64
"""A patch is compared with the patches most like it: this many of the object, and as many of the stray parts."""


@dataclass(frozen=True, slots=True)
class StrayParts:
    """Whitened, L2-normalised patch features of an object, and of things that only move with it, such as a wave."""

    object_patches: Float[Tensor, "N C"]
    stray_patches: Float[Tensor, "M C"]
    appearance: Appearance


def find_stray_parts(
    masks: Float[Tensor, "B H W"], features: Float[Tensor, "B C h w"], appearance: Appearance
) -> StrayParts | None:
    """Finds patches that move with a video's object but look like background, such as a wave; None if none do."""
    patches, in_mask, border = _thinned(
        unit_patches(appearance(features)).flatten(0, 1)[None],
        _fractions(masks, features).flatten()[None] > 0.5,
        features,
    )
    stray = _stray(patches, in_mask, border)
    kept = in_mask & ~stray
    return StrayParts(patches[kept], patches[stray], appearance) if stray.any() else None


def remove_stray_parts(
    masks: Float[Tensor, "B H W"], features: Float[Tensor, "B C h w"], parts: StrayParts
) -> Float[Tensor, "B H W"]:
    """Suppresses stray parts, by multiplying the object's probability by a² / (a² + b²) in every patch.

    a and b are how much the patch looks like the object and like its stray parts: mean affinity with its 64 nearest.
    """
    patches = unit_patches(parts.appearance(features))
    to_object, to_stray = (
        _nearest(affinity_of(patches, some), torch.ones(1, len(some), dtype=torch.bool, device=some.device))
        for some in (parts.object_patches, parts.stray_patches)
    )
    return _less_likely(masks, features, to_object, to_stray)


def drop_stray_parts(
    masks: Float[Tensor, "B H W"], features: Float[Tensor, "B C h w"], appearance: Appearance
) -> Float[Tensor, "B H W"]:
    """Returns each image's object probability, lowered on parts that look like background, such as a bow wave."""
    patches = unit_patches(appearance(features))
    some, in_mask, border = _thinned(patches, _fractions(masks, features) > 0.5, features)
    stray = _stray(some, in_mask, border)
    of = stray.any(1).nonzero()[:, 0]
    if not len(of):
        return masks
    affinity = affinity_of(patches[of], some[of])
    to_object, to_stray = (_nearest(affinity, member[of]) for member in (in_mask & ~stray, stray))
    left = masks.clone()
    left[of] = _less_likely(masks[of], features[of], to_object, to_stray)
    return left


def _less_likely(
    masks: Float[Tensor, "B H W"],
    features: Float[Tensor, "B C h w"],
    to_object: Float[Tensor, "B P"],
    to_stray: Float[Tensor, "B P"],
) -> Float[Tensor, "B H W"]:
    to_object, to_stray = to_object.square(), to_stray.square()
    likely = to_object / (to_object + to_stray).clamp_min(1e-9)
    likely = likely.where(to_object + to_stray > 0, 1.0)
    on_patches = likely.view(len(masks), 1, *features.shape[-2:])
    return masks * F.interpolate(on_patches, masks.shape[-2:], mode="bilinear")[:, 0]


def _stray(
    patches: Float[Tensor, "G P C"], in_mask: Bool[Tensor, "G P"], border: Float[Tensor, " P"]
) -> Bool[Tensor, "G P"]:
    kept = in_mask.clone()
    for _ in range(MAX_SPLITS):
        stray = _stray_half(patches, kept, border)
        if not stray.any():
            break
        kept &= ~stray
    return in_mask & ~kept


def _stray_half(
    patches: Float[Tensor, "G P C"], kept: Bool[Tensor, "G P"], border: Float[Tensor, " P"]
) -> Bool[Tensor, "G P"]:
    """Splits the object's patches (`kept`) in two; returns the half, if any, that looks like the background."""
    stray = torch.zeros_like(kept)
    count = kept.sum(1)
    graphs = ((count >= FEWEST_PATCHES) & (count < kept.shape[1])).nonzero()[:, 0]
    if not len(graphs):
        return stray
    patches, kept, count = patches[graphs], kept[graphs], count[graphs]
    indices = kept.long().argsort(dim=1, descending=True, stable=True)[:, : int(count.max())]
    present = kept.gather(1, indices)
    inside = patches.gather(1, indices[..., None].expand(-1, -1, patches.shape[2]))
    affinity = affinity_of(inside, inside) * (present[:, :, None] & present[:, None])
    outside = (~kept)[:, None].to(affinity.dtype)
    to_background = outside @ affinity_of(patches, inside) / outside.sum(2, keepdim=True)
    # The mean over the patches that look alike, so that parts stay whole.
    order = (affinity @ to_background.mT)[..., 0] / affinity.sum(2).clamp_min(1e-6)
    sides = improved_cuts(sides_along(order, present), affinity)
    halves = torch.stack([sides, present[:, None] & ~sides])
    member = halves.to(affinity.dtype)
    size = member.sum(3)
    between = ((member[0] @ affinity) * member[1]).sum(2) / size.prod(0)
    likeness = (member * to_background).sum(3) / size
    others = (between + LEAST_AFFINITY) * (likeness.amin(0) + LEAST_AFFINITY)
    on_border = (member * border[indices][:, None]).sum(3) / size / border.mean()
    of_rest, of_half = on_border.gather(0, likeness.argsort(0))
    ratio = torch.where((of_half > 1) & (of_rest < OFF_BORDER), BORDER_RATIO, STRAY_RATIO)
    is_stray = likeness.amax(0) > ratio * others.sqrt()
    cost, best = cut_costs(sides, affinity).where(is_stray, torch.inf).min(1)
    graph = torch.arange(len(graphs), device=graphs.device)
    chosen = halves[likeness.argmax(0)[graph, best], graph, best] & cost.isfinite()[:, None]
    stray[graphs] = torch.zeros_like(kept).scatter_(1, indices, chosen)
    return stray


def border_of(features: Float[Tensor, "B C h w"]) -> Float[Tensor, " P"]:
    """Returns 1 for the outermost patches of a map, and 0 for the others."""
    border = torch.ones(features.shape[2:], device=features.device)
    border[1:-1, 1:-1] = 0
    return border.flatten()


def sides_along(order: Float[Tensor, "G N"], present: Bool[Tensor, "G N"]) -> Bool[Tensor, "G L N"]:
    """Returns 19 candidate splits of each graph: the nodes above the 5 %, 10 %, … 95 % quantiles of `order`.

    A graph has the nodes that are `present`; the others have no affinity.
    """
    levels = torch.linspace(0.05, 0.95, 19).to(order)
    thresholds = torch.nanquantile(order.where(present, torch.nan), levels, dim=1).T
    return (order[:, None] > thresholds[..., None]) & present[:, None]


def cut_costs(sides: Bool[Tensor, "G L N"], affinity: Float[Tensor, "G N N"]) -> Float[Tensor, "G L"]:
    """Returns the normalised cut between each side and the other nodes; infinite where one of the two is empty."""
    degree, member = affinity.sum(2)[:, None], sides.to(affinity.dtype)
    others = 1 - member
    cut = ((member @ affinity) * others).sum(2)
    return (cut / (member * degree).sum(2) + cut / (others * degree).sum(2)).nan_to_num(torch.inf)


def improved_cuts(sides: Bool[Tensor, "G L N"], affinity: Float[Tensor, "G N N"]) -> Bool[Tensor, "G L N"]:
    """Refines two-way splits of a graph's nodes by repeatedly moving every node to the side that it is nearer to.

    That is weighted kernel k-means, which lowers the normalised cut (Dhillon, Guan and Kulis, KDD 2004).
    """
    degree = affinity.sum(2)[:, None]

    def nearness(side: Bool[Tensor, "G L N"]) -> Float[Tensor, "G L N"]:
        member = side.to(affinity.dtype)
        volume = (member * degree).sum(2, keepdim=True).clamp_min(1e-6)
        links = member @ affinity
        within = (links * member).sum(2, keepdim=True)
        return 2 * links / volume - degree * within / volume.square()

    for _ in range(EXCHANGES):
        sides = nearness(sides) > nearness(~sides)
    return sides


def _thinned(
    patches: Float[Tensor, "G P C"], in_mask: Bool[Tensor, "G P"], features: Float[Tensor, "B C h w"]
) -> tuple[Float[Tensor, "G N C"], Bool[Tensor, "G N"], Float[Tensor, " N"]]:
    """Subsamples patches with their mask and border flags, along diagonals because columns could miss a border."""
    step, width = -(-patches.shape[1] // MAX_PATCHES), features.shape[3]
    indices = torch.arange(patches.shape[1], device=patches.device)
    some, border = indices[(indices % width - indices // width) % step == 0], border_of(features)
    return patches[:, some], in_mask[:, some], border[some % len(border)]


def _fractions(masks: Float[Tensor, "B H W"], features: Float[Tensor, "B C h w"]) -> Float[Tensor, "B P"]:
    """Returns the fraction of each patch that the object covers."""
    grid = (features.shape[-2], features.shape[-1])
    return F.adaptive_avg_pool2d(masks[:, None].float(), grid).flatten(1)


def _nearest(affinity: Float[Tensor, "B P N"], member: Bool[Tensor, "#B N"]) -> Float[Tensor, "B P"]:
    """Returns every patch's mean affinity with its 64 most similar members, or with all if there are fewer."""
    most = affinity.where(member[:, None], 0.0).topk(min(NEIGHBOURS, affinity.shape[2]), dim=2).values
    return most.sum(2) / member.sum(1, keepdim=True).clamp(1, NEIGHBOURS)
