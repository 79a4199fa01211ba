"""Compares the headings of users' tables, whose case, spaces and punctuation do not matter."""

import re
from collections.abc import Iterable, Mapping
from functools import lru_cache

SEPARATORS = re.compile(r"[\s_()[\]-]")
"""Matches what people put between and around the words of a heading."""


def folded(heading: str) -> str:
    """Returns a heading as it is compared: `File name`, `FileName` and `file_name` all become `filename`."""
    return SEPARATORS.sub("", heading).casefold()


def headings_for(names: Iterable[str], headings: Iterable[str]) -> list[str]:
    """Returns the headings that these names mean, each once, in the order of the names."""
    return [*dict.fromkeys(_meant((*names,), (*headings,)).values())]


def heading_for(name: str, headings: Iterable[str]) -> str | None:
    """Returns the heading that a name means, if there is one."""
    return _meant((name,), (*headings,)).get(name)


def cells_named(names: Iterable[str], row: Mapping[str, object]) -> dict[str, object]:
    """Returns those cells of a row that the names mean, under these names."""
    return {name: row[heading] for name, heading in _meant((*names,), (*row,)).items()}


@lru_cache(maxsize=64)  # every row of a table asks for the same
def _meant(names: tuple[str, ...], headings: tuple[str, ...]) -> Mapping[str, str]:
    """Returns the heading that each name means: the very same one, or else the first that is equal when `folded`."""
    by_folded = {folded(heading): heading for heading in reversed(headings)}
    found = {name: name if name in headings else by_folded.get(folded(name)) for name in names}
    return {name: heading for name, heading in found.items() if heading is not None}
