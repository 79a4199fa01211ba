"""Chooses the number of tiles: the one at which a head is trained, and the one that `tiles=auto` takes for inputs."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from jaxtyping import Float

from gwm_model.config import MAX_TILES
from gwm_model.detector.settings import Calibration
from gwm_model.images import InputSize, scaled_size, tile_zoom

Sizes = Float[np.ndarray, " N"]
"""The root of each box's area, in pixels of the network's input without tiles."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ScaleSettings:
    """The tuned values of both choices."""

    object_share: float = 0.19
    """A head learns best if a typical object has this share of the input's side, which is 64 pixels by default."""
    small_object_share: float = 0.08
    """A head that has learned all sizes needs tiles by default if its typical object has a smaller share."""
    small_object_tiles: int = 2
    """The number of tiles that it then gets."""
    min_ap50_gain: float = 0.03
    """Held-out frames overrule the objects' size if another number of tiles scores this much higher on them."""
    max_enlargement: float = 1.7
    """More tiles gain nothing once the network sees an image's pixels enlarged by this much."""
    objects_across_composite: float = 2.2
    """A composite is wide enough for this many large objects."""
    large_object_quantile: float = 0.9
    min_composite_share: float = 2 / 3
    """Its side is at least this share of the input's side."""
    tried_tiles: tuple[int, ...] = (1, 2, 4, 6, 8)
    """The numbers that `tiles=auto` tries for a head that has learned all sizes."""
    min_objects: int = 8
    """It overrules the model's default only by a trial with at least this many objects."""
    min_count_gain: float = 1.25
    """It takes more tiles for such a head if they find this many times as many objects."""
    min_size_ratio: float = 1.4
    """For a head that has learned one size, the objects must differ from that size by at least this factor."""


SCALE = ScaleSettings()


class Scale(NamedTuple):
    """The scale at which a head is trained."""

    tiles: int
    object_px: float
    """The size of a typical object in these tiles."""
    side_px: int
    """The side of a square composite."""


class Trial(NamedTuple):
    """The objects that one number of tiles finds in a sample of images."""

    sizes: Sizes
    total_confidence: float
    """The sum of their confidences, which is the number of them that can be expected to be right."""


class TileChoice(NamedTuple):
    """A number of tiles, and the reason for it as the end of a sentence."""

    tiles: int
    reason: str


def typical_size(sizes: Sizes) -> float:
    """Returns the median of objects' sizes, each weighted by itself, so that specks count little."""
    return float(np.quantile(sizes, 0.5, weights=sizes, method="inverted_cdf"))


def training_scale(sizes: Sizes, max_zoom: float, inputs: InputSize) -> Scale:
    """Chooses the scale at which a head learns objects of these sizes, with tiles that zoom by at most `max_zoom`."""
    typical_px = typical_size(sizes)
    tiles = _nearest_tiles(typical_px, SCALE.object_share * inputs.side_px, _tiles_within(max_zoom))
    side_px, _ = composite_size(sizes, tiles, (inputs.side_px, inputs.side_px), inputs)
    return Scale(tiles, round(typical_px * tile_zoom(tiles), 1), side_px)


def needs_close_ups(scale: Scale) -> bool:
    """Whether a head of videos must also learn far larger objects. With tiles, it finds those in the whole image."""
    return scale.tiles == 1


def with_room_for_close_ups(scale: Scale, inputs: InputSize) -> Scale:
    """Returns a scale whose composites have the area of the whole input, if they show close-ups."""
    side_px, _ = scaled_size((inputs.side_px, inputs.side_px), 1.0, inputs.multiple_px)
    return scale._replace(side_px=side_px) if needs_close_ups(scale) else scale


def composite_size(
    sizes: Sizes, tiles: int, max_size_px: tuple[float, float], inputs: InputSize
) -> tuple[int, int]:
    """Returns the height and width of composites that have room for a few of the larger objects, within a limit."""
    large_px = np.quantile(sizes, SCALE.large_object_quantile) * tile_zoom(tiles)
    side_px = max(SCALE.objects_across_composite * large_px, SCALE.min_composite_share * inputs.side_px)
    height, width = (min(side_px, limit) for limit in max_size_px)
    return scaled_size((height, width), 1.0, inputs.multiple_px)


def default_tiles_for_all_sizes(sizes: Sizes, inputs: InputSize) -> int:
    """Returns the first guess for the tiles of a head that was trained at all sizes, on objects of these sizes."""
    is_small = typical_size(sizes) < SCALE.small_object_share * inputs.side_px
    return SCALE.small_object_tiles if is_small else 1


def best_tiles(by_size: int, scores: Mapping[int, float]) -> int:
    """Returns the tiles with the best AP50 on held-out frames, if it is clearly above that of the tiles by size."""
    best = max(scores, key=scores.__getitem__, default=by_size)
    return best if scores and scores[best] > scores[by_size] + SCALE.min_ap50_gain else by_size


def choose_tiles(calibration: Calibration, shrinkage: float, trial: Callable[[int], Trial]) -> TileChoice:
    """Chooses the tiles for some images. They are the model's default, unless trials clearly speak against it.

    Args:
        calibration: the model's default tiles, and the size of the objects that it was trained on.
        shrinkage: the factor by which the images are larger than the network's input.
        trial: finds the objects of a sample with a number of tiles.
    """
    most_tiles = max(calibration.tiles, *_tiles_within(SCALE.max_enlargement * shrinkage))
    allowed = range(1, most_tiles + 1)
    at_default = trial(calibration.tiles)
    if calibration.object_px and len(at_default.sizes) >= SCALE.min_objects:
        return _by_object_size(calibration, allowed, at_default, trial)
    return _by_object_count(calibration.tiles, allowed, at_default, trial)


def _by_object_size(
    calibration: Calibration, allowed: Sequence[int], at_default: Trial, trial: Callable[[int], Trial]
) -> TileChoice:
    """Takes the tiles that show the objects at the trained size, if a trial with them finds no fewer objects."""
    typical_px = typical_size(at_default.sizes)
    ratio = typical_px * tile_zoom(calibration.tiles) / calibration.object_px
    nearest = _nearest_tiles(typical_px, calibration.object_px, allowed)
    if nearest == calibration.tiles or max(ratio, 1 / ratio) < SCALE.min_size_ratio:
        return TileChoice(calibration.tiles, "the model's default suits the size of the objects in a sample")
    if trial(nearest).total_confidence < at_default.total_confidence:
        return TileChoice(
            calibration.tiles, f"the model's default finds more in a sample than {nearest} x {nearest} tiles"
        )
    return TileChoice(
        nearest, "with it, the objects of a sample are nearest to the size that the model has learned"
    )


def _by_object_count(
    default_tiles: int, allowed: Sequence[int], at_default: Trial, trial: Callable[[int], Trial]
) -> TileChoice:
    """Takes more tiles than the default for as long as they find clearly more objects."""
    trials = {default_tiles: at_default}
    best = default_tiles
    for tiles in SCALE.tried_tiles:
        if tiles <= default_tiles or tiles not in allowed:
            continue
        trials[tiles] = trial(tiles)
        if len(trials[tiles].sizes) < SCALE.min_objects:
            continue  # the objects may still be too small
        if trials[tiles].total_confidence <= SCALE.min_count_gain * trials[best].total_confidence:
            break
        best = tiles
    counts = ", ".join(f"{len(found.sizes)} with {tiles} x {tiles} tiles" for tiles, found in trials.items())
    verdict = (
        "no number is clearly better than the model's default" if best == default_tiles else "it finds more"
    )
    return TileChoice(best, f"{verdict} (objects in a sample: {counts})")


def _tiles_within(max_zoom: float) -> list[int]:
    """Returns the numbers of tiles that zoom by at most this factor; one tile is always possible."""
    return [tiles for tiles in range(1, MAX_TILES + 1) if tiles == 1 or tile_zoom(tiles) <= max_zoom]


def _nearest_tiles(size_px: float, wanted_px: float, choices: Sequence[int]) -> int:
    """Returns the number of tiles that brings an object nearest to the wanted size."""
    return min(choices, key=lambda tiles: abs(math.log(size_px * tile_zoom(tiles) / wanted_px)))
