"""Pseudo-labels for fixed cameras, by background subtraction.

The motion loss alone fails there, for two reasons. A quadratic motion can vanish over still scenery, so scenery joins
the object's region at no cost. And small or slow objects move less between two frames than the flow's error. Pixels
tell both: scenery equals the median frame, and slow motion adds up over a clip.

Frames are RGB on the grid of the masks, in levels of 0 to 255.
"""

from dataclasses import dataclass
from typing import Self

import cv2
import numpy as np
from jaxtyping import Bool, Float, Int8, UInt8

Picture = UInt8[np.ndarray, "h w 3"]
Map = Float[np.ndarray, "h w"]
Mask = Bool[np.ndarray, "h w"]
Label = Int8[np.ndarray, "h w"]
"""1 for what moves, 0 for scenery, or UNSURE."""

UNSURE, NO_LABEL = -2, -1
"""The first marks cells that teach nothing; the second fills the pseudo-label of a frame whose camera moves."""

STILL_PX = 1.0
"""A camera moves if three quarters of the flow are longer; this saves reading other frames."""
MOST_SHIFT = 0.1
"""The largest change of the background's edges, as a fraction of their contrast. Fixed cameras have about 0.03."""
LEAST_CHANGE, NOISE_FACTOR = 20.0, 4.0
"""A cell has changed if it differs by so many levels, and by so many times the frame's median difference."""
HALO = 0.3
"""A change below this fraction of a neighbour's is only its blur, which would double the area of a small object."""
PRIOR_WEIGHT, PRIOR_RANGE = 0.5, 1.5
"""Each logit of the general model, within this range, lowers the logarithm of that threshold by this weight."""
SURE_LOGIT = 2.0
"""The general model is sure of an object whose logits reach this."""
LARGEST_GHOST = 0.02
"""A restless area that covers a larger fraction of the frame is water or foliage, and no slow object."""


@dataclass(frozen=True, slots=True)
class Background:
    """What some frames of one video have in common."""

    median: Picture
    spread: Map
    """The median difference from `median`: high on water and leaves, and where a slow object has left a ghost."""
    is_active: Mask
    """Near a cell that changes in a tenth of the frames."""

    @classmethod
    def of(cls, frames: UInt8[np.ndarray, "N h w 3"]) -> Self:
        """The background of these frames."""
        median = np.median(frames, 0).astype(np.uint8)
        spread, high = np.quantile([difference(frame, median) for frame in frames], [0.5, 0.9], axis=0)
        is_active = cv2.dilate((high > _threshold(spread)).astype(np.uint8), np.ones((5, 5), np.uint8)) > 0
        return cls(median, spread.astype(np.float32), is_active)

    def matches(self, frame: Picture) -> bool:
        """Whether most of the background's edges are at the same place in the frame."""
        contrast = cv2.morphologyEx(self.median, cv2.MORPH_GRADIENT, np.ones((3, 3), np.uint8)).max(2)
        shift = difference(frame, self.median) / (contrast + LEAST_CHANGE)
        return bool(np.median(shift[contrast >= np.quantile(contrast, 0.8)]) < MOST_SHIFT)


def may_be_fixed(flow: Float[np.ndarray, "G 2 h w"]) -> bool:
    """Whether the flow allows that the camera stands still."""
    return bool(np.quantile(np.hypot(flow[:, 0], flow[:, 1]), 0.25) < STILL_PX)


def difference(frame: Picture, background: Picture) -> Map:
    """The largest difference among each cell's channels, without a change of the whole frame's brightness."""
    signed = frame.astype(np.float32) - background
    return np.asarray(abs(signed - np.median(signed[::4, ::4], (0, 1))).max(2))


def pseudo_label(frame: Picture, video: Background, clip: Background | None, prior: Map) -> Label | None:
    """The frame's pseudo-label; None if the camera moves.

    Args:
        frame: one frame of the video.
        video: the background of the whole video, in which slow objects leave no ghosts.
        clip: that of the frames nearby, if there are enough. It serves where the view changes now and then, and tells
            what moves from what has only changed, as a parked car or the shadow of a house.
        prior: the general model's logits. They tell objects from their shadows, and complete those that hardly move.
    """
    if not video.matches(frame):
        if clip is None or not clip.matches(frame):
            return None
        video = clip
    change = cv2.GaussianBlur(difference(frame, video.median), (0, 0), 0.6)
    threshold = _threshold(change)
    # Relative to what has changed, so that a kind of object that the general model does not know is not erased.
    usual = min(0.0, prior[change > threshold].mean()) if change.max() > threshold else 0.0
    favour = np.exp(PRIOR_WEIGHT * (prior - usual).clip(-PRIOR_RANGE, PRIOR_RANGE))
    is_halo = change < HALO * cv2.dilate(change, np.ones((3, 3), np.uint8))
    changed = (change * favour > threshold + video.spread) & ~is_halo
    if clip is not None:
        changed = _components_in(changed, clip.is_active | (difference(frame, clip.median) > threshold), 0.25)
    known = _components_in(prior > 0, prior > SURE_LOGIT, 0.0)
    moving = changed | _components_in(known, video.is_active, 0.5)
    return np.where(_ghosts(video.spread > threshold / 2, moving), UNSURE, moving).astype(np.int8)


def _ghosts(is_restless: Mask, moving: Mask) -> Mask:
    """Small restless areas in which little was found: an object may be so slow there that it is in the median.

    They are left out of the loss, so that the network decides by what similar objects have taught it.
    """
    near = (cv2.dilate(is_restless.astype(np.uint8), np.ones((3, 3), np.uint8)) > 0) | moving
    _, labels, stats, _ = cv2.connectedComponentsWithStats(near.astype(np.uint8))
    is_small = stats[labels, cv2.CC_STAT_AREA] < LARGEST_GHOST * near.size
    return np.asarray(near & is_small & ~moving & ~_components_in(near, moving, 0.2))


def _threshold(differences: Map) -> float:
    return max(LEAST_CHANGE, NOISE_FACTOR * float(np.median(differences)))


def _components_in(mask: Mask, area: Mask, fraction: float) -> Mask:
    """The mask's connected components of which more than a fraction lies in the area."""
    _, labels = cv2.connectedComponents(mask.astype(np.uint8))
    is_kept = np.bincount(labels.ravel(), area.ravel()) > fraction * np.bincount(labels.ravel())
    return np.asarray(mask & is_kept[labels])
