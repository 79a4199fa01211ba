"""Patterns that name inputs: globs, and braces as WebDataset writes them, `shard-{000..099}.tar` or `{train,val}`."""

import re
from collections.abc import Callable, Iterator
from functools import cache

from gwm.common.errors import GwmError
from gwm.io import storage

BRACES = re.compile(r"\{(?:(\d{1,18})\.\.(\d{1,18})(?:\.\.([1-9]\d{0,17}))?|([^{},]*(?:,[^{},]*)+))\}")
WILDCARD = re.compile(r"[*?\[]")
MAX_EXPANDED = 1_000_000


def has_glob(text: str) -> bool:
    """Whether a text has a wildcard or braces."""
    return bool(WILDCARD.search(text) or BRACES.search(text))


def split_glob(spec: str) -> tuple[str, str]:
    """The folder before the first wildcard or brace, and the pattern below it."""
    before = spec[: len(literal_start(spec))].rpartition("/")
    folder = before[0] or ("/" if spec.startswith("/") else ".")
    return storage.absolute(folder), spec[len(before[0]) + len(before[1]) :]


def literal_start(pattern: str) -> str:
    """The text with which every match of a pattern begins."""
    starts = [found.start() for found in (WILDCARD.search(pattern), BRACES.search(pattern)) if found]
    return pattern[: min(starts, default=len(pattern))]


def expand_braces(pattern: str) -> list[str]:
    """Expands the braces in a pattern as a shell does. Raises GwmError if there are too many results."""
    expanded: dict[str, None] = {}
    for count, text in enumerate(_expanded(pattern)):
        if count == MAX_EXPANDED:
            raise GwmError(
                f"The braces in {pattern} name over {MAX_EXPANDED:,} files: name their folder instead."
            )
        expanded[text] = None
    return [*expanded]


def _expanded(pattern: str) -> Iterator[str]:
    if not (found := BRACES.search(pattern)):
        yield pattern
        return
    first, last, step, choices = found.groups()
    if choices is None:
        width = (
            max(len(first), len(last)) if any(len(end) > 1 and end[0] == "0" for end in (first, last)) else 0
        )
        low, high = sorted(map(int, (first, last)))
        middles: Iterator[str] = (f"{number:0{width}d}" for number in range(low, high + 1, int(step or 1)))
    else:
        middles = (each.strip() for each in choices.split(","))
    for middle in middles:
        yield from _expanded(f"{pattern[: found.start()]}{middle}{pattern[found.end() :]}")


@cache
def matcher(pattern: str) -> Callable[[str], object]:
    """A function that tells whether a path below the pattern's folder matches it."""
    texts = expand_braces(pattern)
    plain = {text for text in texts if not WILDCARD.search(text)}
    globs = [storage.glob_matcher(text) for text in texts if text not in plain]
    return lambda path: path in plain or any(matches(path) for matches in globs)
