"""Removes stray parts, which only move with an object: a bow wave, or leaves that hang nearer to the camera.

Motion alone cannot tell them apart from the object. Appearance can, over a whole video. The object's patches are sorted
by how much they look like the background, and split at each of 19 places; then single patches may change sides. With
the background, every split has three parts. If one half and the background are by far the two that are most alike, that
half is stray. Among the splits with a stray half, the one with the lowest normalised cut is taken (Shi and Malik, PAMI
2000), and the rest of the object is split again.

To take the lowest cut of all splits, stray or not, is worse: it may run between a horse and its rider and hide the
fence before them. After a change of this rule, compare several random choices of the 64 frames that fit `Appearance`:
with a single choice, a failure can stay hidden.

A still image needs only `drop_stray_parts`. In a video, `find_stray_parts` looks at sample frames of a shot, and
`drop_known_stray_parts` applies its result to every frame.

G graphs are split at once, each of P patches: the images of a batch, or the frames of one video together. N of the
patches are the object's, and L is the number of candidate splits.
"""

import math
from dataclasses import dataclass
from functools import partial

import torch
from jaxtyping import Bool, Float, Int64
from torch import Tensor
from torch.nn import functional as F

from gwm_model.devices.memory import in_bounded_batches
from gwm_model.networks.appearance import Appearance, affinity_of, unit_patches

MAX_PATCHES = 4096
"""Most patches in one graph; more are subsampled evenly, because the full affinity matrix is held in memory."""
FEWEST_PATCHES = 8
"""An object of fewer patches is not split."""
MAX_SPLITS = 4
"""How often an object may lose a stray half and be split again."""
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
    # The patches of all frames form one graph.
    patches = unit_patches(appearance(features)).flatten(0, 1)[None]
    in_mask = _covered_patches(masks, features).flatten()[None]
    sample, border = _sample_patches(patches.shape[1], features)
    patches = patches[:, sample]
    in_mask = in_mask[:, sample]
    stray = _stray_patches(patches, in_mask, border)
    kept = in_mask & ~stray
    return StrayParts(patches[kept], patches[stray], appearance) if stray.any() else None


def drop_known_stray_parts(
    masks: Float[Tensor, "B H W"], features: Float[Tensor, "B C h w"], parts: StrayParts
) -> Float[Tensor, "B H W"]:
    """Returns the object's probability in frames of a video, lowered on patches that look like its stray `parts`."""
    patches = unit_patches(parts.appearance(features))

    def likeness_to(examples: Float[Tensor, "N C"]) -> Float[Tensor, "B P"]:
        all_examples = torch.ones(1, len(examples), dtype=torch.bool, device=examples.device)
        return in_bounded_batches(
            lambda some: _nearest_affinity(affinity_of(some, examples), all_examples),
            patches,
            pairs_per_image=patches.shape[1] * len(examples),
        )

    return _suppressed(masks, features, likeness_to(parts.object_patches), likeness_to(parts.stray_patches))


def drop_stray_parts(
    masks: Float[Tensor, "B H W"], features: Float[Tensor, "B C h w"], appearance: Appearance
) -> Float[Tensor, "B H W"]:
    """Returns each image's object probability, lowered on parts that look like background, such as a bow wave."""
    num_patches = features.shape[2] * features.shape[3]
    return in_bounded_batches(
        partial(_without_stray_parts, appearance=appearance),
        masks,
        features,
        pairs_per_image=num_patches * min(num_patches, MAX_PATCHES),
    )


def _without_stray_parts(
    masks: Float[Tensor, "B H W"], features: Float[Tensor, "B C h w"], appearance: Appearance
) -> Float[Tensor, "B H W"]:
    patches = unit_patches(appearance(features))
    sample, border = _sample_patches(patches.shape[1], features)
    sampled_patches = patches[:, sample]
    in_mask = _covered_patches(masks, features)[:, sample]
    stray = _stray_patches(sampled_patches, in_mask, border)
    affected = stray.any(1).nonzero()[:, 0]  # the images that have stray parts
    if not len(affected):
        return masks
    kept = in_mask & ~stray
    affinity = affinity_of(patches[affected], sampled_patches[affected])
    to_object = _nearest_affinity(affinity, kept[affected])
    to_stray = _nearest_affinity(affinity, stray[affected])
    cleaned = masks.clone()
    cleaned[affected] = _suppressed(masks[affected], features[affected], to_object, to_stray)
    return cleaned


def _suppressed(
    masks: Float[Tensor, "B H W"],
    features: Float[Tensor, "B C h w"],
    to_object: Float[Tensor, "B P"],
    to_stray: Float[Tensor, "B P"],
) -> Float[Tensor, "B H W"]:
    """Multiplies the object's probability by a² / (a² + b²) in every patch.

    a and b are `to_object` and `to_stray`: how much the patch looks like the object, and like its stray parts.
    """
    object_weight = to_object.square()
    total_weight = object_weight + to_stray.square()
    factor = object_weight / total_weight.clamp_min(1e-9)
    factor = factor.where(total_weight > 0, 1.0)
    on_patches = factor.view(len(masks), 1, *features.shape[-2:])
    return masks * F.interpolate(on_patches, masks.shape[-2:], mode="bilinear")[:, 0]


def _stray_patches(
    patches: Float[Tensor, "G P C"], in_mask: Bool[Tensor, "G P"], border: Float[Tensor, " P"]
) -> Bool[Tensor, "G P"]:
    """Marks the object's stray patches, by splitting off one stray half after another."""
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
    has_background = count < kept.shape[1]
    graphs = ((count >= FEWEST_PATCHES) & has_background).nonzero()[:, 0]
    if not len(graphs):
        return stray
    patches = patches[graphs]
    kept = kept[graphs]

    # Each object's patches come first. Smaller objects are padded to the largest, with patches that are not `present`.
    max_count = int(count[graphs].max())
    indices = kept.long().argsort(dim=1, descending=True, stable=True)[:, :max_count]
    present = kept.gather(1, indices)
    object_patches = patches.gather(1, indices[..., None].expand(-1, -1, patches.shape[2]))

    affinity = affinity_of(object_patches, object_patches) * (present[:, :, None] & present[:, None])
    background = (~kept)[:, None].to(affinity.dtype)
    to_background = background @ affinity_of(patches, object_patches) / background.sum(2, keepdim=True)
    halves = _candidate_halves(affinity, to_background, present)
    chosen = _best_stray_half(halves, affinity, to_background, border[indices], border.mean())
    stray[graphs] = torch.zeros_like(kept).scatter_(1, indices, chosen)
    return stray


def _candidate_halves(
    affinity: Float[Tensor, "G N N"], to_background: Float[Tensor, "G 1 N"], present: Bool[Tensor, "G N"]
) -> Bool[Tensor, "2 G L N"]:
    """Returns both halves of each candidate split, which divides patches by their affinity with the background."""
    # The mean over the patches that look alike, so that parts stay whole.
    order = (affinity @ to_background.mT)[..., 0] / affinity.sum(2).clamp_min(1e-6)
    sides = improved_cuts(sides_along(order, present), affinity)
    return torch.stack([sides, present[:, None] & ~sides])


def _best_stray_half(
    halves: Bool[Tensor, "2 G L N"],
    affinity: Float[Tensor, "G N N"],
    to_background: Float[Tensor, "G 1 N"],
    on_border: Float[Tensor, "G N"],
    image_border_share: Float[Tensor, ""],
) -> Bool[Tensor, "G N"]:
    """Returns the stray half with the lowest normalised cut in each graph; it is empty if no half is stray.

    Args:
        halves: both halves of each candidate split.
        affinity: the affinities between the object's patches.
        to_background: each patch's mean affinity with the background.
        on_border: 1 for the patches on the image's border, and 0 for the others.
        image_border_share: the fraction of all the image's patches that are on its border.
    """
    member = halves.to(affinity.dtype)
    size = member.sum(3)
    between_halves = ((member[0] @ affinity) * member[1]).sum(2) / size.prod(0)
    like_background = (member * to_background).sum(3) / size

    # The suspect is the half that is more like the background.
    border_contact = (member * on_border[:, None]).sum(3) / size / image_border_share
    rest_contact, suspect_contact = border_contact.gather(0, like_background.argsort(0))
    is_alone_on_border = (suspect_contact > 1) & (rest_contact < OFF_BORDER)
    min_ratio = torch.where(is_alone_on_border, BORDER_RATIO, STRAY_RATIO)
    other_pairs = (between_halves + LEAST_AFFINITY) * (like_background.amin(0) + LEAST_AFFINITY)
    is_stray = like_background.amax(0) > min_ratio * other_pairs.sqrt()

    cost, best_split = cut_costs(halves[0], affinity).where(is_stray, torch.inf).min(1)
    graphs = torch.arange(len(affinity), device=affinity.device)
    suspect = like_background.argmax(0)[graphs, best_split]
    return halves[suspect, graphs, best_split] & cost.isfinite()[:, None]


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
    degree = affinity.sum(2)[:, None]
    member = sides.to(affinity.dtype)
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


def _sample_patches(
    num_patches: int, features: Float[Tensor, "B C h w"]
) -> tuple[Int64[Tensor, " S"], Float[Tensor, " S"]]:
    """Chooses at most about MAX_PATCHES of a graph's patches; returns their indices, and which are on the border.

    They lie along diagonals of the feature maps, because columns could miss a border.
    """
    step = math.ceil(num_patches / MAX_PATCHES)
    indices = torch.arange(num_patches, device=features.device)
    rows = indices // features.shape[3]
    columns = indices % features.shape[3]
    sample = indices[(columns - rows) % step == 0]
    border = border_of(features)
    return sample, border[sample % len(border)]


def _covered_patches(
    masks: Float[Tensor, "B H W"], features: Float[Tensor, "B C h w"]
) -> Bool[Tensor, "B P"]:
    """Marks the patches of which the object covers more than half."""
    grid = (features.shape[-2], features.shape[-1])
    return F.adaptive_avg_pool2d(masks[:, None].float(), grid).flatten(1) > 0.5


def _nearest_affinity(affinity: Float[Tensor, "B P N"], member: Bool[Tensor, "#B N"]) -> Float[Tensor, "B P"]:
    """Returns every patch's mean affinity with its 64 most similar members, or with all if there are fewer."""
    num_neighbours = min(NEIGHBOURS, affinity.shape[2])
    highest = affinity.where(member[:, None], 0.0).topk(num_neighbours, dim=2).values
    return highest.sum(2) / member.sum(1, keepdim=True).clamp(1, NEIGHBOURS)
