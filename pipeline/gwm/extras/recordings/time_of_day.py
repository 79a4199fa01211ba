"""Finds the time of day at which each video began, and which files of a camera continue each other.

A time may be stated by the file's name or by its container. A *chapter* is one of several files into which a recorder
has split one recording, and which may all state the first one's time.
"""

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
from gwm.extras.recordings.file_names import FileName, parse_recording_name, without_numbers
from gwm.media.ffmpeg.clock import Clock

ClockSource = Literal["", "container", "container_end", "name", "chapter"]
"""Where a start time comes from, as in the column `clock_source`."""

ROUNDING_S = 1.0
"""Names and containers state whole seconds."""
MAX_GAP_S = 2.0
"""A file continues another across a gap of up to this, because recorders lose a moment between two files."""
MAX_OVERLAP_S = 5.0
"""It may also overlap the other by this much, because some recorders begin it at the keyframe before."""
UTC_OFFSET_STEP_S = 15 * 60
"""Every time zone's offset from UTC is a multiple of this."""
MAX_UTC_OFFSET_S = 14 * 3600
TIMECODE_DRIFT = 0.002
"""The relative error that time codes may have, because they count 29.97 frames a second as 30."""
PLAUSIBLE_YEARS = range(1971, 9000)
"""A container's time in another year is ignored."""
MIN_COUNTER_FILES = 3
"""If this many files differ only in short numbers and in their times, the numbers count files, and not cameras."""
MAX_NAMES = 3
"""A warning names at most this many videos."""

# The warnings, each with a place for the names of the videos.
AMBIGUOUS_DATE = (
    "day and month could be swapped in the name of {}: state their order, as in clock.pattern=%d-%m-%Y_%H%M%S"
)
TWO_TIMES = (
    "clock.pattern finds two times in the name of {}, and the first is used as the start; a * in the pattern skips "
    "one"
)
UNMATCHED_PATTERN = "clock.pattern finds no time in the path of {}"
DISAGREEING_TIMES = (
    "name and container state different times for {}: the name's time is used, unless clock.from_names=false"
)
SAME_TIME = "the time of day may be wrong for {}: another file of the camera states the same time"
MISSING_CHAPTER = (
    "there is no time of day for {}: it is a chapter that only states the first chapter's time, and an earlier "
    "chapter is missing"
)
CLOCK_CHANGE = "the offset from UTC is unknown for {}: the clocks were changed in that hour"
MAY_BE_UTC = (
    "the time stated in {} is read as local time: if that camera writes UTC, give clock.time_zone=UTC"
)


class Recording(Protocol):
    """What this module needs to know of a video. `VideoMasks` has these attributes."""

    name: str
    path: str
    size_px: tuple[int, int]
    clock: Clock


def has_seconds(video: Recording) -> bool:
    """Whether a video's times are known. Frames without time stamps or a stated rate may span milliseconds or days."""
    return video.clock.stamps != "none"


@dataclass(slots=True, kw_only=True)
class StartTime:
    """When a video began, and which file it continues."""

    began: datetime | None = None
    """The time of day when a player shows 0:00. It has a time zone only if that is known."""
    source: ClockSource = ""
    camera: str = ""
    follows: str | None = None
    """The name of the video that this one continues."""
    offset_s: float = 0.0
    """The time from that video's start to this one's."""

    def at(self, time_s: float) -> datetime | None:
        """Converts a player's time to the time of day, rounded to a millisecond. None if unknown or out of range."""
        if self.began is None:
            return None
        zone = self.began.tzinfo
        try:
            began = (
                self.began.astimezone(UTC) if zone else self.began
            )  # so that a change of the clocks is counted
            time = began + timedelta(seconds=time_s + 5e-4)
            time = time.replace(microsecond=time.microsecond // 1000 * 1000)
            return time.astimezone(zone) if zone else time
        except OverflowError:
            return None

    def time_of_day(self, time_s: float) -> str | None:
        """Returns the time of day at a player's time in ISO 8601, or None if it is unknown."""
        time = self.at(time_s)
        return time.isoformat(timespec="milliseconds") if time else None


@dataclass(slots=True, eq=False)
class _File:
    """A video while its `start` is being worked out."""

    video: Recording
    name: FileName
    start: StartTime
    zone: tzinfo | None
    """The user's `clock.time_zone`."""
    warnings: list[str] = field(default_factory=list)

    def unix_start_s(self, fold: int = 0) -> float:
        """Returns its start as Unix time, or infinity if unknown. `fold=1` means the second pass of a repeated hour."""
        began = self.start.began
        if began is None:
            return math.inf
        if not began.tzinfo:
            began = began.replace(tzinfo=self.zone or UTC, fold=fold)
        return began.timestamp()

    def sort_key(self) -> tuple[object, ...]:
        """Orders a camera's files by start, then by chapter, by time code, and by name with its numbers as numbers."""
        padded_name = re.sub(r"\d+", lambda digits: digits[0].zfill(20), self.video.name)
        timecode_s = self.video.clock.timecode_s or 0
        return self.unix_start_s(), self.name.recording, self.name.chapter or 0, timecode_s, padded_name


def start_times(videos: Sequence[Recording], config: ClockConfig) -> dict[str, StartTime]:
    """Returns each video's start by its name, ordered by camera and time. It warns of times that may be wrong."""
    zone = config.zone()
    all_files = [
        _File(video, parse_recording_name(video.name, video.path, config.pattern), StartTime(), zone)
        for video in videos
    ]
    cameras = _group_by_camera(all_files)
    for files in cameras.values():
        uses_names = config.from_names and any(
            file.name.time and not file.name.may_be_counter for file in files
        )
        for file in files:
            if has_seconds(file.video):
                _choose_time(file, file.name.time if uses_names else None, config)
        files.sort(key=_File.sort_key)
        if zone:
            _convert_to_zone(files, zone)
            files.sort(key=_File.sort_key)
        _link_consecutive_files(files)
    ordered = [file for camera in sorted(cameras) for file in cameras[camera]]
    _say_warnings(ordered)
    return {file.video.name: file.start for file in ordered}


def _group_by_camera(files: Sequence[_File]) -> dict[tuple[str, tuple[int, int]], list[_File]]:
    """Sets each file's camera, and groups the files by camera and frame size.

    Files that would each be a camera's only one are given one camera if their numbers seem to be counters.
    """
    num_files_by_camera = Counter(file.name.camera for file in files)
    lone_files = defaultdict[str, list[_File]](list)
    for file in files:
        file.start.camera = file.name.camera
        if num_files_by_camera[file.name.camera] == 1:
            lone_files[without_numbers(file.name.camera)].append(file)
    for camera, similar_files in lone_files.items():
        distinct_times = {file.name.time or file.video.clock.began for file in similar_files}
        if len(distinct_times) == len(similar_files) >= MIN_COUNTER_FILES:
            for file in similar_files:
                file.start.camera = camera
    cameras = defaultdict[tuple[str, tuple[int, int]], list[_File]](list)
    for file in files:
        cameras[file.start.camera, file.video.size_px].append(file)
    return cameras


def _choose_time(file: _File, name_time: datetime | None, config: ClockConfig) -> None:
    """Sets a file's start time and its source, and notes any warnings about them.

    The user's pattern comes first, then a container that is known to state the start, then the name, and then any
    other container.
    """
    clock = file.video.clock
    start = file.start
    container_time = datetime.fromisoformat(clock.began) if clock.began else None
    if container_time and container_time.year in PLAUSIBLE_YEARS:
        has_reliable_zone = clock.meaning in ("start", "end")
        start.began = container_time if has_reliable_zone else container_time.replace(tzinfo=None)
        start.source = "container"
        if clock.meaning == "end":
            start.began = start.at(-clock.length_s)
            start.source = "container_end"
    if name_time and (config.pattern or clock.meaning in ("unknown", "end")):
        _use_name_time(file, name_time, is_from_pattern=bool(config.pattern))

    has_unknown_zone = start.source == "container" and clock.meaning == "unknown"
    conditions = {
        AMBIGUOUS_DATE: config.from_names and file.name.is_ambiguous,
        UNMATCHED_PATTERN: config.pattern and not name_time,
        TWO_TIMES: name_time and (config.pattern or "").rpartition("/")[2].count("%M") > 1,
        MAY_BE_UTC: has_unknown_zone
        and file.name.chapter is None
        and file.zone
        and config.time_zone != "UTC",
    }
    file.warnings += [warning for warning, applies in conditions.items() if applies]


def _use_name_time(file: _File, name_time: datetime, *, is_from_pattern: bool) -> None:
    """Replaces the container's start time by the name's, unless the container has the same minute more exactly.

    If the container has the same moment in UTC, their difference gives the name its time zone. If no time zone explains
    the difference, even with the container stating the end, this notes a warning.
    """
    container_time = file.start.began
    if container_time:
        name_as_utc = name_time.replace(tzinfo=name_time.tzinfo or UTC)
        container_as_utc = container_time.replace(tzinfo=container_time.tzinfo or UTC)
        ahead_s = (name_as_utc - container_as_utc).total_seconds()
        if not file.name.has_seconds and -60 < ahead_s <= 0:
            return
        offset = _as_utc_offset(ahead_s)
        if offset and container_time.tzinfo and not name_time.tzinfo:
            name_time = name_time.replace(tzinfo=offset)
        elif not (offset or is_from_pattern or _as_utc_offset(ahead_s + file.video.clock.length_s)):
            file.warnings.append(DISAGREEING_TIMES)
    file.start.began = name_time
    file.start.source = "name"


def _as_utc_offset(difference_s: float) -> timezone | None:
    """Returns the time zone whose offset is within a few seconds of this difference, or None if there can be none."""
    offset_s = round(difference_s / UTC_OFFSET_STEP_S) * UTC_OFFSET_STEP_S
    is_offset = abs(difference_s - offset_s) <= MAX_OVERLAP_S and abs(offset_s) <= MAX_UTC_OFFSET_S
    return timezone(timedelta(seconds=offset_s)) if is_offset else None


def _convert_to_zone(files: Sequence[_File], zone: tzinfo) -> None:
    """Gives the start times of a camera's sorted files this time zone.

    When the clocks go back, one hour comes twice. A file in it belongs to the first pass (fold 0) if it continues an
    earlier file, and to the second if a later file continues it. With neither or both, it gets a warning and no zone.
    """
    possible_folds: dict[_File, list[int]] = {
        file: [] for file in files if file.unix_start_s(0) != file.unix_start_s(1)
    }
    for fold, ordered in enumerate((files, files[::-1])):
        for neighbour, file in pairwise(ordered):
            first, second = (file, neighbour) if fold else (neighbour, file)
            neighbour_fits_fold = fold in possible_folds.get(neighbour, [fold])
            if file in possible_folds and neighbour_fits_fold and _starts_at_end_of(first, second, fold):
                possible_folds[file].append(fold)
    for file in files:
        folds = possible_folds.get(file, [0])
        if len(folds) != 1:
            file.warnings.append(CLOCK_CHANGE)
        elif file.start.began:
            file.start.began = datetime.fromtimestamp(file.unix_start_s(folds[0]), zone)


def _starts_at_end_of(first: _File, second: _File, fold: int = 0) -> bool:
    """Tells whether, by their start times, the second file begins about when the first one ends."""
    between_starts_s = second.unix_start_s(fold) - first.unix_start_s(fold)
    length_s = first.video.clock.length_s
    return max(length_s / 2, length_s - MAX_OVERLAP_S) <= between_starts_s <= length_s + MAX_GAP_S


def _is_next_chapter(first: _File, second: _File) -> bool:
    """Tells whether the second file's name, time code or time stamps continue the first's, whatever the time of day.

    Only a chapter's number counts in a name. A plain counter also rises between unrelated recordings.
    """
    if first.name.chapter is not None:
        return (second.name.recording, second.name.chapter) == (first.name.recording, first.name.chapter + 1)
    length_s = first.video.clock.length_s
    first_code_s = first.video.clock.timecode_s
    second_code_s = second.video.clock.timecode_s
    if first_code_s is not None and second_code_s is not None and second_code_s > first_code_s:
        return abs(second_code_s - first_code_s - length_s) < ROUNDING_S + TIMECODE_DRIFT * length_s
    gap_s = second.video.clock.start_s - first.video.clock.start_s - length_s
    return abs(gap_s) < min(ROUNDING_S, length_s) / 4


def _link_consecutive_files(files: Sequence[_File]) -> None:
    """Links each of a camera's sorted files to the one that it continues, and gives chapters their own start times."""
    stated_start_s = {file: file.unix_start_s() for file in files}
    for previous, file in zip([None, *files], files, strict=False):
        start = file.start
        repeats_time = previous is not None and stated_start_s[previous] == stated_start_s[file]
        if previous and repeats_time and _is_next_chapter(previous, file):
            start.follows = previous.video.name
            start.offset_s = previous.video.clock.length_s
            start.began = previous.start.at(start.offset_s)
            start.source = "chapter" if start.began else ""
        elif previous and SAME_TIME not in previous.warnings and _starts_at_end_of(previous, file):
            between_starts_s = file.unix_start_s() - previous.unix_start_s()
            length_s = previous.video.clock.length_s
            is_seamless = round(abs(between_starts_s - length_s), 3) < ROUNDING_S
            start.follows = previous.video.name
            start.offset_s = length_s if is_seamless else between_starts_s
        elif start.began and file.name.chapter:
            if repeats_time or not previous or previous.name.recording != file.name.recording:
                start.began = None
                start.source = ""
                file.warnings.append(MISSING_CHAPTER)
        elif start.began and repeats_time:
            file.warnings.append(SAME_TIME)


def _say_warnings(files: Sequence[_File]) -> None:
    """Prints each kind of warning once, with the first few videos to which it applies."""
    names_by_warning = defaultdict[str, list[str]](list)
    for file in files:
        for warning in file.warnings:
            names_by_warning[warning].append(file.video.name)
    for warning, names in names_by_warning.items():
        more = f" and {len(names) - MAX_NAMES:,} more" if len(names) > MAX_NAMES else ""
        say_once(f"gwm: {warning.format(printable(', '.join(names[:MAX_NAMES])) + more)}.")
