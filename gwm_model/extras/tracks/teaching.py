"""A video teaches the separator its own objects: single ones are cut out, and pasted over each other."""

from collections.abc import Iterable, Iterator, Sequence
from statistics import fmean
from typing import NamedTuple

import cv2
import numpy as np

from gwm_model.extras.tracks.composites import OBJECT_PX, Cutout, composite
from gwm_model.extras.tracks.detection import Components, Mask, Pixels, detect, working_size
from gwm_model.extras.tracks.separator import Separator
from gwm_model.extras.tracks.singles import Sighting, Survey
from gwm_model.postprocessing.boxes import ious, size

STEPS, LEARNING_RATE = 150, 1e-3
RARE_CROWDS = 0.05
"""Where a smaller share of the components are crowds, a large one may as well be a large object."""
NUM_FRAMES, FEWEST_SINGLES, MOST_SINGLES = 96, 8, 500


class Single(NamedTuple):
    """A component that is probably one whole object."""

    cutout: Cutout
    """At the network's usual size."""
    size_px: float
    chain: int
    fit: float
    """How well the general separator agrees with that, from 0 to 1; a convex one needs no second opinion."""


class SelfTraining:
    """Is given its `frames` at `size_px`; after `teach` it has the `weights`, `object_px` and `largest`."""

    def __init__(self, found: Survey, size_px: tuple[int, int]) -> None:
        self._found, self._separator, self._singles = found, Separator.of(), list[Single]()
        frames = sorted({each.frame for each in found.singles})
        self.frames = frames[:: 1 + max(len(frames) // NUM_FRAMES, len(found.singles) // MOST_SINGLES)]
        self.size_px, self._zoom = working_size(size_px, found.object_px / 1.5)
        self.object_px, self.weights = found.object_px, dict[str, np.ndarray]()
        self.largest = 1.0

    def add(self, frame: int, pixels: Pixels, mask: Mask) -> None:
        """Cuts out the single objects of a frame."""
        known = [
            each._replace(box=self._zoom * each.box) for each in self._found.singles if each.frame == frame
        ]
        self._singles += _singles_in(pixels, mask, known, self._zoom * self.object_px, self._separator)

    def teach(self) -> Iterator[float]:
        """Yields the loss of each step. With too few single objects there are none, and no weights."""
        singles = _trusted(self._singles, self._zoom * self.object_px)
        if self._found.crowd_share < RARE_CROWDS and np.median([each.fit for each in singles] or [0]) < 0.6:
            return  # it would cut such strange objects more often than they meet
        if len(singles) >= FEWEST_SINGLES:
            usual_px = float(np.median([each.size_px for each in singles]))
            yield from _tune(self._separator, singles, usual_px)
            self.largest = float(np.quantile([each.size_px for each in singles], 0.98)) / usual_px
            if self._found.crowd_share < RARE_CROWDS:
                self.largest = np.inf
            self.object_px, self.weights = usual_px / self._zoom, self._separator.weights()


def _singles_in(
    pixels: Pixels, mask: Mask, known: Sequence[Sighting], object_px: float, separator: Separator
) -> Iterator[Single]:
    """The components of a frame that are among these."""
    components, (labels, found) = Components.of(mask), detect(pixels, mask, object_px, separator.votes)
    matches = ious(components.boxes, np.array([each.box for each in known]))
    for number in np.flatnonzero(matches.max(1) > 0.6):
        box = components.boxes[number]
        place = np.s_[int(box[1]) : int(box[3]), int(box[0]) : int(box[2])]
        inside = components.labels[place] == number + 1
        owners = np.bincount(labels[place][inside])
        if owner := owners.argmax():
            own = found[owner - 1]
            fit = ious(box[None], own["box"][None]).item() * owners[owner] / owners.sum()
            hull = cv2.fillConvexPoly(
                np.zeros(inside.shape, np.uint8), cv2.convexHull(cv2.findNonZero(inside.view(np.uint8))), 1
            )
            fit = (1.0 if inside.sum() > 0.95 * hull.sum() else fit) * (1 - 0.2 * own["at_border"])
            sides = np.ceil((box[2:] - box[:2]) * OBJECT_PX / size(box)).astype(int).tolist()
            cutout = cv2.resize(
                np.dstack([pixels[place], inside * np.uint8(255)]), sides, interpolation=cv2.INTER_AREA
            )
            yield Single(cutout, float(size(box)), known[matches[number].argmax()].chain, float(fit))


def _trusted(singles: Iterable[Single], object_px: float) -> list[Single]:
    """Without scraps, and without pairs that never part: these the general separator often divides."""
    large = [each for each in singles if each.size_px > 0.4 * object_px]
    chains = {each.chain for each in large}
    fits = {chain: fmean([each.fit for each in large if each.chain == chain]) for chain in chains}
    least = 0.85 * min(0.85, np.quantile([fits[each.chain] for each in large] or [0], 0.75))
    return [each for each in large if fits[each.chain] >= least]


def _tune(separator: Separator, singles: Sequence[Single], object_px: float) -> Iterator[float]:
    """Tunes the separator for frames in which objects usually have this size; yields the loss of each step."""
    random, turns = np.random.default_rng(0), _point_anywhere(singles)

    def sample() -> tuple[np.ndarray, np.ndarray]:
        some = [singles[each] for each in random.integers(len(singles), size=8)]
        zoom = float(np.clip(some[0].size_px / object_px * np.exp(random.normal(0, 0.1)), 0.6, 1.7))
        cutouts = [each.cutout for each in some[: round(random.uniform(1.6, 4.6) / zoom)]]
        return composite(
            cutouts, random, zoom=zoom, turns=turns, roughness=0.4, web_px=max(0, int(random.integers(-2, 6)))
        )

    return separator.fit(sample, STEPS, LEARNING_RATE)


def _point_anywhere(singles: Sequence[Single]) -> bool:
    """Whether the objects' long axes are neither mostly upright nor mostly level."""
    moments = [cv2.moments(each.cutout[..., 3].copy()) for each in singles]
    doubled = [np.arctan2(2 * each["mu11"], each["mu20"] - each["mu02"]) for each in moments]
    return bool(abs(np.cos(doubled).mean()) < 0.75)
