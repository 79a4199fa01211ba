"""Lists the images and videos of an archive as inputs: all of them, or those that a list names."""

import os
import posixpath
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from io import BytesIO
from operator import itemgetter
from typing import BinaryIO, NamedTuple, cast

import pyarrow as pa

from gwm.common.errors import UnitError
from gwm.config import DecodeLimits
from gwm.inputs.animations import AnimationSearch, is_animation
from gwm.inputs.archives import (
    ALL_FIELDS,
    BROKEN,
    ArchiveEntry,
    Index,
    PositionsReader,
    TarReader,
    split_field,
)
from gwm.inputs.checksums import UNKNOWN, checksum_of_bytes
from gwm.inputs.columns import partition_columns
from gwm.inputs.files import SMALL_BYTES, Reader, archive_errors, held_reader, reader_of
from gwm.inputs.kinds import (
    OFTEN_ANIMATED,
    PARQUET,
    RARELY_ANIMATED,
    TIFF_SUFFIXES,
    Member,
    Source,
    member_at,
    suffix_of,
)
from gwm.inputs.layouts import FRAMES_SUFFIX, annotation_members, frames_by_video, video_of_member
from gwm.inputs.parquet import ElsewhereError, ParquetReader
from gwm.inputs.positions import position_name, without_position
from gwm.inputs.recordings import repeated_sequences
from gwm.inputs.repeats import without_row
from gwm.inputs.sandbox import allow_more_time
from gwm.inputs.tiff import is_stack, num_positions
from gwm.io import storage

MOST_FETCHED_BYTES = 2**28
"""So many bytes of an archive's listed images are fetched while it is searched. Any others are read by position."""
SLOWEST_BYTES_PER_S = 1e6
"""The search of an archive may take as long as reading it at this rate."""


class Contents(NamedTuple):
    """An archive's images and videos, with a description of any damage and the cost of seeking in it."""

    members: list[Source]
    damage: str
    seek_cost: int
    notes: Sequence[str] = ()
    """Messages for the user, each to be shown once even if many archives produce it."""
    metadata: Sequence[str] = ()
    """The URLs of the metadata files in the archive."""
    fetched: Mapping[str, bytes] = {}
    """The bytes of listed images, by URL, if they were asked for."""
    checksum: int = UNKNOWN
    """The archive's checksum, if finding listed members has shown it."""


def read_contents(
    archive: Source,
    keep_columns: Sequence[str] = (),
    at_most: int | None = None,
    limits: DecodeLimits = DecodeLimits(),  # noqa: B008  it is frozen
    frames: bool | None = False,
    *,
    fetches: bool = False,
) -> Contents:
    """Lists an archive's members, or at least the first `at_most`. Raises UnitError if it cannot be opened.

    A member is named ARCHIVE/PATH, and a duplicate path gets a folder named after its position. With `frames=True`,
    numbered images become videos; with None, only if they clearly are frames and the archive has no video.

    If a list names some `members`, only these are returned. With `fetches`, so are the bytes of their images.
    """
    if archive.members:
        return _listed_contents(archive, keep_columns, limits, fetches=fetches)
    with archive_errors(archive.url), storage.open_read(archive.url) as file:
        reader = reader_of(archive.url, file)
        wanted = _wanted_field(reader, limits)
        index = reader.index(keep_columns, at_most, wanted)
        has_videos = any(each.kind != "image" for each in index.entries)
        joins = bool(index.images) and (frames or (frames is None and not has_videos))
        if joins and at_most is not None:
            index = reader.index(keep_columns, None, wanted)
        _keep_one_resolution(index)
        index.notes += index.field_notes(_join_frames(index, frames) if joins else ())
        index.entries = [*_with_stacks(reader, index, limits.tiff_axes)]
        if frames is None and len({each.kind == "image" for each in index.entries}) > 1:
            index.notes.append(
                "gwm: still images in archives get no flow; frames=true treats numbered ones as videos."
            )
        return _contents_of(archive, index, keep_columns)


def _wanted_field(reader: Reader, limits: DecodeLimits) -> str | None:
    return limits.url_column if isinstance(reader, ParquetReader) else limits.tar_field


def _named_apart(entries: Iterable[ArchiveEntry]) -> dict[str, ArchiveEntry]:
    """Returns entries by their names, of which a repeated one gets a folder that is named after its position."""
    by_name: dict[str, ArchiveEntry] = {}
    for entry in entries:
        name = f"~{entry.position}/{entry.name}" if entry.name in by_name else entry.name
        by_name[name] = entry._replace(name=name)
    return by_name


def _contents_of(archive: Source, index: Index, keep_columns: Sequence[str]) -> Contents:
    of_partitions = partition_columns(archive.url, keep_columns) if suffix_of(archive.url) == PARQUET else ()
    members = [
        Source(
            url=Member(archive.url, entry.position, name).url,
            name=f"{archive.name}/{name}",
            kind=entry.kind,
            key=entry.key,
            columns=(*of_partitions, *entry.columns),
            fault=entry.fault,
        )
        for name, entry in _named_apart(index.entries).items()
    ]
    metadata = [Member(archive.url, position, name).url for name, position in index.metadata.items()]
    damage = index.damage and f"{archive.name} {index.damage}"
    return Contents(members, damage, index.seek_cost, index.notes, metadata)


def _listed_contents(
    archive: Source, keep_columns: Sequence[str], limits: DecodeLimits, *, fetches: bool
) -> Contents:
    """Finds the members that a list names. A tar has no index, so its images are fetched in the same pass."""
    paths = {path for each in archive.members for path in (each.path, without_row(each.path))}
    files = paths | {*map(without_position, paths)}
    most_bytes = min(MOST_FETCHED_BYTES, limits.max_pixels) if fetches else 0
    with archive_errors(archive.url), storage.open_read(archive.url) as file:
        size_bytes = file.seek(0, os.SEEK_END)
        file.seek(0)
        allow_more_time(size_bytes / SLOWEST_BYTES_PER_S)
        whole = file.read() if fetches and size_bytes < SMALL_BYTES else None  # its checksum needs all of it
        reader = reader_of(archive.url, file if whole is None else BytesIO(whole))
        if isinstance(reader, TarReader):
            reader.keep_in_passing(files, most_bytes)
        index = reader.index(keep_columns, None, _wanted_field(reader, limits))
        by_name = _named_apart(
            {each.position: each for each in (*index.entries, *index.images, *index.entries)}.values()
        )
        if any(path.endswith(FRAMES_SUFFIX) for path in paths):
            by_name |= _named_apart(_as_videos(_videos_among(index, is_told=True)[0]))
        index.entries = sorted(by_name[name] for name in files & by_name.keys())
        index.entries = [*_with_stacks(reader, index, limits.tiff_axes)]
        contents = _contents_of(archive, index, keep_columns)
        fetched = _fetched(reader, contents.members, most_bytes)
    members = _as_listed(archive, contents.members)
    fetched |= {each.url: b"" for each in members if not member_at(each.url)}
    return contents._replace(
        members=members,
        damage="" if all(member_at(each.url) for each in members) else contents.damage,
        seek_cost=1 if all(each.url in fetched for each in members) else contents.seek_cost,
        fetched=fetched,
        checksum=UNKNOWN if whole is None else checksum_of_bytes(whole),
    )


def _fetched(reader: Reader, members: Sequence[Source], most_bytes: int) -> dict[str, bytes]:
    """Returns the bytes of as many images as fit, by URL."""
    fetched = {}
    for image in members if most_bytes else ():
        if image.kind == "image":
            _, position, name = cast("Member", member_at(image.url))
            with suppress(
                UnitError, ElsewhereError, pa.ArrowException, *BROKEN
            ):  # the stage that reads it says so
                file, size_bytes = reader.open(position, name)
                if (most_bytes := most_bytes - size_bytes) < 0:
                    break
                fetched[image.url] = file.read(size_bytes)
    return fetched


def _as_listed(archive: Source, found: Sequence[Source]) -> list[Source]:
    """Returns an input for each member that the list names, in the archive's order. A missing one has a `fault`."""
    places = {member.name: place for place, member in enumerate(found)}
    inputs: list[tuple[int, Source]] = []
    for listed in archive.members:
        name = f"{archive.name}/{listed.path}"
        place = places.get(name, places.get(without_row(name), len(found)))
        if place < len(found):
            member = replace(found[place], name=name)
        else:
            fault = f"{archive.name} has no image or video {listed.path}"
            member = Source(url=f"{archive.url}/{listed.path}", name=name, kind=listed.kind, fault=fault)
        fault = listed.fault or member.fault
        member = replace(
            member,
            key=member.key if listed.key is None else listed.key,
            columns=(*member.columns, *listed.columns),
            fault=fault,
            span_s=(0, 0) if member.kind != "image" and (listed.fault or place == len(found)) else None,
        )
        inputs.append((place, member))
    return [member for _, member in sorted(inputs, key=itemgetter(0))]


def _keep_one_resolution(index: Index) -> None:
    """Takes the sequences out of an archive's listing that it has in a lower resolution too."""
    left_out: dict[str, str] = {}
    if repeated := repeated_sequences((each.name for each in index.images), left_out):
        index.entries, index.images = (
            [each for each in own if posixpath.dirname(each.name) not in repeated]
            for own in (index.entries, index.images)
        )
        index.notes += [
            f"gwm: in an archive, {other} is left out, as {lowest} has the same sequences in another resolution; to "
            "have it read, unpack the archive and name that folder."
            for other, lowest in left_out.items()
        ]


def _videos_among(index: Index, *, is_told: bool) -> tuple[dict[str, list[ArchiveEntry]], set[str]]:
    """The frames of each video in an archive, and the names of its annotations."""
    by_name = {entry.name: entry for entry in index.images}
    annotations = annotation_members(by_name)
    videos = frames_by_video((name for name in by_name if name not in annotations), is_told=is_told)
    return {video: [by_name[name] for name in names] for video, names in videos.items()}, annotations


def _as_videos(videos: Mapping[str, Sequence[ArchiveEntry]]) -> list[ArchiveEntry]:
    return [
        frames[0]._replace(name=name, kind="frames", key=name.removesuffix(FRAMES_SUFFIX))
        for name, frames in videos.items()
    ]


def _join_frames(index: Index, is_told: bool | None) -> set[str]:
    """Replaces each sequence of frames in an archive's listing by one video; returns the images that this settles."""
    videos, annotations = _videos_among(index, is_told=bool(is_told))
    if not videos:
        return set()
    beside = {each.name for each in index.images if video_of_member(each.name) in videos} - annotations
    settled = beside | annotations
    index.entries = [*(each for each in index.entries if each.name not in settled), *_as_videos(videos)]
    if not is_told:
        index.notes.append(
            "gwm: numbered images in archives are treated as videos; frames=false reads them as still images."
        )
    if annotations:
        index.notes.append("gwm: the annotations (masks) beside the frames in archives are left out.")
    if others := beside.difference(each.name for own in videos.values() for each in own):
        # Without its sample's name and its number, the note is the same for every shard of a corpus.
        like = re.sub(r"\d", "0", split_field(first := min(others))[1])
        like = f"*.{like}" if "." in like else re.sub(r"\d", "0", posixpath.basename(first))
        index.notes.append(
            f"gwm: in archives, images named like {like} are left out, as they lie among the frames of another "
            "sequence; to have them read, give each sequence a folder of its own."
        )
    return settled


def frames_in_archive(url: str) -> list[str]:
    """Returns the frame URLs of a video that `read_contents` found. Raises UnitError if the archive has changed."""
    member = cast("Member", member_at(url))
    with archive_errors(url):
        reader = held_reader(member.archive)
        if not (frames := _frames_in(reader).get(without_row(member.name))):
            raise UnitError("its archive has changed")
    return [Member(member.archive, entry.position, entry.name).url for entry in frames]


@lru_cache(maxsize=1)  # an archive may hold a thousand videos
def _frames_in(reader: Reader) -> dict[str, list[ArchiveEntry]]:
    return _videos_among(reader.index((), None, ALL_FIELDS), is_told=True)[0]


def _with_stacks(reader: Reader, index: Index, tiff_axes: str | None) -> Iterator[ArchiveEntry]:
    """Yields an archive's entries, with each animation and TIFF stack as a video, or one for each stage position."""
    animations = AnimationSearch()
    for entry in index.entries:
        videos = []
        suffix = suffix_of(entry.name)
        is_tiff = isinstance(reader, PositionsReader) or suffix in TIFF_SUFFIXES
        is_tried = suffix in RARELY_ANIMATED and animations.take(1, is_local=False)
        if (is_tiff or is_tried or suffix in OFTEN_ANIMATED) and not isinstance(reader, ParquetReader):
            with suppress(UnitError, *BROKEN):  # the stage that reads it says so
                file, size_bytes = reader.open(entry.position, entry.name)
                is_read = index.seek_cost > 1 and size_bytes < SMALL_BYTES  # gzip goes back only to its start
                image = BytesIO(file.read()) if is_read else cast("BinaryIO", file)
                if not is_tiff and is_animation(image):
                    videos = [entry.name]
                    animations.has_found |= suffix in RARELY_ANIMATED
                elif is_tiff and is_stack(image, tiff_axes):
                    positions = range(num_positions(image, tiff_axes))
                    videos = [position_name(entry.name, each) for each in positions] or [entry.name]
        yield from [entry._replace(name=name, kind="video") for name in videos] or [entry]
