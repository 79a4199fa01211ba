"""The search behind `sources.py`: it walks a folder or reads lists, and groups numbered images into videos."""

import posixpath
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain, compress, groupby
from operator import attrgetter, not_

from gwm.common.console import without_secrets
from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits
from gwm.inputs import clip_lists
from gwm.inputs.animations import AnimationSearch
from gwm.inputs.columns import KEY
from gwm.inputs.file_kinds import is_nameless, kinds_of, with_kinds
from gwm.inputs.files import is_there, present
from gwm.inputs.frame_names import are_counted, are_one_sequence, frames_among, pattern_of, shapes_of
from gwm.inputs.image_files import are_unlike, look_at_image
from gwm.inputs.kinds import (
    ARCHIVE_SUFFIXES,
    FRAME_SUFFIXES,
    KINDS,
    METADATA_NAMES,
    MISSING,
    PARQUET,
    SIDE_FILES,
    Kind,
    Source,
    is_web,
    suffix_of,
    suffixes_of,
)
from gwm.inputs.layouts import ANNOTATIONS, AnnotationFolders
from gwm.inputs.lists import ListedSources
from gwm.inputs.metadata_files import MetadataFiles
from gwm.inputs.pattern_roots import split_glob
from gwm.inputs.patterns import BRACES, WILDCARD, expand_braces, has_glob, literal_start, matcher
from gwm.inputs.reach import Reach
from gwm.inputs.recordings import RESOLUTION, in_one_resolution
from gwm.inputs.sandbox import sandboxed
from gwm.inputs.still_images import Found, StillImages, sources_in
from gwm.inputs.tables import LIST_SUFFIXES, BadListError, has_bytes, has_web_addresses, read_rows
from gwm.inputs.web import public_url
from gwm.io import storage
from gwm.io.listing import PAGE_FILES, File, Files, in_pages

TABLES_TRIED = 4
"""The number of Parquet files per folder that are checked for embedded images. The rest are assumed to be alike."""
EVERYTHING = ""
"""The pattern that matches every file in a folder."""
FORMATS_NAMED = 5
"""The maximum number of suffixes that the message about skipped files names."""
FRAMES_READ = 6
"""Number of images whose size and camera decide whether a folder holds the frames of a video."""
MAX_FRAMES = 200_000
"""A folder with more numbered images than this holds still images: two hours of video have fewer frames."""
LISTING_LIMITS = DecodeLimits(timeout_s=60.0)
"""Limits for files that are read while inputs are listed."""

Frames = bool | Callable[[str, Sequence[str]], bool | None] | None
"""Whether folders of numbered images are videos; None lets `_are_frames` decide. A callable gets the URLs of a folder
and its images, and returns an earlier run's decision, or None for a new folder."""


def input_root(spec: str) -> str:
    """Returns the folder that input names are relative to, for the file, folder, glob or URL in `spec`."""
    searched = searched_by(spec)
    if searched is not None:
        return searched[0]
    if _is_range_on_web(spec):
        return split_glob(without_secrets(spec))[0]
    if not is_web(spec) and not storage.exists(spec):  # the search asks the web, as far as it may
        raise GwmError(f"There is no file or folder {spec}.")
    return posixpath.dirname(storage.absolute(without_secrets(spec) if is_web(spec) else spec))


def _is_range_on_web(spec: str) -> bool:
    """Whether `spec` is a web URL with braces, which are expanded because a web server cannot be listed."""
    return is_web(spec) and BRACES.search(spec.partition("?")[0]) is not None


def searched_by(spec: str) -> tuple[str, str] | None:
    """Returns the folder to search and the pattern to match in it; None for a single file or a missing path."""
    if _is_range_on_web(spec) or (
        is_web(spec)
        and suffix_of(spec) in KINDS.keys() | ARCHIVE_SUFFIXES | LIST_SUFFIXES
        and "*" not in spec
    ):
        return None
    if has_glob(spec) and not storage.exists(spec):
        folder, pattern = split_glob(spec)
        if has_glob(pattern):
            return folder, pattern
    if storage.is_folder(spec):
        return storage.absolute(spec), EVERYTHING
    if storage.is_local(spec) or storage.exists(spec):
        return None
    return split_glob(f"{spec}*")  # a prefix of keys that is no folder: s3://bucket/videos/2024-


@dataclass(slots=True)
class _Folder:
    """A folder while its files are listed: its images wait until it is known whether they are frames."""

    url: str
    images: list[Files] = field(default_factory=list)
    num_images: int = 0
    is_sequence: bool = True
    """Whether the folder's images may still be the frames of a video."""
    pattern: str | None = None
    """The images' common name pattern, as `pattern_of` returns it."""
    is_told: bool = False
    """Whether the folder is known to be a video, whatever its images are named."""

    def add(self, files: Files) -> bool:
        """Adds the next images; returns whether all of them may still be frames."""
        self.images.append(files)
        self.num_images += len(files)
        if not self.is_told:
            patterns = (pattern_of(url) for url in shapes_of(files.urls) if suffix_of(url) in FRAME_SUFFIXES)
            self.pattern = self.pattern or next(patterns, None)
            self.is_sequence = self.num_images <= MAX_FRAMES and all(
                each == self.pattern for each in patterns
            )
        return self.is_sequence


@dataclass(slots=True, kw_only=True)
class Search:
    """One search for inputs. It also collects what was skipped or guessed, for the messages at the end."""

    images: bool
    """Whether still images are inputs, as well as videos."""
    frames: Frames
    archives: bool = False
    keep_columns: Sequence[str] = ()
    limits: DecodeLimits
    other_resolutions: dict[str, str] = field(default_factory=dict)
    """The folders of resolutions that were skipped, each with the one that is read instead."""
    metadata: dict[str, File] = field(default_factory=dict)
    """The metadata files that the listing has shown, by URL, whether or not they match the pattern."""
    annotations: AnnotationFolders = field(default_factory=AnnotationFolders)
    animations: AnimationSearch = field(default_factory=AnimationSearch)
    with_metadata: set[str] = field(default_factory=set)
    """Folders with a Hugging Face metadata file, whose numbered images are not taken for video frames."""
    tables: list[Source] | None = field(default_factory=list)
    """Files that may be lists of inputs; None once any other input was found."""
    broken: list[Source] = field(default_factory=list)
    """Parquet files that cannot be opened; as archives, they go to quarantine."""
    tables_have_bytes: dict[str, list[bool]] = field(default_factory=dict)
    """Whether each opened Parquet file embeds images or videos, by folder."""
    guessed: list[str] = field(default_factory=list)
    """The folders of images that were detected as videos automatically."""
    unlike: str = ""
    """The first folder that is read as still images despite `frames=True`, because its names and sizes differ."""
    missing: list[str] = field(default_factory=list)
    """The paths that braces name, and that the listing has not shown."""
    side_files: int = 0
    photographs: int = 0
    """The number of still images that were skipped because only videos are wanted."""
    unread: Counter[str] = field(default_factory=Counter)
    """Numbers of files that are neither images nor videos, by suffix."""

    def sources(self, spec: str) -> Iterator[Found]:
        """Yields all inputs that `spec` names. Those found in folders come sorted."""
        searched = searched_by(spec)
        if searched is not None:
            folder, pattern = searched
            pages = self._matching(folder, pattern)
            if not RESOLUTION.search(pattern):
                pages = self._in_one_resolution(pages)
            found = self._group(pages, folder, takes_all=SIDE_FILES.search(pattern) is not None)
            for source in self._described(found, folder, is_listed=not literal_start(pattern)):
                self.tables = None
                yield source
            lists = [
                each
                for each in self.tables or ()
                if suffix_of(each.url) != ".txt" or suffix_of(pattern) == ".txt"
            ]
            yield from self._of_lists(lists if self.archives else (), folder, is_one=False)
            yield from self.broken
            yield from self._missing_inputs(folder)
        elif _is_range_on_web(spec):
            listed = ListedSources(usual="image" if self.images else "video", archives=self.archives)
            root = input_root(spec)
            yield from listed.of(((url, {}) for url in expand_braces(spec)), root, root)
        elif not storage.exists(spec):
            raise GwmError(f"There is no file or folder {spec}.")
        else:
            url = spec if is_web(spec) else storage.absolute(spec)
            name = posixpath.basename(public_url(url))
            if suffix_of(url) in LIST_SUFFIXES:
                table = Source(url=url, name=name, kind="archive")
                yield from self._of_lists([table], input_root(spec), is_one=True)
            else:
                ((_, file, kind),) = with_kinds(
                    [(url, storage.details(url))], self.limits.tiff_axes, self.animations
                )
                found = self._one(file, name, kind)
                yield from (
                    found if is_web(url) else self._described(found, posixpath.dirname(url), is_listed=False)
                )

    def _described(self, found: Iterable[Found], root: str, *, is_listed: bool) -> Iterator[Found]:
        """Gives inputs their `keep_columns` from metadata files; `is_listed` if the listing shows all of these.

        Archives then come last, when it is known without a request which metadata files lie beside them.
        """
        if not self.keep_columns:
            yield from found
            return
        limits = replace(LISTING_LIMITS, url_column=self.limits.url_column)
        metadata, archives = MetadataFiles(root, self.keep_columns, limits), []
        for source in sources_in(found):
            if source.kind == "archive":
                archives.append(source)
            else:
                yield from metadata.described(source)
        yield from (metadata.beside(each, self.metadata if is_listed else None) for each in archives)

    def _matching(self, folder: str, pattern: str) -> Iterator[Files]:
        """Yields the files that match a pattern, except annotations. Notes those that braces name in vain."""
        named = expand_braces(pattern) if BRACES.search(pattern) else []
        missing = {_in_any_format(each): each for each in named if not WILDCARD.search(each)}
        num_named = len(missing)
        start = len(folder.rstrip("/"))
        skips = not (self.limits.read_annotations or ANNOTATIONS.search(f"/{pattern}/"))
        for listed in storage.list_pages(folder, begins_with=literal_start(pattern)):
            if self.keep_columns:
                self.metadata |= {file.url: file for file in listed if file.url.endswith(METADATA_NAMES)}
            page = listed
            if pattern != EVERYTHING:
                page = page.where([_matches(url[start + 1 :], pattern) for url in page.urls])
            for url in page.urls if missing else ():
                for path in _paths_to(url[start + 1 :]):
                    missing.pop(_in_any_format(path), None)
            folders = dict.fromkeys(page.folders if skips else ())
            if of_masks := {each for each in folders if self.annotations.hold(f"{each}/", start)}:
                page = page.where([each not in of_masks for each in page.folders])
            yield page
        if len(missing) < num_named:  # or else there is no input at all
            self.missing = [*missing.values()]

    def _missing_inputs(self, folder: str) -> Iterator[Source]:
        """Yields the inputs that braces name in vain, so that they fail like the missing files of a list."""
        for path in self.missing:
            url, suffix = storage.join(folder, path), suffix_of(path)
            kind = KINDS.get(suffix)
            if self.archives and suffix in ARCHIVE_SUFFIXES | LIST_SUFFIXES:
                kind = "archive"
            elif is_nameless(path) and not is_there(url):  # an empty folder is not missing
                kind = "video"
            if kind and (self.images or kind != "image"):
                yield Source(url=url, name=path, kind=kind, version=MISSING)

    def _in_one_resolution(self, pages: Iterable[Files]) -> Iterator[Files]:
        """Yields the files, but each sequence of DAVIS's layout in its lowest resolution only."""
        for may_be_davis, group in groupby(filter(None, pages), lambda page: page.mention("JPEGImages/")):
            own = iter(group)
            if may_be_davis:
                own = in_pages(
                    in_one_resolution(chain.from_iterable(own), attrgetter("url"), self.other_resolutions)
                )
            yield from own

    def _of_lists(self, tables: Sequence[Source], root: str, *, is_one: bool) -> Iterator[Found]:
        """Yields the inputs that list files name. Of several lists, an unreadable one is yielded, to fail later."""
        listed = ListedSources(
            usual="image" if self.images else "video",
            keep_columns=self.keep_columns,
            archives=self.archives,
            clip_column=self.limits.clip_column,
            tiff_axes=self.limits.tiff_axes,
        )
        for table in tables:
            self.unread -= Counter([suffix_of(table.url)])
            try:
                if self.archives and suffix_of(table.url) == PARQUET and has_bytes(table.url, LISTING_LIMITS):
                    yield from self._described([_with_details(table)], root, is_listed=is_web(table.url))
                    continue
                clips = [self.limits.clip_column] if self.limits.clip_column else clip_lists.COLUMNS
                reading = replace(LISTING_LIMITS, url_column=self.limits.url_column)
                rows = read_rows(
                    table.url, reading, (KEY, *self.keep_columns, *clips), self.limits.clip_column
                )
                reach = Reach(root, self.limits.trust_lists, partial(has_web_addresses, table.url, reading))
                for source in listed.of(rows, posixpath.dirname(without_secrets(table.url)), root, reach):
                    if self.images or source.kind != "image":
                        yield source
                    else:
                        self.photographs += 1
            except BadListError:
                if is_one:
                    raise
                yield table
        yield from listed.archives_with_members()

    def _one(self, file: File, name: str, kind: Kind | None) -> Iterator[Source]:
        """Yields a file as an input if it is a wanted image, video or archive, and otherwise counts it as skipped."""
        url = file.url
        if kind == "archive" and not self.archives:  # the stage positions of a TIFF
            kind = "video"
        source = Source(
            url=url, name=name, kind=kind or "archive", size_bytes=file.size_bytes, version=file.version
        )
        if kind == "image" and not self.images:
            self.photographs += 1
            self.tables = None
        elif kind is not None or (self.archives and self._is_archive(source)):
            yield source
        elif source not in self.broken[-1:]:
            folder, _, last = url.rpartition("/")
            if last in METADATA_NAMES:
                self.with_metadata.add(folder)
            if not (last in METADATA_NAMES and self.keep_columns):
                self.unread[suffix_of(url)] += 1
            if self.tables is not None and suffix_of(url) in LIST_SUFFIXES:
                self.tables.append(source)

    def _is_archive(self, file: Source) -> bool:
        if suffix_of(file.url) != PARQUET:
            return suffix_of(file.url) in ARCHIVE_SUFFIXES
        opened = self.tables_have_bytes.setdefault(file.url.rpartition("/")[0], [])
        if not any(opened) and len(opened) < TABLES_TRIED:
            try:
                opened.append(has_bytes(file.url, LISTING_LIMITS))
            except BadListError:
                self.broken.append(file)
        return any(opened)

    def _group(self, pages: Iterable[Files], root: str, *, takes_all: bool) -> Iterator[Found]:
        """Turns sorted files into input images and videos, buffering only the numbered images of unfinished folders."""
        open_folders: list[_Folder] = []
        start = len(root.rstrip("/")) + 1  # of names in URLs
        own = pages if takes_all else (self._without_side_files(page, start - 1) for page in pages)
        for folder, kind, files in chain.from_iterable(map(self._by_folder_and_kind, own)):
            while open_folders and not f"{folder}/".startswith(f"{open_folders[-1].url}/"):
                yield from self._close(open_folders.pop(), root)
            if kind != "image":
                for file in files:
                    yield from self._one(file, file.url[start:], kind)
                continue
            if not open_folders or open_folders[-1].url != folder:
                told = self.frames(folder, ()) if callable(self.frames) else self.frames
                is_sequence = self.frames is not False
                open_folders.append(_Folder(url=folder, is_sequence=is_sequence, is_told=told is True))
            current = open_folders[-1]
            if not current.is_sequence:
                yield from self._stills(files, start)
            elif not current.add(files):
                yield from self._close(current, root)
        while open_folders:
            yield from self._close(open_folders.pop(), root)

    def _without_side_files(self, page: Files, start: int) -> Files:
        """Drops the files whose URL matches SIDE_FILES from index `start` on."""
        if not page.mention("/.") and not any(
            SIDE_FILES.search(f"{each}/", start) for each in {*page.folders}
        ):
            return page
        is_kept = [not SIDE_FILES.search(url, start) for url in page.urls]
        dropped = (url for url, kept in zip(page.urls, is_kept, strict=True) if not kept)
        self.side_files += sum(suffix_of(url) in KINDS for url in dropped)
        return page.where(is_kept)

    def _by_folder_and_kind(self, page: Files) -> Iterator[tuple[str, Kind | None, Files]]:
        """Yields a page in runs of one folder and one kind. Files that can only be skipped are counted instead."""
        suffixes = suffixes_of(page)
        kinds = kinds_of(page.urls, suffixes, self.limits.tiff_axes, self.animations)
        if None in kinds:  # such as the JSON file and the caption beside each image
            useful = ARCHIVE_SUFFIXES | (LIST_SUFFIXES - {".txt"} if self.tables is None else LIST_SUFFIXES)
            is_kept = [bool(kind) or suffix in useful for kind, suffix in zip(kinds, suffixes, strict=True)]
            self.unread.update(compress(suffixes, map(not_, is_kept)))
            page, kinds = page.where(is_kept), [*compress(kinds, is_kept)]
        stop = 0
        for (folder, kind), run in groupby(zip(page.folders, kinds, strict=True)):
            first, stop = stop, stop + sum(1 for _ in run)
            yield folder, kind, page[first:stop]

    def _stills(self, files: Files, start: int) -> Iterator[StillImages]:
        """Yields images as inputs whose names begin at index `start`, or counts them if only videos are wanted."""
        if files and self.images:
            yield StillImages(files, [url[start:] for url in files.urls])
        elif files:
            self.photographs += len(files)
            self.tables = None

    def _close(self, folder: _Folder, root: str) -> Iterator[Found]:
        """Yields a folder's frame sequence as one input video, and its other images as still images."""
        start, images = len(root.rstrip("/")) + 1, Files.joined(folder.images)
        folder.images.clear()
        frames = frames_among(images.urls) if folder.is_sequence else []
        if frames and self._is_video(folder.url, frames):
            name = posixpath.basename(root) if folder.url == root else folder.url[start:]
            by_url = {file.url: file for file in images}
            _, sizes, versions = zip(*map(by_url.pop, frames), strict=True)
            version = str(zlib.crc32("".join(versions).encode())) if all(versions) else ""
            yield Source(url=folder.url, name=name, kind="frames", size_bytes=sum(sizes), version=version)
            images = Files.of(by_url.values())
        for first in range(0, len(images), PAGE_FILES):
            yield from self._stills(images[first : first + PAGE_FILES], start)

    def _is_video(self, folder: str, urls: list[str]) -> bool:
        """Whether a folder's images are video frames: by the `frames` option, an earlier run, or their appearance."""
        if self.frames is True and not are_one_sequence(urls):
            if not urls[1:]:
                return False
            if len({size for size, _ in _sizes_and_cameras(urls)}) > 1:
                self.unlike = self.unlike or folder
                return False
        told = self.frames(folder, urls) if callable(self.frames) else self.frames
        if told is None and folder not in self.with_metadata and _are_frames(urls):
            self.guessed.append(folder)
            return True
        return bool(told)

    def left_out_in_words(self) -> str:
        """Returns a phrase that says how many files were skipped and why; empty if none were."""
        formats = ", ".join(
            f"{count:,} {name or 'unnamed'}" for name, count in self.unread.most_common(FORMATS_NAMED)
        )
        reasons = {
            f"that gwm does not read ({formats})": self.unread.total(),
            "hidden or in folders of thumbnails or trash": self.side_files,
            "with a single image, not a video": self.photographs,
        }
        parts = [f"{count:,} file{'s' * (count > 1)} {why}" for why, count in reasons.items() if count]
        return f"left out {' and '.join(parts)}" if parts else ""


def _in_any_format(path: str) -> str:
    """Returns a path without the suffix of an image or video, since `a.{jpg,png}` asks for one of the two."""
    return posixpath.splitext(path)[0] if suffix_of(path) in KINDS else path


def _with_details(table: Source) -> Source:
    """Returns a Parquet file that was named by itself with its size and version, as a listing would have them."""
    if table.size_bytes is None:
        with suppress(UnitError), present(table.url):
            _, size_bytes, version = storage.details(table.url)
            return replace(table, size_bytes=size_bytes, version=version)
    return table


def _are_frames(urls: list[str]) -> bool:
    """Whether numbered images are the frames of one video, rather than still images. Reads a few of them.

    Frames are (almost) evenly numbered, have one size, name no camera in their EXIF data, and resemble their
    neighbours. A camera's series names the camera, and a dataset's images, often numbered and of one size, are unalike.
    """
    if suffix_of(urls[0]) not in FRAME_SUFFIXES or not are_counted(urls):
        return False
    seen = _sizes_and_cameras(urls)
    if len(seen) > 1 or any(by_camera for _, by_camera in seen):
        return False
    middle = max(0, (len(urls) - FRAMES_READ) // 2)
    with suppress(UnitError):
        return not sandboxed(LISTING_LIMITS, are_unlike, urls[middle : middle + FRAMES_READ])
    return True


def _sizes_and_cameras(urls: list[str]) -> set[tuple[tuple[int, int], bool]]:
    """Returns the distinct (size, whether EXIF names a camera) pairs of a few of the images."""
    seen = set()
    for url in urls[:: max(1, len(urls) // FRAMES_READ)]:
        with suppress(UnitError):  # a file that is no image is reported by a stage
            seen.add(sandboxed(LISTING_LIMITS, look_at_image, url))
    return seen


def is_matched(url: str, root: str, pattern: str) -> bool:
    """Whether a file below `root` matches the pattern, or lies in a folder that does."""
    return pattern == EVERYTHING or _matches(storage.relative(url, root), pattern)


def _matches(path: str, pattern: str) -> bool:
    return any(map(matcher(pattern), _paths_to(path)))


def _paths_to(path: str) -> Iterator[str]:
    """Yields a relative path, and that of each folder above it."""
    while path:
        yield path
        path = path.rpartition("/")[0]
