"""When each video began by the time of day, and which files of a camera continue each other."""

import math
import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from itertools import pairwise
from typing import Literal, Protocol

from gwm.common.console import printable, say_once
from gwm.config import ClockConfig
from gwm.extras.recordings.file_names import FileName, read_name, without_numbers
from gwm.media.ffmpeg.clock import Clock

ClockSource = Literal["", "container", "container_end", "name", "chapter"]

ROUNDING_S = 1.0
"""Names and containers state whole seconds."""
LONGEST_GAP_S = 2.0
LONGEST_OVERLAP_S = 5.0
"""Recorders lose a moment between two files, or begin the next at the keyframe before."""
ZONE_STEP_S, FARTHEST_ZONE_S = 15 * 60, 14 * 3600
TIMECODE_DRIFT = 0.002
"""Time codes count 29.97 frames a second as 30."""
YEARS = range(1971, 9000)
FEWEST_COUNTED = 3
"""So many lone files that differ in a short number and in their times are one camera's, not those of as many."""
MOST_NAMED = 3

AMBIGUOUS = (
    "day and month could be swapped in the name of {}: state their order, as in clock.pattern=%d-%m-%Y_%H%M%S"
)
TWO_TIMES = (
    "clock.pattern finds two times in the name of {}, and the first is used as the start; a * in the pattern skips "
    "one"
)
UNMATCHED = "clock.pattern finds no time in the path of {}"
DISAGREEING = (
    "name and container state different times for {}: the name's time is used, unless clock.from_names=false"
)
SAME_TIME = "the time of day may be wrong for {}: another file of the camera states the same time"
LONE_CHAPTER = (
    "there is no time of day for {}: it is a chapter that only states the first chapter's time, and an earlier "
    "chapter is missing"
)
CLOCK_CHANGE = "the offset from UTC is unknown for {}: the clocks were changed in that hour"
MAY_BE_UTC = (
    "the time stated in {} is read as local time: if that camera writes UTC, give clock.time_zone=UTC"
)
NO_STAMPS = (
    "there are no time stamps in {}: if the times are wrong, give gwm segment the true decode.frame_rate"
)


class Recording(Protocol):
    """What it takes of a video, as in `VideoMasks`."""

    name: str
    path: str
    size_px: tuple[int, int]
    clock: Clock


@dataclass(slots=True, kw_only=True)
class StartTime:
    """Where a video lies in time."""

    began: datetime | None = None
    """The time of day at 0:00; it has a time zone only if that is known."""
    source: ClockSource = ""
    camera: str = ""
    follows: str | None = None
    """The video that this one continues."""
    offset_s: float = 0.0
    """Its own 0:00 in the time of that video."""

    def at(self, time_s: float) -> datetime | None:
        """The time of day at a player's time, to the millisecond."""
        if self.began is None:
            return None
        zone = self.began.tzinfo
        try:
            time = (self.began.astimezone(UTC) if zone else self.began) + timedelta(seconds=time_s + 5e-4)
            time = time.replace(microsecond=time.microsecond // 1000 * 1000)
            return time.astimezone(zone) if zone else time
        except OverflowError:
            return None

    def time_of_day(self, time_s: float) -> str | None:
        """The same in ISO 8601."""
        time = self.at(time_s)
        return time.isoformat(timespec="milliseconds") if time else None


@dataclass(slots=True, eq=False)
class _File:
    video: Recording
    name: FileName
    start: StartTime
    zone: tzinfo | None
    doubts: list[str] = field(default_factory=list)

    def seconds(self, fold: int = 0) -> float:
        """Its start since 1970, infinite without one; `fold` as in datetime."""
        if (began := self.start.began) is None:
            return math.inf
        return (began if began.tzinfo else began.replace(tzinfo=self.zone or UTC, fold=fold)).timestamp()

    def order(self) -> tuple[object, ...]:
        """Sorts the files of a camera."""
        clock, natural = self.video.clock, re.sub(r"\d+", lambda digits: digits[0].zfill(20), self.video.name)
        return self.seconds(), self.name.recording, self.name.chapter or 0, clock.timecode_s or 0, natural


def start_times(videos: Sequence[Recording], config: ClockConfig) -> dict[str, StartTime]:
    """Those of all videos of an output, ordered by camera and time. Says what is in doubt."""
    zone = config.zone()
    cameras = _by_camera(
        [_File(v, read_name(v.name, v.path, config.pattern), StartTime(), zone) for v in videos]
    )
    for files in cameras.values():
        has_names = config.from_names and any(
            each.name.time and not each.name.may_be_counter for each in files
        )
        for file in files:
            _choose_time(file, file.name.time if has_names else None, config)
        files.sort(key=_File.order)
        if zone:
            _localize(files, zone)
            files.sort(key=_File.order)
        _join(files)
    ordered = [file for camera in sorted(cameras) for file in cameras[camera]]
    _say_doubts(ordered)
    return {file.video.name: file.start for file in ordered}


def _by_camera(files: Sequence[_File]) -> dict[tuple[str, tuple[int, int]], list[_File]]:
    num_files, lone = Counter(file.name.camera for file in files), defaultdict[str, list[_File]](list)
    for file in files:
        file.start.camera = file.name.camera
        if num_files[file.name.camera] == 1:
            lone[without_numbers(file.name.camera)].append(file)
    for camera, own in lone.items():
        if len({file.name.time or file.video.clock.began for file in own}) == len(own) >= FEWEST_COUNTED:
            for file in own:
                file.start.camera = camera
    cameras = defaultdict[tuple[str, tuple[int, int]], list[_File]](list)
    for file in files:
        cameras[file.start.camera, file.video.size_px].append(file)
    return cameras


def _choose_time(file: _File, named: datetime | None, config: ClockConfig) -> None:
    """A pattern comes first, then a container that is known to state the start, then the name, then any container."""
    clock, start = file.video.clock, file.start
    if clock.began and (stated := datetime.fromisoformat(clock.began)).year in YEARS:
        start.began = stated if clock.meaning in ("start", "end") else stated.replace(tzinfo=None)
        start.source = "container"
        if clock.meaning == "end":
            start.began, start.source = start.at(-clock.length_s), "container_end"
    if named and (config.pattern or clock.meaning in ("unknown", "end")):
        _take_name(file, named, is_asked=bool(config.pattern))
    is_unknown = start.source == "container" and clock.meaning == "unknown"
    doubts = {
        AMBIGUOUS: config.from_names and file.name.is_ambiguous,
        UNMATCHED: config.pattern and not named,
        TWO_TIMES: named and (config.pattern or "").rpartition("/")[2].count("%M") > 1,
        MAY_BE_UTC: is_unknown and file.name.chapter is None and file.zone and config.time_zone != "UTC",
        NO_STAMPS: clock.stamps == "none",
    }
    file.doubts += [doubt for doubt, holds in doubts.items() if holds]


def _take_name(file: _File, named: datetime, *, is_asked: bool) -> None:
    """Where the container has the same moment in UTC, the two tell the offset."""
    if stated := file.start.began:
        ahead_s = (
            named.replace(tzinfo=named.tzinfo or UTC) - stated.replace(tzinfo=stated.tzinfo or UTC)
        ).total_seconds()
        if not file.name.has_seconds and -60 < ahead_s <= 0:
            return
        offset = _as_offset(ahead_s)
        if offset and stated.tzinfo and not named.tzinfo:
            named = named.replace(tzinfo=offset)
        elif not (offset or is_asked or _as_offset(ahead_s + file.video.clock.length_s)):
            file.doubts.append(DISAGREEING)
    file.start.began, file.start.source = named, "name"


def _as_offset(ahead_s: float) -> timezone | None:
    offset_s = round(ahead_s / ZONE_STEP_S) * ZONE_STEP_S
    is_offset = abs(ahead_s - offset_s) <= LONGEST_OVERLAP_S and abs(offset_s) <= FARTHEST_ZONE_S
    return timezone(timedelta(seconds=offset_s)) if is_offset else None


def _localize(files: Sequence[_File], zone: tzinfo) -> None:
    """Puts sorted files into a zone. In the hour that comes twice, only the files before or after tell the offset."""
    unsure = {file: list[int]() for file in files if file.seconds(0) != file.seconds(1)}
    for fold, ordered in enumerate((files, files[::-1])):
        for known, file in pairwise(ordered):
            first, second = (file, known) if fold else (known, file)
            if file in unsure and fold in unsure.get(known, [fold]) and _abuts(first, second, fold):
                unsure[file].append(fold)
    for file in files:
        if len(folds := unsure.get(file, [0])) != 1:
            file.doubts.append(CLOCK_CHANGE)
        elif file.start.began:
            file.start.began = datetime.fromtimestamp(file.seconds(folds[0]), zone)


def _abuts(first: _File, second: _File, fold: int = 0) -> bool:
    after_s, length_s = second.seconds(fold) - first.seconds(fold), first.video.clock.length_s
    return max(length_s / 2, length_s - LONGEST_OVERLAP_S) <= after_s <= length_s + LONGEST_GAP_S


def _is_next_chapter(first: _File, second: _File) -> bool:
    """Whether names, time codes or time stamps go on, whatever the time of day."""
    if first.name.chapter is not None:
        return (second.name.recording, second.name.chapter) == (first.name.recording, first.name.chapter + 1)
    one, two = first.video.clock, second.video.clock
    if one.timecode_s is not None and two.timecode_s is not None and two.timecode_s > one.timecode_s:
        return (
            abs(two.timecode_s - one.timecode_s - one.length_s) < ROUNDING_S + TIMECODE_DRIFT * one.length_s
        )
    return abs(two.start_s - one.start_s - one.length_s) < min(ROUNDING_S, one.length_s) / 4


def _join(files: Sequence[_File]) -> None:
    """Links each of a camera's sorted files to the one that it continues, and gives chapters their own times."""
    stated_s = {file: file.seconds() for file in files}
    for before, file in zip([None, *files], files, strict=False):
        start, is_repeated = file.start, before is not None and stated_s[before] == stated_s[file]
        if before and is_repeated and _is_next_chapter(before, file):
            start.follows, start.offset_s = before.video.name, before.video.clock.length_s
            start.began = before.start.at(start.offset_s)
            start.source = "chapter" if start.began else ""
        elif before and SAME_TIME not in before.doubts and _abuts(before, file):
            after_s, length_s = file.seconds() - before.seconds(), before.video.clock.length_s
            start.follows = before.video.name
            start.offset_s = length_s if round(abs(after_s - length_s), 3) < ROUNDING_S else after_s
        elif start.began and file.name.chapter:
            if is_repeated or not before or before.name.recording != file.name.recording:
                start.began, start.source = None, ""
                file.doubts.append(LONE_CHAPTER)
        elif start.began and is_repeated:
            file.doubts.append(SAME_TIME)


def _say_doubts(files: Sequence[_File]) -> None:
    names = defaultdict[str, list[str]](list)
    for file in files:
        for doubt in file.doubts:
            names[doubt].append(file.video.name)
    for doubt, own in names.items():
        more = f" and {len(own) - MOST_NAMED:,} more" * (len(own) > MOST_NAMED)
        say_once(f"gwm: {doubt.format(printable(', '.join(own[:MOST_NAMED])) + more)}.")
