"""The names and numbers of classes. Names that differ only in letter case, spaces or Unicode form mean one class."""

import unicodedata
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from itertools import count

from gwm.common.console import printable, say_once

MAX_ID_DIGITS = 9
"""The number of a class must fit into 32 bits."""


def class_key(name: str) -> str:
    """Returns what all spellings of a class's name have in common."""
    folded = unicodedata.normalize("NFKC", _encodable(name)).casefold()
    return "".join(unicodedata.normalize("NFKC", folded).split())


def ids_by_name(categories: Iterable[tuple[str, str]]) -> dict[str, int]:
    """Returns the lowest number of each name, given pairs of an ID and a name. IDs that are no numbers are left out."""
    names = {int(text): name for text, name in categories if text.isdecimal() and len(text) <= MAX_ID_DIGITS}
    return {names[number]: number for number in sorted(names, reverse=True)}


def with_missing_ids(ids: Mapping[str, int], names: Collection[str]) -> dict[str, int]:
    """Numbers the names that have no number in alphabetical order, from 1 or after the highest of `ids`."""
    missing = sorted((name for name in names if name not in ids), key=class_key)
    free_ids = count(max(ids.values(), default=0) + 1)
    return {**ids, **dict(zip(missing, free_ids, strict=False))}


def common_spellings(names: Collection[str], ids: Mapping[str, int]) -> dict[str, str]:
    """Maps each name to the spelling of its class that has the lowest number, and says which names are merged."""
    by_key = defaultdict[str, list[str]](list)
    for name in sorted(names, key=lambda name: (name not in ids, ids.get(name, 0), name)):
        by_key[class_key(name)].append(name)
    for spellings in by_key.values():
        if len(spellings) > 1:
            listed = " and ".join(f'"{name}"' for name in spellings)
            say_once(printable(f'gwm: the names {listed} are taken as one class, "{spellings[0]}".'))
    return {name: _encodable(spellings[0]) for spellings in by_key.values() for name in spellings}


def _encodable(name: str) -> str:
    """Replaces halves of surrogate pairs, which JSON can hold, but UTF-8 cannot."""
    return name.encode(errors="replace").decode()
