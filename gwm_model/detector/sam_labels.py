"""SAM 2 as the instance head's teacher: motion says where to look, and SAM outlines what is there.

A connected component of motion can be a heap of animals or a part of one, and an animal at rest has none. So SAM is
prompted with clicks into the motion, and later with the head's own boxes, which adds the objects at rest.
The values were chosen on the fields of infra/benchmarks/objects.py.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import cv2
import numpy as np
from jaxtyping import Bool, Float, Int8
from numpy.random import Generator
from torch import Tensor

from gwm_model.detector.labels import IGNORED, moving_pixels, places_of
from gwm_model.detector.objects import Instance
from gwm_model.images import Image
from gwm_model.learning.pseudo_labels import SURE
from gwm_model.postprocessing.components import Labels, main_parts, split_components
from gwm_model.postprocessing.sam import Offers, Sam

Plane = Float[np.ndarray, "h w"]

OBJECTS_ACROSS, LEAST_SIDE = 10, 0.35
"""A crop is this many usual components wide, but at least this share of its frame."""
NUM_PASSES, NUM_CLICKS = 6, 8
"""SAM gets so many clicks, so many times, into the motion that its masks have not yet explained."""
GOOD_MASK, LEAST_SCORE = 0.7, 0.5
"""A mask with this expected IoU ends the clicks into it; one with less than this score is no label."""
FIT_WEIGHT, APART_WEIGHT = 0.3, 0.1
"""What a mask's score gains if it equals its component of motion, and if nothing moves around it."""
MAX_TAKEN, PART_RATIO = 0.2, 3.0
"""A mask is dropped if better ones cover this share of it, and ignored if it touches one so many times as large."""
PROMPTING, ADDED, MAX_BOXES = 0.15, 0.2, 32
"""The head's objects prompt SAM from the first confidence on. They become labels if that times SAM's expected IoU
reaches the second value, and are ignored otherwise."""
TINY_PX = 12
"""SAM outlines nothing smaller better than motion does, so such a component disagrees only if it is a group."""


class Crop(NamedTuple):
    """A part of a frame in which something moves."""

    image: Image
    moving: Plane
    """The probability that each pixel moves."""
    frame_side_px: float
    """The root of the whole frame's area."""
    watched: Bool[np.ndarray, "h w"] | None = None
    """The region of interest, outside which nothing is an object."""


class Outlined(NamedTuple):
    """The teacher's labels of a crop."""

    objects: Labels
    scores: list[float]
    """How good the mask of each object is, from number 1 on."""


def component_sizes(label: Int8[np.ndarray, "h w"]) -> list[float]:
    """Returns the size of each component of a pseudo-label, as a share of the frame's; specks are left out."""
    stats = cv2.connectedComponentsWithStats((label > SURE / 2).view(np.uint8))[2][1:]
    return [(width * height / label.size) ** 0.5 for _, _, width, height, area in stats if area >= 3]


def crop_around_motion(
    image: Image, label: Int8[np.ndarray, "h w"], watched: np.ndarray | None, usual: float, random: Generator
) -> Crop:
    """Crops a frame around a random moving pixel, so that SAM sees components of the `usual` size well."""
    moving, size = moving_pixels(label, image), np.array(image.shape[:2])
    is_moving = moving >= min(0.5, moving.max())
    pixel = divmod(random.choice(np.flatnonzero(is_moving)), size[1])
    _, components, stats, _ = cv2.connectedComponentsWithStats(is_moving.view(np.uint8))
    side = max(LEAST_SIDE, OBJECTS_ACROSS * usual) * moving.size**0.5
    sides = np.minimum(int(max(side, 2 * stats[components[pixel], 2:4].max())), size)
    top, left = (pixel - sides // 2).clip(0, size - sides)
    place = np.s_[top : top + sides[0], left : left + sides[1]]
    if watched is not None:
        watched = cv2.resize(watched, moving.shape[::-1])[place] > 0.5
    return Crop(image[place].copy(), moving[place].copy(), moving.size**0.5, watched)


class Teacher:
    """SAM 2 at work on one crop, which it embeds when it is first prompted."""

    def __init__(self, sam: Sam, crop: Crop) -> None:
        self._sam, self._crop, self._embedding = sam, crop, list[Tensor]()
        self._moving = cv2.resize(crop.moving, (sam.side_px // 4,) * 2, interpolation=cv2.INTER_AREA)

    def _offers(self, prompts: np.ndarray) -> Iterator[Offers]:
        self._embedding = self._embedding or self._sam.embed(self._crop.image)
        return self._sam.each_offer(self._embedding, prompts)

    def moving_objects(self) -> Outlined:
        """Outlines the objects that move; motion that no good mask explains is IGNORED."""
        components = split_components(self._moving > 0.5, 0)
        scored = [(self._score(*offer, components), offer[0]) for offer in self._clicked()]
        found = Outlined(np.zeros(self._crop.moving.shape, np.int32), [])
        for score, logits in sorted(scored, key=lambda each: -each[0]):
            if score > LEAST_SCORE:
                _add(found, logits, score)
        is_near = _grown(found.objects > 0, max(1, found.objects.shape[1] // 64))
        found.objects[(self._crop.moving > 0.5) & ~is_near] = IGNORED
        return _without_parts(found)

    def with_resting_objects(self, moving: Outlined, proposed: Sequence[Instance]) -> Outlined:
        """Adds SAM's outlines of those objects of the head that have no label yet."""
        found = Outlined(moving.objects.copy(), [*moving.scores])
        taken = found.objects > 0 if self._crop.watched is None else (found.objects > 0) | ~self._crop.watched
        new = [
            each
            for each in proposed
            if each.confidence >= PROMPTING and taken[each.place][each.mask].mean() < 0.3
        ]
        for each in new[MAX_BOXES:]:
            found.objects[each.place][each.mask > taken[each.place]] = IGNORED
        del new[MAX_BOXES:]
        if not new:
            return found
        boxes = np.array([each.box for each in new]) / (found.objects.shape[::-1] * 2)
        offers = zip(new, self._offers(boxes), strict=True)
        scored = [
            (each.confidence * float(ious.max()), logits[ious.argmax()]) for each, (logits, ious) in offers
        ]
        for score, logits in sorted(scored, key=lambda each: -each[0]):
            _add(found, logits, 0.4 + score if score > ADDED else None)
        return _without_parts(found)

    def _clicked(self) -> Iterator[tuple[Plane, float]]:
        """Yields the logits and the expected IoU of each mask that SAM offers for clicks into the motion."""
        unexplained = (self._moving > 0.5).astype(np.uint8)
        for _ in range(NUM_PASSES):
            if not len(clicks := _clicks_into(unexplained)):
                return
            for logits, ious in self._offers(clicks):
                yield from zip(logits, ious.tolist(), strict=True)
                best = logits[ious.argmax()] > 0
                if ious.max() > GOOD_MASK and 0 < best.mean() < 0.1 and self._moving[best].mean() > 0.5:
                    unexplained[_grown(best, 1)] = 0

    def _score(self, logits: Plane, expected_iou: float, components: Labels) -> float:
        """Rates a mask by its expected IoU, its stability, its being one piece, and its fit to the motion."""
        mask = logits > 0
        if not 8 <= (area := mask.sum()) <= mask.size / 2 or self._moving[mask].mean() < 0.5:
            return 0.0
        stability = ((logits > 1).sum() / (logits > -1).sum()) ** 0.5
        own = components == 1 + np.bincount(components[mask], minlength=2)[1:].argmax()
        score = expected_iou * stability * main_parts(mask, 1.0).sum() / area
        score += FIT_WEIGHT * (own & mask).sum() / (own | mask).sum()
        apart = 1 - self._moving[_grown(mask, 3) & ~mask].mean()
        return float(score + APART_WEIGHT * apart) if score > LEAST_SCORE else 0.0


def agreement(crop: Crop, objects: Labels) -> tuple[float, float]:
    """Returns the share of a crop whose components of motion each match one object, and the share that moves."""
    components = split_components(crop.moving > 0.5, 5e-4)
    both = np.zeros((components.max() + 1, max(0, objects.max()) + 1))
    np.add.at(both, (components, objects.clip(0)), 1 / objects.size)
    areas = both.sum(1)[1:]
    ious = both[1:, 1:] / (areas[:, None] + both.sum(0)[1:] - both[1:, 1:])
    is_group = (both[1:, 1:] > both.sum(0)[1:] / 2).sum(1) > 1
    agrees = (ious.max(1, initial=0) > 0.5) | ((areas * objects.size < TINY_PX**2) & ~is_group)
    return float(areas[agrees].sum()), float(areas.sum())


def _clicks_into(unexplained: np.ndarray) -> Float[np.ndarray, "N 2"]:
    """Chooses a few points deep inside a square mask and apart from each other, and erases them from the mask."""
    depth = cv2.distanceTransform(np.pad(unexplained, 1), cv2.DIST_L2, 3)[1:-1, 1:-1].copy()
    clicks = list[tuple[int, int]]()
    while len(clicks) < NUM_CLICKS and (deepest := float(depth.max())) > 1.2:
        clicks.append(click := divmod(int(depth.argmax()), len(depth))[::-1])
        cv2.circle(depth, click, int(2 * min(deepest, 8)) + 2, 0, -1)
        cv2.circle(unexplained, click, int(min(deepest, 4)) + 1, 0, -1)
    return (np.reshape(clicks, (-1, 2)) + 0.5) / len(depth)


def _add(found: Outlined, logits: Plane, score: float | None) -> None:
    """Draws a mask behind the objects, unless it repeats them. Without a score, its pixels are only IGNORED."""
    mask = main_parts(cv2.resize(logits, found.objects.shape[::-1]) > 0)
    if mask.sum() > 8 and (found.objects[mask] > 0).mean() < MAX_TAKEN:
        found.scores.extend([] if score is None else [score])
        found.objects[mask & (found.objects <= 0)] = IGNORED if score is None else len(found.scores)


def _without_parts(found: Outlined) -> Outlined:
    """Ignores each mask that touches a much larger one: it may be a wheel or an ear, or an object behind it."""
    objects, areas = found.objects.copy(), np.bincount(found.objects[found.objects > 0])
    for number in places_of(found.objects):
        near = found.objects[_grown(mask := found.objects == number, 1)]
        if areas[near[near > 0]].max() > PART_RATIO * areas[number]:
            objects[mask] = IGNORED
    return found._replace(objects=objects)


def _grown(mask: Bool[np.ndarray, "h w"], by_px: int) -> Bool[np.ndarray, "h w"]:
    return np.asarray(cv2.dilate(mask.view(np.uint8), np.ones((2 * by_px + 1,) * 2, np.uint8)) > 0)
