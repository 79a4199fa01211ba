"""Compares the members of an archive that a list names with those of which an output has results.

The manifest knows only the archive. Which members were read is in its shards, so these are read if the list changes.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from gwm.formats.dataset import Dataset
from gwm.formats.manifest import ShardEntry
from gwm.inputs.kinds import KINDS, ListedMember, ListedMembers, Source, suffix_of


def members_by_unit(output: Dataset, units: Sequence[ShardEntry]) -> dict[str, list[str]]:
    """Returns the names of the images, or that of the video, in each of an archive's units."""
    return {entry.unit: [entry.source] if entry.is_video else output.photographs_in(entry) for entry in units}


def compared(archive: Source, output: Dataset, units: Sequence[ShardEntry]) -> tuple[set[str], set[str]]:
    """Returns the names of the listed members that are in none of these units, and of those that are only there."""
    listed = {f"{archive.name}/{member.path}" for member in archive.members}
    known = set[str]().union(*members_by_unit(output, units).values())
    return listed - known, known - listed


def with_earlier_members(archive: Source, names: Iterable[str]) -> Source:
    """Returns an archive with the members of these names besides its listed ones."""
    paths = (name.removeprefix(f"{archive.name}/") for name in names)
    earlier = {path: ListedMember(path, KINDS.get(suffix_of(path), "video")) for path in paths}
    listed = {member.path: member for member in archive.members}
    return replace(archive, members=ListedMembers.of((earlier | listed).values()))
