"""Aligns two frames of a video by a homography, and tells whether the camera has moved between them.

Images are RGB in levels of 0 to 255, all of one size.
"""

from collections.abc import Iterator, Sequence

import cv2
import numpy as np
from jaxtyping import Bool, Float, UInt8

Picture = UInt8[np.ndarray, "h w 3"]
Grey = UInt8[np.ndarray, "h w"]
Homography = Float[np.ndarray, "3 3"]
Region = Bool[np.ndarray, "h w"] | None
"""The pixels that count, at the same place in every frame; None for all."""

OUTLIER_LEVELS = 20
"""Pixel differences are clipped to this when an alignment is scored, so that moving objects do not dominate it."""
NOISE_LEVELS = 4
"""Frames whose mean difference in levels is below this count as one view, even with too little texture to prove it."""
CLEAR_GAIN = 0.8
"""An alignment counts as camera motion if it cuts the difference to this fraction; else it may follow an object."""
MIN_OVERLAP = 0.3
"""Aligned frames must have more than this share of their pixels in common to be compared."""
MAX_SHIFT = 0.01
"""A camera has kept its view if no corner of the frame has moved by more than this share of the longer side."""
MIN_POINTS = 12
"""A transform that fewer points support is not trusted."""
TRACKED_INLIER_PX = 1.0
"""A tracked corner supports a homography that maps it to within this distance."""
MATCHED_INLIER_PX = 3
"""The same distance for ORB matches, which only give a coarse start."""
MIN_INLIER_SHARE = 0.6
"""If a smaller share of the corners supports their homography, the camera may have moved too far for tracking."""
MEDIAN_STRIDE = 7
"""A median over a whole image reads only every n-th value, which saves time."""


def alignment(frame: Picture, view: Picture, within: Region = None) -> Homography | None:
    """Returns the homography that maps a frame onto a reference frame; None if they do not show the same scenery."""
    source = to_grey(frame)
    target = to_grey(view)
    identity = np.eye(3)
    static_error = _alignment_error(source, target, identity, within)
    best = identity
    best_error = static_error
    for homography in _candidates(source, target, within):
        error = _alignment_error(source, target, homography, within)
        if error < best_error and error < CLEAR_GAIN * static_error:
            best = homography
            best_error = error
    unrelated_error = _alignment_error(_mirrored(source, within), target, identity, within)
    is_same_scenery = best_error < CLEAR_GAIN * unrelated_error or best_error < NOISE_LEVELS
    return best if is_same_scenery else None


def keeps_view(homography: Homography | None, size: Sequence[int], within: Region = None) -> bool:
    """Whether an `alignment` of frames with this height and width shows a camera that at most trembles."""
    if homography is None:
        return False
    whole_frame = (0, 0, size[1], size[0])
    left, top, width, height = whole_frame if within is None else cv2.boundingRect(within.view(np.uint8))
    right = left + width
    bottom = top + height
    corners = np.array([[(left, top), (left, bottom), (right, top), (right, bottom)]], np.float64)
    shifts_px = abs(cv2.perspectiveTransform(corners, homography) - corners)
    return bool(shifts_px.max() <= MAX_SHIFT * max(size))


def warped(image: np.ndarray, homography: Homography) -> np.ndarray:
    """Warps an image by a homography, keeping its size."""
    if (homography == np.eye(3)).all():
        return image
    height, width = image.shape[:2]
    return np.asarray(
        cv2.warpPerspective(image, homography, (width, height), borderMode=cv2.BORDER_REPLICATE)
    )


def overlap_mask(
    shape: Sequence[int], homography: Homography, within: Region = None
) -> Bool[np.ndarray, "h w"]:
    """Marks the pixels that both a frame and its warped copy show."""
    shown = np.ones(shape, np.uint8) if within is None else within.view(np.uint8)
    moved = cv2.warpPerspective(shown, homography, shown.shape[::-1], flags=cv2.INTER_NEAREST)
    return np.asarray((moved > 0) & (shown > 0))


def to_grey(picture: Picture) -> Grey:
    """Converts an RGB image to grey levels."""
    return np.asarray(cv2.cvtColor(picture, cv2.COLOR_RGB2GRAY))


def _candidates(source: Grey, target: Grey, within: Region) -> Iterator[Homography]:
    """Yields candidate homographies from tracked corners, and if few agree, from ORB matches, which reach further."""
    tracked, inlier_share = _refine_by_tracking(source, target, np.eye(3), within)
    if tracked is not None:
        yield tracked
    if inlier_share >= MIN_INLIER_SHARE:
        return
    coarse = _estimate_by_matching(source, target, within)
    if coarse is not None:
        refined, _ = _refine_by_tracking(source, target, coarse, within)
        yield coarse if refined is None else refined


def _refine_by_tracking(
    source: Grey, target: Grey, start: Homography, within: Region
) -> tuple[Homography | None, float]:
    """Refines the homography `start` by Lucas-Kanade tracking; returns it with the fraction of inlier corners."""
    moved = warped(source, start)
    overlap = overlap_mask(source.shape, start, within).astype(np.uint8)
    corners = cv2.goodFeaturesToTrack(
        moved, maxCorners=200, qualityLevel=0.005, minDistance=max(source.shape) / 24, mask=overlap
    )
    if corners is None or len(corners) < MIN_POINTS:
        return None, 0.0
    tracked, status, _ = cv2.calcOpticalFlowPyrLK(moved, target, corners, corners.copy(), winSize=(13, 13))
    is_found = status.ravel() > 0
    if is_found.sum() < MIN_POINTS:
        return None, 0.0
    correction, inliers = cv2.findHomography(
        corners[is_found], tracked[is_found], cv2.USAC_FAST, TRACKED_INLIER_PX, maxIters=300
    )
    if correction is None or inliers.sum() < MIN_POINTS:
        return None, 0.0
    return correction @ start, float(inliers.sum() / len(corners))


def _estimate_by_matching(source: Grey, target: Grey, within: Region) -> Homography | None:
    """Estimates a similarity transform from matched ORB descriptors; returns None if too few match."""
    orb = cv2.ORB.create(nfeatures=400, nlevels=4, edgeThreshold=15, patchSize=15, fastThreshold=8)
    mask = None if within is None else within.view(np.uint8)
    source_keypoints, source_descriptors = orb.detectAndCompute(source, mask)
    target_keypoints, target_descriptors = orb.detectAndCompute(target, mask)
    if min(len(source_keypoints), len(target_keypoints)) < MIN_POINTS:
        return None
    matches = cv2.BFMatcher(cv2.NORM_HAMMING, crossCheck=True).match(source_descriptors, target_descriptors)
    if len(matches) < MIN_POINTS:
        return None
    source_points = np.array([source_keypoints[match.queryIdx].pt for match in matches], np.float32)
    target_points = np.array([target_keypoints[match.trainIdx].pt for match in matches], np.float32)
    similarity, inliers = cv2.estimateAffinePartial2D(
        source_points, target_points, ransacReprojThreshold=MATCHED_INLIER_PX
    )
    if similarity is None or inliers.sum() < MIN_POINTS:
        return None
    return np.vstack([similarity, [0, 0, 1]])


def _alignment_error(source: Grey, target: Grey, homography: Homography, within: Region) -> float:
    """Returns the mean clipped difference of the warped source from the target; infinity if they hardly overlap."""
    every_other_pixel = np.s_[::2, ::2]
    overlap = overlap_mask(source.shape, homography, within)[every_other_pixel]
    region_share = 1 if within is None else within.mean()
    if overlap.mean() <= MIN_OVERLAP * region_share:
        return np.inf
    moved = warped(source, homography)[every_other_pixel].astype(np.float32)
    differences = (moved - target[every_other_pixel])[overlap]
    exposure_change = np.median(differences[::MEDIAN_STRIDE])
    return float(np.minimum(abs(differences - exposure_change), OUTLIER_LEVELS).mean())


def _mirrored(image: Grey, within: Region) -> Grey:
    """Returns an image that has the same textures but shows other scenery. A region's pixels stay within it."""
    if within is None:
        return np.asarray(cv2.flip(image, 1))
    mirrored = image.copy()
    mirrored[within] = image[:, ::-1][within[:, ::-1]]
    return mirrored
