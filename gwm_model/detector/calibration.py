"""Chooses the scale at which an instance head learns, and checks and calibrates it on images that were held out."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from jaxtyping import Bool, Float
from torch import Tensor

from gwm_model.config import MAX_TILES, Calibration
from gwm_model.detector.decoding import View
from gwm_model.detector.labels import IGNORED, LabelledFrame
from gwm_model.detector.merging import find_instances
from gwm_model.detector.objects import Instance
from gwm_model.detector.tiles import FeatureExtractor, usual_size
from gwm_model.images import InputSize, scaled_size, tile_zoom
from gwm_model.postprocessing.boxes import ious

OBJECT_SHARE = 0.19
"""The head learns best where a usual object has this share of the input's side, which is 64 pixels by default."""
SIDES, OBJECTS_ACROSS = (2 / 3, 1.0), 2.2
"""A composite has this range of the input's side, as far as so many of the larger objects need to fit across it."""
THRESHOLDS = 0.05, 0.7
"""The range of calibrated thresholds."""
NEW_SCENE_FACTOR, LEAST_WITHOUT_LABELS = 0.85, 0.2
"""New scenes score lower than held-out frames. And labels from motion include specks that no head finds, so that
counting them all would let false objects in."""


class Scale(NamedTuple):
    """The scale at which a head learns."""

    tiles: int
    object_px: float
    """The size of a usual object in these tiles."""
    side_px: int
    """The side of a composite."""


def scale_for(sizes: Float[np.ndarray, " N"], max_zoom: float, inputs: InputSize) -> Scale:
    """Chooses the scale for objects that have these `sizes` without tiles."""
    usual, side = usual_size(sizes), inputs.side_px
    choices = [each for each in range(2, MAX_TILES + 1) if tile_zoom(each) <= max_zoom]
    tiles = min([1, *choices], key=lambda each: abs(np.log(usual * tile_zoom(each) / (OBJECT_SHARE * side))))
    share = np.clip(OBJECTS_ACROSS * np.quantile(sizes, 0.9) * tile_zoom(tiles) / side, *SIDES)
    return Scale(
        tiles, round(usual * tile_zoom(tiles), 1), scaled_size((side, side), share, inputs.multiple_px)[0]
    )


def features_at(extractor: FeatureExtractor, frame: LabelledFrame, tiles: int) -> Float[Tensor, "C i j"]:
    """Returns the features of a frame, or of a crop of one, at the scale of this many tiles."""
    inputs, (height, width) = extractor.segmenter.inputs(), frame.objects.shape
    size = scaled_size((height, width), frame.scale * tile_zoom(tiles), inputs.multiple_px)
    is_one_tile = size[0] * size[1] < 1.8 * inputs.side_px**2
    tile = np.minimum(size, size if is_one_tile else inputs.for_image(height, width)).tolist()
    (maps,) = extractor.of_tiles([(frame.image, size, tile)])
    return maps


def objects_in(frame: LabelledFrame, views: Sequence[View], calibration: Calibration) -> list[Instance]:
    """Returns the objects of all confidences, from a head's view of a frame and perhaps of its tiles."""
    views = [View(each.cells.cpu(), calibration=calibration) for each in views]
    return find_instances(views, frame.objects.shape, frame.image, min_confidence=0)


class Matches(NamedTuple):
    """How the objects that a head finds in an image compare with its labels; those in ignored regions are left out."""

    scores: Float[np.ndarray, " N"]
    is_right: Bool[np.ndarray, " N"]
    num_true: int

    @staticmethod
    def of(found: Sequence[Instance], frame: LabelledFrame, least_iou: float = 0.5) -> "Matches":
        """Pairs objects, the most confident first, with the free label whose box they overlap most."""
        true, rows = np.reshape([*frame.all_boxes().values()], (-1, 4)), []
        overlaps = ious(np.reshape([each.box for each in found], (-1, 4)), true)
        for each, own in zip(found, overlaps, strict=True):
            if is_right := own.max(initial=0) >= least_iou:
                overlaps[:, own.argmax()] = 0
            if is_right or (frame.objects[each.place][each.mask] == IGNORED).mean() < 0.5:
                rows.append((each.confidence, is_right))
        scores, right = np.reshape(rows, (-1, 2)).T
        return Matches(scores, right > 0, len(true))


def pooled(images: Sequence[Matches]) -> Matches:
    """Joins the matches of several images, the most confident first."""
    scores, is_right, counts = zip(*images, strict=True)
    order = np.argsort(-np.concatenate(scores), kind="stable")
    return Matches(np.concatenate(scores)[order], np.concatenate(is_right)[order], sum(counts))


def average_precision(images: Sequence[Matches]) -> float:
    """Returns the area under the curve of interpolated precision over recall."""
    _, is_right, num_true = pooled(images)
    precisions = is_right.cumsum() / np.arange(1, len(is_right) + 1)
    return float(np.maximum.accumulate(precisions[::-1])[::-1][is_right].sum() / max(1, num_true))


def counting_threshold(images: Sequence[Matches]) -> float:
    """Returns the score above which the head finds as many objects as there are labels."""
    scores, _, num_true = pooled(images)
    return float(np.r_[1.0, scores, np.zeros(num_true + 1)][num_true : num_true + 2].mean().clip(*THRESHOLDS))


def threshold_for_new_scenes(images: Sequence[Matches]) -> float:
    """Returns the score that gives about the right count in scenes that the head has not seen."""
    return round(max(LEAST_WITHOUT_LABELS, NEW_SCENE_FACTOR * counting_threshold(images)), 4)
