"""Parses list rows that select clips of a video, by a `clips` column as in video2dataset, or by start and end."""

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import islice

from gwm.common.console import printable, say_once
from gwm.common.errors import GwmError
from gwm.common.limits import MAX_ROW_CLIPS
from gwm.inputs.headings import cells_named, heading_for
from gwm.inputs.kinds import VIDEO_SUFFIXES, Source, suffix_of
from gwm.inputs.layouts import FRAMES_SUFFIX

WHOLE_VIDEOS = "none"
"""The value of decode.clip_column that ignores clip columns and reads whole videos."""
CLIPS = "clips"
PAIRS = (
    *((f"start{unit}", f"end{unit}") for unit in ("", "_s", "_time", "_sec", "_seconds", "_timestamp")),
    ("time_start", "time_end"),
)
IN_FRAMES = ("start_frame", "end_frame")
COLUMNS = (CLIPS, *(name for pair in (*PAIRS, IN_FRAMES) for name in pair))
TIME = r"(?:\d{1,9}(?::\d\d?){1,2}(?:\.\d*)?|(?:\d{1,9}(?:\.\d*)?|\.\d+)(?:[eE](?:-\d{1,3}|\+?0*\d(?!\d)))?)"
"""The pattern of a time: MM:SS or HH:MM:SS with an optional fraction, or seconds, also as NumPy writes them (5e-01)."""
UNREADABLE = (math.nan, math.nan)
Span = tuple[float, float]


def check_clip_column(column: str | None, headings: Sequence[str]) -> None:
    """Raises GwmError if decode.clip_column names a `column` that a list with these headings lacks."""
    if column and column != WHOLE_VIDEOS and heading_for(column, headings) is None:
        found = f"the list's columns are {', '.join(headings)}" if headings else "the list has no header"
        raise GwmError(printable(f"decode.clip_column={column}, but {found}."))


def clips_of(video: Source, row: Mapping[str, object], column: str | None) -> Iterator[Source]:
    """Yields an input per clip in a list file's row, named like `walk.mp4/1.5-4.mp4`, or else the whole video."""
    named = cells_named([column] if column else COLUMNS, row)
    cells = {name: value for name, value in named.items() if value not in (None, "")}
    spans = None if column == WHOLE_VIDEOS else _spans(cells, column)
    if not spans:
        yield video
    if (suffix := suffix_of(video.url)) not in VIDEO_SUFFIXES:
        suffix = ".mp4" if video.kind == "video" else FRAMES_SUFFIX
    for span in spans or ():
        times = "-".join(f"{each:.3f}".rstrip("0").rstrip(".") for each in span)
        yield replace(video, name=f"{video.name}/{times}{suffix}", span_s=span)


def times_in(name: str) -> str:
    """Returns the times in the name that `clips_of` gives a clip, such as `1.5-4`; empty for any other name."""
    found = re.search(r"\.\w+/([\d.]+-(?:[\d.]+|inf))\.\w+$", name)
    return found[1] if found else ""


def _spans(cells: Mapping[str, object], chosen: str | None) -> list[Span] | None:
    column, takes_pairs = chosen or CLIPS, chosen is None
    if column in cells:
        _say_used(f"the column {column} gives")
        plain = re.sub(r"dtype=\w+|np\.float\d+|array", "", str(cells[column]))
        times = [_seconds(each[0]) for each in islice(re.finditer(TIME, plain), 2 * MAX_ROW_CLIPS + 1)]
        if len(times) % 2 or re.sub(rf"{TIME}|[][(),;'\"\s]", "", plain):
            return [UNREADABLE]  # also with over MAX_ROW_CLIPS
        return [*zip(times[::2], times[1::2], strict=True)]
    for start, end in PAIRS if takes_pairs else ():
        if start in cells or end in cells:
            _say_used(f"the columns {start} and {end} give")
            return [
                (_cell_seconds(cells.get(start, 0)), _cell_seconds(cells[end]) if end in cells else math.inf)
            ]
    if takes_pairs and IN_FRAMES[0] in cells:
        raise GwmError(
            "The list gives clips by start_frame and end_frame, which gwm does not read: give seconds in the columns "
            f"start and end, or add decode.clip_column={WHOLE_VIDEOS} to read whole videos."
        )
    return None


def _say_used(which: str) -> None:
    say_once(
        f"gwm: in the list, {which} the start and end of the clips to read, in seconds; "
        f"decode.clip_column={WHOLE_VIDEOS} reads whole videos instead."
    )


def _cell_seconds(cell: object) -> float:
    """Parses a cell as seconds, accepting a decimal comma as many spreadsheets write it. NaN if it is invalid."""
    text = str(cell).strip().replace(",", ".")
    return _seconds(text) if re.fullmatch(TIME, text) else math.nan


def _seconds(text: str) -> float:
    return float(sum(float(part) * 60**place for place, part in enumerate(reversed(text.split(":")))))
