"""Measures where each tracked object of a video is in each frame, fills gaps in tracks, and sums up each track.

Three kinds of dictionary pass through this module:

- A frame is a row of a shard, with `frame_index`, `time_s` and `duration_s`. Its `objects` are encoded masks by their
  track IDs, and `num_seen` is their number.
- An observation is one object in one frame. It has the BOX_COLUMNS, its centre of mass `x` and `y`, `area_px`, `class`
  and `confidence`, and its frame's `time_s` and `num_seen`.
- A track row is an observation, or an interpolated position, with the fields that `track_rows` adds.
"""

import math
from collections import Counter, defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import cv2

from gwm.common.console import printable, say_once
from gwm.config import ExportConfig
from gwm.extras.export.shards import has_min_object_score, has_min_quality, mask_dataset, no_tracks_error
from gwm.extras.export.tables import Row
from gwm.extras.recordings.events import rows_without_breaks
from gwm.extras.recordings.export.passages import Passages, pixel_of
from gwm.extras.recordings.videos import VideoMasks
from gwm.formats.masks import readable_mask
from gwm.formats.objects import ID_COLUMN, NO_TRACK, OBJECT_COLUMNS, ObjectRecord, columns_to_read, objects_in
from gwm.formats.rle import decode_mask, is_empty, tight_box
from gwm.inputs.sandbox import sandboxed
from gwm.media.images import Mask

BOX_COLUMNS = ("left", "top", "right", "bottom")
"""A box's sides in pixels. The right column and the bottom row belong to the box."""
MAX_MISSED_S = 4.0
"""An instance head also misses objects in plain view, so shorter gaps in its tracks are always filled."""
CONSTANT_COUNT_SHARE = 0.9
"""A video's number of objects counts as constant if this share of its frames shows that number."""
MIN_PATH_STEP = 0.1
"""The shortest step that adds to a path, as a fraction of the square root of the object's area.

Masks jitter by less, which would otherwise add up to a long path for a stationary object.
"""


def track_rows(
    video: VideoMasks, config: ExportConfig, counts: Counter[str], *, with_hidden: bool = False
) -> Iterator[Row]:
    """Yields a row for each tracked object in each frame of a video, ordered by frame and track ID.

    With `with_hidden`, an object also gets interpolated rows in the gaps of its track where it may be hidden. These
    have no `area_px`, and their `hidden` is true. `counts` gets the number of rows, and of what thresholds leave out.
    """
    reappearances = _find_reappearances(video, config) if with_hidden else {}
    gap_filler = _GapFiller(reappearances, max_missed_s=MAX_MISSED_S if video.has_head_objects else 0.0)
    track_ids: set[int] = set()
    frames_by_num_objects: Counter[int] = Counter()
    for frames in _read_frames(video, config, counts):
        for frame, visible in zip(frames, _observe_in_sandbox(video, frames, config), strict=True):
            track_ids |= visible.keys()
            frames_by_num_objects[len(visible)] += 1
            positions = gap_filler.hidden_objects(frame["time_s"], visible) | visible
            for track_id in sorted(positions):
                counts["rows"] += 1
                yield {
                    **positions[track_id],
                    "video": video.name,
                    "frame_index": frame["frame_index"],
                    "time_s": round(frame["time_s"], 3),
                    "duration_s": frame["duration_s"],
                    "object_id": track_id,
                    "hidden": track_id not in visible,
                }
    _suggest_num_objects(video.name, frames_by_num_objects, num_tracks=len(track_ids))


def _suggest_num_objects(video_name: str, frames_by_num_objects: Counter[int], *, num_tracks: int) -> None:
    """Advises `tracks.num_objects` if a video has more tracks than the several objects that nearly all frames show."""
    if not frames_by_num_objects:
        return
    num_objects, num_frames = frames_by_num_objects.most_common(1)[0]
    is_constant = num_frames >= CONSTANT_COUNT_SHARE * frames_by_num_objects.total()
    if is_constant and 1 < num_objects < num_tracks:
        say_once(
            f"gwm: nearly every frame of {printable(video_name)} shows {num_objects} objects, but it has "
            f"{num_tracks} tracks. If none enters or leaves, run gwm segment with tracks.num_objects={num_objects}."
        )


def count_tracks(
    video: VideoMasks, config: ExportConfig, zones: Mapping[str, Mask]
) -> Counter[tuple[str | None, str | None]]:
    """Counts a video's tracks by their class and each zone that they have entered.

    The class None stands for all classes, and the zone None for the whole frame.
    """
    classes: dict[int, str | None] = {}
    passages = defaultdict[int, Passages](Passages)
    for frames in _read_frames(video, config, Counter()):
        for frame in frames:
            classes |= {track_id: record.track_class for track_id, record in frame["objects"].items()}
        if zones:  # only these need the masks decoded
            for visible in _observe_in_sandbox(video, frames, config):
                for track_id, observation in visible.items():
                    passages[track_id].add(observation, zones)
    return Counter(
        (class_name, zone)
        for track_id, own_class in classes.items()
        for class_name in {None, own_class}
        for zone in (None, *passages[track_id].entries)
    )


class _GapFiller:
    """Follows a video frame by frame, and interpolates the positions of objects that are missing and will reappear."""

    def __init__(self, reappearances: dict[int, deque[Row]], *, max_missed_s: float) -> None:
        """Takes the result of `_find_reappearances`. A gap shorter than `max_missed_s` is filled in any case."""
        self._reappearances = reappearances
        self._max_missed_s = max_missed_s
        self._last_seen: dict[int, Row] = {}
        """The latest observation of each track that still has a reappearance ahead."""

    def hidden_objects(self, time_s: float, visible: Mapping[int, Row]) -> dict[int, Row]:
        """Advances to the next frame, and returns by track ID the positions of the objects that may be hidden in it.

        `visible` has that frame's observations, by track ID.
        """
        self._advance(time_s, visible)
        hidden = {}
        for track_id in self._last_seen.keys() - visible.keys():
            before = self._last_seen[track_id]
            after = self._reappearances[track_id][0]
            position = _interpolate(before, after, time_s)
            is_short_gap = after["time_s"] - before["time_s"] < self._max_missed_s
            if is_short_gap or _may_be_hidden(before, after, position, visible.values()):
                hidden[track_id] = position
        return hidden

    def _advance(self, time_s: float, visible: Mapping[int, Row]) -> None:
        """Drops the reappearances that this frame has reached, and remembers the visible objects that have more."""
        for track_id, observation in visible.items():
            upcoming = self._reappearances.get(track_id)
            if upcoming and upcoming[0]["time_s"] <= time_s:
                upcoming.popleft()
            if upcoming:
                self._last_seen[track_id] = observation
            else:
                self._last_seen.pop(track_id, None)


def _find_reappearances(video: VideoMasks, config: ExportConfig) -> dict[int, deque[Row]]:
    """Returns for each track with gaps the first observation after each gap, in the order of time.

    This is a separate pass over the video, because an object may reappear hours later.
    """
    reappearances: dict[int, deque[Row]] = {}
    earlier_ids: set[int] = set()
    previous_frame_ids: set[int] = set()
    for frames in _read_frames(video, config, Counter()):
        with_reappearing = []
        for frame in frames:
            current_ids = set(frame["objects"])
            if reappearing_ids := (current_ids - previous_frame_ids) & earlier_ids:
                objects = {track_id: frame["objects"][track_id] for track_id in reappearing_ids}
                with_reappearing.append(frame | {"objects": objects})
            earlier_ids |= current_ids
            previous_frame_ids = current_ids
        for visible in _observe_in_sandbox(video, with_reappearing, config):
            for track_id, observation in visible.items():
                reappearances.setdefault(track_id, deque()).append(observation)
    return reappearances


def _interpolate(before: Row, after: Row, time_s: float) -> Row:
    """Interpolates an object's box, centre and confidence linearly between two observations. It keeps its class."""
    gap_s = after["time_s"] - before["time_s"]
    fraction = (time_s - before["time_s"]) / (gap_s or 1.0)

    def value_of(name: str) -> Any:
        return before[name] + fraction * (after[name] - before[name])

    box = {side: round(value_of(side)) for side in BOX_COLUMNS}
    others = {name: round(value_of(name), 2) for name in ("x", "y", "confidence")}
    return {**box, **others, "class": before["class"]}


def _may_be_hidden(before: Row, after: Row, position: Row, visible: Collection[Row]) -> bool:
    """Returns whether an object may be occluded at a position between the observations before and after a gap.

    The frame must show fewer objects than one of those two did, and something must be able to hide this one: another
    object that touches its box, or scenery if it reappears within its own size of where it vanished. Otherwise its
    track has passed to another object, or its path is unknown.
    """
    if len(visible) >= max(before["num_seen"], after["num_seen"]):
        return False
    size_px = max(
        before["right"] - before["left"],
        before["bottom"] - before["top"],
        after["right"] - after["left"],
        after["bottom"] - after["top"],
    )
    reappears_nearby = _box_distance(before, after) <= size_px
    return reappears_nearby or any(_box_distance(position, other) <= 0 for other in visible)


def _box_distance(one: Row, other: Row) -> float:
    """Returns the larger of the horizontal and the vertical gap between two boxes; at most 0 if they overlap."""
    horizontal_gap = max(one["left"], other["left"]) - min(one["right"], other["right"])
    vertical_gap = max(one["top"], other["top"]) - min(one["bottom"], other["bottom"])
    return float(max(horizontal_gap, vertical_gap))


def _read_frames(
    video: VideoMasks, config: ExportConfig, counts: Counter[str]
) -> Iterator[list[dict[str, Any]]]:
    """Yields a video's frames, one shard at a time, each with the tracked `objects` that pass the thresholds.

    What the thresholds leave out is added to `counts`. Raises NoTracksError if the video is not tracked yet.
    """
    frame_columns = ["height_px", "width_px", "quality"]
    if config.min_object_score:
        frame_columns.append("object_score")
    mask_columns = [*OBJECT_COLUMNS]
    if video.has_head_objects:  # only an instance head's objects have confidences, and boxes of their own
        mask_columns = columns_to_read(mask_dataset(config))
    for frames in rows_without_breaks(video, [*frame_columns, *mask_columns]):
        for frame in frames:
            if frame[ID_COLUMN] is None:
                raise no_tracks_error(video.name, config)
            with readable_mask(video.name):
                objects = _tracked_objects(frame) if _passes_thresholds(frame, config, counts) else {}
            frame["objects"] = _confident_objects(objects, config, counts)
            frame["num_seen"] = len(frame["objects"])
            # `objects` has the masks now, and they should not go to the sandbox twice.
            for name in mask_columns:
                del frame[name]
        yield frames


def _passes_thresholds(frame: Row, config: ExportConfig, counts: Counter[str]) -> bool:
    """Returns whether a frame reaches `min_quality` and `min_object_score`. If not, it is counted as left out."""
    has_quality = has_min_quality(frame["quality"], config)
    counts["low_quality"] += 0 if has_quality else 1  # the summary has this count even if it is 0
    if not has_quality:
        return False
    if not has_min_object_score(frame.get("object_score"), config):
        counts["low_object_score"] += 1
        return False
    return True


def _tracked_objects(frame: Row) -> dict[int, ObjectRecord]:
    """Returns a frame's tracked objects by their track IDs."""
    return {
        record.id: record for record in objects_in(frame) if record.id is not None and record.id != NO_TRACK
    }


def _confident_objects(
    objects: Mapping[int, ObjectRecord], config: ExportConfig, counts: Counter[str]
) -> dict[int, ObjectRecord]:
    """Returns the objects that reach `min_confidence` or have no confidence, and counts the others as left out."""
    min_confidence = config.min_confidence or 0
    confident = {
        track_id: record
        for track_id, record in objects.items()
        if record.confidence is None or record.confidence >= min_confidence
    }
    if num_left_out := len(objects) - len(confident):
        counts["low_confidence"] += num_left_out
    return confident


def _observe_in_sandbox(
    video: VideoMasks, frames: Sequence[Row], config: ExportConfig
) -> list[dict[int, Row]]:
    """Runs `_observe` in a child process with limits on time and memory. Raises GwmError for a damaged mask."""
    with readable_mask(video.name):
        return sandboxed(config.decode, _observe, frames)


def _observe(frames: Sequence[Row]) -> list[dict[int, Row]]:
    """Returns for each frame the observations of its objects, by track ID. Objects with empty masks have none."""
    observations_by_frame: list[dict[int, Row]] = []
    for frame in frames:
        frame_fields = {"time_s": frame["time_s"], "num_seen": frame["num_seen"]}
        observations: dict[int, Row] = {
            track_id: _measure_object(record) | frame_fields
            for track_id, record in frame["objects"].items()
            if not is_empty(record.rle)
        }
        observations_by_frame.append(observations)
    return observations_by_frame


def _measure_object(record: ObjectRecord) -> dict[str, Any]:
    """Decodes an object's mask, and returns its box, class, confidence, centre of mass and area.

    The box is the one that a detector has predicted, or else that of the mask. A missing confidence counts as 1.
    """
    mask_box = tight_box(record.rle, record.size_px)
    mask = decode_mask(record.rle, *record.size_px)
    moments = cv2.moments(mask[mask_box.top : mask_box.bottom, mask_box.left : mask_box.right].view("u1"))
    area_px = moments["m00"]
    box = record.extent or mask_box
    return {
        **dict(zip(BOX_COLUMNS, box.as_inclusive(), strict=True)),
        "class": record.track_class,
        "confidence": 1 if record.confidence is None else record.confidence,
        "x": round(mask_box.left + moments["m10"] / area_px, 2),
        "y": round(mask_box.top + moments["m01"] / area_px, 2),
        "area_px": int(area_px),
    }


def zones_at(row: Row, zones: Mapping[str, Mask]) -> list[str]:
    """Returns the sorted names of the zones that hold an object's centre of mass.

    A hidden object is in no zone, because its position is a guess.
    """
    if row.get("hidden"):
        return []
    return sorted(name for name, mask in zones.items() if mask[pixel_of(row)])


@dataclass(slots=True, kw_only=True)
class TrackSums:
    """Running totals over the track rows in which one object is visible."""

    first: Row
    last: Row
    waypoint: Row
    """The row at which the latest step of the path ended."""
    path_to_waypoint_px: float = 0.0
    visible_s: float = 0.0
    num_frames: int = 0
    total_area_px: int = 0
    passages: Passages = field(default_factory=Passages)
    zone_seconds: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))
    """For how long it was visible in each zone."""

    def add(self, row: Row, zones: Mapping[str, Mask]) -> None:
        """Adds the object's next row. A step of MIN_PATH_STEP sets a new waypoint."""
        self.passages.add(row, zones)
        for zone in zones_at(row, zones):
            self.zone_seconds[zone] += row["duration_s"]
        self.last = row
        self.visible_s += row["duration_s"]
        self.num_frames += 1
        self.total_area_px += row["area_px"]
        step_px = self.path_px - self.path_to_waypoint_px
        if step_px >= MIN_PATH_STEP * math.sqrt(row["area_px"]):
            self.path_to_waypoint_px = self.path_px
            self.waypoint = row

    @property
    def path_px(self) -> float:
        """Returns the length of the path of the centre of mass, through all waypoints to the last row."""
        last_step_px = math.hypot(self.last["x"] - self.waypoint["x"], self.last["y"] - self.waypoint["y"])
        return self.path_to_waypoint_px + last_step_px


def track_sums(rows: Iterable[Row], zones: Mapping[str, Mask]) -> dict[int, TrackSums]:
    """Sums up the track rows of one video, which come in the order of time; returns the sums by ascending track ID."""
    sums_by_track: dict[int, TrackSums] = {}
    for row in rows:
        track_id = row["object_id"]
        if track_id not in sums_by_track:
            sums_by_track[track_id] = TrackSums(first=row, last=row, waypoint=row)
        sums_by_track[track_id].add(row, zones)
    return dict(sorted(sums_by_track.items()))
