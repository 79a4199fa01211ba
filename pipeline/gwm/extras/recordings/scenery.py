"""Checks that a fixed camera's scenery has stayed what its background says. Masks that rest on it are wrong otherwise.

Two things break a background: the scene changes for good, or an object rests for so long that it becomes part of it.
The values were chosen on the synthetic scenes of the tests, and on footage/long.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

import cv2
import numpy as np
import numpy.typing as npt

from gwm.extras.recordings.events import timecode
from gwm.media.images import Mask
from gwm_model.images import anchor_positions
from gwm_model.scene.background import largest, vacated

SIZE_PX = (144, 192)
NUM_MASKS, NUM_FRAMES = 48, 9
LONG_S, LONG_SHARE = 10.0, 0.15
"""A mask that stands still for so many seconds, and for this share of the video, may be scenery."""
STILL_LEVELS = 12
MIN_CELLS = 12
WIDE = 0.5
"""No resting object spans this share of the frame's width and of its height, and fills so little of that."""
FEWEST_VACATED = 3

Pictures = npt.NDArray[np.uint8]


class Samples(NamedTuple):
    """A video's frames that have masks, and how to read some of them, by their places, at SIZE_PX."""

    times_s: npt.NDArray[np.float64]
    is_marked: npt.NDArray[np.bool_]
    masks: Callable[[Sequence[int]], list[Mask]]
    pictures: Callable[[Sequence[int]], Pictures]
    """[N, H, W, 3]."""


def doubt_about_scenery(video: Samples) -> str:
    """Why a video's masks may rest on a wrong background; empty if nothing suggests it."""
    if np.ptp(video.times_s) < LONG_S or not video.is_marked.any():
        return ""
    places = np.array(anchor_positions(len(video.times_s), NUM_MASKS))
    masks = np.stack(video.masks(places.tolist()))
    return _marked_scenery(video, places, masks) or _lost_at_rest(video, places, masks)


def _marked_scenery(video: Samples, places: np.ndarray, masks: np.ndarray) -> str:
    """Looks for a long time in which something that does not stir is marked, and is wide or beside what moves."""
    times_s = video.times_s[places]
    stops = np.searchsorted(times_s, times_s + max(LONG_S, LONG_SHARE * np.ptp(times_s))) + 1
    spans = [slice(start, stop) for start, stop in enumerate(stops.tolist()) if stop <= len(places)]
    lasting = [masks[span].mean(0) >= 0.9 for span in spans]
    if not spans or lasting[best := int(np.argmax([each.sum() for each in lasting]))].sum() < MIN_CELLS:
        return ""
    own = places[spans[best]]
    pictures = video.pictures(own[anchor_positions(len(own), NUM_FRAMES)].tolist()).astype(np.int16)
    stirs = np.quantile(largest(abs(pictures - np.median(pictures, 0))), 0.8, axis=0) > STILL_LEVELS
    count, pieces = cv2.connectedComponents(
        cv2.dilate(lasting[best].view(np.uint8), np.ones((3, 3), np.uint8))
    )
    is_still = np.bincount(pieces[stirs], minlength=count) < 0.1 * np.bincount(pieces.ravel())
    if (still := is_still[pieces] & lasting[best]).sum() < MIN_CELLS:
        return ""
    extent = [np.ptp(each) / side for each, side in zip(np.nonzero(still), SIZE_PX, strict=True)]
    is_wide = min(extent) > WIDE and still.mean() < 0.25 * extent[0] * extent[1]
    around = cv2.dilate(still.view(np.uint8), np.ones((11, 11), np.uint8)) > 0
    if is_wide or np.mean((masks[spans[best]] & ~around).sum((1, 2)) >= MIN_CELLS) >= 0.5:
        return (
            f"around {timecode(times_s[spans[best]].mean())}, its masks mark something that never moves: the scene "
            "may have shifted, or an object was put down"
        )
    return ""


def _lost_at_rest(video: Samples, places: np.ndarray, masks: np.ndarray) -> str:
    """Looks for something that is in most frames, is not marked there, and is away while an object is marked."""
    some = anchor_positions(len(places), NUM_FRAMES)
    marked = np.flatnonzero(video.is_marked)
    if len(marked) > len(video.is_marked) / 2:
        return ""
    usual = np.median(video.pictures(places[some].tolist()), 0).astype(np.int16)
    away = marked[anchor_positions(len(marked), NUM_FRAMES)].tolist()
    is_left = _left_places(video.pictures(away).astype(np.int16), np.stack(video.masks(away)), usual)
    if is_left.sum() >= MIN_CELLS and np.mean(masks[:, is_left].any(1)) < 0.5:
        return (
            "an object is stationary for most of the time and is segmented only while it moves, so the masks miss it "
            "at rest"
        )
    return ""


def _left_places(pictures: np.ndarray, masks: np.ndarray, usual: np.ndarray) -> Mask:
    """Marks where something of the `usual` picture is missing in several of these pictures."""

    def left(seen: Iterable[Mask]) -> Mask:
        found = [vacated(*each, usual) for each in zip(pictures, seen, strict=True)]
        return np.asarray(np.sum(found, 0) >= FEWEST_VACATED)

    # An object that stays near its place forms one region with it, so the object is hidden for a second look.
    beside = left(cv2.dilate(each.view(np.uint8), np.ones((5, 5), np.uint8)) == 0 for each in masks)
    is_like_object = beside.sum() >= np.median(masks.sum((1, 2))) / 2
    return np.asarray(left(np.ones_like(masks)) | (beside & is_like_object))
