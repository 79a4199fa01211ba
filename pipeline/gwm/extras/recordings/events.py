"""Events: the times in which a video's masks, or the objects of its instance head, show something."""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from pycocotools import mask as coco

from gwm.config import DecodeLimits, EventsConfig
from gwm.extras.recordings.time_of_day import StartTime
from gwm.extras.recordings.videos import VideoMasks
from gwm.formats.masks import encode_mask, readable_mask
from gwm.formats.objects import NO_TRACK, OBJECT_COLUMNS, objects_in
from gwm.inputs.sandbox import sandboxed
from gwm.media.images import Mask

ROUNDING_S = 1e-3
LONGEST_HOLD_S, HOLD_STEPS = 30.0, 4
"""A frame that stands for longer, and for so many of the steps before it, is a break in the recording."""
WHOLE_FRAME = ""


@dataclass(slots=True, kw_only=True)
class Event:
    """A time in which something was there, in seconds as a player shows them."""

    start_s: float
    end_s: float
    """When its last frame ends."""
    first_frame: int
    last_frame: int
    clearest_frame: int
    """That in which the mask is largest and sharpest."""
    clearest_s: float
    clearness: float = -1.0
    seen_s: float = 0.0
    """Its length without its pauses."""
    zone: str = WHOLE_FRAME
    number: int = 0
    """Among the events of all videos. The parts of one that goes on in the next file share it."""


@dataclass(slots=True, kw_only=True)
class Activity:
    """What one video shows, before the files around it are known."""

    length_s: float
    span_s: tuple[float, float] = (0.0, 0.0)
    """When its masks begin and end."""
    candidates: dict[str, list[Event]] = field(default_factory=dict)
    """The events of each zone. The first and the last may be too short, unless another file continues them."""
    num_marked: int = 0
    """Frames whose mask is not empty."""
    num_left_out: int = 0
    """Those of them whose quality does not count."""

    def add(self, row: Mapping[str, Any], zone: str, area: float, config: EventsConfig) -> None:
        """Takes the next of the `recorded_rows` in which something is in a zone."""
        frame, time_s = row["frame_index"], row["time_s"]
        events = self.candidates.setdefault(zone, [])
        if not events or time_s - events[-1].end_s > config.max_pause_s + ROUNDING_S:
            if len(events) > 1 and not _is_long_enough(events[-1:], config):
                events.pop()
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
        event.end_s, event.last_frame = time_s + row["duration_s"], frame
        event.seen_s += row["duration_s"]
        clearness = math.sqrt(area) * (1.0 if row["quality"] is None else row["quality"])
        if clearness > event.clearness:
            event.clearest_frame, event.clearest_s, event.clearness = frame, time_s, clearness

    def has_event(self, config: EventsConfig) -> bool:
        """Whether it has one even without other files."""
        return any(_is_long_enough([each], config) for own in self.candidates.values() for each in own)


def recorded_rows(video: VideoMasks, names: Sequence[str]) -> Iterator[list[dict[str, Any]]]:
    """`video.rows`, in which no frame lasts through a break in the recording."""
    before_s = step_s = video.clock.step_s
    for rows in video.rows(names):
        for row in rows:
            if (shown_s := row["duration_s"]) > max(LONGEST_HOLD_S, HOLD_STEPS * max(before_s, step_s)):
                row["duration_s"] = before_s
            before_s = shown_s
        yield rows


def activity_of(
    video: VideoMasks,
    config: EventsConfig,
    limits: DecodeLimits,
    zones: Mapping[str, Mask] | None = None,
    counts: Callable[[float | None], bool] = lambda _: True,
) -> Activity:
    """That of the masks whose quality `counts`: in each zone, or without any in the whole frame."""
    activity, began_s, zones = Activity(length_s=video.clock.length_s), math.inf, zones or {}
    encoded = {name: encode_mask(mask) for name, mask in zones.items()}
    least = {name: min(config.min_area, mask.mean() / 2) for name, mask in zones.items()}
    columns = (
        [*OBJECT_COLUMNS, "height_px", "width_px"] if video.has_head_objects else ["mask_rle"] * bool(zones)
    )
    for stored in filter(None, recorded_rows(video, ["area_fraction", "quality", *columns])):
        with readable_mask(video.name):
            rows = sandboxed(limits, _with_objects_as_masks, stored) if video.has_head_objects else stored
        began_s = min(began_s, rows[0]["time_s"])
        activity.span_s = began_s, rows[-1]["time_s"] + rows[-1]["duration_s"]
        kept = [row for row in rows if counts(row["quality"]) and row["area_fraction"]]
        activity.num_marked += (num_marked := sum(bool(row["area_fraction"]) for row in rows))
        activity.num_left_out += num_marked - len(kept)
        areas = [{WHOLE_FRAME: row["area_fraction"]} for row in kept]
        if zones and kept:
            with readable_mask(video.name):
                areas = sandboxed(limits, _areas, [row["mask_rle"] for row in kept], encoded, video.size_px)
        for row, by_zone in zip(kept, areas, strict=True):
            for zone, area in by_zone.items():
                if area and area >= least.get(zone, config.min_area):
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
        if records := [record for record in objects_in(row) if record.id != NO_TRACK]:
            union = coco.merge([{"size": record.size_px, "counts": record.rle} for record in records])
            frame["mask_rle"] = union["counts"]
            frame["area_fraction"] = float(coco.area(union)) / math.prod(union["size"])
        frames.append(frame)
    return frames


def _areas(
    masks: Sequence[bytes], zones: Mapping[str, bytes], size_px: tuple[int, int]
) -> list[dict[str, float]]:
    """The fraction of the frame that each mask covers in each zone."""

    def shared(*both: bytes) -> float:
        common = coco.merge([{"size": [*size_px], "counts": each} for each in both], intersect=True)
        return float(coco.area(common)) / math.prod(size_px)

    return [{name: shared(mask, zone) for name, zone in zones.items()} for mask in masks]


def find_events(
    activities: Mapping[str, Activity], starts: Mapping[str, StartTime], config: EventsConfig
) -> dict[str, list[Event]]:
    """The events of each video. Where files follow each other, the limits apply to the whole of an event."""
    wholes: list[list[tuple[str, Event]]] = []
    latest: dict[str, tuple[float, list[tuple[str, Event]]]] = {}  # by zone: when it ends, and its parts
    origin_s = 0.0
    for name, start in starts.items():
        if start.follows is None:
            latest, origin_s = {}, 0.0
        else:
            origin_s += start.offset_s
        candidates = (each for own in activities[name].candidates.values() for each in own)
        for event in sorted(candidates, key=lambda each: (each.start_s, each.zone)):
            end_s, parts = latest.get(event.zone, (0.0, []))
            if not parts or origin_s + event.start_s - end_s > config.max_pause_s + ROUNDING_S:
                wholes.append(parts := [])
            parts.append((name, event))
            latest[event.zone] = max(end_s, origin_s + event.end_s), parts
    events: dict[str, list[Event]] = {name: [] for name in activities}
    kept = (parts for parts in wholes if _is_long_enough((event for _, event in parts), config))
    for number, parts in enumerate(kept, 1):
        for name, event in parts:
            events[name].append(replace(event, number=number))
    return {name: sorted(own, key=lambda each: (each.start_s, each.zone)) for name, own in events.items()}


def _is_long_enough(parts: Iterable[Event], config: EventsConfig) -> bool:
    return sum(part.seen_s for part in parts) + ROUNDING_S >= config.min_length_s


def timecode(seconds: float) -> str:
    """A time as players show it: 01:02:03.400."""
    minutes, milliseconds = divmod(round(1000 * max(0.0, seconds)), 60_000)
    return f"{minutes // 60:02d}:{minutes % 60:02d}:{milliseconds / 1000:06.3f}"
