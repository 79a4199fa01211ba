"""Patterns that name inputs: globs, and braces as WebDataset writes them, `shard-{000..099}.tar` or `{train,val}`."""

import re
from collections.abc import Callable, Iterator
from functools import cache

from fsspec.utils import glob_translate

from gwm.common.errors import GwmError
from gwm.common.limits import MAX_BRACE_NAMES, MAX_BRACES
from gwm.inputs.kinds import is_web
from gwm.io import storage

BRACES = re.compile(r"\{(?:(\d{1,18})\.\.(\d{1,18})(?:\.\.([1-9]\d{0,17}))?|([^{},]*(?:,[^{},]*)+))\}")
WILDCARD = re.compile(r"[*?\[]")
IN_DEFAULT_OUTPUT = re.compile(r"-(flow|model|detector|masks|objects)/")
"""Matches the path of a file in an output that gwm has named after its input."""


def has_glob(text: str) -> bool:
    """Whether a text has a wildcard or braces."""
    return bool(WILDCARD.search(text) or BRACES.search(text))


def split_glob(spec: str) -> tuple[str, str]:
    """Returns the folder before the first wildcard or brace, and the pattern below it.

    The name of an existing folder, such as `trips [2026]`, is taken literally, and so belongs to the folder.
    """
    end = len(literal_start(spec))
    while not is_web(spec) and (slash := spec.find("/", end)) >= 0 and is_literal_folder(spec[:slash]):
        end = slash + len(literal_start(spec[slash:]))
    folder, separator, _ = spec[:end].rpartition("/")
    return storage.absolute(folder or separator or "."), spec[len(folder) + len(separator) :]


def is_literal_folder(path: str) -> bool:
    """Whether a path with wildcards or braces names an existing folder, and so is no pattern.

    A folder with nothing but default outputs does not count. That of `cams/*/day.mp4` is `cams/*/day.mp4-masks`, and
    its folder `*` must not change what the pattern means in a rerun.
    """
    if not storage.is_folder(path):
        return False
    folder = storage.absolute(path)
    return not all(IN_DEFAULT_OUTPUT.search(url, len(folder)) for url in storage.list_files(folder))


def folders_and_patterns(spec: str) -> Iterator[tuple[str, str, str]]:
    """Yields each path that the braces of `spec` name, with the folder to search and the pattern to match in it."""
    paths = [spec]
    if has_glob(spec) and not storage.is_folder(spec):
        folder, pattern = split_glob(spec)
        paths = [storage.join(folder, name) for name in expand_braces(pattern)]
    for path in paths:
        if has_glob(path) and not storage.is_folder(path):
            yield path, *split_glob(path)
        else:
            yield path, storage.absolute(path), "**"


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


def glob_matcher(pattern: str) -> Callable[[str], object]:
    """Returns a function that tests a relative path against a glob pattern with `*`, `?`, `[...]` and `**`."""
    try:
        return re.compile(glob_translate(pattern)).fullmatch
    except ValueError as error:
        raise GwmError(
            f"In the pattern {pattern}, ** must stand for whole folders, as in **/*.jpg."
        ) from error


@cache
def matcher(pattern: str) -> Callable[[str], object]:
    """Returns a function that tells whether a path below the pattern's folder matches it.

    A name with brackets or braces also matches itself, so that `*/trips [2026]/*.mp4` finds that folder's videos.
    """
    texts = expand_braces(pattern)
    plain = {text for text in texts if not WILDCARD.search(text)}
    globs = [glob_matcher(text) for text in texts if text not in plain]
    names = {name for text in {pattern, *texts} - plain for name in text.split("/")}
    special_names = {name for name in names if "[" in name or BRACES.search(name)}

    def matches(path: str) -> bool:
        if path in plain or any(matches_glob(path) for matches_glob in globs):
            return True
        for name in special_names.intersection(path.split("/")):
            stand_in = name.encode(errors="replace").hex()
            if matcher(pattern.replace(name, stand_in))(path.replace(name, stand_in)):
                return True
        return False

    return matches
