"""Builds the tables that say when and where objects appear in videos: `videos`, `events`, `tracks` and `objects`.

An event is a span of time in which a video shows an object. A track is one object throughout a video. A zone is a
region of the frame that the user has named. Times are seconds from a video's start, as a player shows them. They are
null, as are speeds, for an input that states neither times nor a frame rate.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import NamedTuple

import pyarrow as pa

from gwm.common.console import Progress, inform, printable, say, say_once
from gwm.common.errors import GwmError
from gwm.config import ExportConfig
from gwm.extras.export.objects import check_has_tracks, object_columns
from gwm.extras.export.shards import CheckedExport, NoTracksError, has_min_quality, mask_dataset, why_left_out
from gwm.extras.export.tables import FLOAT, INTEGER, TEXT, Row, Table, count_column
from gwm.extras.recordings.events import Activity, Event, collect_activity, find_events, timecode
from gwm.extras.recordings.export.track_rows import (
    BOX_COLUMNS,
    TrackSums,
    count_tracks,
    track_rows,
    track_sums,
    zones_at,
)
from gwm.extras.recordings.status import Statuses, describe_untrusted_videos
from gwm.extras.recordings.time_of_day import StartTime, has_seconds, start_times
from gwm.extras.recordings.videos import VideoMasks, shards_by_video
from gwm.extras.recordings.zones import Zones
from gwm.formats.manifest import ShardEntry
from gwm.media.images import Mask
from gwm.roi import RegionsOfInterest

SPAN_COLUMNS = {"start": TEXT, "end": TEXT, "start_s": FLOAT, "end_s": FLOAT, "duration_s": FLOAT}
"""A span of time within a video, as timecodes and in seconds."""
FRAME_COLUMNS = {"first_frame": INTEGER, "last_frame": INTEGER}
"""The same span as frame indices."""
CLOCK_COLUMNS = {"clock_start": TEXT, "clock_end": TEXT, "clock_source": TEXT}
"""The same span as dates and times of day, and from where the video's start time is known."""


class ExportedVideos:
    """The videos of an export, with their masks, start times, events and statuses."""

    def __init__(self, config: ExportConfig, counts: Counter[str]) -> None:
        """Reads all videos' masks to find their events, and warns of videos whose results are not to be trusted.

        `counts` gets the numbers for the export's summary. Raises GwmError if no video has masks, unless the table
        `videos` can still list some, and if the format needs tracks that the masks lack.
        """
        self.config = config
        self.counts = counts
        dataset = mask_dataset(config)
        self.class_names = [category.name for category in dataset.record.classes]
        self._roi = RegionsOfInterest.of(dataset) if config.zones else RegionsOfInterest({})
        entries = [entry for entry in dataset.entries() if not why_left_out(config, entry.unit, entry.source)]
        entries_by_video = shards_by_video(entries)
        current_inputs = config.changes.videos if isinstance(config, CheckedExport) else ()
        all_videos = Statuses(dataset, entries, current_inputs)
        if not entries_by_video and not (all_videos.names and config.format == "videos"):
            warning = describe_untrusted_videos(all_videos.incomplete)
            raise GwmError(
                f"format={config.format} needs masks of videos, and {config.masks} has none"
                + (f"; {warning}" if warning else ".")
            )
        check_has_tracks(config)
        self._zones = Zones.read(config.zones, config.decode, all_videos.names) if config.zones else None
        self.masks: dict[str, VideoMasks] = {}
        """The masks of each video that has any, by its name."""
        self.activities: dict[str, Activity] = {}
        """What each of these videos shows by itself, before events are joined across consecutive files."""
        with Progress("events", unit="videos", total=len(entries_by_video)) as progress:
            for name, video_entries in entries_by_video.items():
                self._read_video(name, video_entries)
                progress.advance()
        self.start_times = start_times(list(self.masks.values()), config.clock)
        self.events = find_events(self.activities, self.start_times, config.events)
        self.statuses = {
            name: all_videos.of(name, self.activities.get(name), has_events=bool(self.events.get(name)))
            for name in all_videos.names
        }
        """The status of every video, also of those without masks."""
        counts.update(status.word for status in self.statuses.values() if status.reason)
        if warning := describe_untrusted_videos(self.statuses):
            say(f"gwm: {warning}")

    def __iter__(self) -> Iterator[VideoMasks]:
        """Yields the masks of each video that has any, and shows the progress."""
        with Progress("export", unit="videos", total=len(self.masks)) as progress:
            for video in self.masks.values():
                yield video
                progress.advance(**self.counts)

    def if_timed(self, name: str, values: Row) -> Row:
        """Returns these values, which depend on a video's frame rate, or none of them if that is unknown."""
        return values if has_seconds(self.masks[name]) else {}

    def zones_of(self, video: VideoMasks) -> Mapping[str, Mask]:
        """Returns the mask of each of a video's zones, by the zone's name."""
        return self._zones.masks(video.name, video.size_px) if self._zones else {}

    def zone_names(self) -> list[str]:
        """Returns the sorted names of the zones of all videos."""
        return sorted({zone for video in self.masks.values() for zone in self.zones_of(video)})

    def _read_video(self, name: str, entries: list[ShardEntry]) -> None:
        """Adds a video to `masks` and `activities`, and counts it and its failed frames. `entries` are its shards."""
        config = self.config
        video = VideoMasks(mask_dataset(config), entries, config.decode, config.images)
        self.masks[name] = video
        zones = self.zones_of(video)
        self._warn_of_excluded_zones(video, zones)
        is_good_enough = partial(has_min_quality, config=config)
        self.activities[name] = collect_activity(video, config.events, config.decode, zones, is_good_enough)
        self.counts.update(videos=1, errors=sum(entry.num_errors for entry in entries))

    def _warn_of_excluded_zones(self, video: VideoMasks, zones: Mapping[str, Mask]) -> None:
        """Warns of each zone that lies wholly outside the region of interest in which the video was segmented."""
        if not zones:
            return
        region_of_interest = self._roi.watched(video.name, video.size_px)
        if region_of_interest is None:
            return
        for name, zone in zones.items():
            if not (zone & region_of_interest).any():
                say_once(
                    f"gwm: the zone {printable(name)} lies in an area that decode.roi or decode.ignore of gwm segment "
                    "excludes, so nothing is found in it."
                )


def videos_table(videos: ExportedVideos) -> Table:
    """Returns a table with a row for each video, also for one without masks."""
    columns = {
        "video": TEXT,
        "status": TEXT,
        "length": TEXT,
        "length_s": FLOAT,
        "events": INTEGER,
        "events_s": FLOAT,
        "frames": INTEGER,
        "marked_frames": INTEGER,
        **CLOCK_COLUMNS,
        "reason": TEXT,
    }
    zones = None, *videos.zone_names()
    columns |= {count_column(name, zone): INTEGER for zone in zones for name in videos.class_names}
    columns |= {count_column(None, zone): INTEGER for zone in zones}
    return Table(pa.schema(columns), (_video_row(videos, name) for name in videos.statuses))


def _video_row(videos: ExportedVideos, name: str) -> Row:
    """Returns a video's row. Without masks, it has only a status. `marked_frames` are those with a non-empty mask."""
    status = videos.statuses[name]
    row = {"video": name, "status": status.word, "reason": status.reason or None}
    activity = videos.activities.get(name)
    if activity is None:
        return row
    events = videos.events[name]
    times = {
        **_time_values(0.0, activity.length_s, videos.start_times[name]),
        "length": timecode(activity.length_s),
        "length_s": round(activity.length_s, 3),
        "events_s": round(sum((event.end_s - event.start_s for event in events), 0.0), 3),
    }
    return {
        **row,
        **videos.if_timed(name, times),
        "events": len(events),
        "frames": videos.masks[name].num_frames,
        "marked_frames": activity.num_marked,
        **_track_counts(videos, videos.masks[name]),
    }


def _track_counts(videos: ExportedVideos, video: VideoMasks) -> Row:
    """Counts a video's tracks, in all and by class, in the whole frame and in each zone; returns them by column.

    The result is empty if the masks have no separate objects, or if the video is not tracked yet, which is reported.
    """
    if not object_columns(mask_dataset(videos.config)):
        return {}
    zones = videos.zones_of(video)
    try:
        num_tracks = count_tracks(video, videos.config, zones)
    except NoTracksError as error:
        say(f"gwm: {printable(str(error))}")
        return {}
    return {
        count_column(class_name, zone): num_tracks[class_name, zone]
        for zone in (None, *zones)
        for class_name in (None, *videos.class_names)
    }


def events_table(videos: ExportedVideos) -> Table:
    """Returns a table with a row for each event in each video.

    `event` counts from 1 within a video. `event_id` counts through all videos, and the parts of an event that continues
    in the next file share it.
    """
    videos.counts["events"] = sum(len(events) for events in videos.events.values())
    rows = (
        {
            **videos.if_timed(name, _event_times(event, videos.start_times[name])),
            "video": name,
            "event": position,
            "first_frame": event.first_frame,
            "last_frame": event.last_frame,
            "clearest_frame": event.clearest_frame,
            "zone": event.zone or None,
            "event_id": event.number,
        }
        for name, events in videos.events.items()
        for position, event in enumerate(events, 1)
    )
    columns = {
        "video": TEXT,
        "event": INTEGER,
        **SPAN_COLUMNS,
        **FRAME_COLUMNS,
        "clearest_frame": INTEGER,
        "clearest_s": FLOAT,
        **CLOCK_COLUMNS,
    }
    if videos.config.zones:
        columns["zone"] = TEXT
    columns["event_id"] = INTEGER
    return Table(pa.schema(columns), rows)


def _event_times(event: Event, video_start: StartTime) -> Row:
    return {**_time_values(event.start_s, event.end_s, video_start), "clearest_s": round(event.clearest_s, 3)}


def tracks_table(videos: ExportedVideos) -> Table:
    """Returns a table with a row for each tracked object in each frame: its box, centre of mass, area and zones.

    The column `zone` joins several zones with `|`.
    """
    config = videos.config
    videos.counts["rows"] = 0

    def rows() -> Iterator[Row]:
        for video in videos:
            zones = videos.zones_of(video)
            unknown = {} if has_seconds(video) else {"time_s": None}
            for row in track_rows(video, config, videos.counts, with_hidden=config.hidden):
                yield {**row, **unknown, "zone": "|".join(zones_at(row, zones)) or None}

    columns = {"video": TEXT, "frame_index": INTEGER, "time_s": FLOAT, "object_id": INTEGER}
    if videos.class_names:
        columns["class"] = TEXT
    columns |= dict.fromkeys(BOX_COLUMNS, INTEGER)
    columns |= {"x": FLOAT, "y": FLOAT, "area_px": INTEGER}
    if config.hidden:
        columns["hidden"] = pa.bool_()
    if config.zones:
        columns["zone"] = TEXT
    return Table(pa.schema(columns), rows())


class _LengthUnit(NamedTuple):
    """The unit of length in the table `objects`, and the names of the columns that depend on it."""

    per_px: float
    """The length of a pixel in this unit."""
    path_column: str
    speed_column: str
    area_column: str


def objects_table(videos: ExportedVideos) -> Table:
    """Returns a table with a row for each track: its times, path length, mean speed and area, and visits to zones."""
    config = videos.config
    if config.metres_per_px:
        unit = _LengthUnit(config.metres_per_px, "path_m", "speed_m_per_s", "area_m2")
    else:
        unit = _LengthUnit(1.0, "path_px", "speed_px_per_s", "area_px")
    videos.counts["objects"] = 0

    def rows() -> Iterator[Row]:
        for video in videos:
            zones = videos.zones_of(video)
            sums_by_track = track_sums(track_rows(video, config, videos.counts), zones)
            for sums in sums_by_track.values():
                videos.counts["objects"] += 1
                times = {
                    **_object_times(sums, videos.start_times[video.name], unit),
                    **{f"seconds_{zone}": round(sums.zone_seconds[zone], 3) for zone in zones},
                }
                yield {
                    **_object_row(sums, unit),
                    **videos.if_timed(video.name, times),
                    **{f"entries_{zone}": sums.passages.entries[zone] for zone in zones},
                }

    columns = {"video": TEXT, "object_id": INTEGER}
    if videos.class_names:
        columns["class"] = TEXT
    columns |= SPAN_COLUMNS | FRAME_COLUMNS
    columns |= dict.fromkeys(("seen_s", unit.path_column, unit.speed_column, unit.area_column), FLOAT)
    columns |= CLOCK_COLUMNS
    for zone in videos.zone_names():
        columns |= {f"entries_{zone}": INTEGER, f"seconds_{zone}": FLOAT}
    return Table(pa.schema(columns), rows())


def _object_row(sums: TrackSums, unit: _LengthUnit) -> Row:
    """Returns a track's row without its times, its speed and the columns of zones."""
    mean_area = unit.per_px * unit.per_px * sums.total_area_px / sums.num_frames
    return {
        "video": sums.first["video"],
        "object_id": sums.first["object_id"],
        "class": sums.first["class"],
        "first_frame": sums.first["frame_index"],
        "last_frame": sums.last["frame_index"],
        unit.path_column: _round_to_six_digits(unit.per_px * sums.path_px),
        unit.area_column: _round_to_six_digits(mean_area),
    }


def _object_times(sums: TrackSums, video_start: StartTime, unit: _LengthUnit) -> Row:
    """Returns a track's times and its speed. An object that is visible in only one frame has no speed."""
    first_s = sums.first["time_s"]
    last_s = sums.last["time_s"]
    path = unit.per_px * sums.path_px
    return {
        **_time_values(first_s, last_s + sums.last["duration_s"], video_start),
        "seen_s": round(sums.visible_s, 3),
        unit.speed_column: _round_to_six_digits(path / (last_s - first_s)) if last_s > first_s else None,
    }


def _round_to_six_digits(value: float) -> float:
    """Rounds to six significant digits, which suits lengths in any unit."""
    return float(f"{value:.6g}")


def _time_values(start_s: float, end_s: float, video_start: StartTime) -> Row:
    """Returns the values of SPAN_COLUMNS and CLOCK_COLUMNS for a span of time in a video."""
    return {
        "start": timecode(start_s),
        "end": timecode(end_s),
        "start_s": round(start_s, 3),
        "end_s": round(end_s, 3),
        "duration_s": round(end_s - start_s, 3),
        "clock_start": video_start.time_of_day(start_s),
        "clock_end": video_start.time_of_day(end_s),
        "clock_source": video_start.source or None,
    }


TABLES: Mapping[str, Callable[[ExportedVideos], Table]] = {
    "videos": videos_table,
    "events": events_table,
    "tracks": tracks_table,
    "objects": objects_table,
}
"""The function that builds each table, by the name of its format."""


def write_table(config: ExportConfig) -> Counter[str]:
    """Writes the table that `format` names as CSV or Parquet, and returns the counts for the summary."""
    videos = ExportedVideos(config, Counter())
    table = TABLES[config.format](videos)
    table.write(config)
    if untimed := [name for name, video in videos.masks.items() if not has_seconds(video)]:
        inform(
            f"gwm: times and speeds are empty for inputs that state no frame rate, such as {printable(untimed[0])}, "
            "and no limit in seconds applies to them: gwm segment takes a rate as decode.frame_rate."
        )
    return videos.counts


def arrow_table(config: ExportConfig) -> pa.Table:
    """Returns the table that `format` names in memory, and writes nothing."""
    videos = ExportedVideos(config, Counter())
    table = TABLES[config.format](videos)
    return pa.Table.from_batches(list(table.batches()), table.schema)
