"""Drops tracks that follow only a fragment of an object, or noise, and finds the object that each fragment belongs to.

A `Track` is a list of rows in the window's table of detections. No track is dropped that already has an ID.
"""

from collections.abc import Sequence

import numpy as np

from gwm.extras.recordings.algorithms.tracks.window import Track, Window
from gwm_model.postprocessing.boxes import area, intersections, padded

TINY_AREA_SHARE = 0.08
"""A detection is tiny beside another if it has less than this share of the other's area."""
PART_AREA_SHARE = 0.35
"""A detection with less than this share of another's area is small enough to be a part of it."""
PART_DURATION_S = 1.0
"""A track that lasts less long is brief enough to be a part of another."""
PART_FRAME_SHARE = 0.75
"""A track is dropped if it looks like a part in at least this share of its frames."""


def drop_tiny_fragments(window: Window, tracks: list[Track]) -> list[Track]:
    """Drops tracks that are always at a far larger detection: bits of an object seen through leaves or a fence."""
    areas = window.detections["area"]
    is_fragment = np.zeros(len(areas), bool)
    for rows in window.rows_by_frame:
        if len(rows) < 2:
            continue
        is_tiny = areas[rows][:, None] < TINY_AREA_SHARE * areas[rows]
        if is_tiny.any():
            is_fragment[rows] = (is_tiny & (_contact(window, rows) > 0.5)).any(1)
    return [track for track in tracks if window.has_id(track) or not is_fragment[track].all()]


def drop_attached_parts(window: Window, tracks: list[Track]) -> list[Track]:
    """Drops tracks that mostly touch a longer track, and are either much briefer or much smaller than it."""
    areas = window.detections["area"]
    track_lengths = np.zeros(len(areas))
    for track in tracks:
        track_lengths[track] = len(track)
    is_part = np.zeros(len(areas), bool)
    for rows in window.rows_by_frame:
        if len(rows) < 2:
            continue
        # In these matrices, a row is the possible part, and a column the possible whole.
        whole_lengths = track_lengths[rows]
        part_lengths = whole_lengths[:, None]
        is_brief = (part_lengths < window.frames_in(PART_DURATION_S)) & (2 * part_lengths < whole_lengths)
        is_small = (areas[rows][:, None] < PART_AREA_SHARE * areas[rows]) & (part_lengths <= whole_lengths)
        is_part[rows] = ((_contact(window, rows) > 0.1) & (is_brief | is_small)).any(1)
    return [track for track in tracks if window.has_id(track) or is_part[track].mean() < PART_FRAME_SHARE]


def drop_brief_small_tracks(window: Window, tracks: list[Track]) -> list[Track]:
    """Drops tracks that are both brief and much smaller than the window's average detection, wherever they are."""
    areas = window.detections["area"]
    min_area = PART_AREA_SHARE * areas.sum() / max(1, len(areas))
    min_frames = min(len(window.rows_by_frame), window.frames_in(PART_DURATION_S))
    return [
        track
        for track in tracks
        if window.has_id(track) or len(track) >= min_frames or areas[track].mean() > min_area
    ]


def owners_of_fragments(window: Window, tracks: Sequence[Track]) -> dict[int, int]:
    """Maps the row of a detection without a track to that of the tracked detection whose part it is.

    That is the one into which it was merged, or else the one that it touches most. Without either, it has no entry.
    """
    is_tracked = np.zeros(len(window.detections), bool)
    is_tracked[[row for track in tracks for row in track]] = True
    owners: dict[int, int] = {}
    for rows in window.rows_by_frame:
        if is_tracked[rows].all():
            continue
        contacts = _contact(window, rows) * is_tracked[rows] * ~is_tracked[rows][:, None]
        fragments = np.flatnonzero(contacts.any(1))
        owners |= {rows[index]: rows[contacts[index].argmax()] for index in fragments}
    for row, replacement in window.merged_into.items():
        if is_tracked[replacement] and not is_tracked[row]:
            owners[row] = replacement
    return owners


def _contact(window: Window, rows: list[int]) -> np.ndarray:
    """Measures how closely each detection of a frame (row) touches each other one (column); 0 if they are apart.

    It is the share of the first one's box that lies in the second one's padded box, plus 1 within one component.
    """
    boxes = window.boxes[rows]
    components = window.detections["component"][rows]
    covered_share = intersections(boxes, padded(boxes, 0.2)) / area(boxes)[:, None]
    contact = covered_share + (components[:, None] == components)
    np.fill_diagonal(contact, 0)
    return np.asarray(contact)
