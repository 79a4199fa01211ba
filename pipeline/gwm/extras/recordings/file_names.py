"""Reads from a recording's path when it began, and which camera made it.

A *layout* is a regular expression in which strftime's codes, such as %Y, stand for the parts of a time. Its groups that
are named `between` match text between those parts, which belongs to the camera's name. The camera's name is what is
left of the path without everything that differs between one camera's files.

For example, the layout `%Y-%m-%d/%H/(?P<between>[^/]+/)%M[.]%S$` reads `2023-04-14/07/front/38.34.mp4` as 07:38:34 on
14 April 2023, by the camera `front`.
"""

import re
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone
from functools import cache
from typing import NamedTuple

MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
CODE_PATTERNS = {
    "Y": r"199\d|20\d\d",
    "y": r"\d\d",
    **dict.fromkeys("mdHIMSAB", r"\d\d|(?<!\d)\d(?!\d)"),
    "b": rf"(?:{'|'.join(MONTHS)})[a-z]*",
    "j": r"\d{3}",
    "f": r"\d{1,6}",
    "p": "[ap]m",
    "s": r"\d{10}(?:\d{3})?",
    "z": r"(?:UTC|GMT)?[-+]\d\d?(?:[:_]?\d\d)?|Z|UTC|GMT",
}
"""What each of strftime's codes matches. Here, A and B are a day and a month in either order."""

NUMERIC_DATES = (r"%Y[-_./年]?%m[-_./月]?%d日?", r"%A[-_.]?%B[-_.]?%Y")
"""Dates such as 2024-05-28 and 28.05.2024."""
DATES = (*NUMERIC_DATES, r"%d[-_ ]?%b[-_ ]?%Y", r"%b[-_ ]%d,?[-_ ]%Y")
"""Those, and dates such as 28May2024 and May 28, 2024."""
DATE_TIME_SEPARATOR = r"(?:(?P<iso>T)|[ _]at[ _]|[-_., @]{0,3})"
TIME_WITH_SECONDS = (
    r"%H(?P<mark>[-_.:h时時 ])?(?P<M>\d\d)(?(mark)(?:(?P=mark)|[m分]))(?P<S>\d\d)s?(?:\.?(?P<f>\d{3}|\d{6}))?"
)
"""Times such as 143000, 14-30-00 and 14h30m00s, possibly with a fraction. `mark` is the separator after the hour."""
TIME_WITHOUT_SECONDS = r"%H(?(iso)[-_.:]?|[-.:h])(?P<M>\d\d)(?![-_.:]\d)"
"""Times such as 14-30. Except after ISO's T they need a separator, because four digits may be a counter."""
AM_PM = r"(?:[\s_-]?%p(?![a-z]))?"
OFFSET = r"[01]\d[:_]?(?:00|30|45)(?![:_]?\d)"
"""An offset from UTC without its sign."""
TIME_ZONE = (
    r"(?:[ _]?(?P<z>Z|(?:UTC|GMT)(?:[-+]\d\d?(?::?\d\d)?)?"
    rf"|(?(iso)[-+]|(?:\+|(?<=\.\d\d)-)){OFFSET})(?![a-z]))?"
)
"""An optional time zone. A hyphen is often a separator, so it is a minus only in ISO times and after dotted ones."""
FOLDERS_BETWEEN = r"/(?P<between>(?:[^/]+/){0,3}?(?:[^/]*?[-_ ])??)"
"""Up to three folders and the start of a file's name, between a folder with the date and the time in that name."""
UTC_LAYOUTS = (
    r"PXL_%Y%m%d_%H%M%S%f",  # Google Pixel: PXL_20220831_003137144
    r"%Y-%m-%d/%H/(?P<between>[^/]+/)%M\.%S$",  # Frigate: 2023-04-14/07/front/38.34
)
"""The layouts of recorders that are known to write UTC."""
DATE_THEN_TIME = tuple(
    date + DATE_TIME_SEPARATOR + time + AM_PM + TIME_ZONE
    for time in (TIME_WITH_SECONDS, TIME_WITHOUT_SECONDS)
    for date in DATES
)
"""What most recorders write, such as MDAlarm_20240115-143022 or Door - 2-19-2020, 11.21.12pm."""
HOUR_FOLDER_WITH_UNITS = "".join(["%Y", "Y?", "%m", "M?", "%d", "D?", "%H", "H?"])
"""A folder whose numbers may each be followed by the letter of their unit: 2022Y03M09D14H, or 2022030914."""
MINUTE_FILE_WITH_UNITS = "".join([r"(?:E\d)?", "%M", "M", "%S", "S", r"\d*"])
"""A file in such a folder, possibly with an event's kind before it and its length behind: E122M37S23."""
LAYOUTS = (
    *UTC_LAYOUTS,
    *DATE_THEN_TIME,
    f"{HOUR_FOLDER_WITH_UNITS}/{MINUTE_FILE_WITH_UNITS}",  # Yi, Xiaomi: 2022Y03M09D14H/22M37S23
    r"%Y%m%d/(?P<H>\d\d)/(?P<M>\d\d)$",  # Wyze, ATOM Cam: 20260101/12/34
    # Dahua, ZLMediaKit: 2025-01-10/001/dav/08/08.00.00
    *(date + FOLDERS_BETWEEN + TIME_WITH_SECONDS + AM_PM for date in NUMERIC_DATES),
)
"""All known layouts. The first that gives a valid time is used, and its match must end in the file's own name."""

DATED_FOLDER = re.compile(
    r"""
    (?<!\d) (?:
        (?:19|20)\d\d [-_./Y]? [01]\d                       # a month, as 2024-05,
        (?: [-_./M]? [0-3]\d D?                             # perhaps with its day,
            (?: [-_ T]? \d\d (?:[-_.:]?\d\d){0,2} H? )?     # and then perhaps with a time
        )?
        | \d\d [-_.] \d\d [-_.] 20\d\d                      # or a day, as 28.05.2024
    ) (?!\d)
    | (?<=DCIM/) \d{3}                                      # or the counter in DCIM/100GOPRO
    """,
    re.VERBOSE,
)
"""What differs between the folders of one camera."""
CHANNEL = r"((?<![a-z])(?:cam|camera|ch|channel)[-_ ]?\d{1,3}(?!\d))"
"""A camera's number, such as ch02. It is group 1 of the next two patterns, so that replacing them by it keeps it."""
COUNTER = re.compile(
    CHANNEL
    + r"""
    | \[.*?\]                                   # flags, as [M][0@0]
    | (?<![\d.]) \d\d [-.:] \d\d [-.:] \d\d     # a time, as 08.00.00
    | \d+ (?=\D*$)                              # the last number
    | \d{3,}                                    # any long number
    """,
    re.IGNORECASE | re.VERBOSE,
)
"""What differs between one camera's files without a date."""
VARYING_AFTER_TIME = re.compile(
    CHANNEL
    + r"""
    | \[.*?\]                                   # flags, as [M][0@0]
    | \d+ (?:[-.:]\d+){2,} (?:\s?[ap]m)?        # the end time, as 08.59.59
    | (?<![a-z\d]) (?!0\d+F$) (?=[a-f]*\d) [\da-f]{5,} (?![a-z\d])  # a size in hex, but not 0001F of a front camera
    | \d{3,}                                    # any long number
    | (?:part|seg) [-_ ]? \d+                   # the number of a part
    | (?<![a-z]) [NEPM] (?=[FRI]$)              # a dashcam's mode, as the N of _NF
    """,
    re.IGNORECASE | re.VERBOSE,
)
"""What differs between one camera's files after their start time."""
EXTENSION = re.compile(r"\.(?:[a-zA-Z]\w{1,4}|26[45]|3gp)$")
"""A file's extension, but not the seconds of a time such as 14.30.00."""
AXIS_FILE = re.compile(r"(?<![^/])(\d{8}_\d{6})_[0-9A-F]{4}(?=\.mkv$)")
"""Axis names a file by its time (group 1) and four random digits."""
AXIS_FOLDER = re.compile(r"(?:\d{8}/\d\d/)?\d{8}_\d{6}_[0-9A-F]{4}_([0-9A-F]{12})/")
"""Axis gives each recording a folder that ends in the camera's serial number (group 1)."""
GOPRO = re.compile(
    r"(?<![^/])(?:GOPR|G(?P<codec>[PHXLS])(?P<chapter>\d\d))(?P<recording>\d{4})$", re.IGNORECASE
)
"""GoPro splits a recording into chapters: GOPR1234, GP011234 and so on, or GH011234, GH021234 and so on."""


class FileName(NamedTuple):
    """What a path says about a recording."""

    camera: str
    """The video's name without dates, times and counters."""
    time: datetime | None = None
    is_ambiguous: bool = False
    """Whether it has no `time` because day and month could be swapped."""
    may_be_counter: bool = False
    """Whether the `time` may be a misread counter, as in 2024-05-28/000123.mp4."""
    has_seconds: bool = True
    chapter: int | None = None
    """The file's position in a GoPro recording, from 0."""
    recording: str = ""
    """The number of that recording."""


def parse_recording_name(name: str, path: str = "", pattern: str | None = None) -> FileName:
    """Reads the start time and the camera from a video's name.

    Args:
        name: the video's name in the output.
        path: its whole path, which ends in the name, and whose further folders may have the date.
        pattern: the user's `clock.pattern`. Without one, the layouts of known recorders are tried.
    """
    name = name.partition("?")[0]
    path = _path_ending_in(name, path.partition("?")[0])
    if pattern is None and AXIS_FILE.search(path):
        name = _without_axis_noise(name)
        path = _path_ending_in(name, _without_axis_noise(path))
    name_start = len(path) - len(name)
    stem = EXTENSION.sub("", path)
    for layout in LAYOUTS if pattern is None else [_layout_of(pattern)]:
        match = _compile_layout(layout, is_builtin=pattern is None).search(stem if pattern is None else path)
        if not match:
            continue
        fields = {code: text for code, text in match.groupdict().items() if text}
        times = _possible_times(fields | ({"z": "Z"} if layout in UTC_LAYOUTS else {}))
        if not times:
            continue
        camera, has_hour_folder = _camera_around_time(match, fields, stem, name_start)
        is_bare_number = FOLDERS_BETWEEN in layout and "mark" not in fields and not has_hour_folder
        return FileName(
            camera=camera,
            time=times[0] if len(times) == 1 else None,
            is_ambiguous=len(times) > 1,
            may_be_counter=is_bare_number and fields["H"] == "00",
            has_seconds="S" in fields or "s" in fields,
        )
    return _read_name_without_time(stem[name_start:])


def _path_ending_in(name: str, path: str) -> str:
    """Returns the path if it ends in the name, and else the name alone."""
    return path if path.endswith(name) else name


def _without_axis_noise(path: str) -> str:
    """Reduces an Axis recording's folder to the camera's serial number, and its file's name to the time."""
    return AXIS_FILE.sub(r"\1", AXIS_FOLDER.sub(r"\1/", path))


def _camera_around_time(
    match: re.Match[str], fields: Mapping[str, str], stem: str, name_start: int
) -> tuple[str, bool]:
    """Builds a camera's name from the text before, within and after a matched time, from `name_start` of the path on.

    It also returns whether a folder between the date and the time repeats the hour, which confirms that it is a time.
    """
    hour = fields.get("H")
    spans = [match.span(group) for group in fields if group.startswith("between")]
    within = "/".join(match.string[max(name_start, start) : stop] for start, stop in spans)
    within, num_hour_folders = re.subn(rf"(?<![^/]){hour}(?:hour)?/(?=[^/]*$)", "", within)
    before = stem[name_start : match.start()]
    summer_time_or_padded_counter = r"DST$|(?<!\d)0\d{3,}(?=[^/]*$)"
    before = re.sub(summer_time_or_padded_counter, "", before)
    hour_folder_in_day_folder = rf"(?<=\d\d/){hour}/(?=[^/]*$)"
    before = re.sub(hour_folder_in_day_folder, "", before)
    after = VARYING_AFTER_TIME.sub(r"\1", stem[max(name_start, match.end()) :])
    return _clean_camera_name(f"{before}{within}{after}"), num_hour_folders > 0


def _read_name_without_time(stem: str) -> FileName:
    """Reads the camera, and any GoPro chapter, from a name without its extension that states no time."""
    folder, slash, file = stem.rpartition("/")
    gopro = GOPRO.match(file)
    if not gopro:
        return FileName(_clean_camera_name(folder + slash + COUNTER.sub(r"\1", file)))
    chapter = int(gopro["chapter"] or 0)
    if (gopro["codec"] or "P").upper() != "P":  # only GOPR and GP count from 0
        chapter -= 1
    return FileName(
        _clean_camera_name(f"{folder}{slash}GoPro"), chapter=chapter, recording=gopro["recording"]
    )


def without_numbers(camera: str) -> str:
    """Removes all numbers from a camera's name, except for that of a channel."""
    return _clean_camera_name(re.sub(CHANNEL + r"|\d+", r"\1", camera, flags=re.IGNORECASE))


def _clean_camera_name(name: str) -> str:
    """Removes dated folders from a name, and the repeated or dangling separators that removals have left."""
    parts = DATED_FOLDER.sub("", name).split("/")
    cleaned = [re.sub(r"([-_ .,])[-_ .,]+", r"\1", part).strip("-_ .,") for part in parts]
    return "/".join(part for part in cleaned if part)


def _layout_of(pattern: str) -> str:
    """Converts a user's pattern to a layout. A * in it matches any text within one folder's or file's name."""
    first, *others = map(re.escape, pattern.split("*"))
    return first + "".join(f"(?P<between{number}>[^/]*?){text}" for number, text in enumerate(others))


@cache
def _compile_layout(layout: str, *, is_builtin: bool) -> re.Pattern[str]:
    """Compiles a layout, with a named group for each code. No match begins or ends inside a number.

    Of a repeated code, only one is captured. In a built-in layout that is the last. In a user's pattern it is in the
    part of the path nearest to the file, and the first one there, because a second time in a name is the end.
    """

    def group_for(code_match: re.Match[str]) -> str:
        code = code_match[0]
        letter = code_match[1]
        before = layout[: code_match.start()]
        after = layout[code_match.end() :]
        if is_builtin:
            is_captured = code not in after
        else:
            # The slash in a wildcard's [^/] separates no folders.
            in_later_parts = after.replace("[^/]", "").partition("/")[2]
            earlier_in_part = before.replace("[^/]", "").rpartition("/")[2]
            is_captured = code not in in_later_parts and code not in earlier_in_part
        opening = f"(?P<{letter}>" if is_captured else "(?:"
        return f"{opening}{CODE_PATTERNS[letter]})"

    not_inside_number = r"(?!(?<=\d)\d)"
    ends_in_file_name = "(?=[^/]*$)" if is_builtin else ""
    body = re.sub(r"%(.)", group_for, layout)
    return re.compile(not_inside_number + body + not_inside_number + ends_in_file_name, re.IGNORECASE)


def _possible_times(fields: Mapping[str, str]) -> list[datetime]:
    """Returns the valid times that the matched codes can mean: none, one, or two if day and month could be swapped."""
    if "s" in fields:  # Unix time, in seconds or milliseconds
        return [datetime.fromtimestamp(int(fields["s"].ljust(13, "0")) / 1000, UTC)]
    numbers = {code: int(text) for code, text in fields.items() if text.isdecimal()}
    year = numbers.get("Y") or 2000 + numbers["y"]
    hour = numbers.get("H", numbers.get("I", 0))
    if "p" in fields and hour <= 12:
        hour = hour % 12 + (12 if fields["p"].lower() == "pm" else 0)
    microsecond = int(fields.get("f", "").ljust(6, "0"))
    time_of_day = hour, numbers.get("M", 0), numbers.get("S", 0), microsecond
    if "A" in numbers:
        months_and_days = {(numbers["A"], numbers["B"]), (numbers["B"], numbers["A"])}
    else:
        month = MONTHS.index(fields["b"][:3].lower()) + 1 if "b" in fields else numbers.get("m", 1)
        months_and_days = {(month, numbers.get("d", 1))}
    times = []
    for month, day in months_and_days:
        with suppress(ValueError):
            zone = _parse_time_zone(fields["z"]) if "z" in fields else None
            time = datetime(year, month, day, *time_of_day, tzinfo=zone)
            times.append(time + timedelta(days=numbers.get("j", 1) - 1))  # %j is the day of the year
    return times


def _parse_time_zone(text: str) -> timezone:
    """Parses an offset such as +02:00 or UTC-5. A text without one, such as Z, means UTC."""
    match = re.search(r"([-+])(\d\d?)[:_]?(\d\d)?$", text)
    if not match:
        return UTC
    offset = timedelta(hours=int(match[2]), minutes=int(match[3] or 0))
    return timezone(-offset if match[1] == "-" else offset)
