"""Data association within one window: detections form tracklets, and tracklets are joined across gaps.

A `Track` is a list of rows in the window's table of detections. A *size* is the square root of a box's area.
"""

import math
from collections.abc import Mapping, Sequence
from itertools import pairwise

import numpy as np
from scipy.sparse import csr_matrix
from scipy.sparse.csgraph import min_weight_full_bipartite_matching

from gwm.extras.recordings.algorithms.tracks.joins import (
    CONSECUTIVE_STEPS,
    MAX_COST,
    are_other_objects,
    join_costs,
)
from gwm.extras.recordings.algorithms.tracks.window import MOTION_S, Track, Window
from gwm_model.postprocessing.boxes import centre, ious, padded, size

VELOCITY_FRAMES = 4
"""A tracklet's next box is extrapolated from this many of its last detections."""
MIN_IOU = 0.3
"""A detection continues a tracklet only if it has a higher IoU with the extrapolated box."""
MIN_IOU_LEAD = 0.35
"""That IoU must exceed by this much every other IoU of the tracklet and of the detection."""
MAX_LOG_SIZE_CHANGE = 0.3
"""The logarithm of the size must change by less than this from one detection of a tracklet to the next."""
CLEAR_SCORE_SHARE = 0.85
"""An object is in clear view while its score is at least this share of its track's upper quartile."""
CLEAR_SCORE_SHARE_OF_HEAD = 0.6
"""The same for the instance head, whose confidences vary more than the separator's scores do."""
EXISTING_LINK_BONUS = 1.0
"""When links are reconsidered, an existing one has at least this gain, and gets as much again on top."""
DROP_COST_PER_S = 20
"""With a known number of objects, the cost of leaving out one second of a track of average area."""
FORBIDDEN = 1e9
"""The cost of an assignment that must not be chosen."""

Pair = tuple[int, int]
"""The index of a track, and that of a track which may continue it."""


def build_tracklets(window: Window) -> list[Track]:
    """Links detections of consecutive frames where their overlap is unambiguous. Any other one starts a tracklet."""
    tracklets = list(window.earlier_tracks)
    active = list(tracklets)
    times_s = window.times_s
    centres = centre(window.boxes)
    padded_boxes = padded(window.boxes, 0.15)
    log_sizes = np.log(size(window.boxes))
    max_gap_s = CONSECUTIVE_STEPS * window.settings.step_s
    for time_s, rows in zip(window.frame_times_s, window.rows_by_frame, strict=True):
        active = [tracklet for tracklet in active if time_s - times_s[tracklet[-1]] <= max_gap_s]
        continued = {}
        if active and rows:
            last = np.array([tracklet[-1] for tracklet in active])
            earlier = np.array([tracklet[-min(len(tracklet), VELOCITY_FRAMES)] for tracklet in active])
            extrapolation = (time_s - times_s[last]) / (time_s - times_s[earlier])
            shifts = (centres[last] - centres[earlier]) * extrapolation[:, None]
            overlaps = ious(padded_boxes[last] + np.tile(shifts, 2), padded_boxes[rows])
            best = overlaps.argmax(1)
            has_same_size = abs(log_sizes[last] - log_sizes[rows][best]) < MAX_LOG_SIZE_CHANGE
            is_continued = has_same_size & _are_unambiguous(overlaps, best)
            continued = {rows[best[i]]: active[i] for i in np.flatnonzero(is_continued)}
        active = [continued.get(row, []) for row in rows]
        tracklets += [tracklet for tracklet in active if not tracklet]
        for tracklet, row in zip(active, rows, strict=True):
            tracklet.append(row)
    return tracklets


def _are_unambiguous(overlaps: np.ndarray, best: np.ndarray) -> np.ndarray:
    """Tells for each row whether the IoU in its `best` column is high enough, and far above all others in both."""
    best_ious = overlaps.max(1)
    rival_ious = best_ious - MIN_IOU_LEAD
    leads_row = (overlaps > rival_ious[:, None]).sum(1) == 1
    leads_column = (overlaps[:, best] > rival_ious).sum(0) == 1
    return np.asarray((best_ious > MIN_IOU) & leads_row & leads_column)


def mean_speed(window: Window, tracks: Sequence[Track]) -> float:
    """Returns the tracks' mean speed in sizes a second. It is measured over several frames, to ignore jitter."""
    stride = window.frames_in(MOTION_S / 2)
    legs = [leg for track in tracks for leg in pairwise([*track[::stride], track[-1]])]
    starts, ends = np.array(legs, int).reshape(-1, 2).T
    distances_px = np.linalg.norm(centre(window.boxes[ends] - window.boxes[starts]), axis=1)
    distances = distances_px / size(window.boxes[ends])
    duration_s = (window.times_s[ends] - window.times_s[starts]).sum() + window.settings.step_s
    return float(distances.sum() / duration_s)


def join_tracks(window: Window, tracks: list[Track], max_hidden_s: float, max_cost: float) -> list[Track]:
    """Joins ends to starts by the best one-to-one matching, with gaps up to `max_hidden_s` and below `max_cost`."""
    return _concatenate(tracks, _best_matching(_join_gains(window, tracks, max_hidden_s, max_cost)))


def _candidate_costs(
    window: Window, tracks: Sequence[Track], max_hidden_s: float, max_cost: float
) -> dict[Pair, float]:
    """Returns the cost of each join that is within both limits. A track that has an ID cannot continue another."""
    ends = window.ends_of(tracks)
    starts = window.starts_of(tracks)
    is_new = np.array([not window.has_id(track) for track in tracks], bool)
    max_gap_s = max_hidden_s + CONSECUTIVE_STEPS * window.settings.step_s
    candidates = {}
    # Ends are taken in batches of about the same time, each of which can reach only a few starts.
    for batch in np.array_split(np.argsort(ends["time_s"], kind="stable"), 1 + len(tracks) // 32):
        gaps_s = starts["time_s"] - ends["time_s"][batch, None]
        may_follow = (gaps_s > 0) & (gaps_s < max_gap_s) & is_new
        reachable = np.flatnonzero(may_follow.any(0))
        some_ends = ends.take(batch)
        some_starts = starts.take(reachable)
        costs = join_costs(some_ends, some_starts, window.settings.step_s, window.tempo)
        costs += MAX_COST * are_other_objects(some_ends, some_starts, window.settings.step_s, window.frame_px)
        for i, j in np.argwhere(may_follow[:, reachable] & (costs < max_cost)):
            candidates[int(batch[i]), int(reachable[j])] = float(costs[i, j])
    return candidates


def _join_gains(
    window: Window, tracks: Sequence[Track], max_hidden_s: float, max_cost: float
) -> dict[Pair, float]:
    """Returns, for each possible join, by how much its cost is below `max_cost`."""
    costs = _candidate_costs(window, tracks, max_hidden_s, max_cost)
    return {pair: max_cost - cost for pair, cost in costs.items()}


def correct_id_switches(window: Window, tracks: list[Track]) -> list[Track]:
    """Cuts tracks into the stretches in which their object is in clear view, and matches those stretches again.

    Objects may have been swapped while they were occluded. The unclear detections beside a stretch stay with it if its
    link on that side is unchanged, and otherwise become a track of their own.
    """
    stretches: list[Track] = []
    leftovers: list[Track] = []
    # Unclear rows, by the index of a stretch: before a track's first one, up to its next one, and after its last one.
    leading: dict[int, Track] = {}
    bridging: dict[int, Track] = {}
    trailing: dict[int, Track] = {}
    for track in tracks:
        spans = _clear_spans(window, track)
        if not len(spans):
            leftovers.append(track)
            continue
        leading[len(stretches)] = track[: spans[0, 0]]
        for index, (span, next_span) in enumerate(pairwise(spans), len(stretches)):
            bridging[index] = track[span[1] : next_span[0]]
        stretches += [track[start:stop] for start, stop in spans]
        trailing[len(stretches) - 1] = track[spans[-1, 1] :]

    gains = _join_gains(window, stretches, window.settings.max_hidden_s, MAX_COST)
    for index in bridging:
        link = index, index + 1
        gains[link] = max(gains.get(link, 0.0), EXISTING_LINK_BONUS) + EXISTING_LINK_BONUS
    successors = _best_matching(gains)

    for index, rows in (bridging | trailing).items():
        former_successor = index + 1 if index in bridging else None
        if successors.get(index) == former_successor:
            stretches[index] += rows
        else:
            leftovers.append(rows)
    for index, rows in leading.items():
        if index in successors.values():
            leftovers.append(rows)
        else:
            stretches[index] = rows + stretches[index]
    return _concatenate(stretches, successors) + [rows for rows in leftovers if rows]


def _clear_spans(window: Window, track: Track) -> np.ndarray:
    """Returns the start and stop, within a track, of each long enough run of high scores in consecutive frames.

    Detections from before the window are final, so they always form a span.
    """
    share = CLEAR_SCORE_SHARE_OF_HEAD if window.settings.has_whole_objects else CLEAR_SCORE_SHARE
    scores = window.detections["score"][track]
    is_clear = scores >= share * np.quantile(scores, 0.75)
    is_clear[1:] &= np.diff(window.times_s[track]) < CONSECUTIVE_STEPS * window.settings.step_s
    is_final = window.times_s[track] < window.frame_times_s[0]
    spans = np.flatnonzero(np.diff(is_clear | is_final, prepend=False, append=False)).reshape(-1, 2)
    is_long = spans[:, 1] - spans[:, 0] >= window.frames_in(MOTION_S / 2)
    return np.asarray(spans[is_long | is_final[spans[:, 0]]])


def limit_track_count(window: Window, tracks: list[Track], num_objects: int) -> list[Track]:
    """Joins tracks, across gaps of any length, into at most `num_objects`, and drops those that are cheaper to omit.

    This is one assignment of a successor (column) to each track (row). The extra rows begin the resulting tracks, the
    extra columns end them, and a track that is its own successor is dropped.
    """
    from scipy.optimize import linear_sum_assignment  # slow to import

    num_tracks = len(tracks)
    if num_tracks <= num_objects:
        return tracks
    costs = np.zeros((num_tracks + num_objects, num_tracks + num_objects))
    costs[:num_tracks, :num_tracks] = FORBIDDEN
    for pair, cost in _candidate_costs(window, tracks, math.inf, math.inf).items():
        costs[pair] = math.log1p(cost)
    areas = window.detections["area"]
    drop_costs = areas / areas.mean() * window.settings.step_s * DROP_COST_PER_S
    for index, track in enumerate(tracks):
        costs[index, index] = FORBIDDEN if window.has_id(track) else drop_costs[track].sum()
    _, columns = linear_sum_assignment(costs)
    successors = {row: column for row, column in enumerate(columns[:num_tracks]) if column < num_tracks}
    return _concatenate(tracks, successors)


def _best_matching(gains: dict[Pair, float]) -> dict[int, int]:
    """Returns the successor of each track in the one-to-one matching with the largest sum of gains.

    The solver must match every row, so each has a spare column that stands for having no successor.
    """
    num_tracks = 1 + max(map(max, gains), default=0)
    edges = gains | {(row, num_tracks + row): 0.0 for row in range(num_tracks)}
    weights = np.rint(1000 * (1 + np.array([*edges.values()])))  # fractions can keep the solver in a loop
    graph = csr_matrix((weights, tuple(np.array([*edges], np.int32).T)))
    rows, columns = min_weight_full_bipartite_matching(graph, maximize=True)
    return {int(row): int(column) for row, column in zip(rows, columns, strict=True) if column < num_tracks}


def _concatenate(tracks: Sequence[Track], successors: Mapping[int, int]) -> list[Track]:
    """Appends to each track that has no predecessor all its successors. One that is its own successor is left out."""
    joined_tracks = []
    for first in sorted(set(range(len(tracks))) - set(successors.values())):
        joined = list(tracks[first])
        index = first
        while index in successors:
            index = successors[index]
            joined += tracks[index]
        joined_tracks.append(joined)
    return joined_tracks
