"""Labels from SAM 2: motion says where to look, and SAM outlines what is there.

A connected component of motion can be a heap of animals or a part of one, and an animal at rest has none. So SAM is
prompted with clicks into the motion, and later with the head's own boxes, which adds the objects at rest.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import cv2
import numpy as np
from jaxtyping import Bool, Float, Int8, UInt8
from numpy.random import Generator

from gwm_model.detector.labels.components import motion_probability
from gwm_model.detector.labels.image import IGNORED, places_of
from gwm_model.detector.objects import Instance
from gwm_model.images import Image
from gwm_model.postprocessing.components import Labels, main_parts, split_components
from gwm_model.postprocessing.sam import Embedding, Offers, Sam

Plane = Float[np.ndarray, "h w"]
SAM_MASK_STRIDE = 4
"""SAM's masks have a quarter of its input size. Lengths below that are given in cells refer to their grid."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SamLabelSettings:
    """The tuned values of labelling with SAM. They were chosen on the fields of infra/benchmarks/objects.py."""

    objects_across_crop: int = 10
    """A crop is as wide as this many typical components."""
    min_crop_share: float = 0.35
    """It has at least this share of its frame's side."""
    click_passes: int = 6
    """SAM is prompted this many times with clicks into the motion that its masks have not yet explained."""
    clicks_per_pass: int = 8
    min_click_depth_cells: float = 1.2
    """A click lies deeper than this inside the motion."""
    max_spacing_depth_cells: int = 8
    """The clicks of one pass lie two depths apart, where depths count up to this."""
    max_erased_radius_cells: int = 4
    """No later pass clicks into a disc around a click. Its radius is the click's depth, but at most this."""
    min_explaining_iou: float = 0.7
    """A mask with a higher expected IoU explains its motion, which then gets no more clicks."""
    max_explaining_share: float = 0.1
    """It must cover less than this share of the crop, or it may be a group."""
    min_mask_area: int = 8
    """Smaller masks are specks."""
    min_mask_score: float = 0.5
    """A mask needs a higher score to become a label."""
    component_fit_weight: float = 0.3
    """What a mask's score gains if it equals its component of motion."""
    still_surroundings_weight: float = 0.1
    """What it gains if nothing moves around it."""
    surroundings_cells: int = 3
    """The width of these surroundings."""
    rim_share: float = 1 / 64
    """Motion this close to an object, as a share of the crop's width, is its blur and counts as background."""
    max_taken_share: float = 0.2
    """A mask is a duplicate if better ones cover this share of it."""
    part_area_ratio: float = 3.0
    """A mask is ignored if it touches one that is this many times as large."""
    min_prompt_confidence: float = 0.15
    """The head's objects prompt SAM from this confidence on."""
    max_prompt_labelled_share: float = 0.3
    """One of which this share has a label already is no new object."""
    max_prompts: int = 32
    """The most objects of the head that prompt SAM in one crop; the others are ignored."""
    min_resting_score: float = 0.2
    """SAM's outline becomes a label if its expected IoU times the head's confidence is higher; else it is ignored."""
    resting_score_offset: float = 0.4
    """This is added to that product, so that it compares with the scores of moving objects."""
    min_comparable_px: int = 12
    """SAM outlines nothing smaller better than motion does, so a smaller component is not compared with its masks."""
    min_compared_share: float = 5e-4
    """Components below this share of a crop are specks."""
    min_part_cover: float = 0.7
    min_whole_fill: float = 0.35
    """A mask is the whole of some parts if it covers that much of each, and they fill this much of it."""
    max_gap_share: float = 0.25
    min_waist_share: float = 0.5
    """On a plain ground, SAM also offers masks of several neighbours. So the two largest parts must meet, with a gap
    and a waist of these shares of the thinner one's width. Smaller parts, such as hair, may lie apart."""


SAM_LABELS = SamLabelSettings()


class Crop(NamedTuple):
    """A part of a frame in which something moves."""

    image: Image
    moving: Plane
    """The probability that each pixel moves."""
    frame_side_px: float
    """The root of the whole frame's area."""
    watched: Bool[np.ndarray, "h w"] | None = None
    """The region of interest, outside which nothing is an object."""


class Outlines(NamedTuple):
    """SAM's labels of a crop."""

    objects: Labels
    """The number of the object at each pixel, or 0 for background, or IGNORED."""
    scores: list[float]
    """How good the mask of each object is, from number 1 on."""


class ScoredMask(NamedTuple):
    """A mask that SAM has proposed, with our score of it."""

    logits: Plane
    score: float


class Agreement(NamedTuple):
    """How the components of motion compare with SAM's objects, in shares of a crop's area and in numbers of objects."""

    matching: float
    """The area of the components that each match one object."""
    differing: float
    """The area of those that match none, or hold several."""
    too_small: float
    """The area of those that are too small to be compared."""
    objects: float = 0
    """The number of SAM's objects."""
    merged: float = 0
    """The number of those that lie in one component with another."""


def crop_around_motion(
    image: Image,
    pseudo_label: Int8[np.ndarray, "h w"],
    watched: np.ndarray | None,
    typical_size: float,
    random: Generator,
) -> Crop:
    """Crops a frame around a random moving pixel, so that SAM sees components of a typical share of its side well."""
    moving = motion_probability(pseudo_label, image)
    is_moving = moving >= min(0.5, moving.max())
    centre = divmod(random.choice(np.flatnonzero(is_moving)), moving.shape[1])
    _, components, stats, _ = cv2.connectedComponentsWithStats(is_moving.view(np.uint8))
    component_px = stats[components[centre], [cv2.CC_STAT_WIDTH, cv2.CC_STAT_HEIGHT]].max()
    place = crop_window(moving.shape, centre, component_px, typical_size)
    if watched is not None:
        watched = cv2.resize(watched, moving.shape[::-1])[place] > 0.5
    return Crop(image[place].copy(), moving[place].copy(), moving.size**0.5, watched)


def crop_window(
    size_px: Sequence[int], centre: tuple[int, int], object_px: int, typical_size: float
) -> tuple[slice, slice]:
    """Returns the rows and columns of a crop around a point of an object, which has room for that object."""
    frame_size = np.array(size_px)
    share = max(SAM_LABELS.min_crop_share, SAM_LABELS.objects_across_crop * typical_size)
    side_px = int(max(share * frame_size.prod() ** 0.5, 2 * object_px))
    crop_size = np.minimum(side_px, frame_size)
    top, left = (centre - crop_size // 2).clip(0, frame_size - crop_size)
    return slice(top, top + crop_size[0]), slice(left, left + crop_size[1])


class CropLabeller:
    """SAM 2 at work on one crop, which it embeds when it is first prompted."""

    def __init__(self, sam: Sam, crop: Crop) -> None:
        self._sam = sam
        self._crop = crop
        self._embedding: Embedding = []
        side = sam.side_px // SAM_MASK_STRIDE
        self._moving = cv2.resize(crop.moving, (side, side), interpolation=cv2.INTER_AREA)

    @staticmethod
    def embed_together(labellers: Sequence["CropLabeller"]) -> None:
        """Embeds in batches those crops of one SAM that are not embedded yet."""
        if new := [each for each in labellers if not each._embedding]:
            embeddings = new[0]._sam.embed([each._crop.image for each in new])
            for labeller, embedding in zip(new, embeddings, strict=True):
                labeller._embedding = embedding

    def moving_objects(self) -> Outlines:
        """Outlines the objects that move. Motion that no good mask explains is IGNORED."""
        components = split_components(self._moving > 0.5, 0)
        masks = [
            ScoredMask(logits, self._score(logits, expected_iou, components))
            for logits, expected_iou in self._masks_of_clicks()
        ]
        outlines = Outlines(np.zeros(self._crop.moving.shape, np.int32), [])
        for mask in _best_first(masks):
            if mask.score > SAM_LABELS.min_mask_score:
                _draw(outlines, mask.logits, mask.score)
        rim_px = max(1, int(SAM_LABELS.rim_share * outlines.objects.shape[1]))
        is_explained = _dilated(outlines.objects > 0, rim_px)
        outlines.objects[(self._crop.moving > 0.5) & ~is_explained] = IGNORED
        return _without_parts(outlines)

    def with_resting_objects(self, moving: Outlines, detected: Sequence[Instance]) -> Outlines:
        """Adds SAM's outlines of those objects of the head that have no label yet."""
        outlines = Outlines(moving.objects.copy(), [*moving.scores])
        is_taken = outlines.objects > 0
        if self._crop.watched is not None:
            is_taken |= ~self._crop.watched
        unlabelled = [
            found
            for found in detected
            if found.confidence >= SAM_LABELS.min_prompt_confidence
            and is_taken[found.place][found.mask].mean() < SAM_LABELS.max_prompt_labelled_share
        ]
        for found in unlabelled[SAM_LABELS.max_prompts :]:
            outlines.objects[found.place][found.mask & ~is_taken[found.place]] = IGNORED
        if not unlabelled:
            return outlines
        for mask in _best_first(self._masks_of_boxes(unlabelled[: SAM_LABELS.max_prompts])):
            is_label = mask.score > SAM_LABELS.min_resting_score
            _draw(outlines, mask.logits, SAM_LABELS.resting_score_offset + mask.score if is_label else None)
        return _without_parts(outlines)

    def are_parts_of_one(self, masks: Sequence[Bool[np.ndarray, "h w"]]) -> bool:
        """Whether a click into one of these objects also gets a mask of them all, as for a jacket and its trousers."""
        height, width = masks[0].shape
        clicks = np.array([_deepest_pixel(mask) for mask in masks]) / (width, height)
        offered = (
            cv2.resize(each, (width, height)) > 0 for logits, _ in self._prompt(clicks) for each in logits
        )
        return any(is_whole_of(whole, masks) for whole in offered)

    def _prompt(self, prompts: np.ndarray) -> Iterator[Offers]:
        """Yields SAM's three masks for each click or box."""
        self.embed_together([self])
        return self._sam.each_offer(self._embedding, prompts)

    def _masks_of_boxes(self, detected: Sequence[Instance]) -> list[ScoredMask]:
        """Returns SAM's best mask in each object's box, scored by its expected IoU times the head's confidence."""
        boxes = np.array([found.box for found in detected]) / (self._crop.moving.shape[::-1] * 2)
        return [
            ScoredMask(logits[expected_ious.argmax()], found.confidence * float(expected_ious.max()))
            for found, (logits, expected_ious) in zip(detected, self._prompt(boxes), strict=True)
        ]

    def _masks_of_clicks(self) -> Iterator[tuple[Plane, float]]:
        """Yields the logits and the expected IoU of each mask that SAM proposes for clicks into the motion."""
        unexplained = (self._moving > 0.5).astype(np.uint8)
        for _ in range(SAM_LABELS.click_passes):
            clicks = _take_clicks(unexplained)
            if not len(clicks):
                return
            for logits, expected_ious in self._prompt(clicks):
                yield from zip(logits, expected_ious.tolist(), strict=True)
                best = logits[expected_ious.argmax()] > 0
                is_good = expected_ious.max() > SAM_LABELS.min_explaining_iou
                if (
                    is_good
                    and 0 < best.mean() < SAM_LABELS.max_explaining_share
                    and self._moving[best].mean() > 0.5
                ):
                    unexplained[_dilated(best, 1)] = 0

    def _score(self, logits: Plane, expected_iou: float, components: Labels) -> float:
        """Rates a mask by its expected IoU, its stability, its being one piece, and its fit to the motion."""
        mask = logits > 0
        area = mask.sum()
        if not SAM_LABELS.min_mask_area <= area <= mask.size / 2 or self._moving[mask].mean() < 0.5:
            return 0.0
        stability = ((logits > 1).sum() / (logits > -1).sum()) ** 0.5
        largest_part = main_parts(mask, share=1.0)
        score = expected_iou * stability * largest_part.sum() / area
        component = components == 1 + np.bincount(components[mask], minlength=2)[1:].argmax()
        score += SAM_LABELS.component_fit_weight * (component & mask).sum() / (component | mask).sum()
        if score <= SAM_LABELS.min_mask_score:
            return 0.0
        surroundings = _dilated(mask, SAM_LABELS.surroundings_cells) & ~mask
        return float(score + SAM_LABELS.still_surroundings_weight * (1 - self._moving[surroundings].mean()))


def is_whole_of(whole: Bool[np.ndarray, "h w"], parts: Sequence[Bool[np.ndarray, "h w"]]) -> bool:
    """Whether a mask covers some parts and not much more, and joins the two largest without a gap or a waist."""
    if min(whole[part].mean() for part in parts) <= SAM_LABELS.min_part_cover:
        return False
    if np.any(parts, 0)[whole].mean() <= SAM_LABELS.min_whole_fill:
        return False
    first, second = sorted(parts, key=np.count_nonzero)[-2:]
    half_width = min(_depths(first).max(), _depths(second).max())
    joined = whole & _dilated(first | second, math.ceil(SAM_LABELS.max_gap_share * half_width))
    cores = split_components(_depths(joined) > SAM_LABELS.min_waist_share * half_width, 0)
    return bool(np.intersect1d(cores[first], cores[second]).any())


def labels_for_scoring(crop: Crop, moving: Outlines) -> Outlines:
    """Returns the labels against which a head is scored. It has no say in them, as it has in those of its training.

    Whatever is at rest is IGNORED, since it may be an object. A crop without any object is an empty image: what moves
    in it, such as foliage or light, is background.
    """
    is_object = moving.objects > 0
    objects = moving.objects.copy() if is_object.any() else np.zeros_like(moving.objects)
    objects[(crop.moving <= 0.5) & ~is_object] = IGNORED
    return moving._replace(objects=objects)


class Overlaps(NamedTuple):
    """The pixels of some regions, of SAM's objects, and of each pair of them."""

    regions: Float[np.ndarray, " R"]
    objects: Float[np.ndarray, " O"]
    shared: Float[np.ndarray, "R O"]

    def members(self) -> Bool[np.ndarray, "R O"]:
        """Marks the objects that lie mostly in each region."""
        return np.asarray(self.shared > self.objects / 2)

    def num_objects(self) -> int:
        """Counts SAM's objects."""
        return int(np.count_nonzero(self.objects))

    def groups(self) -> list[np.ndarray]:
        """Returns the numbers of the objects in each region that holds several."""
        return [1 + np.flatnonzero(is_member) for is_member in self.members() if is_member.sum() > 1]


def overlaps_of(regions: Labels, objects: Labels) -> Overlaps:
    """Counts the pixels that numbered regions share with SAM's objects."""
    counts = np.zeros((regions.max() + 1, max(0, objects.max()) + 1))
    np.add.at(counts, (regions, objects.clip(0)), 1)
    return Overlaps(counts.sum(1)[1:], counts.sum(0)[1:], counts[1:, 1:])


def agreement(crop: Crop, objects: Labels) -> Agreement:
    """Compares each component of a crop's motion with SAM's objects."""
    components = split_components(crop.moving > 0.5, SAM_LABELS.min_compared_share)
    overlaps = overlaps_of(components, objects)
    ious = overlaps.shared / (overlaps.regions[:, None] + overlaps.objects - overlaps.shared)
    is_group = overlaps.members().sum(1) > 1
    is_too_small = (overlaps.regions < SAM_LABELS.min_comparable_px**2) & ~is_group
    is_matched = ious.max(1, initial=0) > 0.5
    areas = overlaps.regions / objects.size
    return Agreement(
        matching=float(areas[is_matched & ~is_too_small].sum()),
        differing=float(areas[~is_matched & ~is_too_small].sum()),
        too_small=float(areas[is_too_small].sum()),
        objects=overlaps.num_objects(),
        merged=sum(map(len, overlaps.groups())),
    )


def _best_first(masks: Sequence[ScoredMask]) -> list[ScoredMask]:
    return sorted(masks, key=lambda mask: -mask.score)


def _depths(mask: np.ndarray) -> Plane:
    """Returns each pixel's distance from the outside of a mask, which includes the image's border."""
    return np.array(cv2.distanceTransform(np.pad(mask, 1).astype(np.uint8), cv2.DIST_L2, 3)[1:-1, 1:-1])


def _deepest_pixel(mask: Bool[np.ndarray, "h w"]) -> tuple[int, int]:
    """Returns x and y of the pixel that is furthest from a mask's outline."""
    y, x = divmod(int(_depths(mask).argmax()), mask.shape[1])
    return x, y


def _take_clicks(unexplained: UInt8[np.ndarray, "h h"]) -> Float[np.ndarray, "N 2"]:
    """Chooses a few points deep inside a square mask and apart from each other, and erases them from the mask."""
    depths = _depths(unexplained)
    clicks: list[tuple[int, int]] = []
    while len(clicks) < SAM_LABELS.clicks_per_pass:
        y, x = divmod(int(depths.argmax()), len(depths))
        depth = float(depths[y, x])
        if depth <= SAM_LABELS.min_click_depth_cells:
            break
        clicks.append((x, y))
        spacing = int(2 * min(depth, SAM_LABELS.max_spacing_depth_cells)) + 2
        cv2.circle(depths, (x, y), spacing, 0, cv2.FILLED)
        erased_radius = int(min(depth, SAM_LABELS.max_erased_radius_cells)) + 1
        cv2.circle(unexplained, (x, y), erased_radius, 0, cv2.FILLED)
    return (np.reshape(clicks, (-1, 2)) + 0.5) / len(depths)


def _draw(outlines: Outlines, logits: Plane, score: float | None) -> None:
    """Draws a mask behind the objects, unless it repeats them. Without a score, its pixels become IGNORED."""
    mask = main_parts(cv2.resize(logits, outlines.objects.shape[::-1]) > 0)
    is_taken = outlines.objects > 0
    if mask.sum() <= SAM_LABELS.min_mask_area or is_taken[mask].mean() >= SAM_LABELS.max_taken_share:
        return
    if score is None:
        outlines.objects[mask & ~is_taken] = IGNORED
    else:
        outlines.scores.append(score)
        outlines.objects[mask & ~is_taken] = len(outlines.scores)


def _without_parts(outlines: Outlines) -> Outlines:
    """Ignores each mask that touches a much larger one: it may be a wheel or an ear, or an object behind it."""
    objects = outlines.objects.copy()
    areas = np.bincount(objects[objects > 0])
    for number in places_of(outlines.objects):
        mask = outlines.objects == number
        neighbours = outlines.objects[_dilated(mask, 1)]
        if areas[neighbours[neighbours > 0]].max() > SAM_LABELS.part_area_ratio * areas[number]:
            objects[mask] = IGNORED
    return outlines._replace(objects=objects)


def _dilated(mask: Bool[np.ndarray, "h w"], radius: int) -> Bool[np.ndarray, "h w"]:
    side = 2 * radius + 1
    return np.asarray(cv2.dilate(mask.view(np.uint8), np.ones((side, side), np.uint8)) > 0)
