"""Estimates the background of a camera view, static or moving, as the median of frames that are aligned to it.

Images are RGB in levels of 0 to 255, all of one size.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Self

import cv2
import numpy as np
from jaxtyping import Bool, Float, UInt8

Picture = UInt8[np.ndarray, "h w 3"]
Grey = UInt8[np.ndarray, "h w"]
Map = Float[np.ndarray, "h w"]
Homography = Float[np.ndarray, "3 3"]
Region = Bool[np.ndarray, "h w"] | None
"""The pixels that count, at the same place in every frame; None for all."""

FEWEST_FRAMES = 3
"""A pixel's background counts as unknown if fewer frames than this show it."""
FEWEST_POINTS, INLIER_PX = 12, 1.0
LEAST_OVERLAP = 0.3
OUTLIER_LEVELS = 20
"""Pixel differences are clipped to this when an alignment is scored, so that moving objects do not dominate it."""
NOISE_LEVELS = 4
"""Frames whose mean difference in levels is below this count as one view, even with too little texture to prove it."""
CLEAR_GAIN = 0.8
"""An alignment counts as camera motion if it cuts the difference to this fraction; else it may follow an object."""
CELL_PX, REACH_CELLS = 4, 1.5
"""Size of the cells in which frames are compared, and the sigma in cells of the Gaussian that smooths differences."""
LEAST_SUPPORT = 0.5
"""A frame enters a pixel's median if its content there recurs at least this much, relative to the best frame's."""
DISTANT, LEAST_LIKENESS = 0.25, 0.4
"""Frames are only left out of a median where two, this fraction of the video apart, are this alike (no parallax)."""
FEWEST_VACATED, LEAST_PIECE_PX, SHARPER = 2, 16, 2.0
"""Evidence that a resting object has left: least frames, least area, and how much sharper its outline is with it."""
MOST_STIRRING = 0.05
MOST_SHIFT = 0.01
"""A camera has kept its view if no corner of the frame has moved by more than this share of the longer side."""
MOST_MOVED, FEWEST_SHARED = 0.25, 5
"""Frames share a background if at most this share of them shows another view. In the median of fewer frames than the
second number, the frame that is to be labelled must count too."""


class NumberedFrame(NamedTuple):
    """A video frame with its time, which may be a frame number or any other measure."""

    picture: Picture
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
        levels = frames.astype(np.int16)
        for frame, seen in zip(levels, is_seen, strict=True):
            frame -= brightening(frame, frames[0], seen & is_seen[0]).astype(np.int16)
        is_known = is_seen.sum(0) >= FEWEST_FRAMES
        is_seen = is_seen.copy()
        # Outside a region of interest, the first frame stands for the background.
        is_seen[0] |= ~is_seen.any(0)
        is_used = _recurring(levels, is_seen, times)
        median = _quantile(levels, is_used[..., None], 0.5)
        is_vacated = np.stack([vacated(*each, median) for each in zip(levels, is_seen, strict=True)])
        if (is_rested_on := is_vacated.sum(0) >= FEWEST_VACATED).any():
            is_used = np.where(is_rested_on, is_vacated, is_used)
            median = _quantile(levels, is_used[..., None], 0.5)
        change = largest(abs(levels - median))
        spread = np.stack([_quantile(change, is_used, 0.5), _quantile(change, is_seen, 0.9)], -1)
        return cls(
            median.clip(0, 255).astype(np.float32),
            spread.clip(0, 255).astype(np.float32),
            is_known,
        )

    @classmethod
    def around(
        cls, view: NumberedFrame, frames: Sequence[NumberedFrame], spare: Sequence[NumberedFrame]
    ) -> Self:
        """Estimates the background behind the frame `view` by aligning `frames` to it; `spare` ones fill in."""
        size = view.picture.shape[:2]
        aligned = [(view.picture, np.ones(size, np.bool_), view.time)]
        for frame, time in (*frames, *spare):
            if sum(seen.mean() for _, seen, _ in aligned) > len(frames):
                break
            if (homography := alignment(frame, view.picture)) is not None:
                aligned.append((warped(frame, homography), _covered(size, homography), time))
        return cls.of(*map(np.stack, zip(*aligned, strict=True)))

    @classmethod
    def of_static_camera(cls, view: NumberedFrame, others: Sequence[NumberedFrame]) -> Self | None:
        """Estimates the background for all frames that keep this view; None if too many `others` do not keep it."""
        aligned = aligned_to_static_view(view, others)
        return cls.of(*aligned) if aligned else None

    def renewing(self, earlier: Picture) -> Picture:
        """Updates an earlier background of this view with static changes, such as a chair that was moved.

        A changed region that also shows motion is left as it was: it is a visitor who has stayed for all these frames.
        """
        own = self.median * np.median((earlier + 1.0) / (self.median + 1.0))
        differs = cv2.blur(largest(abs(own - earlier)), (3, 3)) > OUTLIER_LEVELS
        count, pieces = cv2.connectedComponents(cv2.dilate(differs.view(np.uint8), np.ones((5, 5), np.uint8)))
        stirring = np.bincount(pieces[self.spread[..., 1] > OUTLIER_LEVELS], minlength=count)
        is_still = (stirring < MOST_STIRRING * np.bincount(pieces.ravel()))[pieces] & (pieces > 0)
        return np.where(is_still[..., None], own.clip(0, 255).astype(np.uint8), earlier)

    def moved(self, homography: Homography | None) -> "Background":
        """Warps the background into another frame; without a homography, all of it is marked as unknown."""
        if homography is None:
            return Background(self.median, self.spread, np.zeros_like(self.is_known))
        is_known = (warped(self.is_known.astype(np.float32), homography) > 0.99) & _covered(
            self.is_known.shape, homography
        )
        return Background(warped(self.median, homography), warped(self.spread, homography), is_known)


def aligned_to_static_view(
    view: NumberedFrame, others: Sequence[NumberedFrame], within: Region = None
) -> AlignedFrames | None:
    """Returns a frame and those others that show its scenery; None if the camera does not keep its view.

    A single frame is no evidence: where `alignment` finds no camera motion, it may only have failed to.
    """
    if 1 + len(others) < FEWEST_SHARED:
        return None
    size, num_moved = view.picture.shape[:2], 0
    aligned = [(view.picture, _covered(size, np.eye(3), within), view.time)]
    for frame, time in others:
        homography = alignment(frame, view.picture, within)
        num_moved += not keeps_view(homography, size, within)
        if num_moved > MOST_MOVED * len(others):
            return None
        if homography is not None:
            aligned.append((warped(frame, homography), _covered(size, homography, within), time))
    return AlignedFrames(*map(np.stack, zip(*aligned, strict=True)))


def largest(channels: np.ndarray) -> np.ndarray:
    """Returns the per-pixel maximum of three channels; NumPy's `max` over so short an axis takes ten times as long."""
    return np.asarray(np.maximum(np.maximum(channels[..., 0], channels[..., 1]), channels[..., 2]))


def brightening(
    frame: np.ndarray, other: np.ndarray, where: Bool[np.ndarray, "h w"]
) -> Float[np.ndarray, " 3"]:
    """Returns each channel's median difference between two frames, as an estimate of a change in exposure."""
    signed = (frame[::4, ::4].astype(np.float32) - other[::4, ::4])[where[::4, ::4]]
    return np.asarray(np.median(signed, 0)) if len(signed) else np.zeros(3, np.float32)


def temporal_variation(frames: UInt8[np.ndarray, "N h w 3"]) -> Map:
    """Returns each pixel's mean deviation from its temporal median, without alignment; it is low on burnt-in logos."""
    grey = np.stack([_grey(frame) for frame in frames]).astype(np.int16)
    return np.asarray(abs(grey - _sorted(grey.copy())[len(grey) // 2]).mean(0, np.float32))


def alignment(frame: Picture, view: Picture, within: Region = None) -> Homography | None:
    """Returns the homography that maps a frame onto a reference frame; None if they do not show the same scenery."""
    source, target, identity = _grey(frame), _grey(view), np.eye(3)
    standing = best_error = _error(source, target, identity, within)
    best = identity
    for homography in _candidates(source, target, within):
        if (error := _error(source, target, homography, within)) < min(best_error, CLEAR_GAIN * standing):
            best, best_error = homography, error
    unrelated = _error(_mirrored(source, within), target, identity, within)
    return best if best_error < CLEAR_GAIN * unrelated or best_error < NOISE_LEVELS else None


def keeps_view(homography: Homography | None, size: Sequence[int], within: Region = None) -> bool:
    """Whether an `alignment` of frames with this height and width shows a camera that at most trembles."""
    if homography is None:
        return False
    left, top, width, height = (
        (0, 0, size[1], size[0]) if within is None else cv2.boundingRect(within.view(np.uint8))
    )
    corners = np.array([[(x, y) for x in (left, left + width) for y in (top, top + height)]], np.float64)
    return bool(abs(cv2.perspectiveTransform(corners, homography) - corners).max() <= MOST_SHIFT * max(size))


def warped(image: np.ndarray, homography: Homography) -> np.ndarray:
    """Warps an image by a homography, keeping its size."""
    if (homography == np.eye(3)).all():
        return image
    return np.asarray(
        cv2.warpPerspective(image, homography, image.shape[1::-1], borderMode=cv2.BORDER_REPLICATE)
    )


def _recurring(
    frames: np.ndarray, is_seen: Bool[np.ndarray, "N h w"], times: Float[np.ndarray, " N"]
) -> Bool[np.ndarray, "N h w"]:
    """Marks the pixels of each frame whose content recurs in distant frames; all frames count where none recurs.

    Scenery comes back unchanged, even if visitors hide it most of the time. A resting object stays only for a while.
    """
    size = frames.shape[2:0:-1]
    grid = tuple(-(-side // CELL_PX) for side in size)
    small = np.stack([cv2.resize(frame, grid, interpolation=cv2.INTER_AREA) for frame in frames], 2)
    seen = np.stack([cv2.resize(each.astype(np.uint8), grid) for each in is_seen], 2)
    supports, comes_back = [], np.zeros(grid[::-1], np.float32)
    for number, time in enumerate(times):
        change = largest(abs(small - small[:, :, number, None])).astype(np.float32) * seen
        around = cv2.GaussianBlur(change, (0, 0), REACH_CELLS).reshape(seen.shape)
        likeness = 1 / (1 + (around / NOISE_LEVELS) ** 2)
        weights = (abs(times - time) * seen).astype(np.float32)
        supports.append(cv2.resize((likeness * weights).sum(2) / (weights.sum(2) + 1e-6), size))
        is_distant = (weights > DISTANT * np.ptp(times)) & (seen[:, :, number, None] > 0)
        comes_back = np.maximum(comes_back, (likeness * is_distant).max(2))
    support = np.stack(supports) * is_seen
    least = LEAST_SUPPORT * support.max(0) * (cv2.resize(comes_back, size) > LEAST_LIKENESS)
    return np.asarray(is_seen & (support >= least))


def vacated(
    frame: np.ndarray, is_seen: Bool[np.ndarray, "h w"], median: np.ndarray
) -> Bool[np.ndarray, "h w"]:
    """Marks where a frame reveals the scenery behind an object that rested long enough to enter the median.

    The region in which the two differ has the object's outline, and only the image with the object has edges there.
    """
    change = largest(abs(frame - median)).astype(np.float32) * is_seen
    if not is_seen.any() or (noise := np.median(change[is_seen][::7])) > NOISE_LEVELS:
        return np.zeros_like(is_seen)  # parallax and blur make such regions too
    differs = cv2.blur(change, (3, 3)) > 2 * NOISE_LEVELS + 3 * noise
    region = cv2.morphologyEx(differs.astype(np.uint8), cv2.MORPH_CLOSE, np.ones((5, 5), np.uint8))
    count, pieces = cv2.connectedComponents(cv2.dilate(region, np.ones((5, 5), np.uint8)))
    normal = np.stack(_gradient(cv2.blur(region.astype(np.float32), (3, 3))))
    edge = np.nonzero(normal.any(0))
    with_it, without = (
        np.bincount(pieces[edge], largest(abs(_across(each, normal, edge))), count)
        for each in (median, frame)
    )
    has_left = (with_it > SHARPER * without) & (
        np.bincount(pieces[region > 0], minlength=count) >= LEAST_PIECE_PX
    )
    return np.asarray(has_left[pieces] & is_seen)


def _gradient(image: np.ndarray) -> list[np.ndarray]:
    return [cv2.Sobel(image, cv2.CV_32F, *order) for order in ((1, 0), (0, 1))]


def _across(image: np.ndarray, normal: np.ndarray, at: tuple[np.ndarray, ...]) -> np.ndarray:
    """Returns each channel's derivative along `normal`, at some pixels."""
    along_x, along_y = (
        each[at] * own[at][:, None] for each, own in zip(_gradient(image), normal, strict=True)
    )
    return np.asarray(along_x + along_y)


def _candidates(source: Grey, target: Grey, within: Region) -> Iterator[Homography]:
    """Yields candidate homographies from tracked corners, and if few agree, from ORB matches, which reach further."""
    near, agreeing = _tracked(source, target, np.eye(3), within)
    if near is not None:
        yield near
    if agreeing < 0.6 and (coarse := _matched(source, target, within)) is not None:
        far, _ = _tracked(source, target, coarse, within)
        yield coarse if far is None else far


def _tracked(
    source: Grey, target: Grey, start: Homography, within: Region
) -> tuple[Homography | None, float]:
    """Refines the homography `start` by Lucas-Kanade tracking; returns it with the fraction of inlier corners."""
    moved, covered = warped(source, start), _covered(source.shape, start, within).astype(np.uint8)
    corners = cv2.goodFeaturesToTrack(moved, 200, 0.005, max(source.shape) / 24, mask=covered)
    if corners is None or len(corners) < FEWEST_POINTS:
        return None, 0.0
    found, is_found, _ = cv2.calcOpticalFlowPyrLK(moved, target, corners, corners.copy(), winSize=(13, 13))
    kept = is_found.ravel() > 0
    if kept.sum() < FEWEST_POINTS:
        return None, 0.0
    step, inliers = cv2.findHomography(corners[kept], found[kept], cv2.RANSAC, INLIER_PX, maxIters=300)
    if step is None or inliers.sum() < FEWEST_POINTS:
        return None, 0.0
    return step @ start, float(inliers.sum() / len(corners))


def _matched(source: Grey, target: Grey, within: Region) -> Homography | None:
    """Estimates a similarity transform from matched ORB descriptors; returns None if too few match."""
    orb = cv2.ORB.create(400, nlevels=4, edgeThreshold=15, patchSize=15, fastThreshold=8)
    mask = None if within is None else within.view(np.uint8)
    (points, descriptors), (others, theirs) = (orb.detectAndCompute(each, mask) for each in (source, target))
    if min(len(points), len(others)) < FEWEST_POINTS:
        return None
    matches = cv2.BFMatcher(cv2.NORM_HAMMING, crossCheck=True).match(descriptors, theirs)
    if len(matches) < FEWEST_POINTS:
        return None
    pairs = np.array([(points[each.queryIdx].pt, others[each.trainIdx].pt) for each in matches], np.float32)
    similarity, inliers = cv2.estimateAffinePartial2D(
        pairs[:, 0].copy(), pairs[:, 1].copy(), ransacReprojThreshold=3
    )
    return None if similarity is None or inliers.sum() < FEWEST_POINTS else np.vstack([similarity, [0, 0, 1]])


def _error(source: Grey, target: Grey, homography: Homography, within: Region) -> float:
    covered = _covered(source.shape, homography, within)[::2, ::2]
    if covered.mean() <= LEAST_OVERLAP * (1 if within is None else within.mean()):
        return np.inf
    signed = (warped(source, homography)[::2, ::2].astype(np.float32) - target[::2, ::2])[covered]
    return float(np.minimum(abs(signed - np.median(signed[::7])), OUTLIER_LEVELS).mean())


def _mirrored(image: Grey, within: Region) -> Grey:
    """Returns an image that has the same textures but shows other scenery. A region's pixels stay within it."""
    if within is None:
        return np.asarray(cv2.flip(image, 1))
    mirrored = image.copy()
    mirrored[within] = image[:, ::-1][within[:, ::-1]]
    return mirrored


def _covered(shape: Sequence[int], homography: Homography, within: Region = None) -> Bool[np.ndarray, "h w"]:
    """Marks the pixels that both a frame and its warped copy show."""
    shown = np.ones(shape, np.uint8) if within is None else within.view(np.uint8)
    moved = cv2.warpPerspective(shown, homography, shown.shape[::-1], flags=cv2.INTER_NEAREST)
    return np.asarray((moved > 0) & (shown > 0))


def _grey(picture: Picture) -> Grey:
    return np.asarray(cv2.cvtColor(picture, cv2.COLOR_RGB2GRAY))


def _quantile(values: np.ndarray, is_seen: np.ndarray, share: float) -> np.ndarray:
    """Returns a quantile of the `is_seen` values along the first axis; NumPy's `nanquantile` is far slower."""
    ordered = _sorted(np.where(is_seen, values, np.int16(2**14)))
    rank = np.rint(share * (is_seen.sum(0) - 1)).clip(0).astype(np.intp)
    return np.asarray(np.take_along_axis(ordered, rank[None], 0)[0])


def _sorted(values: np.ndarray) -> np.ndarray:
    """Sorts a few large maps in place along the first axis, by swapping neighbours; `np.sort` is far slower at that."""
    for turn in range(len(values)):
        for first, second in zip(values[turn % 2 :: 2], values[turn % 2 + 1 :: 2], strict=False):
            first[:], second[:] = np.minimum(first, second), np.maximum(first, second)
    return values
