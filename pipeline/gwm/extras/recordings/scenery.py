"""Looks for signs that a static camera's background model is wrong, which makes the masks that depend on it wrong.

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
"""Masks and frames are compared at this size."""
NUM_MASKS = 48
"""This many evenly spaced masks of a video are examined."""
NUM_FRAMES = 9
"""Each comparison of pixels decodes this many frames."""
MIN_STILL_S = 10.0
"""A part of a mask may be scenery if it stays in place for at least this long."""
UNTIMED_STILL_SHARE = 0.5
"""In a video without known times, this share of it is long enough too."""
MIN_STILL_SHARE = 0.15
"""It must always stay for this share of the video."""
MOTION_LEVELS = 12
"""A pixel moves if it often differs from its median by more than this many of 255 levels."""
MIN_AREA_PX = 12
"""Smaller regions are ignored."""
MAX_OBJECT_EXTENT = 0.5
"""No resting object spans more than this share of both the frame's width and height, and fills little of that box."""
MIN_VACATED_FRAMES = 3
"""A place counts as left by a resting object if this many frames show the scenery behind it."""

Images = npt.NDArray[np.uint8]
"""[N, H, W, 3]."""


class SegmentedVideo(NamedTuple):
    """The frames of a video that have masks, and functions that read some of them, by their positions, at SIZE_PX."""

    times_s: npt.NDArray[np.float64]
    has_foreground: npt.NDArray[np.bool_]
    read_masks: Callable[[Sequence[int]], list[Mask]]
    read_images: Callable[[Sequence[int]], Images]
    frame_numbers: npt.NDArray[np.int64] | None = None
    """The numbers by which a warning names the frames, if their true times are unknown."""

    @property
    def min_still_s(self) -> float:
        """How long a part of a mask must stay in place to be scenery. No video of unknown length is too short."""
        if self.frame_numbers is None:
            return MIN_STILL_S
        return min(MIN_STILL_S, UNTIMED_STILL_SHARE * float(np.ptp(self.times_s)))

    def moment(self, position: int) -> str:
        """Returns what a warning calls the frame at a position."""
        if self.frame_numbers is None:
            return timecode(self.times_s[position])
        return f"frame {self.frame_numbers[position]}"


def background_warning(video: SegmentedVideo) -> str:
    """Returns why a video's masks may depend on a wrong background, or "" if nothing suggests that."""
    if np.ptp(video.times_s) < video.min_still_s or not video.has_foreground.any():
        return ""
    positions = np.array(anchor_positions(len(video.times_s), NUM_MASKS))
    masks = np.stack(video.read_masks(positions.tolist()))
    return _static_foreground_warning(video, positions, masks) or _resting_object_warning(
        video, positions, masks
    )


def _static_foreground_warning(video: SegmentedVideo, positions: np.ndarray, masks: np.ndarray) -> str:
    """Returns a warning if the masks, at these positions, mark something that does not move for a long time.

    An object may simply rest, so this also requires that the region is too wide for one, or that other things move.
    """
    times_s = video.times_s[positions]
    span_s = max(video.min_still_s, MIN_STILL_SHARE * np.ptp(times_s))
    stops = np.searchsorted(times_s, times_s + span_s) + 1
    spans = [slice(start, stop) for start, stop in enumerate(stops.tolist()) if stop <= len(positions)]
    if not spans:
        return ""
    persistent_by_span = [masks[span].mean(0) >= 0.9 for span in spans]
    best = int(np.argmax([persistent.sum() for persistent in persistent_by_span]))
    span = spans[best]
    if persistent_by_span[best].sum() < MIN_AREA_PX:
        return ""
    span_positions = positions[span]
    images = video.read_images(span_positions[anchor_positions(len(span_positions), NUM_FRAMES)].tolist())
    still = _without_moving_components(persistent_by_span[best], images.astype(np.int16))
    if still.sum() < MIN_AREA_PX:
        return ""

    extents = [np.ptp(indices) / side for indices, side in zip(np.nonzero(still), SIZE_PX, strict=True)]
    is_wide_and_sparse = min(extents) > MAX_OBJECT_EXTENT and still.mean() < 0.25 * extents[0] * extents[1]
    near_still = cv2.dilate(still.view(np.uint8), np.ones((11, 11), np.uint8)) > 0
    has_other_foreground = (masks[span] & ~near_still).sum((1, 2)) >= MIN_AREA_PX
    if is_wide_and_sparse or np.mean(has_other_foreground) >= 0.5:
        middle = span_positions[len(span_positions) // 2]
        return (
            f"around {video.moment(middle)}, its masks mark something that never moves: the scene "
            "may have shifted, or an object was put down"
        )
    return ""


def _without_moving_components(mask: Mask, images: np.ndarray) -> Mask:
    """Removes a mask's connected components of which a tenth or more of the pixels move in these images."""
    deviations = largest(abs(images - np.median(images, 0)))
    moves = np.quantile(deviations, 0.8, axis=0) > MOTION_LEVELS
    num_labels, labels = cv2.connectedComponents(cv2.dilate(mask.view(np.uint8), np.ones((3, 3), np.uint8)))
    is_still = np.bincount(labels[moves], minlength=num_labels) < 0.1 * np.bincount(labels.ravel())
    return np.asarray(is_still[labels] & mask)


def _resting_object_warning(video: SegmentedVideo, positions: np.ndarray, masks: np.ndarray) -> str:
    """Returns a warning if an object has become part of the background, and is only segmented while it moves.

    Such an object is in the median image and mostly not in the masks, and its place is empty when there is foreground.
    """
    with_foreground = np.flatnonzero(video.has_foreground)
    if len(with_foreground) > len(video.has_foreground) / 2:
        return ""
    evenly_spaced = positions[anchor_positions(len(positions), NUM_FRAMES)].tolist()
    median = np.median(video.read_images(evenly_spaced), 0).astype(np.int16)
    active = with_foreground[anchor_positions(len(with_foreground), NUM_FRAMES)].tolist()
    active_images = video.read_images(active).astype(np.int16)
    resting_place = _vacated_pixels(active_images, np.stack(video.read_masks(active)), median)
    if resting_place.sum() >= MIN_AREA_PX and np.mean(masks[:, resting_place].any(1)) < 0.5:
        return (
            "an object is stationary for most of the time and is segmented only while it moves, so the masks miss it "
            "at rest"
        )
    return ""


def _vacated_pixels(images: np.ndarray, masks: np.ndarray, median: np.ndarray) -> Mask:
    """Marks where an object of the median image is missing in several of these images, which have these masks."""

    def vacated_within(regions: Iterable[Mask]) -> Mask:
        by_image = [vacated(image, region, median) for image, region in zip(images, regions, strict=True)]
        return np.asarray(np.sum(by_image, 0) >= MIN_VACATED_FRAMES)

    anywhere = vacated_within(np.ones_like(masks))
    # An object that stays near its resting place forms one region with it, so a second pass ignores the foreground.
    backgrounds = (cv2.dilate(mask.view(np.uint8), np.ones((5, 5), np.uint8)) == 0 for mask in masks)
    beside_foreground = vacated_within(backgrounds)
    is_as_large_as_object = beside_foreground.sum() >= np.median(masks.sum((1, 2))) / 2
    return np.asarray(anywhere | (beside_foreground & is_as_large_as_object))
