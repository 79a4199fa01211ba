"""Patterns that name inputs: globs, and braces as WebDataset writes them, `shard-{000..099}.tar` or `{train,val}`.

This module reads only their text, and never the storage.
"""

import glob
import re
from collections.abc import Callable, Container, Iterator, Sequence
from functools import cache
from itertools import product

from fsspec.utils import glob_translate

from gwm.common.errors import GwmError
from gwm.common.limits import MAX_BRACE_NAMES, MAX_BRACES

BRACES = re.compile(r"\{(?:(\d{1,18})\.\.(\d{1,18})(?:\.\.([1-9]\d{0,17}))?|([^{},]*(?:,[^{},]*)+))\}")
WILDCARD = re.compile(r"[*?\[]")
SLASH_OUTSIDE_BRACES = re.compile(r"/(?![^{]*\})")

Matcher = Callable[[str], bool]
"""Tells whether a path below a pattern's folder matches."""


def has_glob(text: str) -> bool:
    """Whether a text has a wildcard or braces."""
    return bool(WILDCARD.search(text) or BRACES.search(text))


def literal_start(pattern: str) -> str:
    """The text with which every match of a pattern begins."""
    starts = [found.start() for found in (WILDCARD.search(pattern), BRACES.search(pattern)) if found]
    return pattern[: min(starts, default=len(pattern))]


def expand_braces(pattern: str) -> list[str]:
    """Expands the braces in a pattern as a shell does. Raises GwmError if there are too many results."""
    if pattern.count("{") > MAX_BRACES:
        raise GwmError(
            f"A pattern has more than {MAX_BRACES} pairs of braces: name the files in a list instead."
        )
    expanded: dict[str, None] = {}
    for count, text in enumerate(_expanded(pattern)):
        if count == MAX_BRACE_NAMES:
            raise GwmError(
                f"The braces in {pattern} name over {MAX_BRACE_NAMES:,} files: name their folder instead."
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
def matcher(pattern: str) -> Matcher:
    """Returns a function that tells whether a path below the pattern's folder matches it.

    A name with brackets or braces also matches itself, so that `*/trips [2026]/*.mp4` finds that folder's videos.
    """
    globs = expand_braces(pattern)
    as_pattern = _matcher_of(globs)
    names = {name for text in (pattern, *filter(WILDCARD.search, globs)) for name in text.split("/")}
    special_names = frozenset(name for name in names if "[" in name or BRACES.search(name))

    @cache
    def with_literal(literal_names: frozenset[str]) -> Matcher:
        return _matcher_of(_globs_with_literal(pattern, literal_names))

    def matches(path: str) -> bool:
        if as_pattern(path):
            return True
        literal_names = special_names.intersection(path.split("/"))
        return bool(literal_names) and with_literal(literal_names)(path)

    return matches


def _globs_with_literal(pattern: str, literal_names: Container[str]) -> list[str]:
    """Expands the braces of a pattern, in which these names stand for themselves."""
    parts = SLASH_OUTSIDE_BRACES.split(pattern)
    choices = [[part] if part in literal_names else expand_braces(part) for part in parts]
    globs = []
    for expanded in map("/".join, product(*choices)):
        names = expanded.split("/")
        globs.append("/".join(glob.escape(name) if name in literal_names else name for name in names))
    return globs


def _matcher_of(globs: Sequence[str]) -> Matcher:
    """Returns a function that tests a path against globs with `*`, `?`, `[...]` and `**`, and against plain paths."""
    plain = {text for text in globs if not WILDCARD.search(text)}
    expressions = [_compiled(text) for text in globs if text not in plain]
    return lambda path: path in plain or any(expression.fullmatch(path) for expression in expressions)


def _compiled(text: str) -> re.Pattern[str]:
    try:
        return re.compile(glob_translate(text))
    except ValueError as error:
        raise GwmError(f"In the pattern {text}, ** must stand for whole folders, as in **/*.jpg.") from error
