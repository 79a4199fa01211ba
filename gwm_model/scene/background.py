"""Estimates the background of a camera view, static or moving, as the median of frames that are aligned to it.

Images are RGB in levels of 0 to 255, all of one size.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple, Self

import cv2
import numpy as np
from jaxtyping import Bool, Float, UInt8

from gwm_model.scene.alignment import (
    MEDIAN_STRIDE,
    NOISE_LEVELS,
    OUTLIER_LEVELS,
    Homography,
    Picture,
    Region,
    alignment,
    keeps_view,
    overlap_mask,
    to_grey,
    warped,
)

Map = Float[np.ndarray, "h w"]

FEWEST_FRAMES = 3
"""A pixel's background counts as unknown if fewer frames than this show it."""
MIN_SHARED_FRAMES = 5
"""A shared background needs this many frames. In the median of fewer, the frame to be labelled must count too."""
MAX_MOVED_SHARE = 0.25
"""Frames share a background if at most this share of them shows another view."""

# Content that recurs, and so is scenery:
CELL_PX = 4
"""The size of the cells in which frames are compared."""
BLUR_SIGMA_CELLS = 1.5
"""The sigma of the Gaussian that smooths the differences between cells."""
MIN_SUPPORT = 0.5
"""A frame enters a pixel's median if its content there recurs at least this much, relative to the best frame's."""
DISTANT_SHARE = 0.25
"""Two frames are distant if they are more than this share of the video apart."""
MIN_DISTANT_SIMILARITY = 0.4
"""Frames are only left out of a median where two distant ones are this similar, which rules out parallax."""

# Objects that rest, and then leave:
MIN_VACATED_FRAMES = 2
"""An object is taken out of the median where at least this many frames show the scenery behind it."""
MIN_VACATED_AREA_PX = 16
"""A smaller region is no evidence that an object has left."""
MIN_EDGE_RATIO = 2.0
"""An object has left if the edges along its outline are this many times stronger in the median than in the frame."""
MAX_MOVING_SHARE = 0.05
"""A changed region is new scenery if less than this share of its pixels shows motion, and otherwise a visitor."""

MERGING_KERNEL = np.ones((5, 5), np.uint8)
"""Closing or dilating with this kernel joins changed pixels that lie near each other."""
ABOVE_ALL_LEVELS = np.int16(2**14)
"""Stands for an unseen value, which is thus sorted last."""


class NumberedFrame(NamedTuple):
    """A video frame with its time, which may be a frame number or any other measure."""

    picture: Picture
    time: float


class _AlignedFrame(NamedTuple):
    """A frame that is warped onto another, with the pixels that it shows there."""

    picture: Picture
    is_seen: Bool[np.ndarray, "h w"]
    time: float


class AlignedFrames(NamedTuple):
    """Frames that are warped onto the first one."""

    frames: UInt8[np.ndarray, "N h w 3"]
    is_seen: Bool[np.ndarray, "N h w"]
    times: Float[np.ndarray, " N"]


@dataclass(frozen=True, slots=True)
class Background:
    """A camera view's background model: each pixel's median colour, its spread, and whether it is known."""

    median: Float[np.ndarray, "h w 3"]
    spread: Float[np.ndarray, "h w 2"]
    """The median difference from `median`, high on water; and its 90th percentile, high also where objects pass."""
    is_known: Bool[np.ndarray, "h w"]

    @classmethod
    def of(
        cls,
        frames: UInt8[np.ndarray, "N h w 3"],
        is_seen: Bool[np.ndarray, "N h w"],
        times: Float[np.ndarray, " N"],
    ) -> Self:
        """Estimates the background from aligned frames; `is_seen` marks the valid pixels of each."""
        levels = _match_exposure(frames, is_seen)
        is_known = is_seen.sum(0) >= FEWEST_FRAMES
        is_seen = is_seen.copy()
        # Outside a region of interest, the first frame stands for the background.
        is_seen[0] |= ~is_seen.any(0)
        is_used = _recurring(levels, is_seen, times)
        median = _quantile(levels, is_used[..., None], 0.5)

        # Where a resting object has entered the median, only the frames without it count.
        is_vacated = np.stack(
            [vacated(frame, seen, median) for frame, seen in zip(levels, is_seen, strict=True)]
        )
        has_resting_object = is_vacated.sum(0) >= MIN_VACATED_FRAMES
        if has_resting_object.any():
            is_used = np.where(has_resting_object, is_vacated, is_used)
            median = _quantile(levels, is_used[..., None], 0.5)

        change = largest(abs(levels - median))
        spread = np.stack([_quantile(change, is_used, 0.5), _quantile(change, is_seen, 0.9)], -1)
        return cls(
            median=median.clip(0, 255).astype(np.float32),
            spread=spread.clip(0, 255).astype(np.float32),
            is_known=is_known,
        )

    @classmethod
    def around(
        cls, view: NumberedFrame, frames: Sequence[NumberedFrame], spare: Sequence[NumberedFrame]
    ) -> Self:
        """Estimates the background behind the frame `view` by aligning `frames` to it; `spare` ones fill in."""
        size = view.picture.shape[:2]
        aligned = [_AlignedFrame(view.picture, np.ones(size, np.bool_), view.time)]
        for frame in (*frames, *spare):
            frames_per_pixel = sum(other.is_seen.mean() for other in aligned)
            if frames_per_pixel > len(frames):
                break
            homography = alignment(frame.picture, view.picture)
            if homography is not None:
                aligned.append(_warp_frame(frame, homography))
        return cls.of(*_stack(aligned))

    @classmethod
    def of_static_camera(cls, view: NumberedFrame, others: Sequence[NumberedFrame]) -> Self | None:
        """Estimates the background for all frames that keep this view; None if too many `others` do not keep it."""
        aligned = aligned_to_static_view(view, others)
        return cls.of(*aligned) if aligned else None

    def apply_static_changes(self, earlier: Picture) -> Picture:
        """Updates an earlier background of this view with static changes, such as a chair that was moved.

        A changed region that also shows motion is left as it was: it is a visitor who has stayed for all these frames.
        """
        exposure_gain = np.median((earlier + 1.0) / (self.median + 1.0))
        current = self.median * exposure_gain
        differs = cv2.blur(largest(abs(current - earlier)), (3, 3)) > OUTLIER_LEVELS
        num_components, components = _merged_components(differs.view(np.uint8))

        shows_motion = self.spread[..., 1] > OUTLIER_LEVELS
        moving_areas = np.bincount(components[shows_motion], minlength=num_components)
        areas = np.bincount(components.ravel())
        is_still = moving_areas < MAX_MOVING_SHARE * areas
        is_new_scenery = is_still[components] & (components > 0)
        return np.where(is_new_scenery[..., None], current.clip(0, 255).astype(np.uint8), earlier)

    def moved(self, homography: Homography | None) -> "Background":
        """Warps the background into another frame; without a homography, all of it is marked as unknown."""
        if homography is None:
            return Background(self.median, self.spread, np.zeros_like(self.is_known))
        # A warped pixel is known only if it is interpolated from known ones alone.
        known_share = warped(self.is_known.astype(np.float32), homography)
        is_known = (known_share > 0.99) & overlap_mask(self.is_known.shape, homography)
        return Background(warped(self.median, homography), warped(self.spread, homography), is_known)


def aligned_to_static_view(
    view: NumberedFrame, others: Sequence[NumberedFrame], within: Region = None
) -> AlignedFrames | None:
    """Returns a frame and those others that show its scenery; None if the camera does not keep its view.

    A single frame is no evidence: where `alignment` finds no camera motion, it may only have failed to.
    """
    if 1 + len(others) < MIN_SHARED_FRAMES:
        return None
    size = view.picture.shape[:2]
    aligned = [_warp_frame(view, np.eye(3), within)]
    num_moved = 0
    for frame in others:
        homography = alignment(frame.picture, view.picture, within)
        if not keeps_view(homography, size, within):
            num_moved += 1
        if num_moved > MAX_MOVED_SHARE * len(others):
            return None
        if homography is not None:
            aligned.append(_warp_frame(frame, homography, within))
    return _stack(aligned)


def _warp_frame(frame: NumberedFrame, homography: Homography, within: Region = None) -> _AlignedFrame:
    is_seen = overlap_mask(frame.picture.shape[:2], homography, within)
    return _AlignedFrame(warped(frame.picture, homography), is_seen, frame.time)


def _stack(aligned: Sequence[_AlignedFrame]) -> AlignedFrames:
    return AlignedFrames(
        frames=np.stack([frame.picture for frame in aligned]),
        is_seen=np.stack([frame.is_seen for frame in aligned]),
        times=np.array([frame.time for frame in aligned]),
    )


def largest(channels: np.ndarray) -> np.ndarray:
    """Returns the per-pixel maximum of three channels; NumPy's `max` over so short an axis takes ten times as long."""
    return np.asarray(np.maximum(np.maximum(channels[..., 0], channels[..., 1]), channels[..., 2]))


def exposure_difference(
    frame: np.ndarray, other: np.ndarray, where: Bool[np.ndarray, "h w"]
) -> Float[np.ndarray, " 3"]:
    """Returns each channel's median difference between two frames, as an estimate of a change in exposure."""
    sparse_grid = np.s_[::4, ::4]
    differences = frame[sparse_grid].astype(np.float32) - other[sparse_grid]
    compared = differences[where[sparse_grid]]
    if not len(compared):
        return np.zeros(3, np.float32)
    return np.asarray(np.median(compared, 0))


def _match_exposure(frames: UInt8[np.ndarray, "N h w 3"], is_seen: Bool[np.ndarray, "N h w"]) -> np.ndarray:
    """Returns aligned frames as signed integers, each shifted to the exposure of the first."""
    levels = frames.astype(np.int16)
    for frame, seen in zip(levels, is_seen, strict=True):
        frame -= exposure_difference(frame, frames[0], seen & is_seen[0]).astype(np.int16)
    return levels


def temporal_variation(frames: UInt8[np.ndarray, "N h w 3"]) -> Map:
    """Returns each pixel's mean deviation from its temporal median, without alignment; it is low on burnt-in logos."""
    grey = np.stack([to_grey(frame) for frame in frames]).astype(np.int16)
    median = _sort_in_place(grey.copy())[len(grey) // 2]
    return np.asarray(abs(grey - median).mean(0, np.float32))


def _recurring(
    frames: np.ndarray, is_seen: Bool[np.ndarray, "N h w"], times: Float[np.ndarray, " N"]
) -> Bool[np.ndarray, "N h w"]:
    """Marks the pixels of each frame whose content recurs in distant frames; all frames count where none recurs.

    Scenery comes back unchanged, even if visitors hide it most of the time. A resting object stays only for a while.
    """
    height, width = frames.shape[1:3]
    grid_size = (math.ceil(width / CELL_PX), math.ceil(height / CELL_PX))
    # The frames lie along axis 2, so that OpenCV blurs them all at once, as channels.
    cells = np.stack([cv2.resize(frame, grid_size, interpolation=cv2.INTER_AREA) for frame in frames], 2)
    seen_cells = np.stack([cv2.resize(seen.astype(np.uint8), grid_size) for seen in is_seen], 2)

    supports = []
    best_distant_similarity = np.zeros(cells.shape[:2], np.float32)
    for number, time in enumerate(times):
        similarity = _similarity_to_frame(cells, seen_cells, number)
        # A frame's support is its mean similarity to the others, weighted by how far apart in time they are.
        time_gaps = (abs(times - time) * seen_cells).astype(np.float32)
        cell_support = (similarity * time_gaps).sum(2) / (time_gaps.sum(2) + 1e-6)
        supports.append(cv2.resize(cell_support, (width, height)))

        is_distant = (time_gaps > DISTANT_SHARE * np.ptp(times)) & (seen_cells[:, :, number, None] > 0)
        distant_similarity = np.where(is_distant, similarity, 0).max(2)
        best_distant_similarity = np.maximum(best_distant_similarity, distant_similarity)

    support = np.where(is_seen, np.stack(supports), 0)
    anything_recurs = cv2.resize(best_distant_similarity, (width, height)) > MIN_DISTANT_SIMILARITY
    min_support = np.where(anything_recurs, MIN_SUPPORT * support.max(0), 0)
    return np.asarray(is_seen & (support >= min_support))


def _similarity_to_frame(
    cells: np.ndarray, seen_cells: UInt8[np.ndarray, "i j N"], number: int
) -> Float[np.ndarray, "i j N"]:
    """Compares all frames' `cells` [i, j, N, 3] with one frame's: 1 means equal, and 0.5 apart by NOISE_LEVELS."""
    change = largest(abs(cells - cells[:, :, number, None])).astype(np.float32) * seen_cells
    smooth_change = cv2.GaussianBlur(change, (0, 0), BLUR_SIGMA_CELLS).reshape(seen_cells.shape)
    return np.asarray(1 / (1 + (smooth_change / NOISE_LEVELS) ** 2))


def vacated(
    frame: np.ndarray, is_seen: Bool[np.ndarray, "h w"], median: np.ndarray
) -> Bool[np.ndarray, "h w"]:
    """Marks where a frame reveals the scenery behind an object that rested long enough to enter the median.

    The region in which the two differ has the object's outline, and only the image with the object has edges there.
    """
    if not is_seen.any():
        return np.zeros_like(is_seen)
    change = largest(abs(frame - median)).astype(np.float32)
    change[~is_seen] = 0
    noise = np.median(change[is_seen][::MEDIAN_STRIDE])
    if noise > NOISE_LEVELS:
        return np.zeros_like(is_seen)  # parallax and blur make such regions too
    well_above_noise = 2 * NOISE_LEVELS + 3 * noise
    differs = cv2.blur(change, (3, 3)) > well_above_noise
    region = cv2.morphologyEx(differs.astype(np.uint8), cv2.MORPH_CLOSE, MERGING_KERNEL)
    num_components, components = _merged_components(region)

    normals = np.stack(_gradient(cv2.blur(region.astype(np.float32), (3, 3))))
    outline = np.nonzero(normals.any(0))

    def edge_strengths(image: np.ndarray) -> np.ndarray:
        """Sums an image's contrast across the outline of each component."""
        contrast = largest(abs(_derivative_along(image, normals, outline)))
        return np.bincount(components[outline], weights=contrast, minlength=num_components)

    is_object_in_median = edge_strengths(median) > MIN_EDGE_RATIO * edge_strengths(frame)
    areas_px = np.bincount(components[region > 0], minlength=num_components)
    has_left = is_object_in_median & (areas_px >= MIN_VACATED_AREA_PX)
    return np.asarray(has_left[components] & is_seen)


def _merged_components(mask: UInt8[np.ndarray, "h w"]) -> tuple[int, np.ndarray]:
    """Returns the number of a dilated mask's components, and each pixel's; all that is outside is component 0."""
    num_components, components = cv2.connectedComponents(cv2.dilate(mask, MERGING_KERNEL))
    return num_components, components


def _gradient(image: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Returns an image's Sobel derivatives along x and y."""
    return cv2.Sobel(image, cv2.CV_32F, dx=1, dy=0), cv2.Sobel(image, cv2.CV_32F, dx=0, dy=1)


def _derivative_along(
    image: np.ndarray, directions: Float[np.ndarray, "2 h w"], pixels: tuple[np.ndarray, ...]
) -> Float[np.ndarray, "n 3"]:
    """Returns each channel's derivative at some pixels, along the direction that each pixel has."""
    gradient_x, gradient_y = _gradient(image)
    direction_x, direction_y = directions
    along_x = gradient_x[pixels] * direction_x[pixels][:, None]
    along_y = gradient_y[pixels] * direction_y[pixels][:, None]
    return np.asarray(along_x + along_y)


def _quantile(values: np.ndarray, is_seen: np.ndarray, share: float) -> np.ndarray:
    """Returns a quantile of the `is_seen` values along the first axis; NumPy's `nanquantile` is far slower."""
    ordered = _sort_in_place(np.where(is_seen, values, ABOVE_ALL_LEVELS))
    rank = np.rint(share * (is_seen.sum(0) - 1)).clip(0).astype(np.intp)
    return np.asarray(np.take_along_axis(ordered, rank[None], 0)[0])


def _sort_in_place(values: np.ndarray) -> np.ndarray:
    """Sorts a few large maps in place along the first axis, by swapping neighbours; `np.sort` is far slower at that."""
    for turn in range(len(values)):
        start = turn % 2  # even and odd pairs take turns
        for lower, upper in zip(values[start::2], values[start + 1 :: 2], strict=False):
            minimum = np.minimum(lower, upper)
            upper[:] = np.maximum(lower, upper)
            lower[:] = minimum
    return values
