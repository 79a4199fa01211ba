"""Merges K regions into object and background, without ground truth.

The default head's regions have a meaning, and `merge_by_motion` merges them for each image. For all other heads,
appearance decides which regions belong together (an exact normalised cut of the paper's affinity), and the image border
decides which side is the background. Both decide for each image, or with `video_ids` for each video: images with the
same id are then judged together, so that the frames of a video agree. The axis V counts the videos, or else images.
"""

import numpy as np
import torch
import torch.nn.functional as F
from jaxtyping import Float, Int64
from torch import Tensor

from gwm_model.config import MergeMethod
from gwm_model.devices.memory import in_bounded_batches

MIN_AFFINITY = 1e-6
"""The floor of two regions' affinity, as in the published code: a normalised cut needs positive weights."""
EMPTY_AREA = 1e-4
"""A region below this fraction of the image's area does not count in the cut."""
OBJECT_AREA = 1e-3
"""A region below this fraction of the image's area is no object."""
SPARSE = 0.5
"""A region stays away from the border if its mean probability there is below this fraction of its mean over the image.

Regions of objects had 0 to 0.35, and all others 0.59 or more (12 videos, five U-Nets)."""
MAX_REGIONS = 16
"""All bipartitions are compared, and their number doubles with each region."""
BORDER_PX = 2
"""Width of the strips along the image's four edges in which regions are compared."""
BORDER_SHARE = 0.3
"""An edge counts as fully covered if the mean probability in its strip is above this."""
UPPER_BORDER_WEIGHT = 2.0
"""What the object's share of the upper border adds to a cut of patches. With 4, close-ups begin to lose their heads."""
NO_OBJECT_COST = 10.0
"""The cost of a side that is too small for an object. It exceeds any other, so such a side is the last choice."""
AFFINITY_WEIGHT = 3.0
"""The most by which `merge_by_motion` shifts a patch's logit between scenery and object. It was chosen on DAVIS's
training videos, on copies of them with near scenery and second objects, and on fish and streets."""
FEW_PATCHES = 2.0
"""Added to the size of a side, so that one of hardly any patches draws none."""
MIN_PROBABILITY = 1e-30
"""Keeps a probability that has underflowed from becoming a divisor."""
TIE = 1e-9
"""Tolerance within which the two sides count as equal by a criterion of `choose_foreground`."""
CUT_TIE = 1e-6
"""Tolerance within which two cut costs count as equal; float32 sums have rounding errors of this size."""
FULL_MASK = 0.95
"""A mask that covers more than this fraction of a still image is not considered an object."""


def bipartitions(num_regions: int, device: torch.device | str = "cpu") -> Int64[Tensor, "P K"]:
    """Returns all P = 2^(K-1) - 1 ways to split 2 to 16 regions into two non-empty sides, region 0 on side 0.

    Row p holds the binary digits of p + 1, so that the order, and with it every tie rule, is fixed.
    """
    if not 2 <= num_regions <= MAX_REGIONS:
        raise ValueError(f"between 2 and {MAX_REGIONS} regions can be merged, not {num_regions}")
    codes = torch.arange(1, 2 ** (num_regions - 1), device=device)
    digits = torch.arange(num_regions - 2, -1, -1, device=device)
    others = codes[:, None].bitwise_right_shift(digits[None, :]) & 1  # ONNX has no `>>` for 64-bit integers
    return F.pad(others, (1, 0))


def merge_regions(
    masks: Float[Tensor, "B K H W"],
    features: Float[Tensor, "B C h w"],
    video_ids: Int64[Tensor, " B"] | None = None,
    method: MergeMethod = "exact",
) -> Int64[Tensor, "B K"]:
    """Assigns each region to side 0 or 1, by the bipartition of lowest normalised cut; region 0 is always on side 0.

    The graph's weights are those of `region_affinity`, from features on any grid. All bipartitions are compared, so the
    minimum is exact; of equal ones the first in `bipartitions` is taken. A region of almost no area joins side 0
    without weight.

    The method `scikit_learn` is the spectral clustering of the published code: an approximation of the same cut, in
    which empty regions count. It needs scikit-learn.
    """
    splits = bipartitions(masks.shape[1], masks.device)
    descriptors, area = _describe_regions(masks, features)
    videos = _video_indices(video_ids)
    affinity = region_affinity(_video_means(descriptors, videos))
    present = _video_means(area, videos) > EMPTY_AREA
    if method == "scikit_learn" and len(splits) > 1:
        return _per_image(_spectral_sides(affinity), videos)
    affinity = affinity * (present[:, :, None] & present[:, None, :])
    costs = normalized_cut(affinity, splits)
    has_empty_on_side1 = (splits[None].bool() & ~present[:, None, :]).any(-1)
    costs = costs.masked_fill(has_empty_on_side1, torch.inf)
    return _per_image(splits[_first_minimum(costs)], videos)


def region_affinity(descriptors: Float[Tensor, "V K C"]) -> Float[Tensor, "V K K"]:
    """Returns the affinity of any two regions: the cosine of their descriptors, at least MIN_AFFINITY (Eq. 6).

    A region's descriptor is the probability-weighted mean of its features, or their sum, which has the same cosine.
    """
    direction: Tensor = descriptors / descriptors.norm(dim=-1, keepdim=True).clamp_min(1e-12)
    return (direction @ direction.transpose(1, 2)).clamp_min(MIN_AFFINITY)


def merge_by_patches(
    masks: Float[Tensor, "B K H W"],
    features: Float[Tensor, "B C h w"],
    video_ids: Int64[Tensor, " B"] | None = None,
    usual_border: Float[Tensor, " K"] | None = None,
) -> Int64[Tensor, "B K"]:
    """Marks the object's regions with 1, by the lowest normalised cut of the affinities of single patches.

    A thin or mixed region then weighs no more than its patches. `usual_border` is each region's `border_share` in the
    training frames, and the region with the most is always background. So an object may touch the border, or fill most
    of the image. Without it, the image's own border takes its place, and its upper part, which objects touch least,
    counts more.

    Two parts of a background may differ more than the object does, so three terms join the cut:

    - The object's share of the usual border is a cost, since a model may divide the background into sky and ground.
    - So is its share of this image's upper border, since a spare region may hold the houses of one video.
    - The square of its area is a gain, which joins the parts of a close-up, and hardly counts for a small object.
    """
    shares = _patch_shares(masks, features)
    videos = _video_indices(video_ids)
    affinity = _video_means(_summed_patch_affinity(shares, features).double(), videos)
    area = _video_means(shares.double().mean(2), videos)
    upper_border = _video_means(_upper_border_share(masks), videos)
    if usual_border is None:
        border = _video_means(border_share(masks), videos)
        background = (border + upper_border).argmax(1)
    else:
        border = usual_border.to(area).expand_as(area)
        background = border.argmax(1)

    # In each bipartition, the object is the side without the background's region.
    splits = bipartitions(masks.shape[1], masks.device)
    objects = (splits != splits.T[background][:, :, None]).long()

    region_costs = border + UPPER_BORDER_WEIGHT * upper_border
    border_costs = (objects * region_costs[:, None]).sum(2)
    object_area = (objects * area[:, None]).sum(2)
    costs = normalized_cut(affinity, splits) + border_costs - object_area**2
    costs = costs.clamp_max(NO_OBJECT_COST)
    has_tiny_side = _smaller_side_sums(area, splits) < OBJECT_AREA
    costs = torch.where(has_tiny_side, costs + NO_OBJECT_COST, costs)
    best = _first_minimum(costs)[:, None, None].expand(-1, 1, masks.shape[1])
    return _per_image(objects.gather(1, best)[:, 0], videos)


def merge_by_motion(
    masks: Float[Tensor, "B K H W"], features: Float[Tensor, "B C h w"]
) -> Float[Tensor, "B H W"]:
    """Returns the object's probability for the default head, by a soft cut of each image's patch affinities.

    Training has tied region 0 to the background, region 1 to scenery that is salient or near, and the others to what
    moves by itself. That is the unary term of a cut between object and scenery. Its pairwise term draws each patch to
    the side that it resembles, and one mean-field step joins the two. So a hull that the flow has missed joins its
    boat, a wall stays scenery, and a second car is kept however little it resembles the first.
    """
    moving = masks[:, 2:].sum(1)
    scenery = masks[:, 1]
    moving_share = _patch_shares(moving[:, None], features)
    # Squared, so that the mixed patches along an outline hardly count for either side.
    sides = torch.cat([moving_share, 1 - moving_share], 1).square()
    summed = in_bounded_batches(_affinity_to_sides, sides, features, pairs_per_image=sides.shape[2] ** 2)
    to_object, to_rest = (summed / (sides.sum(2, keepdim=True) + FEW_PATCHES)).unbind(1)
    lead = (to_object - to_rest) / (to_object + to_rest + MIN_AFFINITY)
    lead = F.interpolate(lead.view(-1, 1, *features.shape[2:]), masks.shape[2:], mode="bilinear")[:, 0]
    for_object = moving * torch.exp(AFFINITY_WEIGHT * lead)
    return (moving + scenery) * for_object / (for_object + scenery).clamp_min(MIN_PROBABILITY)


def _affinity_to_sides(
    sides: Float[Tensor, "B S P"], features: Float[Tensor, "B C h w"]
) -> Float[Tensor, "B S P"]:
    """Returns each patch's summed affinity with the other patches of each side."""
    return (sides @ _patch_affinity(features) - sides).clamp_min(0)  # a patch's affinity with itself is 1


def _summed_patch_affinity(
    shares: Float[Tensor, "B K P"], features: Float[Tensor, "B C h w"]
) -> Float[Tensor, "B K K"]:
    """Returns the affinity of any two regions, as the sum over all pairs of their patches."""

    def summed(some_shares: Tensor, some_features: Tensor) -> Tensor:
        return some_shares @ _patch_affinity(some_features) @ some_shares.mT

    return in_bounded_batches(summed, shares, features, pairs_per_image=shares.shape[2] ** 2)


def _patch_affinity(features: Float[Tensor, "B C h w"]) -> Float[Tensor, "B P P"]:
    """Returns the squared positive cosine of any two patches, after removing what all of an image's have in common."""
    patches = F.normalize(features.float().flatten(2), dim=1)
    patches = F.normalize(patches - patches.mean(2, keepdim=True), dim=1)
    return (patches.mT @ patches).clamp_min_(0).square_()


def _smaller_side_sums(values: Float[Tensor, "V K"], splits: Int64[Tensor, "P K"]) -> Float[Tensor, "V P"]:
    """Returns, for each bipartition, the smaller of its two sides' sums of the regions' values."""
    side = splits.to(values.dtype)
    return torch.minimum(values @ side.T, values @ (1 - side).T)


def normalized_cut(affinity: Float[Tensor, "V K K"], splits: Int64[Tensor, "P K"]) -> Float[Tensor, "V P"]:
    """Returns the normalised cut of every bipartition, cut / assoc(side 0) + cut / assoc(side 1), in [0, 2].

    It is infinite where a side holds empty regions only.
    """
    side = splits.to(affinity.dtype)
    degree = affinity.sum(-1)
    cut = ((side @ affinity) * (1 - side)).sum(-1)
    assoc1 = degree @ side.T
    assoc0 = degree @ (1 - side).T
    valid = (assoc0 > 0) & (assoc1 > 0)
    cost = cut / assoc0.where(valid, 1) + cut / assoc1.where(valid, 1)
    return cost.where(valid, torch.inf)


def _spectral_sides(affinity: Float[Tensor, "V K K"]) -> Int64[Tensor, "V K"]:
    """Splits the regions in two by spectral clustering, as the paper's code does; region 0 is on side 0."""
    from sklearn.cluster import SpectralClustering  # optional: an extra of the package

    clustering = SpectralClustering(n_clusters=2, affinity="precomputed", random_state=0)
    labels = np.stack([clustering.fit_predict(matrix) for matrix in affinity.cpu().numpy()])
    sides = torch.as_tensor(labels, dtype=torch.int64, device=affinity.device)
    return sides ^ sides[:, :1]


def choose_foreground(
    masks: Float[Tensor, "B K H W"],
    labels: Int64[Tensor, "B K"],
    video_ids: Int64[Tensor, " B"] | None = None,
) -> Int64[Tensor, " B"]:
    """Returns which side from `merge_regions` is the object: the one that covers less of the image border.

    For each of the four edges the mean probability in a strip of 2 px counts as 1 above 0.3 and as itself below; the
    label with the larger sum is the background. In a tie, the background is the label with the larger plain strip
    means, then that with the larger area, then label 0.
    """
    side1 = foreground_probability(masks, labels, torch.ones_like(labels[:, 0])).double()
    total = masks.sum(1).double()
    videos = _video_indices(video_ids)
    # By how much side 1 leads side 0 in each criterion. The first that is no tie decides.
    leads = _video_means(_border_evidence(side1) - _border_evidence(total - side1), videos)
    leads = torch.where(leads.abs() > TIE, leads, 0)
    by_covered_edges, by_strip_means, by_area = leads.unbind(-1)
    tie_break = torch.where(by_strip_means != 0, by_strip_means, by_area)
    lead = torch.where(by_covered_edges != 0, by_covered_edges, tie_break)
    background = (lead > 0).long()
    return _per_image(1 - background, videos)


def merge_by_border(
    masks: Float[Tensor, "B K H W"],
    labels: Int64[Tensor, "B K"],
    video_ids: Int64[Tensor, " B"] | None = None,
) -> Int64[Tensor, "B K"]:
    """Splits regions by their contact with the border, for networks whose features do not encode appearance.

    The regions that stay away from the image border are one side, all others the other: a background continues beyond
    the image, so that it is as dense in the strip of 2 px along the border as anywhere else. Where no region stays away
    from the border, `labels` from `merge_regions` are returned.
    """
    videos = _video_indices(video_ids)
    border = _video_means(border_share(masks), videos)
    area = _video_means(masks.double().mean((2, 3)), videos)
    stays_away = (border < SPARSE * area) & (area > OBJECT_AREA)
    border_labels = _per_image(stays_away.long(), videos)
    return torch.where(border_labels.any(1, keepdim=True), border_labels, labels)


def foreground_probability(
    masks: Float[Tensor, "B K H W"], labels: Int64[Tensor, "B K"], object_is: Int64[Tensor, " B"]
) -> Float[Tensor, "B H W"]:
    """Returns the object's probability: the sum over the regions whose label is `object_is`."""
    member = (labels == object_is[:, None]).to(masks.dtype)
    return torch.einsum("bk,bkhw->bhw", member, masks)


def _describe_regions(
    masks: Float[Tensor, "B K H W"], features: Float[Tensor, "B C h w"]
) -> tuple[Float[Tensor, "B K C"], Float[Tensor, "B K"]]:
    """Returns each region's probability-weighted feature sum and its area fraction, in float64.

    The sums themselves are taken in float32: in float64 they are nearly all of the time that merging takes.
    """
    weights = _patch_shares(masks, features)
    sums = weights @ features.float().flatten(2).transpose(1, 2)
    return sums.double(), weights.double().mean(-1)


def _patch_shares(
    masks: Float[Tensor, "B K H W"], features: Float[Tensor, "B C h w"]
) -> Float[Tensor, "B K P"]:
    """Returns each region's share of each patch of a feature map."""
    rows = _pooling_matrix(masks.shape[-2], features.shape[-2], masks.device)
    columns = _pooling_matrix(masks.shape[-1], features.shape[-1], masks.device)
    return (rows.T @ masks.float() @ columns).flatten(2)  # adaptive_avg_pool2d, in half of its time


def _pooling_matrix(size: int, cells: int, device: torch.device) -> Float[Tensor, "size cells"]:
    """Returns adaptive average pooling as a matrix; torch's own cannot be exported with dynamic sizes."""
    pixel = torch.arange(size, device=device)[:, None]
    cell = torch.arange(cells, device=device)
    overlaps = (((pixel + 1) * cells > cell * size) & (pixel * cells < (cell + 1) * size)).float()
    return overlaps / overlaps.sum(0)


def _border_evidence(probability: Float[Tensor, "B H W"]) -> Float[Tensor, "B 3"]:
    """Returns the three criteria for the background: thresholded border coverage, plain border coverage, and area."""
    means = torch.stack([strip.mean((1, 2)) for strip in _border_strips(probability)], dim=-1)
    covered = torch.where(means > BORDER_SHARE, 1.0, means)
    return torch.stack([covered.sum(-1), means.sum(-1), probability.mean((1, 2))], dim=-1)


def border_share(masks: Float[Tensor, "B K H W"]) -> Float[Tensor, "B K"]:
    """Returns each region's mean probability along the image border, in float64."""
    return _mean_over_strips(*_border_strips(masks))


def _upper_border_share(masks: Float[Tensor, "B K H W"]) -> Float[Tensor, "B K"]:
    """Returns each region's mean probability along the top edge and the upper halves of both sides, in float64."""
    top, _, left, right = _border_strips(masks[:, :, : (masks.shape[2] + 1) // 2])
    return _mean_over_strips(top, left, right)


def _mean_over_strips(*strips: Tensor) -> Float[Tensor, "B K"]:
    return torch.cat([strip.flatten(2) for strip in strips], dim=2).double().mean(2)


def _border_strips(maps: Float[Tensor, "*B H W"]) -> tuple[Tensor, ...]:
    """Returns the strips along the top, bottom, left and right edges of maps."""
    return maps[..., :BORDER_PX, :], maps[..., -BORDER_PX:, :], maps[..., :BORDER_PX], maps[..., -BORDER_PX:]


def _video_indices(video_ids: Int64[Tensor, " B"] | None) -> Int64[Tensor, " B"] | None:
    """Renumbers video ids from 0; returns None if each image is decided on its own."""
    return None if video_ids is None else torch.unique(video_ids, return_inverse=True)[1]


def _video_means(
    values: Float[Tensor, " B *rest"], videos: Int64[Tensor, " B"] | None
) -> Float[Tensor, " V *rest"]:
    """Averages values over the images of each video, by a matrix product so that the summation order is fixed."""
    if videos is None:
        return values
    member = F.one_hot(videos).to(values)
    weights = member / member.sum(0)
    return (weights.T @ values.flatten(1)).view(-1, *values.shape[1:])


def _per_image(
    values: Int64[Tensor, " V *rest"], videos: Int64[Tensor, " B"] | None
) -> Int64[Tensor, " B *rest"]:
    """Copies each video's value, such as which regions are foreground, to all images of that video."""
    return values if videos is None else values[videos]


def _first_minimum(costs: Float[Tensor, "V P"]) -> Int64[Tensor, " V"]:
    """Returns the index of the lowest cost; among costs that are equal up to rounding, the first."""
    lowest = costs.amin(1, keepdim=True)
    is_lowest = (costs <= lowest + CUT_TIE) | (costs == lowest)
    index = torch.arange(costs.shape[1], device=costs.device)
    return torch.where(is_lowest, index, costs.shape[1]).amin(1)


def drop_full_masks(probability: Float[Tensor, "B h w"]) -> Float[Tensor, "B h w"]:
    """Empties the masks that fill their whole image, as those of skies, walls and blurred images do."""
    is_full = (probability > 0.5).float().mean((1, 2)) > FULL_MASK
    return probability.masked_fill(is_full[:, None, None], 0.0)
