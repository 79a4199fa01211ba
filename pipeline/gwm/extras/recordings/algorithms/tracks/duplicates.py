"""Merges simultaneous tracks that follow the same object, as when an occluder or the separator has cut it in two.

A `Track` is a list of rows in the window's table of detections. A *size* is the square root of a box's area.
"""

import numpy as np

from gwm.extras.recordings.algorithms.tracks.fragments import PART_DURATION_S
from gwm.extras.recordings.algorithms.tracks.window import Track, Window
from gwm_model.postprocessing.boxes import centre, gaps, intersections, ious, padded, size

MIN_DUPLICATE_SCORE = 0.3
"""Two tracks are merged if their `_duplicate_score` is higher."""
OCCLUSION_SCORE = 0.5
"""The score of two tracks that show one object on both sides of an occluder."""
MIN_APPEARANCE_SIMILARITY = 0.9
"""The two sides of an occluded object have descriptors with a higher cosine similarity."""
NEARBY_PADDING = 0.4
"""Boxes are near each other if they overlap after being padded by this many sizes."""
INDEPENDENT_MOTION = 0.35
"""Two tracks that always touch are two objects if their offset has this standard deviation, in sizes."""
INDEPENDENT_SCORE = 0.35
"""They are also two objects if the lower of their detection scores is this high on average."""
EMERGING_PART_FACTOR = 1.6
"""Both limits grow by this factor for a track that emerges from an established one, as a wing does when it spreads."""
MIN_AREA_RATIO_CHANGE = 30.0
"""While an object passes a wide occluder, the ratio of the areas on its two sides changes by at least this factor."""
MAX_COMBINED_AREA = 1.3
"""The two sides together stay below this multiple of the largest area that either has alone."""
MAX_OCCLUDER_WIDTH = 0.75
"""The gap between the two sides stays below this many sizes."""


def merge_duplicates(window: Window, tracks: list[Track]) -> list[Track]:
    """Merges each new track into a longer or earlier one that follows the same object, if there is one.

    In frames that both have, the other track's detection is kept. `window.merged_into` records the replacement.
    """
    kept: list[Track] = []
    # The lowest and the highest x, y and time of each kept track, by which most pairs are ruled out quickly.
    extents = np.zeros((len(tracks), 2, 3))
    for track in sorted(tracks, key=lambda track: (not window.has_id(track), -len(track))):
        corners = padded(window.boxes[track], NEARBY_PADDING).reshape(-1, 2)
        points = np.c_[corners, window.times_s[track].repeat(2)]
        low = points.min(0)
        high = points.max(0)
        extents[len(kept)] = low, high
        overlaps = (extents[: len(kept), 0] <= high) & (extents[: len(kept), 1] >= low)
        candidates = (
            [] if window.has_id(track) else [kept[index] for index in np.flatnonzero(overlaps.all(1))]
        )
        scores = [_duplicate_score(window, np.array(track), np.array(other)) for other in candidates]
        if max(scores, default=0.0) > MIN_DUPLICATE_SCORE:
            target = candidates[np.argmax(scores)]
            row_by_time = {window.times_s[row]: row for row in track + target}
            window.merged_into |= {row: row_by_time[window.times_s[row]] for row in track}
            target[:] = sorted(row_by_time.values())
        else:
            kept.append(track)
    return kept


def _duplicate_score(window: Window, track: np.ndarray, other: np.ndarray) -> float:
    """Scores, up to 1, how likely a track follows the same object as another, which is usually longer.

    The score is high if the two are the sides of an occluded object, if they are uncertain halves of one component that
    move together, or if they alternate in one place.
    """
    times_s = window.times_s[track]
    other_times_s = window.times_s[other]
    rows_during_other = track[(times_s >= other_times_s[0]) & (times_s <= other_times_s[-1])]
    _, common, other_common = np.intersect1d(times_s, other_times_s, assume_unique=True, return_indices=True)
    if len(common) and (
        _passes_narrow_occluder(window, track, other, common, other_common)
        or _passes_narrow_occluder(window, other, track, other_common, common)
    ):
        return OCCLUSION_SCORE
    if len(common) <= min(window.frames_in(0.3), len(track) / 3):  # they are rarely detected together
        return _mean_interpolated_iou(window, rows_during_other, other)

    rows = track[common]
    other_rows = other[other_common]
    detections = window.detections[rows]
    other_detections = window.detections[other_rows]
    if _passes_wide_occluder(detections, other_detections):
        return OCCLUSION_SCORE
    touching_share = (detections["component"] == other_detections["component"]).mean()
    if touching_share < 0.95 or len(rows_during_other) < 0.75 * len(track):
        return 0.0
    offsets_px = centre(window.boxes[rows] - window.boxes[other_rows])
    relative_motion = (offsets_px.std(0) / size(window.boxes[other_rows]).mean()).max()
    num_frames = 1 + np.ptp(window.times_s[rows_during_other]) / window.settings.step_s
    mean_score = np.minimum(detections["score"], other_detections["score"]).sum() / num_frames
    independence = max(relative_motion / INDEPENDENT_MOTION, mean_score / INDEPENDENT_SCORE)
    starts_later = other_common[0] >= window.frames_in(PART_DURATION_S)
    has_emerged = starts_later and not window.detections["at_border"][track[0]]
    is_part = independence < (EMERGING_PART_FACTOR if has_emerged else 1.0)
    return float(1 - relative_motion) if is_part else 0.0


def _mean_interpolated_iou(window: Window, rows: np.ndarray, other: np.ndarray) -> float:
    """Returns the mean IoU of up to 32 of these detections with another track's boxes, interpolated to their times."""
    sampled = rows[:: 1 + len(rows) // 32]
    sides = [
        np.interp(window.times_s[sampled], window.times_s[other], side) for side in window.boxes[other].T
    ]
    overlaps = ious(padded(np.array(sides).T, 0.15), padded(window.boxes[sampled], 0.15))
    return float(overlaps.trace() / max(1, len(sampled)))


def _passes_narrow_occluder(
    window: Window,
    earlier: np.ndarray,
    later: np.ndarray,
    earlier_common: np.ndarray,
    later_common: np.ndarray,
) -> bool:
    """Tells whether `later` is an object's front that comes out from behind a post, while `earlier`, its back, goes in.

    The last two arguments index the detections of each track in the frames that both have.
    """
    num_common = len(earlier_common)
    back = window.detections[earlier[earlier_common]]
    front = window.detections[later[later_common]]
    meet_at_their_ends = max(later_common[0], len(earlier) - 1 - earlier_common[-1]) <= num_common
    are_in_order = earlier[0] < later[0] and earlier[-1] < later[-1]
    if not (meet_at_their_ends and are_in_order):
        return False
    exchange_area = 2 * back["area"][-1] < back["area"][0] and 2 * front["area"][0] < front["area"][-1]
    if not exchange_area and num_common > window.frames_in(PART_DURATION_S):
        return False
    if back["at_border"][-1] or front["at_border"][0]:
        return False
    back_boxes = padded(back["box"][[0, -1]], NEARBY_PADDING)
    front_boxes = padded(front["box"][[0, -1]], NEARBY_PADDING)
    if not intersections(back_boxes, front_boxes).diagonal().all():
        return False
    (end,) = window.ends_of([earlier.tolist()])
    (start,) = window.starts_of([later.tolist()])
    similarity = end["appearance"] @ start["appearance"]
    return bool(similarity > MIN_APPEARANCE_SIMILARITY)


def _passes_wide_occluder(first: np.ndarray, second: np.ndarray) -> bool:
    """Tells whether the simultaneous detections of two tracks show one object on both sides of a wide occluder.

    One side then grows from a sliver. So does a second object that comes out from behind the occluder, but in that case
    the two together become twice as large as one.
    """
    areas = np.array([first["area"], second["area"]])
    ratios = (areas[0] / areas[1])[~(first["at_border"] | second["at_border"])]
    if ratios.max(initial=0) < MIN_AREA_RATIO_CHANGE * ratios.min(initial=np.inf):
        return False
    first_appearance = first["area"].astype(float) @ first["appearance"]
    second_appearance = second["area"].astype(float) @ second["appearance"]
    min_product = (
        MIN_APPEARANCE_SIMILARITY * np.linalg.norm(first_appearance) * np.linalg.norm(second_appearance)
    )
    return bool(
        areas.sum(0).max() < MAX_COMBINED_AREA * areas.max()
        and gaps(first["box"], second["box"]).max() < MAX_OCCLUDER_WIDTH
        and first_appearance @ second_appearance > min_product
    )
