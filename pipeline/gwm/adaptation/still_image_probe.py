"""Fits a linear probe that finds the object in a photograph, on a frozen backbone's features and without labels.

Photographs do not move, but many of them together tell what an object is: its patches look like those of objects in
other photographs.

1. Each photograph gets a pseudo-label: the mask of a model that has learned from motion, or else the inner side of a
   normalised cut of its patches (`initial_pseudo_labels`), on the feature map that suits these photographs best
   (`choose_map`). If the general model finds a different object than the cut, its mask is used (`confirmed_by`).
2. A linear probe is fitted to all pseudo-labels. A pseudo-label that it does not confirm is not trusted, and is left
   out of the next step.
3. The probe is fitted to the rest. Similar patches in other photographs also vote: a patch gets the fraction of them
   that belongs to objects (`votes_of_others`).
4. The probe is fitted to the mean of its predictions and these votes. After that, it needs neither the pseudo-labels
   nor the other photographs.
5. If its masks have a halo of background, it is refitted to the masks after refinement by colour (`without_halo`).

Every fit is regularised towards the general model, and more strongly with fewer photographs.

All fits are least squares in closed form; logistic regression finds masks that are as good, in ten times the time.
Choosing trustworthy pseudo-labels and comparing patches over a whole corpus follow FOUND (Simeoni et al., CVPR 2023)
and RISE (ICCV 2025); the graph of patches is that of TokenCut (Wang et al., CVPR 2022).

Photographs keep their aspect ratios, so their feature maps and masks are passed as lists and not as one tensor.
"""

from collections.abc import Sequence
from statistics import median

import numpy as np
import torch
from jaxtyping import Bool, Float, Shaped
from torch import Tensor
from torch.nn import functional as F

from gwm_model.config import RefineConfig
from gwm_model.cores import on_all_cores
from gwm_model.detector.interface import NetworkOutput
from gwm_model.images import Image
from gwm_model.inference.postprocess import postprocess
from gwm_model.inference.stray_parts import border_of, cut_costs, sides_along
from gwm_model.learning.ridge import moments_of, solve_ridge
from gwm_model.networks.appearance import affinity_of, unit_patches
from gwm_model.networks.heads import LinearProbe
from gwm_model.postprocessing.components import iou

BORDER_COST = 3.0
"""The cost that is added to the normalised cut of a pseudo-label if it covers the whole image border."""
AGREEMENT = 0.8
"""A pseudo-label is trusted if its intersection over union with the first probe's mask is at least this."""
SAME_OBJECT = 0.5
"""Two masks show the same object if their intersection over union is at least this."""
AREAS = (0.03, 0.7)
"""A pseudo-label is trusted if it covers a fraction of the photograph between these two."""
NEIGHBOURS = 128
"""The number of patches in other photographs that vote on a patch, limited to a quarter of their prototypes."""
STEEPNESS = 6.0
"""The factor that turns a least-squares output, fitted to 0 and 1, into a logit after one half is subtracted."""
REGULARISATION = 1e-3
"""The ridge penalty that is added to the features' covariance, as a fraction of their mean variance."""
PULL = 10.0
"""The penalty that pulls a probe towards its starting probe, in the unit of REGULARISATION.

It is divided by the number of photographs. Without it, a probe that is fitted to eight photographs loses 15 points of J
on others. Values from 1 to 50 give about the same result.
"""
MOST_COMPARED = 100
"""The largest number of photographs on which feature maps are compared."""
PICTURE_PATCH_PX = 6
"""The side of a patch in the thumbnails whose colours are used to detect a halo."""
HALO = 0.08
"""Masks have a halo if refinement by colour removes more than this fraction from most of them.

With DINOv2 it removes about 0.13.
"""
MOST_MASKS = 0.8
"""An earlier model has a halo if more than this fraction of its masks is wide.

The fraction is 0.96 or more with a halo, and mostly half or less without one. Four or five photographs can mislead."""

Maps = Sequence[Float[Tensor, "C _ _"]]
"""One feature map for each photograph, float16 or float32."""
Masks = Sequence[Bool[Tensor, "_ _"]]


@torch.no_grad()
def initial_pseudo_labels(features: Float[Tensor, "N C h w"]) -> Bool[Tensor, "N h w"]:
    """Returns pseudo-labels for photographs of one shape: the distinct region that looks least like the border.

    Patches are sorted by how rarely a random walk of two steps between similar patches ends on the border. Of the
    splits along this order, the one with the lowest sum of its normalised cut and its weighted fraction of the border
    is taken. The lowest cut alone runs between sky and ground wherever the object is small.
    """
    patches = unit_patches(features)
    affinity = affinity_of(patches, patches)
    border = F.normalize(border_of(features), p=1, dim=0)[:, None]
    walk = F.normalize(affinity.square(), p=1, dim=2)
    order = -(walk @ (walk @ border))[..., 0]
    sides = sides_along(order, torch.ones_like(order, dtype=torch.bool))
    best = (cut_costs(sides, affinity) + BORDER_COST * (sides.float() @ border)[..., 0]).argmin(1)
    return sides[torch.arange(len(sides), device=sides.device), best].view(-1, *features.shape[2:])


def choose_map(maps: Sequence[Maps], pseudo_labels: Sequence[Masks]) -> tuple[Maps, Masks]:
    """Chooses the feature map by which photographs are compared, and the best set of pseudo-labels.

    A network's last block often encodes best what people look at, but in some networks it no longer separates objects
    from their surroundings. So the sets of pseudo-labels are scored on the shallowest map, which is less specialised,
    and the maps are then scored with the best set.
    """
    some = slice(None, None, -(-len(pseudo_labels[0]) // MOST_COMPARED))
    best = max(pseudo_labels, key=lambda masks: agreement(maps[0][some], masks[some]))
    return max(maps, key=lambda features: agreement(features[some], best[some])), best


def confirmed_by(general: LinearProbe, features: Maps, cuts: Masks) -> Masks:
    """Returns each photograph's normalised cut, or the general model's mask if that shows a different object.

    The general model is better at choosing the object. In a domain that it has not seen, the cut is better at finding
    that object's outline.
    """
    masks = (logits > 0 for logits in object_logits(general, features))
    return [
        mask if mask.any() and overlap(mask, cut) < SAME_OBJECT else cut
        for mask, cut in zip(masks, cuts, strict=True)
    ]


@torch.no_grad()
def learn_linear_probe(
    features: Maps, similarity_features: Maps, pseudo_labels: Masks, start: LinearProbe | None = None
) -> LinearProbe:
    """Fits a linear probe to the photographs' trusted pseudo-labels and to the votes of similar patches.

    Args:
        features: all feature maps of a frozen backbone, concatenated (`heads.joined`).
        similarity_features: the feature map by which patches are compared.
        pseudo_labels: a first guess of each photograph's object mask.
        start: the probe towards which every fit is regularised.
    """
    first = [
        predicted > 0.5 for predicted in object_maps(fit_probe(features, pseudo_labels, start), features)
    ]
    trusted = [
        number
        for number, (confirmed, pseudo_label) in enumerate(zip(first, pseudo_labels, strict=True))
        if overlap(confirmed, pseudo_label) >= AGREEMENT and AREAS[0] < pseudo_label.float().mean() < AREAS[1]
    ] or [*range(len(pseudo_labels))]
    probe = fit_probe(
        [features[number] for number in trusted], [pseudo_labels[number] for number in trusted], start
    )
    targets = object_maps(probe, features)
    if len(trusted) > 1:
        votes = votes_of_others(similarity_features, pseudo_labels, trusted)
        targets = [(predicted + voted) / 2 for predicted, voted in zip(targets, votes, strict=True)]
    return fit_probe(features, targets, start)


@torch.no_grad()
def without_halo(
    probe: LinearProbe, features: Maps, pictures: Sequence[Image], start: LinearProbe | None = None
) -> LinearProbe:
    """Refits a probe to its own masks after refinement by colour, if that makes them clearly smaller.

    In the published DINOv2, a patch that an object only touches looks like the object, so pseudo-labels are too wide.
    Its features do encode how much of a patch is covered, and a probe can be fitted to that. A probe without a halo is
    returned unchanged, because it would only lose thin parts.
    """

    def covered(number: int) -> Float[Tensor, "_ _"]:
        own = logits[number]
        mask = mask_of_logits(own, pictures[number], RefineConfig())
        return F.adaptive_avg_pool2d(torch.from_numpy(mask)[None].to(own), (own.shape[0], own.shape[1]))[0]

    logits = object_logits(probe, features)
    fractions = [*on_all_cores(covered, range(len(pictures)))]
    areas = (int((each > 0).sum()) for each in logits)
    lost = [1 - float(left.sum()) / area for left, area in zip(fractions, areas, strict=True) if area]
    return fit_probe(features, fractions, start) if lost and median(lost) > HALO else probe


def mask_of_logits(
    logits: Float[Tensor, "h w"], image: Image, refine: RefineConfig
) -> Bool[np.ndarray, "H W"]:
    """Postprocesses a probe's patch logits to a mask at the size of their image."""
    regions = LinearProbe.regions(logits[None, None]).softmax(1)[0]
    output = NetworkOutput(regions, torch.empty(0), regions[1])
    return postprocess(output, image.shape[:2], image, refine).mask


def overlap(mask: Tensor, other: Tensor) -> float:
    """Returns the intersection over union of two masks, or 0 if both are empty."""
    return iou(mask, other, both_empty=0)


def have_halo(masks: Masks, wide: Masks, narrow: Masks) -> bool:
    """Returns whether most masks are closer to the `wide` masks, which have a halo, than to the `narrow` ones."""
    nearer = (
        overlap(mask, one) > overlap(mask, other)
        for mask, one, other in zip(masks, wide, narrow, strict=True)
    )
    return sum(nearer) > MOST_MASKS * len(masks)


def fit_probe(
    features: Maps,
    targets: Sequence[Shaped[Tensor, "_ _"]],
    start: LinearProbe | None = None,
    weights: Sequence[float] | None = None,
) -> LinearProbe:
    """Fits a probe to patch targets from 0 to 1 by least squares, regularised towards `start` if that is given.

    Without `weights`, all photographs count alike.
    """
    channels, device = len(features[0]), features[0].device
    moments = torch.zeros(channels + 2, channels + 2, dtype=torch.float64, device=device)
    for maps, wanted, weight in zip(features, targets, weights or [1.0] * len(features), strict=True):
        moments += weight * moments_of(maps.flatten(1), wanted.flatten()[None].float())
    towards = 0.0 if start is None else start.linear.weight.detach().flatten().to(moments) / STEEPNESS
    slope, bias = solve_ridge(
        moments, REGULARISATION, 0.0 if start is None else PULL / len(features), towards
    )
    probe = LinearProbe(channels)
    fitted = {"weight": slope.view(1, -1, 1, 1), "bias": bias.view(1) - 0.5}
    probe.linear.load_state_dict({name: STEEPNESS * each.float() for name, each in fitted.items()})
    return probe.to(device)


@torch.no_grad()
def object_maps(probe: LinearProbe, features: Maps) -> list[Float[Tensor, "_ _"]]:
    """Returns each photograph's map of the object's probability in every patch."""
    return [logits.sigmoid() for logits in object_logits(probe, features)]


@torch.no_grad()
def object_logits(probe: LinearProbe, features: Maps) -> list[Float[Tensor, "_ _"]]:
    """Returns each photograph's map of the object's logit in every patch, as `ObjectFinder.cached_logits` holds it."""
    return [probe.linear(maps[None].float())[0, 0] for maps in features]


def votes_of_others(features: Maps, objects: Masks, trusted: Sequence[int]) -> list[Float[Tensor, "_ _"]]:
    """Returns, for every patch, the fraction of object patches among the most similar ones in other photographs.

    Each trusted photograph gives four prototypes to compare with: the mean of the object, the mean of the background,
    and from each of the two the patch that is least like the other's mean.
    """
    prototypes, sides, owners = [], [], []
    for number in trusted:
        patches, inside = unit_patches(features[number][None])[0], objects[number].flatten()
        means = [F.normalize(patches[side].sum(0), dim=0) for side in (~inside, inside)]
        for is_object, side in enumerate((~inside, inside)):
            if side.any():
                members = patches[side]
                prototypes += [means[is_object], members[(members @ means[1 - is_object]).argmin()]]
                sides += [float(is_object)] * 2
                owners += [number] * 2
    remembered = torch.stack(prototypes)
    is_object_patch, owner = (torch.tensor(each, device=remembered.device) for each in (sides, owners))
    votes = []
    for number, maps in enumerate(features):
        others = owner != number
        similarity = unit_patches(maps[None])[0] @ remembered[others].T
        nearest = similarity.topk(min(NEIGHBOURS, max(1, similarity.shape[1] // 4)), 1, sorted=False).indices
        votes.append(is_object_patch[others][nearest].mean(1).view(maps.shape[1:]))
    return votes


def agreement(features: Maps, masks: Masks) -> float:
    """Returns how well the photographs' masks agree, from 0 to 1, which measures their quality without labels.

    This is the mean intersection over union of each mask with the mask that the other photographs vote for
    (`votes_of_others`). Votes have a halo if the features do, and then favour masks with one. So compare two sets of
    masks only if both have a halo, or neither has.
    """
    if len(masks) < 2:
        return 0.0
    votes = votes_of_others(features, masks, range(len(masks)))
    return sum(overlap(voted > 0.5, mask) for voted, mask in zip(votes, masks, strict=True)) / len(masks)
