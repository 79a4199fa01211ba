"""Tables of when and where something was: videos, events, tracks and objects."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict
from functools import partial

import pyarrow as pa

from gwm.common.console import Progress, printable, say, say_once
from gwm.common.errors import GwmError
from gwm.config import ExportConfig
from gwm.extras.export.shards import CheckedExport, NoTracksError, is_sharp_enough, mask_dataset, why_left_out
from gwm.extras.export.tables import REAL, TEXT, WHOLE, Row, Table, count_column
from gwm.extras.export.track_rows import BOX, count_tracks, track_rows, track_sums, zones_at
from gwm.extras.recordings.events import Activity, activity_of, find_events, timecode
from gwm.extras.recordings.status import Statuses, untrusted_in_words
from gwm.extras.recordings.time_of_day import StartTime, start_times
from gwm.extras.recordings.videos import VideoMasks, shards_by_video
from gwm.extras.recordings.zones import Zones
from gwm.media.images import Mask
from gwm.roi import RegionsOfInterest

SPAN = {"start": TEXT, "end": TEXT, "start_s": REAL, "end_s": REAL, "duration_s": REAL}
FRAMES = {"first_frame": WHOLE, "last_frame": WHOLE}
CLOCK = {"clock_start": TEXT, "clock_end": TEXT, "clock_source": TEXT}


class Recordings:
    """The videos of an export with their events and statuses. It says which are not to be trusted."""

    def __init__(self, config: ExportConfig, counts: Counter[str]) -> None:
        self.config, self.counts, output = config, counts, mask_dataset(config)
        self.class_names = [category.name for category in output.record.classes]
        self._roi = RegionsOfInterest.of(output) if config.zones else RegionsOfInterest({})
        entries = [each for each in output.entries() if not why_left_out(config, each.unit, each.source)]
        shards = shards_by_video(entries)
        known = Statuses(output, entries, config.changes.videos if isinstance(config, CheckedExport) else ())
        if not shards and not (known.names and config.format == "videos"):
            untrusted = untrusted_in_words(known.incomplete)
            raise GwmError(
                f"format={config.format} needs masks of videos, and {config.masks} has none"
                + (f"; {untrusted}" if untrusted else ".")
            )
        self._zones = Zones.read(config.zones, config.decode, known.names) if config.zones else None
        self.videos, self.activities = dict[str, VideoMasks](), dict[str, Activity]()
        is_kept = partial(is_sharp_enough, config=config)
        with Progress("events", unit="videos", total=len(shards)) as progress:
            for name, own in shards.items():
                self.videos[name] = video = VideoMasks(output, own, config.decode, config.images)
                self._say_unwatched(video, zones := self.zones_of(video))
                self.activities[name] = activity_of(video, config.events, config.decode, zones, is_kept)
                counts.update(videos=1, errors=sum(entry.num_errors for entry in own))
                progress.advance()
        self.starts = start_times([*self.videos.values()], config.clock)
        self.events = find_events(self.activities, self.starts, config.events)
        self.statuses = {
            name: known.of(name, self.activities.get(name), has_events=bool(self.events.get(name)))
            for name in known.names
        }
        counts.update(status.word for status in self.statuses.values() if status.reason)
        if untrusted := untrusted_in_words(self.statuses):
            say(f"gwm: {untrusted}")

    def __iter__(self) -> Iterator[VideoMasks]:
        """The videos that have masks, while progress is shown."""
        with Progress("export", unit="videos", total=len(self.videos)) as progress:
            for video in self.videos.values():
                yield video
                progress.advance(**self.counts)

    def zones_of(self, video: VideoMasks) -> Mapping[str, Mask]:
        """A video's zones by their names."""
        return self._zones.masks(video.name, video.size_px) if self._zones else {}

    def zone_names(self) -> list[str]:
        """The sorted names of the zones of all videos."""
        return sorted({zone for video in self.videos.values() for zone in self.zones_of(video)})

    def _say_unwatched(self, video: VideoMasks, zones: Mapping[str, Mask]) -> None:
        if zones and (watched := self._roi.watched(video.name, video.size_px)) is not None:
            for name in (name for name, zone in zones.items() if not (zone & watched).any()):
                say_once(
                    f"gwm: the zone {printable(name)} lies in an area that decode.roi or decode.ignore of gwm segment "
                    "excludes, so nothing is found in it."
                )


def videos_table(recordings: Recordings) -> Table:
    """A row for each video, also for one without masks."""

    def rows() -> Iterator[Row]:
        for name, status in recordings.statuses.items():
            row: Row = {"video": name, "status": status.word, "reason": status.reason or None}
            if activity := recordings.activities.get(name):
                row = {
                    **row,
                    **_times(0.0, activity.length_s, recordings.starts[name]),
                    "length": timecode(activity.length_s),
                    "length_s": round(activity.length_s, 3),
                    "events": len(events := recordings.events[name]),
                    "events_s": round(sum((each.end_s - each.start_s for each in events), 0.0), 3),
                    "frames": recordings.videos[name].num_frames,
                    "marked_frames": activity.num_marked,
                    **_tracks_by_class(recordings, recordings.videos[name]),
                }
            yield row

    columns = {"video": TEXT, "status": TEXT, "length": TEXT, "length_s": REAL, "events": WHOLE}
    columns |= {"events_s": REAL, "frames": WHOLE, "marked_frames": WHOLE, **CLOCK, "reason": TEXT}
    for zone in (None, *recordings.zone_names()):
        columns |= {count_column(name, zone): WHOLE for name in recordings.class_names}
    return Table(pa.schema(columns), rows())


def _tracks_by_class(recordings: Recordings, video: VideoMasks) -> Row:
    """The columns that count a video's tracks of each class; none without classes, or until it is tracked."""
    if not recordings.class_names:
        return {}
    zones = recordings.zones_of(video)
    try:
        found = count_tracks(video, recordings.config, zones)
    except NoTracksError as error:
        say(f"gwm: {printable(str(error))}")
        return {}
    return {
        count_column(name, zone): found[name, zone]
        for zone in (None, *zones)
        for name in recordings.class_names
    }


def events_table(recordings: Recordings) -> Table:
    """A row for each event in each video."""
    recordings.counts["events"] = sum(map(len, recordings.events.values()))
    rows = (
        {
            **asdict(event),
            **_times(event.start_s, event.end_s, recordings.starts[name]),
            "video": name,
            "event": number,
            "clearest_s": round(event.clearest_s, 3),
            "zone": event.zone or None,
            "event_id": event.number,
        }
        for name, events in recordings.events.items()
        for number, event in enumerate(events, 1)
    )
    columns = {"video": TEXT, "event": WHOLE, **SPAN, **FRAMES, "clearest_frame": WHOLE, "clearest_s": REAL}
    columns |= CLOCK | ({"zone": TEXT} if recordings.config.zones else {}) | {"event_id": WHOLE}
    return Table(pa.schema(columns), rows)


def tracks_table(recordings: Recordings) -> Table:
    """A row for each object in each frame."""
    config, counts = recordings.config, recordings.counts
    counts["rows"] = 0

    def rows() -> Iterator[Row]:
        for video in recordings:
            zones = recordings.zones_of(video)
            for row in track_rows(video, config, counts, hidden=config.hidden):
                yield {**row, "zone": "|".join(zones_at(row, zones)) or None}

    columns = {"video": TEXT, "frame_index": WHOLE, "time_s": REAL, "object_id": WHOLE}
    if recordings.class_names:
        columns["class"] = TEXT
    columns |= dict.fromkeys(BOX, WHOLE) | {"x": REAL, "y": REAL, "area_px": WHOLE}
    columns |= ({"hidden": pa.bool_()} if config.hidden else {}) | ({"zone": TEXT} if config.zones else {})
    return Table(pa.schema(columns), rows())


def objects_table(recordings: Recordings) -> Table:
    """A row for each object."""
    config, counts, scale = recordings.config, recordings.counts, recordings.config.metres_per_px or 1.0
    path, speed, area = (
        ("path_m", "speed_m_per_s", "area_m2")
        if config.metres_per_px
        else ("path_px", "speed_px_per_s", "area_px")
    )
    counts["objects"] = 0

    def rows() -> Iterator[Row]:
        for video in recordings:
            zones = recordings.zones_of(video)
            for number, sums in track_sums(track_rows(video, config, counts), zones).items():
                first_s, last_s = sums.first["time_s"], sums.last["time_s"]
                counts["objects"] += 1
                yield {
                    "video": video.name,
                    "object_id": number,
                    "class": sums.first["class"],
                    **_times(first_s, last_s + sums.last["duration_s"], recordings.starts[video.name]),
                    "first_frame": sums.first["frame_index"],
                    "last_frame": sums.last["frame_index"],
                    "seen_s": round(sums.seen_s, 3),
                    path: _rounded(scale * sums.path_px),
                    speed: _rounded(scale * sums.path_px / (last_s - first_s)) if last_s > first_s else None,
                    area: _rounded(scale * scale * sums.area_px / sums.num_seen),
                    **{f"entries_{zone}": sums.entries[zone] for zone in zones},
                    **{f"seconds_{zone}": round(sums.seconds[zone], 3) for zone in zones},
                }

    columns = {"video": TEXT, "object_id": WHOLE}
    if recordings.class_names:
        columns["class"] = TEXT
    columns |= SPAN | FRAMES
    columns |= dict.fromkeys(("seen_s", path, speed, area), REAL) | CLOCK
    for zone in recordings.zone_names():
        columns |= {f"entries_{zone}": WHOLE, f"seconds_{zone}": REAL}
    return Table(pa.schema(columns), rows())


def _rounded(value: float) -> float:
    return float(f"{value:.6g}")


def _times(start_s: float, end_s: float, start: StartTime) -> Row:
    """The columns of SPAN and CLOCK."""
    return {
        "start": timecode(start_s),
        "end": timecode(end_s),
        "start_s": round(start_s, 3),
        "end_s": round(end_s, 3),
        "duration_s": round(end_s - start_s, 3),
        "clock_start": start.time_of_day(start_s),
        "clock_end": start.time_of_day(end_s),
        "clock_source": start.source or None,
    }


TABLES: Mapping[str, Callable[[Recordings], Table]] = {
    "videos": videos_table,
    "events": events_table,
    "tracks": tracks_table,
    "objects": objects_table,
}


def write_table(config: ExportConfig) -> Counter[str]:
    """Writes the one of TABLES that `format` names."""
    TABLES[config.format](recordings := Recordings(config, Counter())).write(config)
    return recordings.counts


def arrow_table(config: ExportConfig) -> pa.Table:
    """The one of TABLES that `format` names, in memory."""
    table = TABLES[config.format](Recordings(config, Counter()))
    return pa.Table.from_batches([*table.batches()], table.schema)
