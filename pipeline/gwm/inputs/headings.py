"""Compares the headings of users' tables, whose case, spaces and punctuation do not matter."""

import re
from collections.abc import Collection, Iterable, Mapping
from functools import lru_cache

SEPARATORS = re.compile(r"[\s_()[\]-]")
"""Matches what people put between and around the words of a heading."""


def folded(heading: str) -> str:
    """Returns a heading as it is compared: `File name`, `FileName` and `file_name` all become `filename`."""
    return SEPARATORS.sub("", heading).casefold()


def heading_for(name: str, headings: Collection[str]) -> str | None:
    """Returns the heading that a name means: the very same one, or else the first that is equal when `folded`."""
    if name in headings:
        return name
    plain = folded(name)
    return next((heading for heading in headings if folded(heading) == plain), None)


def headings_for(names: Iterable[str], headings: Collection[str]) -> list[str]:
    """Returns the headings that these names mean, each once, in the order of the names."""
    found = (heading_for(name, headings) for name in names)
    return [heading for heading in dict.fromkeys(found) if heading is not None]


def cells_named(names: Iterable[str], row: Mapping[str, object]) -> dict[str, object]:
    """Returns those cells of a row that the names mean, under these names."""
    return {name: row[heading] for name, heading in _meant((*names,), (*row,))}


@lru_cache(maxsize=64)  # every row of a table asks for the same
def _meant(names: tuple[str, ...], headings: tuple[str, ...]) -> list[tuple[str, str]]:
    return [(name, heading) for name in names if (heading := heading_for(name, headings)) is not None]
