"""Lists the files below a folder, sorted and as a stream: on a disk, and in buckets that list by folder.

A large bucket is listed by several threads, each with a folder of its own. The first files come at once.
"""

import base64
import contextlib
import errno
import os
import posixpath
import re
import stat
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from functools import cached_property
from itertools import chain, compress, islice
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

T = TypeVar("T")
R = TypeVar("R")

LISTERS = 16
PAGE_FILES = 1000
TEMPORARY_PREFIX = ".gwm-"
"""The name prefix of files that are still being written. Listings leave them out."""
SEPARATOR = "\0"
"""Stands between URLs that are joined into one text, since no path has it."""
PATH_STEP = re.compile(rb".{1,1000}/", re.DOTALL)
"""Matches consecutive folders of a path that are short enough for any system to open in one call."""


class File(NamedTuple):
    """A listed file's URL, its size in bytes, and a version stamp that changes on every write."""

    url: str
    size_bytes: int
    version: str = ""
    """A stamp that changes on every write: the file's MD5 in hex if the storage has it, else an ETag or its times."""


@dataclass(frozen=True)
class Files:
    """Listed files as columns. A page of them is filtered many times as fast as each `File` by itself."""

    urls: list[str]
    sizes: list[int]
    versions: list[str]

    @staticmethod
    def of(files: Iterable[tuple[str, int, str]]) -> "Files":
        """Gathers files, or their URLs, sizes and versions."""
        urls, sizes, versions = [*zip(*files, strict=True)] or ((), (), ())
        return Files([*urls], [*sizes], [*versions])

    @staticmethod
    def joined(parts: Sequence["Files"]) -> "Files":
        """Concatenates the parts."""
        return Files(
            [*chain.from_iterable(part.urls for part in parts)],
            [*chain.from_iterable(part.sizes for part in parts)],
            [*chain.from_iterable(part.versions for part in parts)],
        )

    def __len__(self) -> int:
        return len(self.urls)

    def __iter__(self) -> Iterator[File]:
        return map(File, self.urls, self.sizes, self.versions)

    def __getitem__(self, places: slice) -> "Files":
        return Files(self.urls[places], self.sizes[places], self.versions[places])

    def where(self, is_kept: Sequence[bool]) -> "Files":
        """Returns the files that a mask selects."""
        urls, sizes = [*compress(self.urls, is_kept)], [*compress(self.sizes, is_kept)]
        return Files(urls, sizes, [*compress(self.versions, is_kept)])

    def mention(self, *texts: str) -> bool:
        """Whether any URL has one of these texts. Each URL ends with SEPARATOR."""
        return any(text in self._all_urls for text in texts)

    def count(self, text: str) -> int:
        """How often a text occurs in the URLs, as in `mention`."""
        return self._all_urls.count(text)

    @cached_property
    def _all_urls(self) -> str:
        return SEPARATOR.join(self.urls) + SEPARATOR

    def listed(self) -> "Files":
        """Returns the files for which `is_listed` holds."""
        has_others = self.mention(f"/{SEPARATOR}", f"/{TEMPORARY_PREFIX}")
        return self.where([*map(is_listed, self.urls)]) if has_others else self

    @cached_property
    def folders(self) -> list[str]:
        """The URL of each file's folder."""
        first = self.urls[0].rpartition("/")[0] if self.urls else ""
        are_all_below = self.count(f"{SEPARATOR}{first}/") == len(self) - 1
        if are_all_below and self.count("/") == len(self) * (first.count("/") + 1):
            return [first] * len(self)
        return [url.rpartition("/")[0] for url in self.urls]


def is_listed(url: str) -> bool:
    """Whether listings show this object, as it neither marks a folder nor is still being written."""
    return not url.endswith("/") and not url.rpartition("/")[2].startswith(TEMPORARY_PREFIX)


def in_pages(files: Iterable[File]) -> Iterator[Files]:
    """Gathers a stream of files into pages."""
    files = iter(files)
    while page := Files.of(islice(files, PAGE_FILES)):
        yield page


def in_order(function: Callable[[T], R], items: Iterable[T], num_threads: int = LISTERS) -> Iterator[R]:
    """Maps over a stream in threads, and holds no more results than there are threads."""
    threads, running = ThreadPoolExecutor(num_threads), deque[Future[R]]()
    try:
        for item in items:
            running.append(threads.submit(function, item))
            if len(running) == num_threads:
                yield running.popleft().result()
        while running:
            yield running.popleft().result()
    finally:
        threads.shutdown(wait=False, cancel_futures=True)


def on_disk(folder: Path, *, is_deep: bool) -> Iterator[File]:
    """Yields a local folder's files in the order of an object store, where `b-1` comes before `b/1`.

    Symbolic links are followed, but not back into a folder that the walk is in. A broken link is listed, so that its
    reader reports what is missing.
    """
    if not folder.is_dir():
        return
    # The folders that the walk is in, by their real paths, each with the paths in it that are still to come.
    entered = {os.path.realpath(folder): _paths_in(f"{folder.as_posix().rstrip('/')}/")}
    while entered:
        real, paths = next(reversed(entered.items()))
        for path in paths:
            if not path.endswith("/"):
                yield from _regular_file(path)
            elif is_deep and (inner := _real_path(path[:-1], real)) not in entered:
                entered[inner] = _paths_in(path)
                break
        else:
            entered.popitem()


def _paths_in(folder: str) -> Iterator[str]:
    """Returns the sorted paths in a folder. That of a folder ends in a slash, as does `folder`."""
    try:
        names = _names_in(folder)  # names alone: a folder may have millions
    except (FileNotFoundError, NotADirectoryError):  # it has gone since its parent was listed
        return iter(())
    return (folder + name for name in names)


def _names_in(folder: str) -> list[str]:
    try:
        with os.scandir(folder) as entries:
            return sorted(entry.name + "/" * _is_folder(entry) for entry in entries)
    except OSError as error:
        if error.errno != errno.ENAMETOOLONG:
            raise
        return _names_past_path_limit(folder)


def _names_past_path_limit(folder: str) -> list[str]:
    """Lists a folder whose path is too long for the system, so that each input in it can fail under its own name.

    Links are not followed, since their real paths, and so their loops, are unknown here.
    """
    with contextlib.ExitStack() as stack:
        opened: int | None = None
        for step in PATH_STEP.findall(os.fsencode(folder)):
            opened = os.open(step, os.O_RDONLY, dir_fd=opened)
            stack.callback(os.close, opened)
        with os.scandir(opened) as entries:
            return sorted(entry.name + "/" * entry.is_dir(follow_symlinks=False) for entry in entries)


def _real_path(folder: str, real_parent: str) -> str:
    if os.path.islink(folder):  # noqa: PTH114  a Path takes longer than the call
        return os.path.realpath(folder)
    return posixpath.join(real_parent, posixpath.basename(folder))


def _regular_file(path: str) -> tuple[File, ...]:
    try:
        found = os.stat(path)  # noqa: PTH116  a Path takes longer than the call
    except OSError:
        return (File(path, 0),)
    return (File(path, found.st_size, version_on_disk(found)),) if stat.S_ISREG(found.st_mode) else ()


def version_on_disk(found: os.stat_result) -> str:
    """Returns a local file's version stamp: its mtime, which some tools reset, and its ctime, which none does."""
    return f"{found.st_mtime_ns} {found.st_ctime_ns}"


def _is_folder(entry: os.DirEntry[str]) -> bool:
    with contextlib.suppress(OSError):  # of a link that leads back to itself
        return entry.is_dir()
    return False


Details = Mapping[str, Any]
"""The metadata that fsspec returns for a file or a folder."""


def by_folder(folder: str, list_one: Callable[[str], Iterable[Details]], *, is_deep: bool) -> Iterator[File]:
    """Yields a bucket's files folder by folder, for GCS, Azure and S3 Express, which stream no sorted, deep listing."""

    def children(path: str) -> list[Details]:
        inside = (each for each in list_one(path) if each["name"].rstrip("/").startswith(f"{path}/"))
        return sorted(inside, key=lambda each: each["name"].rstrip("/") + "/" * (each["type"] == "directory"))

    def walk(entries: list[Details]) -> Iterator[File]:
        folders = (each["name"].rstrip("/") for each in entries if is_deep and each["type"] == "directory")
        listed = in_order(children, folders)
        for each in entries:
            if each["type"] != "directory":
                yield described(each["name"], each)
            elif is_deep:
                yield from walk(next(listed))

    return walk(children(folder.rstrip("/")))


def described(name: str, details: Details) -> File:
    """Converts fsspec's metadata of a file into a `File`."""
    md5 = base64.b64decode(details["md5Hash"]) if details.get("md5Hash") else None
    md5 = md5 or (details.get("content_settings") or {}).get("content_md5")
    others = (details.get(key) for key in ("ETag", "etag", "blob_id", "mtime", "last_modified", "created"))
    version = md5.hex() if md5 else str(next(filter(None, others), "")).strip('"')
    return File(name, int(details.get("size") or 0), version)
