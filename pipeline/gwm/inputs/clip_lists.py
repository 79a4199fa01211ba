"""Parses list rows that select clips of a video, by a `clips` column as in video2dataset, or by a start and an end."""

import math
import re
import reprlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from itertools import islice, product
from typing import Literal, NamedTuple

from gwm.common.console import printable, say_once
from gwm.common.errors import GwmError
from gwm.common.limits import MAX_ROW_CLIPS
from gwm.inputs.file_column import names_a_file
from gwm.inputs.headings import cells_named, heading_for
from gwm.inputs.kinds import VIDEO_SUFFIXES, FrameSpan, Source, Span, suffix_of
from gwm.inputs.layouts import FRAMES_SUFFIX
from gwm.inputs.repeats import without_row

Unit = Literal["seconds", "milliseconds", "frames"]
Role = Literal["start", "end", "last", "duration"]
"""What a column says of a clip. Its `last` frame belongs to it, and its `end` does not."""

WHOLE_VIDEOS = "none"
"""The value of decode.clip_column that ignores clip columns and reads whole videos."""
CLIPS = "clips"
ROLES: Mapping[str, Role] = {
    "start": "start",
    "begin": "start",
    "end": "end",
    "stop": "end",
    "duration": "duration",
    "length": "duration",
}
SPELLINGS: Mapping[Unit, Sequence[str]] = {
    "seconds": (
        *("{}", "{}_s", "{}_time", "{}_sec", "{}_seconds", "{}_timestamp", "time_{}"),
        *("{}_secs", "{}_time_s", "{}_time_sec", "{}_time_seconds", "timestamp_{}", "clip_{}", "segment_{}"),
    ),
    "milliseconds": ("{}_ms", "{}_time_ms"),
    "frames": ("{}_frame", "{}_frames", "frame_{}"),
}
"""The headings of each unit, in order of preference. The braces stand for a word of ROLES."""


class _Column(NamedTuple):
    """A column that may give one side of a clip."""

    name: str
    role: Role
    unit: Unit
    spelling: str


SIDES = (
    *(
        _Column(spelling.format(word), role, unit, spelling)
        for unit, spellings in SPELLINGS.items()
        for spelling, (word, role) in product(spellings, ROLES.items())
    ),
    _Column("first_frame", "start", "frames", "{}_frame"),
    _Column("last_frame", "last", "frames", "{}_frame"),
)
COLUMNS = (CLIPS, *(column.name for column in SIDES))
TIME = r"(?:\d{1,9}(?::\d\d?){1,2}(?:\.\d*)?|(?:\d{1,9}(?:\.\d*)?|\.\d+)(?:[eE](?:-\d{1,3}|\+?0*\d(?!\d)))?)"
"""The pattern of a time: MM:SS or HH:MM:SS with an optional fraction, or seconds, also as NumPy writes them (5e-01)."""
COUNT = re.compile(r"\d{1,12}(?:\.\d{1,2}|\.\d{4,}|(?:\.\d*)?[eE]\+?\d\d?)?")
"""Matches frames and milliseconds, also as pandas and NumPy write them, but not 1.000, which may be a thousand."""
THOUSANDS = re.compile(r"[1-9]\d{0,2},\d{3}")
"""Matches seconds such as 1,200, whose comma may be a decimal one, or may separate thousands."""
GROUPED = re.compile(r"[1-9]\d{0,2}(?P<mark>[,.\s])\d{3}(?:(?!(?P=mark))[.,]\d+|(?<=\s\d{3}))")
"""Matches numbers whose mark surely separates thousands, as spreadsheets show them: 1,200.5, 1.200,5 and 1 200."""
CLIP_NAME = re.compile(
    r"/(?P<frames>frames-)?(?P<start>\d{1,15}(?:\.\d{1,3})?)-(?P<end>\d{1,15}(?:\.\d{1,3})?|inf)(?:~row\d+)?\.\w+$"
)
FORMS: Mapping[Unit, str] = {
    "seconds": "seconds without a mark between thousands, or HH:MM:SS.mmm",
    "milliseconds": "milliseconds without a mark between thousands",
    "frames": "whole numbers of frames without a mark between thousands",
}


class RowWithDecimalCommas(dict[str, object]):
    """A row of a table with semicolons, which spreadsheets write only where the comma is the decimal mark."""


class _BadClipError(ValueError):
    """A row gives no clip. The message continues "the row has"."""


def check_clip_column(column: str | None, headings: Sequence[str]) -> None:
    """Raises GwmError if decode.clip_column names a `column` that a list with these headings lacks."""
    if column and column != WHOLE_VIDEOS and heading_for(column, headings) is None:
        found = f"the list's columns are {', '.join(headings)}" if headings else "the list has no header"
        raise GwmError(printable(f"decode.clip_column={column}, but {found}."))


def clips_of(video: Source, row: Mapping[str, object], column: str | None, number: int) -> Iterator[Source]:
    """Yields an input per clip in a list's row, named like `walk.mp4/1.5-4.mp4`, or else the whole video.

    A row with a bad time gives one input with a `fault`. Raises GwmError if the row, which has this `number`, has a
    start, but its list has no column for the end.
    """
    if (suffix := suffix_of(video.url)) not in VIDEO_SUFFIXES:
        suffix = ".mp4" if video.kind == "video" else FRAMES_SUFFIX
    try:
        spans = () if column == WHOLE_VIDEOS else _spans(row, column)
    except _BadClipError as error:
        fault = f"the list's row {number} has {error}; decode.clip_column={WHOLE_VIDEOS} reads whole videos"
        yield replace(video, name=f"{video.name}/row-{number}{suffix}", span_s=(0, 0), fault=fault)
        return
    if not spans:
        yield video
    for span in spans:
        unit, ends = ("frames-", (span.start, span.stop)) if isinstance(span, FrameSpan) else ("", span)
        times = "-".join(f"{each:.3f}".rstrip("0").rstrip(".") for each in ends)
        yield replace(video, name=f"{video.name}/{unit}{times}{suffix}", span_s=span)


def times_in(name: str) -> str:
    """Returns the times in the name that `clips_of` gives a clip, such as `1.5-4`; empty for any other name."""
    found = re.search(r"\.\w+/((?:frames-)?[\d.]+-(?:[\d.]+|inf))\.\w+$", without_row(name))
    return found[1] if found else ""


def span_in(name: str) -> Span | None:
    """Returns the clip that `clips_of` has given this name, such as `walk.mp4/1.5-4.mp4`; None for any other name."""
    if (found := CLIP_NAME.search(name)) is None or suffix_of(name) not in {*VIDEO_SUFFIXES, FRAMES_SUFFIX}:
        return None
    start, end = float(found["start"]), float(found["end"])
    return FrameSpan(start, end) if found["frames"] else (start, end)


def _spans(row: Mapping[str, object], chosen: str | None) -> Sequence[Span]:
    cells = cells_named([chosen] if chosen else COLUMNS, row)
    filled = {
        name: value for name, value in cells.items() if value not in (None, "") and not names_a_file(value)
    }
    column = chosen or CLIPS
    if column in filled:
        _say_used(f"the column {column} gives", "seconds")
        return _listed_spans(filled[column])
    if chosen or not filled:
        return []
    sides = _sides((*cells,), (*filled,))
    return [_span_between(sides, filled, isinstance(row, RowWithDecimalCommas))] if sides else []


def _listed_spans(cell: object) -> Sequence[Span]:
    plain = re.sub(r"dtype=\w+|np\.float\d+|array", "", str(cell))
    times = [_seconds(each[0]) for each in islice(re.finditer(TIME, plain), 2 * MAX_ROW_CLIPS + 1)]
    if len(times) > 2 * MAX_ROW_CLIPS:
        raise _BadClipError(f"over {MAX_ROW_CLIPS:,} clips")
    if len(times) % 2 or re.sub(rf"{TIME}|[][(),;'\"\s]", "", plain):
        raise _BadClipError(
            f"the clips {reprlib.repr(cell)}, which are not pairs of times such as [[0, 1.5]]"
        )
    return [*zip(times[::2], times[1::2], strict=True)]


@lru_cache(maxsize=64)  # most rows of a list ask for the same
def _sides(names: tuple[str, ...], filled: tuple[str, ...]) -> Sequence[_Column]:
    """Returns the columns that give a row's clip, by the `names` that it has and those of its `filled` cells."""
    columns = [column for column in SIDES if column.name in names]
    starts = [column for column in columns if column.role == "start"]
    ends = [column for column in columns if column.role != "start"]
    filled_starts = [start for start in starts if start.name in filled]
    if not filled_starts and any(end.role == "end" for end in ends):
        ends = [end for end in ends if end.role != "duration"]  # it is that of the whole video
    pairs = [(start, end) for start, end in product(starts, ends) if start.unit == end.unit]
    used = [pair for pair in pairs if pair[0].name in filled or pair[1].name in filled]
    if used:
        return min(used, key=lambda pair: _rank(pair[0], pair[1], filled))
    if filled_starts:
        start = filled_starts[0]
        raise GwmError(
            f"The list gives the {start.name} of its clips, but no end or duration in {start.unit}: add the column "
            f"{start.spelling.format('end')}, where an empty cell means the video's end, or add "
            f"decode.clip_column={WHOLE_VIDEOS} to read whole videos."
        )
    return [column for column in ends if column.name in filled and column.role == "end"][:1]


def _rank(start: _Column, end: _Column, filled: Sequence[str]) -> tuple[bool, bool, bool]:
    """Returns a sort key that prefers a filled end, then an end to a duration, then headings that are spelled alike."""
    return end.name not in filled, end.role == "duration", start.spelling != end.spelling


def _span_between(sides: Sequence[_Column], filled: Mapping[str, object], has_decimal_commas: bool) -> Span:
    """Returns the clip that these columns give. An empty cell stands for the video's start or end."""
    names, unit = " and ".join(column.name for column in sides), sides[0].unit
    _say_used(f"the columns {names} give" if sides[1:] else f"the column {names} gives", unit)
    values = {
        column.role: _number(filled[column.name], column, has_decimal_commas)
        for column in sides
        if column.name in filled
    }
    start = values.get("start", 0.0)
    if "duration" in values:
        end = start + values["duration"]
    elif "last" in values:
        end = values["last"] + 1
    else:
        end = values.get("end", math.inf)
    if unit == "frames":
        return FrameSpan(start, end)
    return (start / 1000, end / 1000) if unit == "milliseconds" else (start, end)


def _say_used(which: str, unit: Unit) -> None:
    say_once(
        f"gwm: in the list, {which} the clips to read, in {unit}; decode.clip_column={WHOLE_VIDEOS} reads whole "
        "videos instead."
    )


def _number(cell: object, column: _Column, has_decimal_commas: bool) -> float:
    """Parses a cell, which may have a decimal comma. Raises _BadClipError if it is invalid or ambiguous."""
    written = str(cell).strip()
    grouped = GROUPED.fullmatch(written)
    text = (written.replace(grouped["mark"], "") if grouped else written).replace(",", ".")
    if column.unit == "seconds":
        if re.fullmatch(TIME, text) and (has_decimal_commas or not THOUSANDS.fullmatch(written)):
            return _seconds(text)
    elif COUNT.fullmatch(text) and (column.unit == "milliseconds" or float(text).is_integer()):
        return float(text)
    raise _BadClipError(f"the {column.name} {reprlib.repr(written)}, but gwm needs {FORMS[column.unit]}")


def _seconds(text: str) -> float:
    return float(sum(float(part) * 60**place for place, part in enumerate(reversed(text.split(":")))))
