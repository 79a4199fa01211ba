"""What the path of a recording tells: when it began, and which camera made it."""

import re
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone
from functools import cache
from typing import NamedTuple

MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
CODES = {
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
"""Those of strftime. A and B are a day and a month in either order."""

DATE = r"%Y[-_./年]?%m[-_./月]?%d日?"
DATES = (DATE, r"%A[-_.]?%B[-_.]?%Y", r"%d[-_ ]?%b[-_ ]?%Y", r"%b[-_ ]%d,?[-_ ]%Y")
THEN = r"(?:(?P<iso>T)|[ _]at[ _]|[-_., @]{0,3})"
TIME = (
    r"%H(?P<mark>[-_.:h时時 ])?(?P<M>\d\d)(?(mark)(?:(?P=mark)|[m分]))(?P<S>\d\d)s?(?:\.?(?P<f>\d{3}|\d{6}))?"
)
MINUTE = r"%H(?(iso)[-_.:]?|[-.:h])(?P<M>\d\d)(?![-_.:]\d)"
"""Four digits after a date may be a counter."""
HALF_DAY = r"(?:[\s_-]?%p(?![a-z]))?"
OFFSET = r"[01]\d[:_]?(?:00|30|45)(?![:_]?\d)"
ZONE = rf"(?:[ _]?(?P<z>Z|(?:UTC|GMT)(?:[-+]\d\d?(?::?\d\d)?)?|(?(iso)[-+]|(?:\+|(?<=\.\d\d)-)){OFFSET})(?![a-z]))?"
FOLDERS = r"/(?P<between>(?:[^/]+/){0,3}?(?:[^/]*?[-_ ])??)"
IN_UTC = (
    r"PXL_%Y%m%d_%H%M%S%f",  # Google Pixel
    r"%Y-%m-%d/%H/(?P<between>[^/]+/)%M\.%S$",  # Frigate
)
LAYOUTS = (
    *IN_UTC,
    *(date + THEN + time + HALF_DAY + ZONE for time in (TIME, MINUTE) for date in DATES),
    r"%YY?%mM?%dD?%HH?/(?:E\d)?%MM%SS\d*",  # Yi, Xiaomi
    r"%Y%m%d/(?P<H>\d\d)/(?P<M>\d\d)$",  # Wyze, ATOM Cam
    *(date + FOLDERS + TIME + HALF_DAY for date in DATES[:2]),  # Dahua, ZLMediaKit
)
"""The first that matches counts. Each ends in the file's own name."""
DATED_FOLDER = re.compile(
    r"(?<!\d)(?:(?:19|20)\d\d[-_./Y]?[01]\d(?:[-_./M]?[0-3]\dD?(?:[-_ T]?\d\d(?:[-_.:]?\d\d){0,2}H?)?)?"
    r"|\d\d[-_.]\d\d[-_.]20\d\d)(?!\d)|(?<=DCIM/)\d{3}"
)
CHANNEL = r"((?<![a-z])(?:cam|camera|ch|channel)[-_ ]?\d{1,3}(?!\d))"
COUNTER = re.compile(CHANNEL + r"|\[.*?\]|(?<![\d.])\d\d[-.:]\d\d[-.:]\d\d|\d+(?=\D*$)|\d{3,}", re.IGNORECASE)
AFTER_TIME = re.compile(
    CHANNEL
    + r"|\[.*?\]|\d+(?:[-.:]\d+){2,}(?:\s?[ap]m)?|(?<![a-z\d])(?!0\d+F$)(?=[a-f]*\d)[\da-f]{5,}(?![a-z\d])"
    r"|\d{3,}|(?:part|seg)[-_ ]?\d+|(?<![a-z])[NEPM](?=[FRI]$)",
    re.IGNORECASE,
)
"""What differs between one camera's files: flags, the end, sizes in hex, counters, and a dashcam's mode."""
AXIS_FILE = re.compile(r"(?<![^/])(\d{8}_\d{6})_[0-9A-F]{4}(?=\.mkv$)")
AXIS_FOLDER = re.compile(r"(?:\d{8}/\d\d/)?\d{8}_\d{6}_[0-9A-F]{4}_([0-9A-F]{12})/")
"""Axis gives each file four random digits, and each recording a folder that ends in the camera's serial number."""
GOPRO = re.compile(
    r"(?<![^/])(?:GOPR|G(?P<codec>[PHXLS])(?P<chapter>\d\d))(?P<recording>\d{4})$", re.IGNORECASE
)


class FileName(NamedTuple):
    """What a path tells."""

    camera: str
    """The video's name without dates, times and counters."""
    time: datetime | None = None
    is_ambiguous: bool = False
    """Whether it has no `time` because day and month could be swapped."""
    may_be_counter: bool = False
    """As 2024-05-28/000123.mp4."""
    has_seconds: bool = True
    chapter: int | None = None
    """Of a GoPro recording, from 0."""
    recording: str = ""


def read_name(name: str, path: str = "", pattern: str | None = None) -> FileName:
    """Reads a video's name by a `pattern`, or as recorders spell it. Its whole `path` may have more dated folders."""
    name, path = name.partition("?")[0], path.partition("?")[0]
    path = path if path.endswith(name) else name
    if pattern is None and AXIS_FILE.search(path):
        name, path = (AXIS_FILE.sub(r"\1", AXIS_FOLDER.sub(r"\1/", each)) for each in (name, path))
        path = path if path.endswith(name) else name
    start, stem = len(path) - len(name), re.sub(r"\.(?:[a-zA-Z]\w{1,4}|26[45]|3gp)$", "", path)
    for layout in LAYOUTS if pattern is None else [_layout_of(pattern)]:
        if found := _compiled(layout, in_file=pattern is None).search(stem if pattern is None else path):
            fields = {key: text for key, text in found.groupdict().items() if text}
            if not (times := _readings(fields | ({"z": "Z"} if layout in IN_UTC else {}))):
                continue
            kept = [found.span(key) for key in fields if key.startswith("between")]
            between = "/".join(path[max(start, first) : stop] for first, stop in kept)
            between, hours = re.subn(rf"(?<![^/]){fields.get('H')}(?:hour)?/(?=[^/]*$)", "", between)
            before = re.sub(r"DST$|(?<!\d)0\d{3,}(?=[^/]*$)", "", stem[start : found.start()])
            before = re.sub(rf"(?<=\d\d/){fields.get('H')}/(?=[^/]*$)", "", before)
            after = AFTER_TIME.sub(r"\1", stem[max(start, found.end()) :])
            is_bare = FOLDERS in layout and "mark" not in fields and not hours
            return FileName(
                _camera(f"{before}{between}{after}"),
                times[0] if len(times) == 1 else None,
                is_ambiguous=len(times) > 1,
                may_be_counter=is_bare and fields["H"] == "00",
                has_seconds="S" in fields or "s" in fields,
            )
    folder, slash, file = stem[start:].rpartition("/")
    if gopro := GOPRO.match(file):
        chapter = int(gopro["chapter"] or 0) - ((gopro["codec"] or "P").upper() != "P")
        return FileName(_camera(f"{folder}{slash}GoPro"), chapter=chapter, recording=gopro["recording"])
    return FileName(_camera(folder + slash + COUNTER.sub(r"\1", file)))


def without_numbers(camera: str) -> str:
    """The name of a camera if all its numbers are counters, except that of a channel."""
    return _camera(re.sub(CHANNEL + r"|\d+", r"\1", camera, flags=re.IGNORECASE))


def _camera(name: str) -> str:
    parts = (re.sub(r"([-_ .,])[-_ .,]+", r"\1", part) for part in DATED_FOLDER.sub("", name).split("/"))
    return "/".join(filter(None, (part.strip("-_ .,") for part in parts)))


def _layout_of(pattern: str) -> str:
    """A user's pattern, in which * is any part of a name."""
    first, *others = map(re.escape, pattern.split("*"))
    return first + "".join(f"(?P<between{number}>[^/]*?){text}" for number, text in enumerate(others))


@cache
def _compiled(layout: str, *, in_file: bool) -> re.Pattern[str]:
    def group(code: re.Match[str]) -> str:
        # Of a code that comes twice, the one nearest to the file counts; and within a name, the first: the end follows.
        after, before = layout[code.end() :], layout[: code.start()]
        if in_file:
            counts = code[0] not in after
        else:
            before, after = (each.replace("[^/]", "") for each in (before, after))
            counts = code[0] not in after.partition("/")[2] and code[0] not in before.rpartition("/")[2]
        return f"(?{f'P<{code[1]}>' if counts else ':'}{CODES[code[1]]})"

    text = re.sub(r"%(.)", group, layout)
    edge = r"(?!(?<=\d)\d)"  # not amid a number
    return re.compile(edge + text + edge + "(?=[^/]*$)" * in_file, re.IGNORECASE)


def _readings(fields: Mapping[str, str]) -> list[datetime]:
    """The different times that these fields can mean."""
    if "s" in fields:
        return [datetime.fromtimestamp(int(fields["s"].ljust(13, "0")) / 1000, UTC)]
    number = {key: int(text) for key, text in fields.items() if text.isdecimal()}
    year, hour = number.get("Y") or 2000 + number["y"], number.get("H", number.get("I", 0))
    if "p" in fields and hour <= 12:
        hour = hour % 12 + 12 * (fields["p"].lower() == "pm")
    month = MONTHS.index(fields["b"][:3].lower()) + 1 if "b" in fields else number.get("m", 1)
    days = {(month, number.get("d", 1))}
    if "A" in number:
        days = {(number["A"], number["B"]), (number["B"], number["A"])}
    clock = hour, number.get("M", 0), number.get("S", 0), int(fields.get("f", "").ljust(6, "0"))
    times = []
    for day in days:
        with suppress(ValueError):
            time = datetime(year, *day, *clock, tzinfo=_zone(fields["z"]) if "z" in fields else None)
            times.append(time + timedelta(days=number.get("j", 1) - 1))
    return times


def _zone(text: str) -> timezone:
    if found := re.search(r"([-+])(\d\d?)[:_]?(\d\d)?$", text):
        return timezone(int(f"{found[1]}1") * timedelta(hours=int(found[2]), minutes=int(found[3] or 0)))
    return UTC
