"""Names the stage positions of a TIFF. Each is a video, and is listed like a member of an archive."""

import posixpath
import re
from collections.abc import Container, Iterable
from dataclasses import replace

from gwm.inputs.kinds import MEMBER_MARK, Source, member_at
from gwm.inputs.repeats import without_row

POSITION = re.compile(r"(?:^|/)position-([1-9]\d{0,8})\.tif$")
"""Matches the end of a position's name. Positions count from 1, as microscopes show them."""
IN_TIFF = re.compile(rf"(?i:\.tiff?)(?:{MEMBER_MARK}\d+)?{POSITION.pattern}")


def position_name(tiff: str, index: int) -> str:
    """Returns the name of a TIFF's position, such as `plate.tif/position-1.tif` for the index 0."""
    return posixpath.join(tiff, f"position-{index + 1}.tif")


def position_at(url: str) -> int | None:
    """Returns the index of the position that a URL names; None for any other URL."""
    found = IN_TIFF.search(without_row(url)) if member_at(url) else None
    return int(found[1]) - 1 if found else None


def without_position(name: str) -> str:
    """Returns the name of the TIFF that holds a position."""
    return POSITION.sub("", name)


def joined_as_begun(archive: Source, members: Iterable[Source], begun: Container[str]) -> list[Source]:
    """Returns an archive's members, but a TIFF in place of its positions if it was `begun` as one video."""
    joined = {}
    for member in members:
        tiff = without_position(member.name)
        if position_at(member.url) is None or tiff not in begun:
            joined[member.name] = member
        elif tiff == archive.name:
            joined[tiff] = replace(archive, kind="video", columns=member.columns)
        else:
            joined[tiff] = replace(member, url=without_position(member.url), name=tiff)
    return [*joined.values()]
