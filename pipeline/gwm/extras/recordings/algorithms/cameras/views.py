"""Groups a camera's frames into *views*: frames that show the same scenery in similar light.

Frames are compared by small grey thumbnails, and a view is represented by the median of its frames' thumbnails.
"""

from collections.abc import Sequence

import cv2
import numpy as np
from jaxtyping import Float, UInt8

from gwm_model.images import anchor_positions

Frame = UInt8[np.ndarray, "3 h w"]
Thumbnail = Float[np.ndarray, " N"]
Thumbnails = Float[np.ndarray, "T N"]

THUMBNAIL_PX = 32
"""The side of a thumbnail."""
BRIGHTNESS_OFFSET = 4.0
"""Grey levels that are added to both sides of a ratio of brightness, so that noise in the dark does not decide it."""
SAME_VIEW_DISTANCE = 0.12
"""A frame shows a view if its `view_distance` is smaller."""
MAX_GAIN = 2.0
"""Frames whose brightness differs by more than this factor belong to different views."""
EDGE_SHARE = 0.2
"""This share of a thumbnail's pixels, those with the strongest gradients, counts as its edges."""
MAX_VIEWS = 8
"""A camera has at most this many views."""
MIN_STATIC_SHARE = 0.7
"""A camera is static while at least this share of its frames shows some view."""
MIN_UNCOVERED_SHARE = 0.2
"""For that test, objects may cover all of a view but this share."""
MIN_VIEW_FRAMES = 100
"""Fewer frames of a view show too little of its background: at 64, the full method is 7 points of J ahead."""


def thumbnail(frame: Frame) -> Thumbnail:
    """Shrinks a frame's green channel to a flat thumbnail, and adds BRIGHTNESS_OFFSET."""
    small = cv2.resize(frame[1], (THUMBNAIL_PX, THUMBNAIL_PX), interpolation=cv2.INTER_AREA)
    return np.asarray(small.ravel() + BRIGHTNESS_OFFSET, np.float32)


def gain_and_difference(
    thumbnails: Float[np.ndarray, "*B N"], reference: Float[np.ndarray, "*B N"]
) -> tuple[Float[np.ndarray, "*B"], Float[np.ndarray, "*B"]]:
    """Returns the gain that makes each thumbnail as bright as the reference, and the difference that then remains.

    The difference is the median over the pixels, relative to the reference's contrast.
    """
    gain = np.median(reference / thumbnails, -1)
    difference = np.median(abs(gain[..., None] * thumbnails - reference), -1)
    return gain, difference / (reference.std(-1) + BRIGHTNESS_OFFSET)


def nearest_views(frames: Thumbnails, views: Thumbnails) -> tuple[np.ndarray, Float[np.ndarray, " T"]]:
    """Returns the index of each frame's most similar view, and the gain that makes the frame as bright as that view."""
    gains = np.median(views[None] / frames[:, None], -1)
    contrasts = views.std(1, keepdims=True) + BRIGHTNESS_OFFSET
    differences = abs(gains[..., None] * frames[:, None] - views) / contrasts
    nearest = (
        differences.clip(max=4 * SAME_VIEW_DISTANCE).mean(2).argmin(1)
    )  # clipped, so objects count little
    return nearest, gains[np.arange(len(frames)), nearest]


def view_distance(frames: Thumbnails, view: Thumbnail, quantile: float = 0.5) -> Float[np.ndarray, " T"]:
    """Measures how much each frame differs from a view, after matching their brightness.

    It takes a `quantile` of the pixels' differences, so objects do not count while they leave that share uncovered. The
    view's edges are also judged by themselves, because a plain floor looks the same wherever the camera points.
    Letterboxing is ignored.
    """
    is_used = view > BRIGHTNESS_OFFSET + 2
    if is_used.mean() < EDGE_SHARE:  # the view itself is dark
        is_used[:] = True
    gradients = np.hypot(*np.gradient(view.reshape(THUMBNAIL_PX, -1))).ravel()[is_used]
    frames = frames[:, is_used]
    view = view[is_used]
    gains = np.median(view / frames, 1, keepdims=True)
    differences = abs(gains * frames - view) / (view.std() + BRIGHTNESS_OFFSET)
    at_edges = differences[:, gradients >= np.quantile(gradients, 1 - EDGE_SHARE)]
    return np.asarray(
        np.maximum(np.quantile(differences, quantile, 1), np.quantile(at_edges, quantile, 1) / 2)
    )


def find_views(thumbnails: Thumbnails, min_frames: int) -> list[np.ndarray]:
    """Clusters frames greedily into views of at least `min_frames`. Returns each view's frames, the largest first."""
    views: list[np.ndarray] = []
    unassigned = np.arange(len(thumbnails))
    while len(unassigned) >= min_frames and len(views) < MAX_VIEWS:
        remaining = thumbnails[unassigned]
        seeds = remaining[anchor_positions(len(remaining), MAX_VIEWS)]
        is_member = max((_shows_view(remaining, seed) for seed in seeds), key=np.count_nonzero)
        is_member |= _shows_view(remaining, np.median(remaining[is_member], 0))
        if np.count_nonzero(is_member) < min_frames:
            break
        views.append(unassigned[is_member])
        unassigned = unassigned[~is_member]
    return views


def _shows_view(frames: Thumbnails, view: Thumbnail) -> np.ndarray:
    """Tells for each frame whether it has a view's scenery and about its brightness."""
    gains, _ = gain_and_difference(frames, view)
    has_similar_light = abs(np.log(gains)) < np.log(MAX_GAIN)
    return np.asarray((view_distance(frames, view) < SAME_VIEW_DISTANCE) & has_similar_light)


def most_novel(thumbnails: Thumbnails, candidates: np.ndarray, known: Thumbnails, count: int) -> list[int]:
    """Picks up to `count` candidate frames by farthest-point sampling.

    Each is the one whose thumbnail is farthest from the `known` thumbnails and from those picked before it.
    """
    points = thumbnails[candidates]
    distances = np.min([np.square(points - known_point).sum(1) for known_point in known], 0)
    picked = []
    for _ in range(min(count, len(candidates))):
        index = int(distances.argmax())
        picked.append(index)
        distances = np.minimum(distances, np.square(points - points[index]).sum(1))
        distances[index] = -1.0
    return [*candidates[picked].tolist()]


def main_view(thumbnails: Sequence[Thumbnail], *, may_change: bool) -> Thumbnail | None:
    """Returns the view that most of a few sampled frames show, or None if the camera moves.

    In a long video, whose view `may_change`, a view that only two of the frames show is enough.
    """
    if not thumbnails:
        return None
    frames = np.stack(thumbnails)
    views = find_views(frames, min_frames=2)
    view = np.median(frames[views[0]] if views else frames, 0)
    shows_view = view_distance(frames, view, MIN_UNCOVERED_SHARE) < SAME_VIEW_DISTANCE
    is_static = np.mean(shows_view) >= MIN_STATIC_SHARE
    return view if is_static or (views and may_change) else None
