"""Where each object of a video is in each frame, and what that adds up to."""

import math
from collections import Counter, defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import cv2

from gwm.common.console import printable, say_once
from gwm.config import ExportConfig
from gwm.extras.export.objects import object_columns
from gwm.extras.export.shards import is_sharp_enough, mask_dataset, shows_object, without_tracks
from gwm.extras.export.tables import Row
from gwm.extras.recordings.events import recorded_rows
from gwm.extras.recordings.videos import VideoMasks
from gwm.formats.masks import readable_mask
from gwm.formats.objects import ID_COLUMN, NO_TRACK, ObjectRecord, columns_to_read, objects_in
from gwm.formats.rle import decode_mask, is_empty, tight_box
from gwm.inputs.sandbox import sandboxed
from gwm.media.images import Mask

BOX = ("left", "top", "right", "bottom")
MISSED_S = 4.0
"""An instance head also misses objects in plain view, so shorter gaps in its tracks are always filled."""
STEADY_SHARE = 0.9
LEAST_STEP = 0.1
"""Of the root of an object's area. Masks tremble by less, which would add up to a path of something that rests."""


def track_rows(
    video: VideoMasks, config: ExportConfig, counts: Counter[str], *, hidden: bool = False
) -> Iterator[Row]:
    """A row for each object in each frame, by frame and number; with `hidden`, also where it may be hidden."""
    if not (columns := object_columns(mask_dataset(config))):
        say_once(
            "gwm: these masks have no separate objects, so each whole mask is exported as object 1; gwm segment with "
            "write_objects=true tells objects apart."
        )
    returns = _returns(video, columns, config) if hidden and columns else {}
    missed_s = MISSED_S if video.has_head_objects else 0.0
    last_seen, numbers, frames_with = dict[int, Row](), set[int](), Counter[int]()
    for rows in _frames(video, columns, config, counts):
        for row, seen in zip(rows, _measure(video, rows, config), strict=True):
            for number in seen.keys() & returns.keys():
                if returns[number] and returns[number][0]["time_s"] <= row["time_s"]:
                    returns[number].popleft()
            last_seen = {number: each for number, each in (last_seen | seen).items() if returns.get(number)}
            numbers |= seen.keys()
            frames_with[len(seen)] += 1
            places = {
                number: _between(last_seen[number], returns[number][0], row["time_s"])
                for number in last_seen.keys() - seen.keys()
            }
            places = {
                number: place
                for number, place in places.items()
                if _may_be_hidden(last_seen[number], returns[number][0], place, seen.values())
                or returns[number][0]["time_s"] - last_seen[number]["time_s"] < missed_s
            } | seen
            for number in sorted(places):
                counts["rows"] += 1
                yield {
                    **places[number],
                    "video": video.name,
                    "frame_index": row["frame_index"],
                    "time_s": round(row["time_s"], 3),
                    "duration_s": row["duration_s"],
                    "object_id": number,
                    "hidden": number not in seen,
                }
    for count, num_frames in frames_with.most_common(1):
        if 1 < count < len(numbers) and num_frames >= STEADY_SHARE * frames_with.total():
            say_once(
                f"gwm: nearly every frame of {printable(video.name)} shows {count} objects, but it has "
                f"{len(numbers)} tracks. If none enters or leaves, run gwm segment with tracks.num_objects={count}."
            )


def count_tracks(
    video: VideoMasks, config: ExportConfig, zones: Mapping[str, Mask]
) -> Counter[tuple[str, str | None]]:
    """Counts a video's tracks by their class and each zone that they were in. The zone None is the whole frame."""
    visits = set[tuple[int, str, str | None]]()
    for rows in _frames(video, object_columns(mask_dataset(config)), config, Counter()):
        for row in rows:
            visits.update((number, record.track_class, None) for number, record in row["objects"].items())
        if zones:  # only these need the masks decoded
            for seen in _measure(video, rows, config):
                for number, place in seen.items():
                    visits.update((number, place["class"], zone) for zone in zones_at(place, zones))
    return Counter((name, zone) for _, name, zone in visits)


def _may_be_hidden(before: Row, after: Row, place: Row, seen: Collection[Row]) -> bool:
    """Whether an object may be at a place between two sightings: one is missing, and something there can hide it.

    That is another object, or scenery if it comes back close to where it went. Otherwise its track has passed to
    another object, or its way is unknown.
    """
    if len(seen) >= max(before["num_seen"], after["num_seen"]):
        return False
    size = max(
        before["right"] - before["left"],
        before["bottom"] - before["top"],
        after["right"] - after["left"],
        after["bottom"] - after["top"],
    )
    return _gap(before, after) <= size or any(_gap(place, other) <= 0 for other in seen)


def _gap(one: Row, other: Row) -> float:
    """The distance between two boxes; not above 0 where they touch."""
    return float(
        max(max(one[low], other[low]) - min(one[high], other[high]) for low, high in (BOX[::2], BOX[1::2]))
    )


def _frames(
    video: VideoMasks, columns: Sequence[str], config: ExportConfig, counts: Counter[str]
) -> Iterator[list[dict[str, Any]]]:
    """Shard by shard, the frames with their `objects` by track ID; none below a threshold."""
    names = ["height_px", "width_px", "quality"]
    if config.min_object_score:
        names.append("object_score")
    mask_columns = columns or ["mask_rle"]
    if video.has_head_objects:  # other objects have no confidences, and the boxes of their masks
        mask_columns = columns_to_read(mask_dataset(config))
    for rows in recorded_rows(video, [*names, *mask_columns]):
        for row in rows:
            if columns and row[ID_COLUMN] is None:
                raise without_tracks(video.name, config)
            with readable_mask(video.name):
                objects = _tracked_objects(row) if _passes_thresholds(row, config, counts) else {}
            row["objects"] = {
                track_id: record
                for track_id, record in objects.items()
                if record.confidence is None or record.confidence >= (config.min_confidence or 0)
            }
            row["num_seen"] = len(row["objects"])
            if num_left_out := len(objects) - row["num_seen"]:
                counts["low_confidence"] += num_left_out
            for name in mask_columns:  # so that they are not sent to the sandbox twice
                del row[name]
        yield rows


def _passes_thresholds(row: Row, config: ExportConfig, counts: Counter[str]) -> bool:
    """Whether a frame has `min_quality` and `min_object_score`. If not, it is counted as left out."""
    is_sharp = is_sharp_enough(row["quality"], config)
    counts["low_quality"] += not is_sharp
    if not is_sharp:
        return False
    if not shows_object(row.get("object_score"), config):
        counts["low_object_score"] += 1
        return False
    return True


def _tracked_objects(row: Row) -> dict[int, ObjectRecord]:
    """A frame's objects that have a track, by its ID. A mask whose objects were not told apart is track 1."""
    if ID_COLUMN not in row:
        return {1: ObjectRecord(rle=row["mask_rle"], size_px=(row["height_px"], row["width_px"]))}
    return {
        record.id: record for record in objects_in(row) if record.id is not None and record.id != NO_TRACK
    }


def _returns(video: VideoMasks, columns: Sequence[str], config: ExportConfig) -> dict[int, deque[Row]]:
    """Where each object is seen again after it was hidden. A pass of its own, as that may be hours later."""
    returns, known, before = defaultdict[int, deque[Row]](deque), set[int](), set[int]()
    for rows in _frames(video, columns, config, Counter()):
        for row in rows:
            now = {*row["objects"]}
            row["objects"] = {number: row["objects"][number] for number in (now - before) & known}
            known.update(before := now)
        for seen in _measure(video, [row for row in rows if row["objects"]], config):
            for number, place in seen.items():
                returns[number].append(place)
    return {**returns}


def _between(before: Row, after: Row, time_s: float) -> Row:
    share = (time_s - before["time_s"]) / ((after["time_s"] - before["time_s"]) or 1.0)
    place = {
        name: round(before[name] + share * (after[name] - before[name]), None if name in BOX else 2)
        for name in (*BOX, "x", "y", "confidence")
    }
    return place | {"class": before["class"]}


def _measure(video: VideoMasks, rows: Sequence[Row], config: ExportConfig) -> list[dict[int, Row]]:
    with readable_mask(video.name):
        return sandboxed(config.decode, _measured, rows)


def _measured(rows: Sequence[Row]) -> list[dict[int, Row]]:
    """Box, centre of mass and area of each object in these frames."""
    found: list[dict[int, Row]] = []
    for row in rows:
        of_frame = {"time_s": row["time_s"], "num_seen": row["num_seen"]}
        visible = {
            track_id: record for track_id, record in row["objects"].items() if not is_empty(record.rle)
        }
        found.append({track_id: _measures(record) | of_frame for track_id, record in visible.items()})
    return found


def _measures(record: ObjectRecord) -> dict[str, Any]:
    tight = tight_box(record.rle, record.size_px)
    mask = decode_mask(record.rle, *record.size_px)
    moments = cv2.moments(mask[tight.top : tight.bottom, tight.left : tight.right].view("u1"))
    box = record.extent or tight
    return {
        **dict(zip(BOX, box.as_inclusive(), strict=True)),
        "class": record.track_class,
        "confidence": 1 if record.confidence is None else record.confidence,
        "x": round(tight.left + moments["m10"] / moments["m00"], 2),
        "y": round(tight.top + moments["m01"] / moments["m00"], 2),
        "area_px": int(moments["m00"]),
    }


def zones_at(row: Row, zones: Mapping[str, Mask]) -> list[str]:
    """The zones that hold an object's centre of mass; none while it is hidden, for then its place is a guess."""
    if row.get("hidden"):
        return []
    return sorted(name for name, mask in zones.items() if mask[int(row["y"] + 0.5), int(row["x"] + 0.5)])


@dataclass(slots=True, kw_only=True)
class TrackSums:
    """Sums over the rows of one object."""

    first: Row
    last: Row
    corner: Row
    """Up to where its path has been measured."""
    measured_px: float = 0.0
    seen_s: float = 0.0
    num_seen: int = 0
    area_px: int = 0
    zones: Sequence[str] = ()
    """Those that it is in."""
    entries: Counter[str] = field(default_factory=Counter)
    seconds: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))

    def add(self, row: Row, zones: Sequence[str]) -> None:
        """Takes the next row in which it is seen."""
        self.entries.update(zone for zone in zones if zone not in self.zones)
        self.last, self.zones = row, zones
        for zone in zones:
            self.seconds[zone] += row["duration_s"]
        self.seen_s += row["duration_s"]
        self.num_seen += 1
        self.area_px += row["area_px"]
        if self.path_px - self.measured_px >= LEAST_STEP * math.sqrt(row["area_px"]):
            self.measured_px, self.corner = self.path_px, row

    @property
    def path_px(self) -> float:
        """The length of the path of its centre of mass."""
        return self.measured_px + math.hypot(*(self.last[axis] - self.corner[axis] for axis in "xy"))


def track_sums(rows: Iterable[Row], zones: Mapping[str, Mask]) -> dict[int, TrackSums]:
    """Those of a video's objects, by their ascending numbers."""
    sums: dict[int, TrackSums] = {}
    for row in rows:
        if row["object_id"] not in sums:
            sums[row["object_id"]] = TrackSums(first=row, last=row, corner=row)
        sums[row["object_id"]].add(row, zones_at(row, zones))
    return dict(sorted(sums.items()))
