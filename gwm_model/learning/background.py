"""The background of a view: the median of frames that were aligned to it, whether the camera stands or moves.

Pictures are RGB in levels of 0 to 255, all of one size.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Self

import cv2
import numpy as np
from jaxtyping import Bool, Float, UInt8

Picture = UInt8[np.ndarray, "h w 3"]
Grey = UInt8[np.ndarray, "h w"]
Map = Float[np.ndarray, "h w"]
Homography = Float[np.ndarray, "3 3"]

FEWEST_FRAMES = 3
"""A pixel that fewer frames show has no background."""
FEWEST_POINTS, INLIER_PX = 12, 1.0
LEAST_OVERLAP = 0.3
OUTLIER_LEVELS = 20
"""Larger differences count no more than this, so that objects do not decide an alignment."""
NOISE_LEVELS = 4
"""Frames that differ by less are of one view, though they may have too little texture to prove it."""
CLEAR_GAIN = 0.8
"""A camera has moved if an alignment leaves less than this share of the difference. Else it may follow an object."""


@dataclass(frozen=True, slots=True)
class Background:
    """What frames of one view have in common."""

    median: Float[np.ndarray, "h w 3"]
    spread: Float[np.ndarray, "h w 2"]
    """The median and the 90th percentile of the difference from `median`: high on water, and where things pass."""
    is_known: Bool[np.ndarray, "h w"]

    @classmethod
    def of(cls, frames: UInt8[np.ndarray, "N h w 3"], is_seen: Bool[np.ndarray, "N h w"]) -> Self:
        """The background of aligned frames, each of which shows only the pixels that are `is_seen`."""
        count = is_seen.sum(0)
        levels = frames.astype(np.int16)
        for frame, seen in zip(levels, is_seen, strict=True):
            frame -= brightening(frame, frames[0], seen & is_seen[0]).astype(np.int16)
        (median,) = _quantiles(levels, is_seen[..., None], count[..., None], [0.5])
        change = largest(abs(levels - median))
        spread = np.stack(_quantiles(change, is_seen, count, [0.5, 0.9]), -1)
        return cls(
            median.clip(0, 255).astype(np.float32),
            spread.clip(0, 255).astype(np.float32),
            count >= FEWEST_FRAMES,
        )

    @classmethod
    def around(cls, view: Picture, frames: Sequence[Picture], spare: Sequence[Picture]) -> Self:
        """The background in a view, from frames of all its video; `spare` ones replace those of other views."""
        aligned = [(view, np.ones(view.shape[:2], np.bool_))]
        for frame in (*frames, *spare):
            if sum(seen.mean() for _, seen in aligned) > len(frames):
                break
            if (homography := alignment(frame, view)) is not None:
                aligned.append((warped(frame, homography), _covered(view.shape[:2], homography)))
        pictures, is_seen = zip(*aligned, strict=True)
        return cls.of(np.stack(pictures), np.stack(is_seen))

    def moved(self, homography: Homography | None) -> "Background":
        """The background in another frame; none of it is known if that could not be aligned."""
        if homography is None:
            return Background(self.median, self.spread, np.zeros_like(self.is_known))
        is_known = (warped(self.is_known.astype(np.float32), homography) > 0.99) & _covered(
            self.is_known.shape, homography
        )
        return Background(warped(self.median, homography), warped(self.spread, homography), is_known)


def largest(channels: np.ndarray) -> np.ndarray:
    """The largest of three channels; numpy's `max` over so short an axis takes ten times as long."""
    return np.asarray(np.maximum(np.maximum(channels[..., 0], channels[..., 1]), channels[..., 2]))


def brightening(
    frame: np.ndarray, other: np.ndarray, where: Bool[np.ndarray, "h w"]
) -> Float[np.ndarray, " 3"]:
    """By how many levels each channel of a frame is above that of another, as after a change of exposure."""
    signed = (frame[::4, ::4].astype(np.float32) - other[::4, ::4])[where[::4, ::4]]
    return np.asarray(np.median(signed, 0)) if len(signed) else np.zeros(3, np.float32)


def restlessness(frames: UInt8[np.ndarray, "N h w 3"]) -> Map:
    """How much frames differ where they lie, without alignment: little on a logo, wherever the camera turns."""
    grey = np.stack([_grey(frame) for frame in frames]).astype(np.int16)
    return np.asarray(abs(grey - np.sort(grey, 0)[len(grey) // 2]).mean(0, np.float32))


def alignment(frame: Picture, view: Picture) -> Homography | None:
    """The homography that lays a frame over a view; None if they do not show the same scenery."""
    source, target, identity = _grey(frame), _grey(view), np.eye(3)
    standing = best_error = _error(source, target, identity)
    best = identity
    for homography in _candidates(source, target):
        if (error := _error(source, target, homography)) < min(best_error, CLEAR_GAIN * standing):
            best, best_error = homography, error
    unrelated = _error(cv2.flip(source, 1), target, identity)
    return best if best_error < CLEAR_GAIN * unrelated or best_error < NOISE_LEVELS else None


def warped(image: np.ndarray, homography: Homography) -> np.ndarray:
    """The image under a homography, in its own size."""
    if (homography == np.eye(3)).all():
        return image
    return np.asarray(
        cv2.warpPerspective(image, homography, image.shape[1::-1], borderMode=cv2.BORDER_REPLICATE)
    )


def _candidates(source: Grey, target: Grey) -> Iterator[Homography]:
    """By tracked corners; if few of these agree, also by matched descriptors, which reach further."""
    near, agreeing = _tracked(source, target, np.eye(3))
    if near is not None:
        yield near
    if agreeing < 0.6 and (coarse := _matched(source, target)) is not None:
        far, _ = _tracked(source, target, coarse)
        yield coarse if far is None else far


def _tracked(source: Grey, target: Grey, start: Homography) -> tuple[Homography | None, float]:
    """`start`, refined by Lucas-Kanade; and the share of the corners that agree with it."""
    moved, covered = warped(source, start), _covered(source.shape, start).astype(np.uint8)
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


def _matched(source: Grey, target: Grey) -> Homography | None:
    """A shift, turn and zoom from ORB's descriptors."""
    orb = cv2.ORB.create(400, nlevels=4, edgeThreshold=15, patchSize=15, fastThreshold=8)
    (points, descriptors), (others, theirs) = (orb.detectAndCompute(each, None) for each in (source, target))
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


def _error(source: Grey, target: Grey, homography: Homography) -> float:
    covered = _covered(source.shape, homography)[::2, ::2]
    if covered.mean() < LEAST_OVERLAP:
        return np.inf
    signed = (warped(source, homography)[::2, ::2].astype(np.float32) - target[::2, ::2])[covered]
    return float(np.minimum(abs(signed - np.median(signed[::7])), OUTLIER_LEVELS).mean())


def _covered(shape: Sequence[int], homography: Homography) -> Bool[np.ndarray, "h w"]:
    ones = np.ones(shape, np.uint8)
    return np.asarray(cv2.warpPerspective(ones, homography, ones.shape[::-1], flags=cv2.INTER_NEAREST) > 0)


def _grey(picture: Picture) -> Grey:
    return np.asarray(cv2.cvtColor(picture, cv2.COLOR_RGB2GRAY))


def _quantiles(
    values: np.ndarray, is_seen: np.ndarray, count: np.ndarray, shares: Sequence[float]
) -> list[np.ndarray]:
    """Along the first axis, of the `count` values that are seen; numpy's `nanquantile` is far slower."""
    ordered = np.sort(np.where(is_seen, values, np.int16(2**14)), 0)
    ranks = (np.rint(share * (count - 1)).clip(0).astype(np.intp)[None] for share in shares)
    return [np.take_along_axis(ordered, rank, 0)[0] for rank in ranks]
