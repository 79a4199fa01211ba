"""The table of detections on which linking works: a window of frames, and the ends of the tracks that lead into it."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from gwm.extras.recordings.algorithms.tracks.joins import ENDPOINT, estimate_endpoints

MOTION_S = 0.7
"""This much of a tracklet's end gives its velocity and size."""
APPEARANCE_S = 4.0
"""This much of a tracklet's end gives its appearance descriptor."""

Frame = tuple[float, np.ndarray]
"""A frame's time in seconds, and its array of DETECTION."""
Track = list[int]
"""The rows of one object's detections in a window's table, in the order of time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkSettings:
    """The options `tracks.*`, and what linking must know about the video."""

    step_s: float
    """The usual time between two frames."""
    max_hidden_s: float
    min_length_s: float
    num_objects: int | None = None
    has_whole_objects: bool = False
    """Whether each detection is a whole object, as those of the instance head are, so that none is part of another."""
    size_px: tuple[int, int] | None = None
    """The frames' height and width, by which an object is seen to leave. Only whole objects are measured in them."""


class TrackTail(NamedTuple):
    """The last detections of a track, which is all that is kept of it for the next window."""

    times_s: np.ndarray
    detections: np.ndarray


class Window:
    """One table of detections: first the tails of earlier tracks, given by their IDs, then each frame's detections."""

    def __init__(
        self, tails: Mapping[int, TrackTail], frames: Sequence[Frame], settings: LinkSettings
    ) -> None:
        self.settings = settings
        self.frame_times_s = [time_s for time_s, _ in frames]
        blocks = [*tails.values()]
        blocks += [TrackTail(np.full(len(detections), time_s), detections) for time_s, detections in frames]
        self.times_s = np.concatenate([block.times_s for block in blocks])
        self.detections = np.concatenate([block.detections for block in blocks])
        self.boxes = self.detections["box"].astype(float)

        stops = np.cumsum([len(block.detections) for block in blocks]).tolist()
        rows_by_block = [list(range(start, stop)) for start, stop in zip([0, *stops], stops, strict=False)]
        self.earlier_tracks = rows_by_block[: len(tails)]
        self.rows_by_frame = rows_by_block[len(tails) :]
        self.earlier_ids = {
            track[0]: track_id for track, track_id in zip(self.earlier_tracks, tails, strict=True)
        }
        """The IDs of the earlier tracks, by their first rows."""

        self.frame_px = settings.size_px if settings.has_whole_objects else None
        """The frames' height and width in the boxes' pixels, if they are known."""
        self.tempo = 1.0
        """How many times faster than pedestrians the objects move. Built-in durations shrink by it, options do not."""
        self.merged_into: dict[int, int] = {}
        """For each row of a track that was merged with a duplicate, the row that now stands for it in its frame."""
        self._endpoints: dict[tuple[int, ...], bytes] = {}
        """The ENDPOINT that follows from some rows. NumPy joins bytes much faster than single records."""

    def has_id(self, track: Track) -> bool:
        """Tells whether a track began in an earlier window. Its ID is then final, so it must not be dropped."""
        return track[0] in self.earlier_ids

    def frames_in(self, seconds: float) -> int:
        """Converts a duration that suits pedestrians to a number of frames at the window's tempo, and at least 3."""
        return max(3, round(seconds / self.tempo / self.settings.step_s))

    def starts_of(self, tracks: Sequence[Track]) -> np.ndarray:
        """Returns the ENDPOINT at each track's first detection. Results are cached."""
        num_frames = self.frames_in(APPEARANCE_S)
        keys = [tuple(track[:num_frames]) for track in tracks]
        missing_by_length = defaultdict[int, list[tuple[int, ...]]](list)
        for key in keys:
            if key not in self._endpoints:
                missing_by_length[len(key)].append(key)
        for missing in missing_by_length.values():
            rows = np.array(missing)
            endpoints = estimate_endpoints(
                self.times_s[rows], self.detections.take(rows), self.frames_in(MOTION_S), self.tempo
            )
            self._endpoints |= {key: each.tobytes() for key, each in zip(missing, endpoints, strict=True)}
        return np.frombuffer(b"".join(self._endpoints[key] for key in keys), ENDPOINT)

    def ends_of(self, tracks: Sequence[Track]) -> np.ndarray:
        """Returns the ENDPOINT at each track's last detection."""
        return self.starts_of([track[::-1] for track in tracks])
