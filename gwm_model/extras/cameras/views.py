"""Views: frames that show the same scenery in the same light, told apart by thumbnails."""

from collections.abc import Sequence

import cv2
import numpy as np
from jaxtyping import Float, UInt8

from gwm_model.images import anchor_positions

Frame = UInt8[np.ndarray, "3 h w"]
Thumbnail = Float[np.ndarray, " N"]
Thumbnails = Float[np.ndarray, "T N"]

SAME_VIEW = 0.12
"""Frames of one view have a smaller `distance`."""
MOST_VIEWS = 8
LEAST_IN_VIEW, LEAST_FREE = 0.7, 0.2
"""A camera is fixed while the first fraction of its frames shows at least the second of some view."""
TEXTURED, MOST_GAIN = 0.2, 2.0
"""This fraction of a thumbnail counts as its structure. Light that changes by more than the factor is another."""
FEWEST_FRAMES = 100
"""Fewer frames of a view show too little of its background: at 64, the full method is 7 points of J ahead."""
THUMBNAIL_PX = 32
BLACK_LEVELS = 4.0
"""Added to both sides of a ratio of brightness, so that noise in the dark does not decide it."""


def thumbnail(frame: Frame) -> Thumbnail:
    """A few grey values, by which views are told apart."""
    small = cv2.resize(frame[1], (THUMBNAIL_PX, THUMBNAIL_PX), interpolation=cv2.INTER_AREA)
    return np.asarray(small.ravel() + BLACK_LEVELS, np.float32)


def compared(
    own: Float[np.ndarray, "*B N"], other: Float[np.ndarray, "*B N"]
) -> tuple[Float[np.ndarray, "*B"], Float[np.ndarray, "*B"]]:
    """The gain that makes a thumbnail as bright as another, and their median difference then, by its contrast."""
    gain = np.median(other / own, -1)
    difference = np.median(abs(gain[..., None] * own - other), -1)
    return gain, difference / (other.std(-1) + BLACK_LEVELS)


def nearest_views(frames: Thumbnails, views: Thumbnails) -> tuple[np.ndarray, Float[np.ndarray, " T"]]:
    """The view of each frame, and the gain that makes the frame as bright."""
    gains = np.median(views[None] / frames[:, None], -1)
    changes = abs(gains[..., None] * frames[:, None] - views) / (views.std(1, keepdims=True) + BLACK_LEVELS)
    nearest = changes.clip(max=4 * SAME_VIEW).mean(2).argmin(1)
    return nearest, gains[np.arange(len(frames)), nearest]


def distance(frames: Thumbnails, view: Thumbnail, quantile: float = 0.5) -> Float[np.ndarray, " T"]:
    """How far frames are from a view, if objects leave at least this `quantile` of it free.

    The view's structure counts apart, for a plain floor looks the same wherever the camera points. Bars do not count.
    """
    is_lit = view > BLACK_LEVELS + 2
    is_lit |= is_lit.mean() < TEXTURED
    edges = np.hypot(*np.gradient(view.reshape(THUMBNAIL_PX, -1))).ravel()[is_lit]
    frames, view = frames[:, is_lit], view[is_lit]
    change = abs(np.median(view / frames, 1, keepdims=True) * frames - view) / (view.std() + BLACK_LEVELS)
    structure = change[:, edges >= np.quantile(edges, 1 - TEXTURED)]
    return np.asarray(np.maximum(np.quantile(change, quantile, 1), np.quantile(structure, quantile, 1) / 2))


def find_views(thumbnails: Thumbnails, fewest: int) -> list[np.ndarray]:
    """The frames of each view that has at least so many, the largest first."""

    def like(view: Thumbnail) -> np.ndarray:
        gain = compared(thumbnails[left], view)[0]
        return np.asarray(
            (distance(thumbnails[left], view) < SAME_VIEW) & (abs(np.log(gain)) < np.log(MOST_GAIN))
        )

    views, left = list[np.ndarray](), np.arange(len(thumbnails))
    while len(left) >= fewest and len(views) < MOST_VIEWS:
        is_like = max(
            map(like, thumbnails[left[anchor_positions(len(left), MOST_VIEWS)]]), key=np.count_nonzero
        )
        is_like |= like(np.median(thumbnails[left[is_like]], 0))
        if np.count_nonzero(is_like) < fewest:
            break
        views.append(left[is_like])
        left = left[~is_like]
    return views


def most_novel(thumbnails: Thumbnails, among: np.ndarray, known: Thumbnails, count: int) -> list[int]:
    """Some of these frames, each the least like the known ones and those before it."""
    own, chosen = thumbnails[among], list[int]()
    distances = np.min([np.square(own - each).sum(1) for each in known], 0)
    for _ in range(min(count, len(among))):
        chosen.append(place := int(distances.argmax()))
        distances = np.minimum(distances, np.square(own - own[place]).sum(1))
        distances[place] = -1.0
    return [*among[chosen].tolist()]


def main_view(thumbnails: Sequence[Thumbnail], *, may_change: bool) -> Thumbnail | None:
    """What most of a few frames show, or two of them if the view `may_change`; None for a camera that moves."""
    if not thumbnails:
        return None
    frames = np.stack(thumbnails)
    views = find_views(frames, 2)
    view = np.median(frames[views[0]] if views else frames, 0)
    is_fixed = np.mean(distance(frames, view, LEAST_FREE) < SAME_VIEW) >= LEAST_IN_VIEW
    return view if is_fixed or (views and may_change) else None
