"""Learning from photographs: one linear layer on a frozen backbone's features, which finds the object in an image.

Photographs do not move, but many of them together tell what an object is: its patches look like those of objects in
other photographs. No label is used.

1. Each photograph gets a first guess: the mask of a model that has learned from motion, or else the inner side of a
   normalised cut of its patches (`own_objects`), by the feature map that serves these photographs (`choose_map`).
2. A linear layer is fitted to all guesses. Photographs for which it does not confirm the guess are left out from here.
3. The layer is fitted to the rest. Similar patches in other photographs also vote: a patch gets the share of them that
   belongs to objects (`votes_of_others`).
4. The layer is fitted to the mean of both. It needs neither the guesses nor the other photographs any more.
5. If its masks have a fringe of background, it is fitted to what the colours leave of them (`without_fringe`).

All fits are least squares in closed form; logistic regression finds masks that are as good, in ten times the time.
Choosing trustworthy guesses and comparing patches over a whole corpus follow FOUND (Simeoni et al., CVPR 2023) and RISE
(ICCV 2025); the graph of patches is that of TokenCut (Wang et al., CVPR 2022).

Photographs are seen in their own shapes. So their maps and masks come in lists, one for each, and not as one tensor.
"""

from collections.abc import Sequence
from statistics import median

import torch
from jaxtyping import Bool, Float, Shaped
from torch import Tensor
from torch.nn import functional as F

from gwm_model.appearance import affinity_of, unit_patches
from gwm_model.config import RefineConfig
from gwm_model.cores import on_all_cores
from gwm_model.heads import PhotoLayer
from gwm_model.images import Image
from gwm_model.refine import object_at_image_size
from gwm_model.stray_parts import border_of, cut_costs, sides_along

BORDER_COST = 3.0
"""What the whole border would add to the normalised cut of a guess; 1 is nearly as good."""
AGREEMENT = 0.8
"""A guess is trusted if its intersection over union with the first layer's mask is at least this."""
AREAS = (0.03, 0.7)
"""A guess is trusted if it covers a share of the photograph between these two."""
NEIGHBOURS = 128
"""Number of patches in other photographs that vote on a patch; at most a quarter of all that are remembered."""
STEEPNESS = 6.0
"""A layer is fitted to 0 and 1; this many times its distance from one half is the object's logit."""
REGULARISATION = 1e-3
"""Added to the features' covariance, as a share of their mean variance."""
MOST_COMPARED = 100
"""Photographs that decide between feature maps."""
PICTURE_PATCH_PX = 6
"""Side of a patch in the small pictures whose colours show a fringe; 8 is no better."""
FRINGE = 0.08
"""Masks have a fringe if colours take more than this share from most of them.

They take 0.13 with the published DINOv2, where the new fit gains 4 points of J. With weights that were trained on masks
they take 0.05, and it would lose 1.5. A second round gains nothing."""
MOST_MASKS = 0.8
"""An earlier model has a fringe if more than this share of its masks is wide.

The share is 0.96 or more with a fringe, and mostly half or less without one. Four or five photographs can mislead."""

Maps = Sequence[Float[Tensor, "C _ _"]]
"""One feature map for each photograph, float16 or float32."""
Masks = Sequence[Bool[Tensor, "_ _"]]


@torch.no_grad()
def own_objects(features: Float[Tensor, "N C h w"]) -> Bool[Tensor, "N h w"]:
    """A guess at the objects of photographs of one shape: what is distinct, and looks least like the border.

    Patches are sorted by how rarely a walk of two steps, to patches that look alike, ends on the border. Of the splits
    along this order, the one is taken whose normalised cut and share of the border are lowest together. The lowest cut
    alone runs between sky and ground wherever the object is small.
    """
    patches = unit_patches(features)
    affinity = affinity_of(patches, patches)
    border = F.normalize(border_of(features), p=1, dim=0)[:, None]
    walk = F.normalize(affinity.square(), p=1, dim=2)
    order = -(walk @ (walk @ border))[..., 0]
    sides = sides_along(order, torch.ones_like(order, dtype=torch.bool))
    best = (cut_costs(sides, affinity) + BORDER_COST * (sides.float() @ border)[..., 0]).argmin(1)
    return sides[torch.arange(len(sides), device=sides.device), best].view(-1, *features.shape[2:])


def choose_map(maps: Sequence[Maps], guesses: Sequence[Masks]) -> tuple[Maps, Masks]:
    """Of feature maps, from shallow to deep, the one by which photographs are compared; and the best of all guesses.

    A network's last block often knows best what people look at, but in some networks it has lost what tells objects
    from their surroundings. So the shallowest map, which is less specialised, judges the guesses that others gave, and
    the best guesses then judge the maps.
    """
    some = slice(None, None, -(-len(guesses[0]) // MOST_COMPARED))
    best = max(guesses, key=lambda masks: agreement(maps[0][some], masks[some]))
    return max(maps, key=lambda features: agreement(features[some], best[some])), best


@torch.no_grad()
def learn_photo_layer(features: Maps, alike: Maps, guesses: Masks) -> PhotoLayer:
    """Learns the layer from photographs.

    Args:
        features: all maps of a frozen backbone, joined (`heads.joined`).
        alike: the map that tells what looks alike.
        guesses: where each photograph's object may be.
    """
    first = [found > 0.5 for found in object_maps(fitted_layer(features, guesses), features)]
    trusted = [
        number
        for number, (confirmed, guess) in enumerate(zip(first, guesses, strict=True))
        if overlap(confirmed, guess) >= AGREEMENT and AREAS[0] < guess.float().mean() < AREAS[1]
    ] or [*range(len(guesses))]
    layer = fitted_layer([features[number] for number in trusted], [guesses[number] for number in trusted])
    targets = object_maps(layer, features)
    if len(trusted) > 1:
        votes = votes_of_others(alike, guesses, trusted)
        targets = [(found + voted) / 2 for found, voted in zip(targets, votes, strict=True)]
    return fitted_layer(features, targets)


@torch.no_grad()
def without_fringe(layer: PhotoLayer, features: Maps, pictures: Sequence[Image]) -> PhotoLayer:
    """The layer, fitted anew to its masks along the colours of the pictures, where these are clearly smaller.

    To the published DINOv2, a patch that an object only touches looks like the object, so that guesses are too wide.
    Its features do tell how much of a patch is covered, once they are asked. A layer without a fringe stays as it is:
    it would only lose thin parts.
    """

    def covered(number: int) -> Float[Tensor, "_ _"]:
        picture, own = pictures[number], logits[number]
        probability = PhotoLayer.regions(own[None, None]).softmax(1)[0, 1]
        found = object_at_image_size(probability, picture.shape[:2], picture, RefineConfig()) > 0.5
        return F.adaptive_avg_pool2d(found[None].to(own), (own.shape[0], own.shape[1]))[0]

    logits = object_logits(layer, features)
    shares = [*on_all_cores(covered, range(len(pictures)))]
    areas = (int((each > 0).sum()) for each in logits)
    lost = [1 - float(left.sum()) / area for left, area in zip(shares, areas, strict=True) if area]
    return fitted_layer(features, shares) if lost and median(lost) > FRINGE else layer


def have_fringe(masks: Masks, wide: Masks, narrow: Masks) -> bool:
    """Whether most masks are more like those of a layer with its fringe than like those without it."""
    nearer = (
        overlap(mask, one) > overlap(mask, other)
        for mask, one, other in zip(masks, wide, narrow, strict=True)
    )
    return sum(nearer) > MOST_MASKS * len(masks)


def fitted_layer(features: Maps, targets: Sequence[Shaped[Tensor, "_ _"]]) -> PhotoLayer:
    """The layer whose output is nearest to the targets, 0 to 1, over all patches: regularised least squares."""
    channels, device = len(features[0]), features[0].device
    moments = torch.zeros(channels + 2, channels + 2, dtype=torch.float64, device=device)
    for maps, wanted in zip(features, targets, strict=True):
        target = wanted.flatten()[None].float()
        rows = torch.cat([maps.flatten(1).float(), torch.ones_like(target), target])
        moments += rows @ rows.T
    moments /= moments[channels, channels].clone()  # the number of patches
    means, wanted_mean = moments[:channels, channels], moments[channels, -1]
    covariance = moments[:channels, :channels] - means.outer(means)
    ridge = REGULARISATION * covariance.diagonal().mean().clamp_min(1e-12)
    slope = torch.linalg.solve(
        covariance + ridge * torch.eye(channels, dtype=torch.float64, device=device),
        moments[:channels, -1] - means * wanted_mean,
    )
    layer = PhotoLayer(channels)
    bias = wanted_mean - means @ slope - 0.5
    weights = {"weight": slope.view(1, -1, 1, 1), "bias": bias.view(1)}
    layer.linear.load_state_dict({name: STEEPNESS * each.float() for name, each in weights.items()})
    return layer.to(device)


@torch.no_grad()
def object_maps(layer: PhotoLayer, features: Maps) -> list[Float[Tensor, "_ _"]]:
    """The object's probability in every patch."""
    return [logits.sigmoid() for logits in object_logits(layer, features)]


@torch.no_grad()
def object_logits(layer: PhotoLayer, features: Maps) -> list[Float[Tensor, "_ _"]]:
    """The same before it becomes a probability: what `ObjectFinder.known` takes."""
    return [layer.linear(maps[None].float())[0, 0] for maps in features]


def votes_of_others(features: Maps, objects: Masks, trusted: Sequence[int]) -> list[Float[Tensor, "_ _"]]:
    """For every patch, the share of objects among the patches most like it in other photographs.

    Four patches of each trusted photograph are remembered: the mean of the object, the mean of the background, and from
    each of the two the patch that is least like the other.
    """
    known, sides, owners = [], [], []
    for number in trusted:
        patches, inside = unit_patches(features[number][None])[0], objects[number].flatten()
        means = [F.normalize(patches[side].sum(0), dim=0) for side in (~inside, inside)]
        for is_object, side in enumerate((~inside, inside)):
            if side.any():
                members = patches[side]
                known += [means[is_object], members[(members @ means[1 - is_object]).argmin()]]
                sides += [float(is_object)] * 2
                owners += [number] * 2
    remembered = torch.stack(known)
    is_object_patch, owner = (torch.tensor(each, device=remembered.device) for each in (sides, owners))
    votes = []
    for number, maps in enumerate(features):
        others = owner != number
        alike = unit_patches(maps[None])[0] @ remembered[others].T
        nearest = alike.topk(min(NEIGHBOURS, max(1, alike.shape[1] // 4)), 1, sorted=False).indices
        votes.append(is_object_patch[others][nearest].mean(1).view(maps.shape[1:]))
    return votes


def agreement(features: Maps, masks: Masks) -> float:
    """How well masks agree with each other, 0 to 1: a measure of their quality without labels.

    The mean overlap of each photograph's mask with what the masks of the others say of it (`votes_of_others`). Votes
    have a fringe where the features do, and then favour masks with one: compare two sets that both have it, or neither.
    """
    if len(masks) < 2:
        return 0.0
    votes = votes_of_others(features, masks, range(len(masks)))
    return sum(overlap(voted > 0.5, mask) for voted, mask in zip(votes, masks, strict=True)) / len(masks)


def overlap(mask: Bool[Tensor, "h w"], other: Bool[Tensor, "h w"]) -> float:
    """Intersection over union; 0 where both masks are empty."""
    return float((mask & other).sum() / (mask | other).sum().clamp_min(1))
