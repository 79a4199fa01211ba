"""Finds events: the spans of time in which a video's masks, or the objects of its instance head, are not empty.

`collect_activity` collects one video's candidates. `find_events` joins them across consecutive files, and drops
short ones. The report stores the fields of `Event` and `Activity` as JSON, so their names must not change.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from pycocotools import mask as coco

from gwm.config import DecodeLimits, EventsConfig
from gwm.extras.recordings.time_of_day import StartTime, has_seconds
from gwm.extras.recordings.videos import VideoMasks
from gwm.formats.masks import readable_mask
from gwm.formats.objects import NO_TRACK, OBJECT_COLUMNS, objects_in
from gwm.formats.rle import encode_mask
from gwm.inputs.sandbox import sandboxed
from gwm.media.images import Mask

TOLERANCE_S = 1e-3
"""Times are compared with the options' limits with this tolerance for rounding."""
MAX_FRAME_DURATION_S = 30.0
"""A frame that is shown for longer than this may hide a break in the recording."""
MAX_FRAME_DURATION_FACTOR = 4
"""It does if it also lasts more than this many times as long as both the previous frame and the usual one."""
WHOLE_FRAME = ""
"""The name of the only zone if the user gives none."""


@dataclass(slots=True, kw_only=True)
class Event:
    """A span of one video in which something is seen. Its times are those that a player shows."""

    start_s: float
    end_s: float
    """When its last frame ends."""
    first_frame: int
    last_frame: int
    clearest_frame: int
    """The frame with the highest `clearness`."""
    clearest_s: float
    clearness: float = -1.0
    """The square root of that frame's foreground area, times its mask's quality."""
    seen_s: float = 0.0
    """Its length without its pauses."""
    zone: str = WHOLE_FRAME
    number: int = 0
    """Its number among the events of all videos. The parts of one that continues in the next file share it."""


@dataclass(slots=True, kw_only=True)
class Activity:
    """The candidate events of one video, before the files around it are known."""

    length_s: float
    has_seconds: bool
    """Whether the video's times are known."""
    span_s: tuple[float, float] = (0.0, 0.0)
    """When its masks begin and end."""
    candidates: dict[str, list[Event]] = field(default_factory=dict)
    """The events of each zone. The first and the last may be too short, unless another file continues them."""
    num_marked: int = 0
    """The number of frames whose mask is not empty, or in which the instance head has found an object."""
    num_left_out: int = 0
    """How many of those were ignored for their low quality."""

    def limits(self, config: EventsConfig) -> EventsConfig:
        """Returns the limits for this video. Without known times, each unbroken run of frames is an event."""
        return config if self.has_seconds else replace(config, min_length_s=0.0, max_pause_s=0.0)

    def add(self, row: Mapping[str, Any], zone: str, area: float, config: EventsConfig) -> None:
        """Extends a zone's last event by a frame with this foreground area, or starts a new one after a long pause."""
        frame = row["frame_index"]
        time_s = row["time_s"]
        events = self.candidates.setdefault(zone, [])
        if not events or time_s - events[-1].end_s > config.max_pause_s + TOLERANCE_S:
            if len(events) > 1 and not _is_long_enough(events[-1:], config):
                events.pop()  # it is neither the first nor the last, so no other file can continue it
            events.append(
                Event(
                    start_s=time_s,
                    end_s=time_s,
                    first_frame=frame,
                    last_frame=frame,
                    clearest_frame=frame,
                    clearest_s=time_s,
                    zone=zone,
                )
            )
        event = events[-1]
        event.end_s = time_s + row["duration_s"]
        event.last_frame = frame
        event.seen_s += row["duration_s"]
        clearness = math.sqrt(area) * (1.0 if row["quality"] is None else row["quality"])
        if clearness > event.clearness:
            event.clearest_frame = frame
            event.clearest_s = time_s
            event.clearness = clearness

    def has_event(self, config: EventsConfig) -> bool:
        """Tells whether any candidate is long enough even without other files."""
        limits = self.limits(config)
        return any(
            _is_long_enough([event], limits) for events in self.candidates.values() for event in events
        )


def rows_without_breaks(video: VideoMasks, columns: Sequence[str]) -> Iterator[list[dict[str, Any]]]:
    """Yields `video.rows`, but a frame before a break in the recording lasts only as long as the frame before it."""
    step_s = video.clock.step_s
    previous_duration_s = step_s
    for rows in video.rows(columns):
        for row in rows:
            duration_s = row["duration_s"]
            if duration_s > max(
                MAX_FRAME_DURATION_S, MAX_FRAME_DURATION_FACTOR * max(previous_duration_s, step_s)
            ):
                row["duration_s"] = previous_duration_s
            previous_duration_s = duration_s
        yield rows


def collect_activity(
    video: VideoMasks,
    config: EventsConfig,
    limits: DecodeLimits,
    zones: Mapping[str, Mask] | None = None,
    accepts_quality: Callable[[float | None], bool] = lambda _: True,
) -> Activity:
    """Collects a video's candidate events in each zone, or in the whole frame, from masks of an accepted quality."""
    zones = zones or {}
    zone_rles = {name: encode_mask(mask) for name, mask in zones.items()}
    # In a very small zone, covering half of it is enough.
    min_areas = {name: min(config.min_area, mask.mean() / 2) for name, mask in zones.items()}
    columns = ["area_fraction", "quality"]
    if video.has_head_objects:
        columns += [*OBJECT_COLUMNS, "height_px", "width_px"]
    elif zones:
        columns.append("mask_rle")

    activity = Activity(length_s=video.clock.length_s, has_seconds=has_seconds(video))
    config = activity.limits(config)
    first_s = math.inf
    for stored_rows in filter(None, rows_without_breaks(video, columns)):
        with readable_mask(video.name):
            rows = (
                sandboxed(limits, _with_objects_as_masks, stored_rows)
                if video.has_head_objects
                else stored_rows
            )
        first_s = min(first_s, rows[0]["time_s"])
        activity.span_s = first_s, rows[-1]["time_s"] + rows[-1]["duration_s"]
        marked = [row for row in rows if row["area_fraction"] or row.get("has_objects")]
        accepted = [row for row in marked if accepts_quality(row["quality"])]
        activity.num_marked += len(marked)
        activity.num_left_out += len(marked) - len(accepted)
        accepted = [row for row in accepted if row["area_fraction"]]
        areas = [{WHOLE_FRAME: row["area_fraction"]} for row in accepted]
        if zones and accepted:
            with readable_mask(video.name):
                rles = [row["mask_rle"] for row in accepted]
                areas = sandboxed(limits, _areas_by_zone, rles, zone_rles, video.size_px)
        for row, area_by_zone in zip(accepted, areas, strict=True):
            for zone, area in area_by_zone.items():
                if area and area >= min_areas.get(zone, config.min_area):
                    activity.add(row, zone, area, config)
    return activity


def _with_objects_as_masks(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Replaces each frame's mask by the union of its objects, which need not be what the foreground model marks.

    Objects that belong to no track are left out, so that flicker neither begins nor prolongs an event.
    """
    frames = []
    for row in rows:
        frame = {name: value for name, value in row.items() if name not in OBJECT_COLUMNS}
        frame["area_fraction"] = 0.0
        objects = objects_in(row)
        frame["has_objects"] = bool(objects)
        records = [record for record in objects if record.id != NO_TRACK]
        if records:
            union = coco.merge([{"size": record.size_px, "counts": record.rle} for record in records])
            frame["mask_rle"] = union["counts"]
            frame["area_fraction"] = float(coco.area(union)) / math.prod(union["size"])
        frames.append(frame)
    return frames


def _areas_by_zone(
    mask_rles: Sequence[bytes], zone_rles: Mapping[str, bytes], size_px: tuple[int, int]
) -> list[dict[str, float]]:
    """Returns, for each mask and zone, their intersection's area as a fraction of the whole frame."""

    def intersection_area(*rles: bytes) -> float:
        intersection = coco.merge([{"size": list(size_px), "counts": rle} for rle in rles], intersect=True)
        return float(coco.area(intersection)) / math.prod(size_px)

    return [{name: intersection_area(mask, zone) for name, zone in zone_rles.items()} for mask in mask_rles]


@dataclass(slots=True)
class _JoinedEvent:
    """An event that may continue through several consecutive files."""

    limits: EventsConfig
    """Those of the video in which it begins."""
    parts: list[tuple[str, Event]] = field(default_factory=list)
    """Each part with the name of its video."""
    end_s: float = 0.0
    """When it ends, counted from the start of the first of the consecutive files."""


def find_events(
    activities: Mapping[str, Activity], starts: Mapping[str, StartTime], config: EventsConfig
) -> dict[str, list[Event]]:
    """Returns each video's numbered events. `starts` must be in the order of cameras and time.

    Where files follow each other, the limits on pauses and length apply to an event as a whole.
    """
    joined_events: list[_JoinedEvent] = []
    latest_by_zone: dict[str, _JoinedEvent] = {}
    video_start_s = 0.0
    for name, start in starts.items():
        if start.follows is None:
            latest_by_zone = {}
            video_start_s = 0.0
        else:
            video_start_s += start.offset_s
        candidates = [event for events in activities[name].candidates.values() for event in events]
        limits = activities[name].limits(config)
        for event in sorted(candidates, key=_start_and_zone):
            joined = latest_by_zone.get(event.zone, _JoinedEvent(limits))
            pause_s = video_start_s + event.start_s - joined.end_s
            if not joined.parts or pause_s > limits.max_pause_s + TOLERANCE_S:
                joined = _JoinedEvent(limits, end_s=joined.end_s)
                joined_events.append(joined)
                latest_by_zone[event.zone] = joined
            joined.parts.append((name, event))
            joined.end_s = max(joined.end_s, video_start_s + event.end_s)

    kept = [each for each in joined_events if _is_long_enough((part for _, part in each.parts), each.limits)]
    events_by_video: dict[str, list[Event]] = {name: [] for name in activities}
    for number, joined in enumerate(kept, 1):
        for name, event in joined.parts:
            events_by_video[name].append(replace(event, number=number))
    return {name: sorted(events, key=_start_and_zone) for name, events in events_by_video.items()}


def _start_and_zone(event: Event) -> tuple[float, str]:
    return event.start_s, event.zone


def _is_long_enough(parts: Iterable[Event], config: EventsConfig) -> bool:
    """Tells whether the parts of one event, without their pauses, last at least `events.min_length_s`."""
    return sum(part.seen_s for part in parts) + TOLERANCE_S >= config.min_length_s


def timecode(seconds: float) -> str:
    """Formats a time as players show it: 01:02:03.400."""
    minutes, milliseconds = divmod(round(1000 * max(0.0, seconds)), 60_000)
    return f"{minutes // 60:02d}:{minutes % 60:02d}:{milliseconds / 1000:06.3f}"
