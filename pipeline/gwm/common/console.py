"""What a command prints: results on stdout, messages and progress on stderr.

Messages go to the logger `gwm`, and progress to `gwm.progress`, so that a program can silence or collect them.
Progress is a bar on a terminal, otherwise (in a file, a pipe, a dumb terminal) one line of JSON every few seconds.
"""

import json
import logging
import math
import os
import re
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from threading import Event, Thread
from types import TracebackType
from typing import TYPE_CHECKING, Any, ClassVar, TextIO, cast

if TYPE_CHECKING:
    from rich.console import Console
    from rich.progress import Progress as RichProgress


SPACES_AND_JOINERS = "\xa0\u1680\u200c\u200d\u202f\u205f\u3000" + "".join(map(chr, range(0x2000, 0x200B)))
"""Python calls these unprintable, but names have them: in Japanese, Persian, emojis and macOS's screenshots."""


def printable(text: str, keep: str = SPACES_AND_JOINERS) -> str:
    r"""The text with unprintable characters escaped (`\n`, `\x1b`, `\u202e`), so that no file name can forge output.

    Those in `keep` stay. The names that outputs store keep none, and must never change.
    """
    return "".join(
        character
        if character.isprintable() or character in keep
        else character.encode("unicode_escape").decode()
        for character in text
    )


_NAME = r"""(?<=://)(?<!refused://)[^/\s:["]*:(?!\s|\d{1,5}(?:[/?#]|[^\w\s@]*(?:\s|$)))"""
"""Matches a URL's `user:`, behind which stands neither a port nor the rest of a sentence."""
_HOST = r"(?![\w.-]*://)(?:localhost\b|\[[\da-f]*:|[\w-]++[.:]\w)"
"""Matches the start of what clearly is a host."""
_LOGIN = re.compile(rf"{_NAME}(?:.*?@(?={_HOST})|.*@)|({_NAME}.*)")
"""Matches `user:password@`. A password may have any character, and a path may have an @ too. So the password ends at
the first @ before a host, or else at the line's last. Without any, the group skips the line, to search it only once."""
_DATABASE = r"\b(?:postgres|mysql|mariadb|mssql|oracle)[\w+]{0,20}://"
_DATABASE_LOGIN = re.compile(rf"({_DATABASE})[^/\s:]*:.*@(?=[\w[/])|({_DATABASE}[^/\s:]*:.*)")
"""Matches the login of a database's URL, whose path has no @, even if it could be read as a host and a port."""
_USER = re.compile(r"(?<=://)[^/\s\"'<>]*@")
_QUERY = re.compile(
    r"""(https?://(?:(?!://)[^\s?"<>])*+|(?<=\w)://(?:(?!://)[^\s?"<>])*+(?=\?[\w.-]+=))
    \?(?:\\.|'(?=\w)|[^\s"'<>\\])*""",
    re.VERBOSE,
)
"""Matches a URL up to the end of its query. Outside the web, a query begins with `name=`."""


def without_logins(text: str) -> str:
    """Returns a URL, or a text with URLs, without `user:password@`, whatever characters the password has."""
    if "@" not in text:
        return text
    return _USER.sub("", _LOGIN.sub(r"\1", _DATABASE_LOGIN.sub(r"\1\2", text)))


def without_secrets(text: str) -> str:
    """Returns a URL, or a text with URLs, without `user:password@` and queries, which may hold keys and tokens.

    A question mark that starts no query, as in a glob, is kept.
    """
    return _QUERY.sub(r"\1", without_logins(text))


def public_values(content: Any) -> Any:
    """Returns nested values with each text `without_secrets`. Once they are JSON or YAML, a URL has no clear end."""
    if isinstance(content, Mapping):
        return {public_values(key): public_values(value) for key, value in content.items()}
    if isinstance(content, list | tuple):
        return [*map(public_values, content)]
    return without_secrets(content) if isinstance(content, str) else content


PUBLIC_ONLY, ANYWHERE, REFUSED = "!public@", "!anywhere@", "refused://"
"""Marks that say which hosts a URL from an input list may reach (`inputs/reach.py`). The first two take the place of
the user name in a web URL, so `without_secrets` hides them. The last is the prefix of a URL that must not be opened."""
_MARKED = re.compile(rf"(?:{REFUSED})*((?i:https?)://)?(?(1)({PUBLIC_ONLY}|{ANYWHERE})*)(.*)", re.DOTALL)


def split_mark(url: str) -> tuple[str, str]:
    """Splits a URL into gwm's tag for which hosts it may reach (such as PUBLIC_ONLY, or empty) and the plain URL."""
    scheme, mark, rest = cast("re.Match[str]", _MARKED.fullmatch(url)).groups("")
    return REFUSED if url.startswith(REFUSED) else mark, scheme + rest


def with_mark(mark: str, url: str) -> str:
    """Returns the URL tagged with which hosts it may reach (PUBLIC_ONLY, ANYWHERE or REFUSED), without other tags."""
    url = split_mark(url)[1]
    return mark + url if mark == REFUSED else url.replace("://", f"://{mark}", 1)


SECONDS_BETWEEN_LINES, LONGEST_SILENCE_S = 5.0, 8.0
SECONDS_OF_RATE = 300.0
"""The window for measuring rates. It is short, so that the quickly skipped work of earlier runs soon drops out."""

BAR_WIDTH = 12
"""The width of a progress bar in columns, chosen so that the bar and its text fit an 80-column terminal."""

Field = str | int | float | bool | None


class _Terminal(logging.Handler):
    """Writes each message as one line to whatever stderr is at that moment."""

    def emit(self, record: logging.LogRecord) -> None:
        _write(sys.stderr, f"{self.format(record)}\n")


LOGGER, PROGRESS_LOGGER = logging.getLogger("gwm"), logging.getLogger("gwm.progress")
LOGGER.addHandler(_Terminal())
LOGGER.setLevel(LOGGER.level or logging.INFO)
LOGGER.propagate = False  # a program that has configured the root logger would show each message twice


def say(sentence: str, level: int = logging.WARNING) -> None:
    """Logs one line, by default as a warning, without the secrets that URLs may hold."""
    LOGGER.log(level, printable(without_secrets(sentence)))


@cache
def say_once(sentence: str, level: int = logging.WARNING) -> None:
    """Logs a message like `say`, but only the first time that it occurs."""
    say(sentence, level)


def inform(sentence: str) -> None:
    """Logs one line about the normal course of a command."""
    say(sentence, logging.INFO)


def print_result(text: str) -> None:
    """Writes a result to stdout, as it is."""
    _write(sys.stdout, text)


class Rate:
    """Measures throughput, in units a second, over the last few minutes."""

    def __init__(self) -> None:
        self._seen: deque[tuple[float, float]] = deque()
        self._first_s = math.inf

    def see(self, now_s: float, done: float) -> None:
        """Records how many units are done at a time, and forgets what is older than a few minutes.

        Units that are reported within the first second were done by an earlier run and do not count.
        """
        self._first_s = min(self._first_s, now_s)
        if now_s < self._first_s + 1.0 or (self._seen and done < self._seen[-1][1]):  # a new pass counts anew
            self._seen.clear()
        self._seen.append((now_s, done))
        while len(self._seen) > 2 and self._seen[0][0] < now_s - SECONDS_OF_RATE:
            self._seen.popleft()

    def per_s(self) -> float | None:
        """Returns the units done per second, or None until counts were recorded at two different times."""
        (began_s, first), (now_s, last) = (self._seen[0], self._seen[-1]) if self._seen else ((0, 0), (0, 0))
        return (last - first) / (now_s - began_s) if now_s > began_s else None

    def left_s(self, total: int | None) -> float | None:
        """Returns the seconds until `total` units are done at the current rate, or None if that is unknown."""
        rate = self.per_s()
        return max(0, total - self._seen[-1][1]) / rate if rate and total is not None else None


def counted(number: int, name: str) -> str:
    """Formats a number with its noun: `1 video`, `1,200 videos`."""
    return f"{number:,} {name}{'s' * (number != 1)}"


def duration(seconds: float) -> str:
    """Formats a duration for people: `40 s`, `5 min`, `2 h 10 min`."""
    minutes = round(seconds / 60)
    if seconds < 99.5:
        return f"{round(seconds)} s"
    return f"{minutes} min" if minutes < 100 else f"{minutes // 60} h {minutes % 60} min"


def _pace_in_words(per_s: float) -> str:
    """Formats a rate per second, or per minute or hour if the number would be below 1."""
    number, time_unit = per_s, "a second"
    if per_s < 1:
        number, time_unit = (per_s * 60, "a minute") if per_s * 60 >= 1 else (per_s * 3600, "an hour")
    return f"{number:,.0f} {time_unit}" if number >= 10 else f"{number:.1f} {time_unit}"


class Progress:
    """A context manager that shows a stage's name, count, rate and remaining time on stderr.

    Instances may be nested: a terminal then shows one bar below the other.
    """

    _any_line = time.monotonic()
    """When any instance last printed a line."""
    _open: ClassVar[list["Progress"]] = []
    """The active instances, outermost first. Only the innermost one prints lines."""
    relay: ClassVar[Callable[[float, str], None] | None] = None
    """In a worker, the callback that forwards `within_unit` reports to the driver."""

    def __init__(self, stage: str, *, unit: str, total: int | None = None, per_unit: int = 1) -> None:
        """Sets up a counter of `unit`, such as frames, up to `total`. Each call of `ended` adds `per_unit` to it."""
        self._per_unit = per_unit
        self._stage = stage
        self._total = total
        self._unit = unit
        self._done = 0
        self._fractions: dict[str, float] = {}
        """The completed fraction of each unit in progress, by name."""
        self._begun = 0.0
        """What the units in progress add to the displayed count, which never decreases."""
        self._fields: dict[str, Field] = {}
        self._began = time.monotonic()
        self._last_line = self._began
        self._printed = -1
        self._rate = Rate()
        self._bar: RichProgress | None = None
        self._is_over = Event()

    def __enter__(self) -> "Progress":
        end_waiting()
        if self._open:
            self._open[-1].flush()
        self._open.append(self)
        self._began = self._last_line = time.monotonic()
        self._bar = _bar_on_terminal()
        if self._bar is not None:
            self._task = self._bar.add_task(self._stage, total=self._total, words="")
            self._bar.start()
        else:
            Thread(target=self._keep_printing, name="gwm-progress", daemon=True).start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._is_over.set()
        self._open.remove(self)
        if self._bar is not None:
            self._bar.stop()
        elif self._done != self._printed:
            self._print_line()

    def flush(self) -> None:
        """Prints the count now if it has changed. Call it before a period in which this instance cannot print."""
        if self._bar is None and self._printed < self._done > 0:
            self._print_line()

    def advance(self, count: int = 1, **fields: Field) -> None:
        """Adds to the count of finished items. `fields` are added to the JSON progress lines."""
        self.reach(self._done + count, **fields)

    def reach(self, done: int, **fields: Field) -> None:
        """Sets the count of finished items to an absolute value, as a resumed training does."""
        self.forget("")
        self._done, self._begun = done, max(0.0, self._begun - abs(done - self._done))
        self._fields |= fields
        self._show()

    def restart_rate(self) -> None:
        """Leaves the time so far out of the rate, and so out of the estimate of the time left."""
        self._rate = Rate()

    @classmethod
    def within_unit(cls, fraction: float, name: str = "") -> None:
        """Shows a long task's completed fraction in the innermost progress bar. A named task counts until `ended`."""
        if Progress.relay is not None:
            Progress.relay(fraction, name)
            return
        for progress in cls._open[-1:]:
            progress._fractions[name] = min(0.99, fraction)
            progress._show()

    @classmethod
    def planned(cls, input_units: Sequence[int]) -> None:
        """Tells the innermost progress bar into how many units a worker has split each of some inputs."""
        for progress in cls._open[-1:]:
            progress._note_plans(input_units)

    def _note_plans(self, input_units: Sequence[int]) -> None:
        """Does nothing, because the total was given. A subclass may estimate it from the plans."""

    def ended(self, name: str) -> None:
        """Counts the named task as done, in place of the fraction that it has reported."""
        self.forget(name)
        self.advance(self._per_unit)

    def forget(self, name: str) -> None:
        """Removes the fraction that the named task has reported from the progress count."""
        self._fractions.pop(name, None)

    def _show(self) -> None:
        self._begun = max(self._begun, self._per_unit * sum([*self._fractions.values()]))
        if self._total is not None:
            self._begun = min(self._begun, max(0, self._total - self._done))
        self._rate.see(time.monotonic(), done := self._done + self._begun)
        if self._bar is not None:
            self._bar.update(self._task, completed=done, total=self._total, words=self._words())
        elif time.monotonic() - self._last_line >= SECONDS_BETWEEN_LINES and self._has_news():
            self._print_line()

    def _keep_printing(self) -> None:
        """Repeats the progress line during a long unit, so that the command does not appear to hang."""
        while not self._is_over.wait(1.0):
            if time.monotonic() - Progress._any_line >= LONGEST_SILENCE_S and self._has_news():
                self._print_line()

    def _has_news(self) -> bool:
        return self._open[-1:] in ([], [self]) and not self._printed == self._done == self._total

    def _pace(self) -> dict[str, Field]:
        """Returns the rounded rate and remaining seconds, as fields of a progress line."""
        rate, left = self._rate.per_s(), self._rate.left_s(self._total)
        return {
            "per_s": None if rate is None else round(rate, 3),
            "left_s": None if left is None else round(left, 1),
        }

    def _counted_as(self) -> tuple[float, str] | None:
        """Returns how many displayed items (such as frames) one counted step stands for, and their noun, or None."""
        return 1.0, self._unit

    def _words(self) -> str:
        """Returns the text beside the bar, such as `320 of 1,000 images, 12 a second, 1 min left`."""
        counted_as = self._counted_as()
        if counted_as is None:
            if self._begun >= 1:  # of several workers
                return f"{self._begun:.1f} {self._unit}"
            return f"{self._begun:.0%} of the first {self._unit.removesuffix('s')}" if self._begun else ""
        size, name = counted_as
        rate, left = self._rate.per_s(), self._rate.left_s(self._total)
        done = f"{round((self._done + self._begun) * size):,}"
        words = [
            f"{done} {name}" if self._total is None else f"{done} of {round(self._total * size):,} {name}",
            *([_pace_in_words(rate * size)] if rate else []),
            *([f"{duration(left)} left"] if left else []),
            *([f"loss {loss:.3g}"] if isinstance(loss := self._fields.get("loss"), float) else []),
        ]
        return ", ".join(words)

    def _print_line(self) -> None:
        seconds = time.monotonic() - self._began
        done = round(self._done + self._begun, 2) if self._begun else self._done
        line: dict[str, Field] = {
            "stage": self._stage,
            "unit": self._unit,
            "done": done,
            "total": self._total,
        }
        line |= {"seconds": round(seconds, 1)}
        PROGRESS_LOGGER.info(json.dumps(public_values(line | self._pace() | self._fields)))
        self._last_line = Progress._any_line = time.monotonic()
        self._printed = self._done


_waiting: "list[RichProgress]" = []


@contextmanager
def getting_ready() -> Iterator[None]:
    """Shows a "getting ready" spinner on a terminal until the first progress bar: imports and Ray take seconds."""
    bar = _bar_on_terminal()
    if bar is not None:
        bar.add_task("getting ready", total=None, words="")
        bar.start()
        _waiting.append(bar)
    try:
        yield
    finally:
        end_waiting()


def end_waiting() -> None:
    """Removes the "getting ready" spinner from the terminal."""
    while _waiting:
        _waiting.pop().stop()


@cache
def _screen() -> "Console":
    """Returns the rich console for stderr, which nested bars must share."""
    from rich.console import Console

    return Console(stderr=True)


def _bar_on_terminal() -> "RichProgress | None":
    """Returns a progress bar if stderr is a terminal that can move its cursor, else None, even with FORCE_COLOR.

    rich is imported here, so that a command that only prints a message does not wait for it.
    """
    if (
        not sys.stderr.isatty()
        or os.environ.get("TERM") == "dumb"
        or not PROGRESS_LOGGER.isEnabledFor(logging.INFO)
    ):
        return None
    from rich.progress import BarColumn, SpinnerColumn, TextColumn
    from rich.progress import Progress as RichProgress

    return RichProgress(
        SpinnerColumn(),
        TextColumn("{task.description}", markup=False),
        BarColumn(bar_width=BAR_WIDTH),
        TextColumn("{task.fields[words]}", markup=False),
        console=_screen(),
        transient=True,
    )


def _write(stream: TextIO, text: str) -> None:
    """Writes and flushes. If the pipe is closed (`| head`), the command continues and its exit code is unaffected."""
    try:
        stream.write(text)
        stream.flush()
    except BrokenPipeError:
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, stream.fileno())
        os.close(nowhere)


DISTRIBUTION = "guess-what-moves"
"""The name of this package for pip; `gwm` is another project on PyPI."""


def version() -> str:
    """The installed version of gwm, or `source` when it runs from a checkout that was never installed."""
    from importlib import (
        metadata,  # here, because the program can answer Ctrl-C only once this module is imported
    )

    try:
        return metadata.version(DISTRIBUTION)
    except metadata.PackageNotFoundError:
        return "source"
