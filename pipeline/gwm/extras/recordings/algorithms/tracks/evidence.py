"""Drops the tracks of a detector's whole objects that have too little evidence for being an object of their own.

A detector also marks parts of objects, and the space between two that touch. Such boxes are brief or doubtful, and lie
on other tracks. A `Track` is a list of rows in the window's table of detections.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from gwm.extras.recordings.algorithms.tracks.window import Track, Window
from gwm_model.postprocessing.boxes import Boxes, area, centre, size


@dataclass(frozen=True, slots=True, kw_only=True)
class EvidenceSettings:
    """The tuned values of the evidence that a track needs."""

    brief_s: float = 1.0
    """A track is brief if it is seen for less time, at the tempo of pedestrians."""
    doubtful_share: float = 0.9
    """It is doubtful beside another if its median score is below this share of the other's."""
    sure_score: float = 0.7
    long_s: float = 2.0
    """A track of at least that median score, which is seen for this long, is an object whatever it lies on."""
    max_covered_share: float = 0.4
    """A brief or doubtful track is no object if stronger ones cover more of its boxes, on average."""
    faint_share: float = 0.75
    """A track is faint below this share of the median score in its window."""
    faint_length_factor: float = 20.0
    max_flicker_s: float = 2.0
    """A faint track must be seen for that many times `min_length_s`, but for no more than this time."""
    min_travel: float = 1.0
    """It may be briefer if it moves by so many sizes."""
    min_other_class_share: float = 0.4
    """An object with less than this share of another's area may lie on it, if it is of another class."""


EVIDENCE = EvidenceSettings()


def with_evidence(window: Window, tracks: Sequence[Track]) -> list[Track]:
    """Returns the tracks that are objects of their own. The strongest are judged first, and an ID is never dropped."""
    if not tracks:
        return []
    scores = window.detections["score"]
    usual_score = float(np.median(scores))
    kept: list[Track] = []
    places = _Places(window)
    for track in sorted(tracks, key=lambda track: (not window.has_id(track), -scores[track].sum())):
        if window.has_id(track) or _is_object(window, track, usual_score, places):
            kept.append(track)
            places.add(track)
    return kept


def _is_object(window: Window, track: Track, usual_score: float, places: "_Places") -> bool:
    score = float(np.median(window.detections["score"][track]))
    if score < EVIDENCE.faint_share * usual_score and _is_flicker(window, track):
        return False
    if score >= EVIDENCE.sure_score and _lasts(window, track, EVIDENCE.long_s):
        return True
    is_brief = not _lasts(window, track, EVIDENCE.brief_s)
    min_rival_score = 0.0 if is_brief else score / EVIDENCE.doubtful_share
    return places.covered_share(track, min_rival_score) <= EVIDENCE.max_covered_share


def _lasts(window: Window, track: Track, seconds: float) -> bool:
    """Whether a track is seen for so long at the tempo of pedestrians, or else throughout its window."""
    return len(track) >= min(window.frames_in(seconds), len(window.rows_by_frame))


def _is_flicker(window: Window, track: Track) -> bool:
    """Whether a faint track is seen too briefly for an object that stays in its place."""
    settings = window.settings
    min_length_s = min(EVIDENCE.faint_length_factor * settings.min_length_s, EVIDENCE.max_flicker_s)
    min_frames = min(min_length_s / settings.step_s, len(window.rows_by_frame) / 2)
    return len(track) < min_frames and not _travels(window, track)


def _travels(window: Window, track: Track) -> bool:
    """Whether a track moves on from frame to frame, as a fast object does."""
    boxes = window.boxes[track]
    distance = np.linalg.norm(centre(boxes[-1]) - centre(boxes[0])) / size(boxes).mean()
    num_frames = 1 + np.ptp(window.times_s[track]) / window.settings.step_s
    return bool(distance > EVIDENCE.min_travel and 2 * len(track) > num_frames)


class _Places:
    """Where the accepted tracks are in each frame of a window, also while they are missed."""

    def __init__(self, window: Window) -> None:
        self._window = window
        self._frame_times_s = np.array(window.frame_times_s)
        self._frames = np.searchsorted(self._frame_times_s, window.times_s)
        """The frame of each row."""
        self._by_frame: list[list[tuple[float, ...]]] = [[] for _ in window.frame_times_s]
        """The box, the class and the median score of each object."""

    def add(self, track: Track) -> None:
        """Notes a track's boxes, interpolated between its first and its last detection."""
        times_s = self._window.times_s[track]
        first = np.searchsorted(self._frame_times_s, times_s[0], "left")
        stop = np.searchsorted(self._frame_times_s, times_s[-1], "right")
        sides = [
            np.interp(self._frame_times_s[first:stop], times_s, side) for side in self._window.boxes[track].T
        ]
        class_number = np.median(self._window.detections["component"][track])
        score = np.median(self._window.detections["score"][track])
        for frame, box in enumerate(zip(*sides, strict=True), first):
            self._by_frame[frame].append((*box, class_number, score))

    def covered_share(self, track: Track, min_score: float) -> float:
        """Returns the mean share of a track's boxes that accepted ones with this score cover, in up to 32 frames."""
        return float(np.mean([self._covered_share(row, min_score) for row in track[:: 1 + len(track) // 32]]))

    def _covered_share(self, row: int, min_score: float) -> float:
        box = self._window.boxes[row]
        others = np.reshape(self._by_frame[self._frames[row]], (-1, 6))
        others = others[others[:, 5] >= min_score]
        is_same_class = others[:, 4] == self._window.detections["component"][row]
        is_not_far_larger = area(box) > EVIDENCE.min_other_class_share * area(others)
        return _share_within(box, others[is_same_class | is_not_far_larger, :4])


def _share_within(box: Boxes, others: Boxes) -> float:
    """Returns the share of a box that lies in any of some others, by a grid of points."""
    steps = (np.arange(8) + 0.5) / 8
    x, y = (box[:2] + steps[:, None] * (box[2:] - box[:2])).T
    in_columns = (others[:, 0, None] <= x) & (x <= others[:, 2, None])
    in_rows = (others[:, 1, None] <= y) & (y <= others[:, 3, None])
    return float((in_rows.T @ in_columns).mean())
