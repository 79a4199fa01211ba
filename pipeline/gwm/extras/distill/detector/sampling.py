"""Decides what each training crop shows. A crop follows from its seed alone, so that a training resumes exactly."""

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.random import Generator

from gwm.extras.distill.detector.augmentation import (
    clutter,
    pasted,
    random_crop,
    randomly_mirrored,
    recoloured,
)
from gwm.extras.distill.detector.pieces import Piece
from gwm_model.detector.labels.image import LabelledImage


@dataclass(frozen=True, slots=True, kw_only=True)
class SamplingSettings:
    """The tuned shares of the training crops."""

    clutter_share: float = 0.04
    example_share: float = 0.5
    """The share of a few examples. Many get more."""
    example_share_with_classes: float = 0.75
    """The teacher knows no classes, and doubts the objects of a rare one. Its labels would teach them low scores.
    With half of the crops, the blood cells lose 6 points of mean AP50."""
    aimed_share: float = 0.7
    """These crops are aimed at an object, and at each class equally often. The others lie anywhere."""
    pasted_share: float = 0.3


SAMPLING = SamplingSettings()


class PieceEntry(NamedTuple):
    """What is known of a stored piece without reading it."""

    name: str
    area_px: float
    """Its area as the network sees it."""
    targets: Sequence[tuple[int, int]]
    """The classes of the objects at which crops can be aimed, each with the number of these."""
    weight: float = 1.0
    """A factor of the probability that it is drawn."""

    @staticmethod
    def of(name: str, piece: Piece, weight: float = 1.0) -> "PieceEntry":
        """Describes a piece."""
        counts = Counter(piece.labelled.classes[piece.is_target].tolist())
        return PieceEntry(name, piece.labelled.objects.size * piece.zoom**2, sorted(counts.items()), weight)


class _WeightedNames:
    """Draws names in proportion to their weights, in logarithmic time."""

    def __init__(self, weights: dict[str, float]) -> None:
        self._names = [*weights]
        self._bounds = np.cumsum([*weights.values()])

    def draw(self, random: Generator) -> str:
        return self._names[int(np.searchsorted(self._bounds, random.uniform(0, self._bounds[-1])))]


class CropPool:
    """Draws crops from some stored pieces."""

    def __init__(self, entries: Sequence[PieceEntry], read: Callable[[str], Piece], side_px: int) -> None:
        self._read = read
        self._side_px = side_px
        self._by_area = _WeightedNames({entry.name: entry.weight * entry.area_px for entry in entries})
        weights = defaultdict[int, dict[str, float]](dict)
        for entry in entries:
            for class_index, count in entry.targets:
                # The root keeps crowded images from taking all crops.
                weights[class_index][entry.name] = entry.weight * count**0.5
        self._by_class = [
            (class_index, _WeightedNames(weights[class_index])) for class_index in sorted(weights)
        ]

    def draw(self, choosing: Generator, random: Generator, *, is_aimed: bool) -> LabelledImage:
        """Returns a crop around an object of a random class, or one that lies anywhere. `choosing` picks its piece."""
        if not is_aimed or not self._by_class:
            return random_crop(self._read(self._by_area.draw(choosing)), self._side_px, None, random)
        class_index, names = self._by_class[choosing.integers(len(self._by_class))]
        piece = self._read(names.draw(choosing))
        targets = np.flatnonzero(piece.is_target & (piece.labelled.classes == class_index))
        return random_crop(piece, self._side_px, int(random.choice(targets)), random)


class CropSampler:
    """Mixes crops of the images that the teacher has labelled and of the examples. One of the two may be missing."""

    def __init__(
        self,
        pseudo_labelled: Sequence[PieceEntry],
        examples: Sequence[PieceEntry],
        read: Callable[[str], Piece],
        side_px: int,
        example_share: float = SAMPLING.example_share,
    ) -> None:
        self._example_share = example_share
        self._pseudo_labelled = CropPool(pseudo_labelled or examples, read, side_px)
        self._examples = CropPool(examples, read, side_px) if examples else self._pseudo_labelled
        self._side_px = side_px

    def crop(self, seed: Sequence[int], piece_seed: Sequence[int] | None = None) -> LabelledImage:
        """Returns the augmented crop of a seed. Crops with the same `piece_seed` come from the same pieces."""
        random = np.random.default_rng(seed)
        choosing = random if piece_seed is None else np.random.default_rng(piece_seed)
        if random.random() < SAMPLING.clutter_share:
            return LabelledImage.empty(clutter(self._side_px, random))
        pool = self._examples if choosing.random() < self._example_share else self._pseudo_labelled
        crop = pool.draw(choosing, random, is_aimed=choosing.random() < SAMPLING.aimed_share)
        crop = randomly_mirrored(crop, random)
        if random.random() < SAMPLING.pasted_share:
            donor = randomly_mirrored(self._examples.draw(choosing, random, is_aimed=True), random)
            crop = pasted(crop, donor, random)
        return recoloured(crop, random)
