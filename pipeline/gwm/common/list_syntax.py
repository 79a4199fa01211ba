"""Reads and writes the lists of a command line, such as `[a, b]`. An item with a comma stands in quotation marks."""

import re
from collections.abc import Iterable

ITEM = re.compile(
    r""",\s*(?:
        "(?P<double>(?:[^"]|"")*)"\s*(?=,|\Z)  # in which a quotation mark is doubled, as in a CSV file
        |'(?P<single>[^']*)'\s*(?=,|\Z)
        |(?P<bare>[^,]*)
    )""",
    re.VERBOSE,
)
"""Matches an item of a list with the comma before it."""


def split_list(text: str) -> list[str]:
    """Parses `[a, b]`, `['a', 'b']`, `(a,b)` or `a,b` into its items, without the empty ones."""
    text = text.strip()
    inside = text[1:-1] if text[:1] + text[-1:] in ("[]", "()") else text
    found = ITEM.findall(f",{inside}")
    items = (double.replace('""', '"') or single or bare.strip() for double, single, bare in found)
    return [item for item in items if item]


def join_list(items: Iterable[str]) -> str:
    """Returns the text from which `split_list` reads these items."""
    return f"[{','.join(map(_quoted_if_needed, items))}]"


def _quoted_if_needed(item: str) -> str:
    is_plain = "," not in item and item == item.strip() and not item.startswith(("'", '"'))
    return item if is_plain else '"' + item.replace('"', '""') + '"'
