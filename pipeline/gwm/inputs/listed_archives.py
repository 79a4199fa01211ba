"""Gathers the rows of lists that name members of archives, such as `a.tar/7.jpg`, into one input for each archive.

The rows may come in any order. No archive is opened here, so a rerun with nothing to do reads none.
"""

import pickle
import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from io import BytesIO

from gwm.common.errors import GwmError, UnitError
from gwm.inputs.columns import hash_of
from gwm.inputs.files import present
from gwm.inputs.kinds import ARCHIVE_SUFFIXES, MEMBER_MARK, ListedMember, ListedMembers, Source, is_web
from gwm.inputs.repeats import row_name
from gwm.io import storage
from gwm.io.listing import in_order

ARCHIVE_END = re.compile(
    rf"(?:{'|'.join(map(re.escape, ARCHIVE_SUFFIXES))})(?=/.)|\.tiff?(?=/position-\d+(?:~row\d+)?\.tif$)",
    re.IGNORECASE,
)
"""Matches where the name of an archive may end within a path. A TIFF counts as the archive of its stage positions."""


def archives_among(
    entries: Sequence[str], locate: Callable[[str], Source], known: dict[str, Source | None]
) -> list[tuple[Source, str] | None]:
    """Returns for each entry of a list its archive and its path in it, or None if it is a file of its own.

    A folder may be named like an archive, and a web server may serve such a path. `locate` returns the archive at a
    path, and `known` remembers what each path has proved to be.
    """
    starts = [
        []
        if is_web(entry) or MEMBER_MARK in entry
        else [entry[: end.end()] for end in ARCHIVE_END.finditer(entry)]
        for entry in entries
    ]
    if new := [*{start: None for own in starts for start in own if start not in known}]:
        known.update(zip(new, in_order(_unless_folder, map(locate, new)), strict=True))
    return [
        next(((archive, entry[len(start) + 1 :]) for start in own if (archive := known[start])), None)
        for entry, own in zip(entries, starts, strict=True)
    ]


def _unless_folder(archive: Source) -> Source | None:
    with suppress(GwmError, UnitError), present(archive.url):  # the stage that reads it says why
        if is_web(archive.url) or storage.is_folder(archive.url):
            return None
    return archive


@dataclass(slots=True)
class ListedArchives:
    """The archives of which lists have named members so far."""

    _rows: dict[str, tuple[Source, BytesIO]] = field(default_factory=dict)
    """Each archive by its name, with its members pickled, which takes a fraction of the memory."""

    def add(self, archive: Source, member: ListedMember) -> None:
        """Takes a list's next row."""
        if archive.name not in self._rows:
            self._rows[archive.name] = archive, BytesIO()
        pickle.dump(tuple(member), self._rows[archive.name][1])

    def sources(self) -> Iterator[Source]:
        """Yields each archive with its `members`. Equal rows count once, and further ones get names of their own."""
        for name in sorted(self._rows):
            archive, rows = self._rows.pop(name)
            members, num_rows = dict[str, ListedMember](), Counter[str]()
            for member in {repr(each): each for each in _unpickled(rows)}.values():
                num_rows[member.path] += 1
                path = (
                    member.path
                    if num_rows[member.path] == 1
                    else row_name(member.path, num_rows[member.path])
                )
                members.setdefault(path, member._replace(path=path))
            row_hash = hash_of(*(tuple(members[path]) for path in sorted(members)))
            yield replace(archive, members=ListedMembers.of(members.values()), row_hash=row_hash)


def _unpickled(rows: BytesIO) -> Iterator[ListedMember]:
    end = rows.tell()
    rows.seek(0)
    while rows.tell() < end:
        yield ListedMember(*pickle.load(rows))  # noqa: S301  written above
