"""Links a video's detections into tracks: unambiguous links make tracklets, which are then joined across gaps.

A video is linked in overlapping windows, so that memory does not grow with its length. Of the frames before a window,
only the tails of their tracks are kept. A `Track` is a list of rows in the window's table of detections.
"""

import math
from collections.abc import Container, Iterable, Iterator, Sequence
from itertools import accumulate, count, groupby

import numpy as np

from gwm.extras.recordings.algorithms.tracks.association import (
    build_tracklets,
    correct_id_switches,
    join_tracks,
    limit_track_count,
    mean_speed,
)
from gwm.extras.recordings.algorithms.tracks.duplicates import merge_duplicates
from gwm.extras.recordings.algorithms.tracks.evidence import with_evidence
from gwm.extras.recordings.algorithms.tracks.fragments import (
    drop_attached_parts,
    drop_brief_small_tracks,
    drop_tiny_fragments,
    owners_of_fragments,
)
from gwm.extras.recordings.algorithms.tracks.joins import MAX_COST
from gwm.extras.recordings.algorithms.tracks.window import (
    APPEARANCE_S,
    Frame,
    LinkSettings,
    Track,
    TrackTail,
    Window,
)

WINDOW_S = 40.0
"""The length of a window. Its last quarter is only a look-ahead, and is linked again in the next window."""
MIN_WINDOW_FRAMES = 256
"""At a low frame rate, a window is extended to this many frames."""
MAX_WINDOW_FRAMES = 4096
"""At a high frame rate, a window is cut to this many frames."""
MAX_WINDOW_DETECTIONS = 40_000
"""In a crowd, a window ends early once it has more detections than this."""
MIN_CROWDED_WINDOW_FRAMES = 32
"""Even such a window has this many frames."""
PEDESTRIAN_SPEED = 1.0
"""The speed for which the built-in durations were chosen, in object sizes (roots of box areas) a second."""
SHORT_GAP_PASSES = ((0.0, 0.4), (0.3, 0.5), (1.0, 0.6))
"""The first passes of joining. Each has its longest gap in seconds, and its highest cost as a share of MAX_COST."""
LONG_GAP_PASSES = (0.7, 1.0)
"""The next passes, across gaps of up to `max_hidden_s`. Each has its highest cost as a share of MAX_COST."""
SHORT_TRACKLET_S = 0.2
"""Shorter tracklets sit out the long-gap passes, in which they would lead tracks astray, and are joined afterwards."""


def link(
    frames: Iterable[Frame], settings: LinkSettings, shot_starts: Container[int] = ()
) -> Iterator[list[int]]:
    """Yields, for each frame, the track ID of each of its detections.

    IDs count from 1 in the order in which the objects appear. Parts of one object share its ID, and 0 means no track.
    All tracks end before the frames whose positions are in `shot_starts`.
    """
    new_ids = count(1)
    shot_numbers = accumulate(position in shot_starts for position in count())
    for _, shot in groupby(frames, key=lambda _: next(shot_numbers)):
        yield from _link_shot(shot, settings, new_ids)


def _link_shot(
    frames: Iterable[Frame], settings: LinkSettings, new_ids: Iterator[int]
) -> Iterator[list[int]]:
    """Yields the track IDs of frames without a cut between them, window by window."""
    window_frames = int(np.clip(WINDOW_S / settings.step_s, MIN_WINDOW_FRAMES, MAX_WINDOW_FRAMES))
    pending: list[Frame] = []
    tails: dict[int, TrackTail] = {}
    last_time_s = -math.inf
    num_detections = 0
    for time_s, detections in frames:
        last_time_s = max(time_s, last_time_s + settings.step_s / 100)  # times must increase strictly
        pending.append((last_time_s, detections))
        num_detections += len(detections)
        is_crowded = num_detections > MAX_WINDOW_DETECTIONS and len(pending) >= MIN_CROWDED_WINDOW_FRAMES
        if len(pending) >= window_frames or is_crowded:
            num_final = 3 * len(pending) // 4
            ids_by_frame, tails = _link_window(Window(tails, pending, settings), num_final, new_ids)
            yield from ids_by_frame
            del pending[:num_final]
            num_detections = sum(len(remaining) for _, remaining in pending)
    if pending:
        ids_by_frame, _ = _link_window(Window(tails, pending, settings), len(pending), new_ids)
        yield from ids_by_frame


def _link_window(
    window: Window, num_final: int, new_ids: Iterator[int]
) -> tuple[list[list[int]], dict[int, TrackTail]]:
    """Returns the track IDs in a window's first `num_final` frames, and the tails of the tracks that may continue."""
    settings = window.settings
    tracks = _find_tracks(window)
    ids = np.zeros(len(window.detections), int)
    final_time_s = window.frame_times_s[num_final - 1]
    tails = {}
    for track in sorted(tracks):
        final_rows = [row for row in track if window.times_s[row] <= final_time_s]
        if not final_rows:
            continue
        track_id = window.earlier_ids.get(track[0]) or next(new_ids)
        ids[final_rows] = track_id
        hidden_s = final_time_s - window.times_s[final_rows[-1]] - settings.step_s
        if settings.num_objects or hidden_s <= settings.max_hidden_s:
            tail_rows = final_rows[-window.frames_in(APPEARANCE_S) :]
            tails[track_id] = TrackTail(window.times_s[tail_rows], window.detections[tail_rows])
    if not settings.has_whole_objects:
        owners = owners_of_fragments(window, tracks)
        ids[list(owners)] = ids[list(owners.values())]
    return [ids[rows].tolist() for rows in window.rows_by_frame[:num_final]], tails


def _find_tracks(window: Window) -> list[Track]:
    """Runs all steps of linking on one window, and sets the window's tempo from the speed of its tracklets."""
    settings = window.settings
    tracklets = build_tracklets(window)
    tracks = tracklets if settings.has_whole_objects else drop_tiny_fragments(window, tracklets)
    window.tempo = max(1.0, mean_speed(window, tracks) / PEDESTRIAN_SPEED)

    joined = _join_in_passes(window, tracks)
    tracks = _remove_duplicates_and_parts(window, joined)
    tracks = correct_id_switches(window, tracks)
    tracks = join_tracks(window, tracks, max_hidden_s=0.0, max_cost=MAX_COST)
    tracks = _remove_duplicates_and_parts(window, tracks)

    min_frames = min(len(window.rows_by_frame), settings.min_length_s / settings.step_s - 1e-3)
    tracks = [track for track in tracks if window.has_id(track) or len(track) >= min_frames]
    if not settings.has_whole_objects:
        tracks = drop_brief_small_tracks(window, tracks)
    if settings.num_objects:
        candidates = [track for track in (*joined, *tracklets) if len(track) >= min_frames]
        tracks += _needed_tracks(window, tracks, candidates, settings.num_objects)
        tracks = limit_track_count(window, tracks, settings.num_objects)
    return tracks


def _needed_tracks(
    window: Window, tracks: Sequence[Track], candidates: Sequence[Track], num_objects: int
) -> list[Track]:
    """Returns the dropped candidates in most of whose frames there would be too few objects, the strongest first.

    An object counts from its first detection to its last, so that no fragment takes the place of a hidden one.
    """
    is_taken = np.zeros(len(window.detections), bool)
    is_taken[[*window.merged_into]] = True
    num_present = np.zeros(len(window.detections), int)

    def take(track: Track) -> None:
        is_taken[track] = True
        first_s, last_s = window.times_s[track[0]], window.times_s[track[-1]]
        num_present[(first_s <= window.times_s) & (window.times_s <= last_s)] += 1

    for track in tracks:
        take(track)
    needed = []
    for track in sorted(candidates, key=lambda track: -window.detections["score"][track].sum()):
        if not is_taken[track].any() and np.median(num_present[track]) < num_objects:
            needed.append(track)
            take(track)
    return needed


def _join_in_passes(window: Window, tracklets: Sequence[Track]) -> list[Track]:
    """Joins tracklets in several passes, so that the safest joins, with short gaps and low costs, are made first."""
    max_hidden_s = window.settings.max_hidden_s
    tracks = list(tracklets)
    for gap_s, cost_share in SHORT_GAP_PASSES:
        tracks = join_tracks(window, tracks, min(gap_s / window.tempo, max_hidden_s), cost_share * MAX_COST)
    min_frames = window.frames_in(SHORT_TRACKLET_S)
    short_tracks = [track for track in tracks if len(track) < min_frames]
    tracks = [track for track in tracks if len(track) >= min_frames]
    for cost_share in LONG_GAP_PASSES:
        tracks = join_tracks(window, tracks, max_hidden_s, cost_share * MAX_COST)
    return join_tracks(window, tracks + short_tracks, max_hidden_s, MAX_COST)


def _remove_duplicates_and_parts(window: Window, tracks: list[Track]) -> list[Track]:
    """Leaves one track for each object, by the rules for a detector's whole objects or for the pieces of a mask."""
    if window.settings.has_whole_objects:
        return with_evidence(window, tracks)
    return drop_attached_parts(window, merge_duplicates(window, tracks))
