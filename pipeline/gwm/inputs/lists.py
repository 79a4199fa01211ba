"""Turns the rows of list files into inputs. Rows are processed in batches, so a list may be of any length."""

import os
import posixpath
import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from itertools import islice
from pathlib import Path

import numpy as np
import numpy.typing as npt

from gwm.common.console import REFUSED, say_once, split_mark
from gwm.config import DecodeLimits
from gwm.inputs.animations import AnimationSearch
from gwm.inputs.clip_lists import clips_of, span_in
from gwm.inputs.columns import KEY, hash_of, kept, plain
from gwm.inputs.file_kinds import READ_AT_ONCE, is_doubtful, is_nameless, with_kinds
from gwm.inputs.files import is_there
from gwm.inputs.headings import cells_named
from gwm.inputs.kinds import (
    ANIMATION_SUFFIXES,
    ARCHIVE_SUFFIXES,
    KINDS,
    MAY_BE_VIDEOS,
    MISSING,
    RARELY_ANIMATED,
    TIFF_SUFFIXES,
    Kind,
    ListedMember,
    Source,
    Span,
    is_web,
    kind_by_content,
    member_at,
    suffix_of,
)
from gwm.inputs.layouts import FRAMES_SUFFIX
from gwm.inputs.listed_archives import ListedArchives, archives_among
from gwm.inputs.reach import Reach, located
from gwm.inputs.repeats import ROW_MARK, as_row, without_row
from gwm.inputs.tables import ListedRow
from gwm.inputs.web import fetch_all, public_url
from gwm.io import storage
from gwm.io.listing import on_disk, version_on_disk

ADDRESSES_TRIED = 8
"""The number of suffix-less URLs whose content is checked. If all are of the expected kind, no others are checked."""
REPEATED = (
    "gwm: the list names some files more than once, and rows with the same key and keep_columns count once; if the "
    "rows are clips of a video, decode.clip_column names their column."
)

_Row = tuple[int, str, Mapping[str, object]]
"""A row's number, its entry and its cells."""
_Locate = Callable[[str], tuple[str, str, str]]
"""`_located` for the entries of one list."""


def listed_name(url: str) -> str:
    """The name of an input that a list gives by its URL or its absolute path."""
    return re.sub(r"^[a-z0-9]+://", "", public_url(split_mark(url)[1])).strip("/")


def name_today(name: str) -> str:
    """Converts a name that an earlier version gave a web URL, with its whole query, to the current `listed_name`."""
    return listed_name(f"https://{name}")


class _Seen:
    """Remembers values by their hashes, eight bytes each, in sorted arrays of decreasing length."""

    def __init__(self) -> None:
        self._runs: list[npt.NDArray[np.int64]] = []

    def new(self, values: Iterable[Hashable]) -> list[int]:
        """Returns the indices of the values that were not seen before, and remembers them."""
        hashes, places = np.unique(np.array([*map(hash, values)], np.int64), return_index=True)
        for run in self._runs:
            is_new = run[np.searchsorted(run, hashes).clip(max=len(run) - 1)] != hashes
            hashes, places = hashes[is_new], places[is_new]
        while len(hashes) and self._runs and len(self._runs[-1]) <= len(hashes) < 2**20:
            hashes = np.sort(np.concatenate([self._runs.pop(), hashes]))
        self._runs += [hashes] if len(hashes) else []
        return sorted(places.tolist())


@dataclass(slots=True, kw_only=True)
class ListedSources:
    """Converts the rows of list files (tables of paths or URLs) to input images and videos, dropping equal rows."""

    usual: Kind
    """The kind, image or video, that is assumed for a listed file whose kind cannot be detected."""
    keep_columns: Sequence[str] = ()
    archives: bool = False
    clip_column: str | None = None
    tiff_axes: str | None = None
    _is_mixed: bool | None = field(default=None, init=False)
    _animations: AnimationSearch = field(default_factory=AnimationSearch, init=False)
    _names: _Seen = field(default_factory=_Seen, init=False)
    _rows: _Seen = field(default_factory=_Seen, init=False)
    """The names with their `row_hash`, of the rows that have a key or kept columns."""
    _num_repeats: Counter[str] = field(default_factory=Counter, init=False)
    _with_members: ListedArchives = field(default_factory=ListedArchives, init=False)

    def of(
        self, rows: Iterable[ListedRow], folder: str, root: str, reach: Reach | None = None
    ) -> Iterator[Source]:
        """Yields the inputs in a list file's rows, whose paths are relative to `folder`, named relative to `root`.

        `reach` limits where entries may point. It is None for gwm's own URLs, which were already checked.
        Members of archives are kept for `archives_with_members`.
        """
        numbered, below = enumerate(rows, 1), storage.path_from(folder, root)
        locate = partial(_located, folder=folder, below=below, reach=reach)
        archives: dict[str, Source | None] = {}
        while some := [
            (number, _without_label(entry), row) for number, (entry, row) in islice(numbered, READ_AT_ONCE)
        ]:
            files = self._without_members(some, locate, archives) if self.archives else some
            sources = [*self._of_files(files, locate)]
            distinct = self._distinct(sources)
            if len(distinct) < len(sources) and reach:
                say_once(REPEATED)
            yield from distinct

    def archives_with_members(self) -> Iterator[Source]:
        """Yields the archives of which the lists have named only some members. Call it after the last list."""
        for archive in self._with_members.sources():
            if self._names.new([archive.name]):
                yield replace(archive, version=_version_on_disk(archive.url, "archive"))

    def _without_members(
        self, rows: Sequence[_Row], locate: _Locate, known: dict[str, Source | None]
    ) -> list[_Row]:
        """Keeps the rows that name members of archives, and returns the others."""

        def archive_at(path: str) -> Source:
            url, name, _ = locate(path)
            return Source(url=url, name=name, kind="archive")

        places = archives_among([entry for _, entry, _ in rows], archive_at, known)
        for (number, _, row), place in zip(rows, places, strict=True):
            if place and (member := self._member(place[1], row, number)):
                self._with_members.add(place[0], member)
        return [row for row, place in zip(rows, places, strict=True) if not place]

    def _member(self, path: str, row: Mapping[str, object], number: int) -> ListedMember | None:
        """Returns a member as its row describes it; None for a still image if only videos are wanted."""
        suffix, fault = suffix_of(path), ""
        kind = "frames" if suffix == FRAMES_SUFFIX else KINDS.get(suffix, self.usual)
        if kind != "image":
            if next(clips_of(Source(url=path, name=path, kind=kind), row, self.clip_column, number)).span_s:
                fault = f"the list names a clip of {path}, but only whole videos are read from an archive"
        elif self.usual != "image" and suffix not in MAY_BE_VIDEOS:
            return None
        key = plain(cells_named([KEY], row).get(KEY))
        return ListedMember(path, kind, key if key is None else str(key), kept(row, self.keep_columns), fault)

    def _of_files(self, rows: Sequence[_Row], locate: _Locate) -> Iterator[Source]:
        """Yields the inputs of rows that name files, folders of frames or clips."""
        places = [locate(entry) for _, entry, _ in rows]
        files = [_file_behind(url) for url, _, _ in places]
        kinds = self._kinds([*dict.fromkeys(url for url, _ in files)])
        for (number, _, row), (_, name, entry), (url, span) in zip(rows, places, files, strict=True):
            own_key, columns = plain(cells_named([KEY], row).get(KEY)), kept(row, self.keep_columns)
            is_described = self.usual == "image" and (own_key is not None or bool(columns))
            source = Source(
                url=url,
                name=name,
                kind=kinds[url],
                key=str(plain(public_url(entry)) if own_key is None else own_key),
                columns=columns,
                version=_version_on_disk(url, kinds[url]),
                row_hash=hash_of(own_key, columns) if is_described else 0,
                span_s=span,
            )
            yield from [source] if span else self._parts_of(source, row, number)

    def _parts_of(self, source: Source, row: Mapping[str, object], number: int) -> list[Source]:
        """Returns the clips that a row selects, or else its whole input. For clips, a TIFF is always one video."""
        if source.kind == "archive" and suffix_of(source.url) in TIFF_SUFFIXES:
            clips = [*clips_of(replace(source, kind="video"), row, self.clip_column, number)]
            return [source] if self.archives and clips[0].span_s is None else clips
        return (
            [*clips_of(source, row, self.clip_column, number)]
            if source.kind in ("video", "frames")
            else [source]
        )

    def _distinct(self, sources: Sequence[Source]) -> list[Source]:
        """Returns the first row of each input, and under new names its later rows with another key or other columns."""
        first = {*self._names.new(source.name for source in sources)}
        described = [at for at, each in enumerate(sources) if each.row_hash and each.kind != "archive"]
        rows = ((sources[at].name, sources[at].row_hash) for at in described)
        unlike = {described[place] for place in self._rows.new(rows)}
        return [sources[at] if at in first else self._numbered(sources[at]) for at in sorted(first | unlike)]

    def _numbered(self, repeat: Source) -> Source:
        self._num_repeats[repeat.name] += 1
        return as_row(repeat, self._num_repeats[repeat.name] + 1)

    def _kinds(self, urls: Sequence[str]) -> dict[str, Kind]:
        kinds: dict[str, Kind] = {}
        unknown = []
        for url in urls:
            suffix = suffix_of(url)
            kind = "archive" if self.archives and suffix in ARCHIVE_SUFFIXES else KINDS.get(suffix)
            if suffix == FRAMES_SUFFIX and member_at(url):  # in gwm's own list of an archive's videos
                kind = "frames"
            elif suffix in ANIMATION_SUFFIXES and member_at(url) and self.usual == "video":
                kinds[url] = "video"
                continue
            kinds[url] = kind or self.usual
            if (kind is None or suffix in RARELY_ANIMATED or is_doubtful(url)) and not url.startswith(
                REFUSED
            ):
                unknown.append(url)
        for url, _, kind in with_kinds(
            ((url, None) for url in unknown if not is_web(url)), self.tiff_axes, self._animations
        ):
            may_be_folder = not kind and (
                not storage.is_local(url) or ("\0" not in url and storage.is_folder(url))
            )
            kinds[url] = kind or ("frames" if may_be_folder else self.usual)
        return kinds | self._kinds_on_web([url for url in unknown if is_web(url) and is_nameless(url)])

    def _kinds_on_web(self, urls: Sequence[str]) -> dict[str, Kind]:
        if urls and self._is_mixed is None:
            self._is_mixed = not {*_looked_into(tuple(urls[:ADDRESSES_TRIED])).values()} <= {self.usual}
        return _looked_into(tuple(urls)) if self._is_mixed else {}


def _without_label(entry: str) -> str:
    """Returns an entry without any class label after its path, as in `photo.jpg 3`."""
    labelled = entry[-1].isdigit() and re.fullmatch(r"(.+\.\w++)\s++\d++", entry)
    return labelled[1] if labelled and suffix_of(labelled[1]) in KINDS else entry


def _located(entry: str, folder: str, below: str, reach: Reach | None) -> tuple[str, str, str]:
    """Returns the URL and the name of an entry's input, and the entry as its file is spelled."""
    if "\0" not in entry and "://" not in entry and storage.is_local(folder):
        entry = _as_on_disk(entry, folder)
    url, is_relative = located(entry, folder)
    name = posixpath.normpath(posixpath.join(below, entry)) if is_relative else listed_name(url)
    return reach.marked(url, is_relative) if reach else url, name, entry


def _file_behind(url: str) -> tuple[str, Span | None]:
    """Returns the file, and any clip of it, for a name that gwm gives: `walk.mp4/4-6.mp4` or `photo~row2.jpg`."""
    span, video = span_in(url), url.rpartition("/")[0]
    is_clip = span is not None and (suffix_of(video) in KINDS or url.endswith(FRAMES_SUFFIX))
    if not (is_clip or ROW_MARK.search(url)) or is_web(url) or member_at(url) or is_there(url):
        return url, None
    return (video, span) if is_clip else (without_row(url), None)


def _as_on_disk(entry: str, folder: str) -> str:
    """Returns a path as its file is named, if the list has the backslashes of Windows or the accents of macOS."""
    path = entry if "/" in entry else entry.replace("\\", "/")
    spellings = dict.fromkeys(
        (entry, path, unicodedata.normalize("NFC", path), unicodedata.normalize("NFD", path))
    )
    if len(spellings) == 1:
        return entry
    return next((each for each in spellings if os.path.lexists(Path(folder, each))), entry)


def _version_on_disk(url: str, kind: Kind) -> str:
    """Returns a local file's `version`, as a folder's listing has it. Others get none: each would cost a request."""
    if "://" in url or member_at(url):
        return ""
    try:
        found = os.stat(url)  # noqa: PTH116  a Path takes longer than the call
        if kind != "frames":
            return version_on_disk(found)
        return str(hash_of(*(file.version for file in on_disk(Path(url), is_deep=False))))
    except (FileNotFoundError, NotADirectoryError):
        return MISSING
    except (OSError, ValueError):  # the stage that reads it says why
        return ""


@lru_cache(maxsize=1)  # a command begins to read its list several times
def _looked_into(urls: tuple[str, ...]) -> dict[str, Kind]:
    """Fetches the first bytes of web URLs, and returns the kinds of those that are recognised."""
    starts = fetch_all(urls, timeout_s=DecodeLimits().url_timeout_s, max_bytes=None)
    kinds = (kind_by_content(start) if isinstance(start, bytes) else None for start in starts)
    return {url: kind for url, kind in zip(urls, kinds, strict=True) if kind}
