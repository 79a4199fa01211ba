"""Lists the files below a folder, sorted and as a stream: on a disk, on S3, and in buckets that list by folder.

A large bucket is listed by several threads, each with a prefix of its own. The first files come at once.
"""

import base64
import contextlib
import os
import stat
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import chain, groupby, islice
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

T = TypeVar("T")
R = TypeVar("R")

LISTERS = 16
PREFIXES_AT_ONCE, PAGES_AHEAD = 6, 16
"""How many S3 prefixes are listed at once, and how many pages of 1,000 keys ahead. More would wait for the parser."""


class File(NamedTuple):
    """A listed file's URL, its size in bytes, and a version stamp that changes on every write."""

    url: str
    size_bytes: int
    version: str = ""
    """A stamp that changes on every write: the file's MD5 in hex if the storage has it, else an ETag or its times."""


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


def on_disk(folder: Path, *, is_deep: bool, above: frozenset[str] = frozenset()) -> Iterator[File]:
    """Yields a local folder's files in the order of an object store, where `b-1` comes before `b/1`.

    Symbolic links are followed, but not back into a folder that the walk is in. A broken link is listed, so that its
    reader reports what is missing.
    """
    real = os.path.realpath(folder)
    if real in above or not folder.is_dir():
        return
    with os.scandir(folder) as entries:  # names alone: a folder may have millions
        names = sorted(entry.name + "/" * _is_folder(entry) for entry in entries)
    start = f"{folder.as_posix().rstrip('/')}/"
    for name in names:
        if not name.endswith("/"):
            try:
                found = os.stat(start + name)  # noqa: PTH116  a Path takes longer than the call
            except OSError:
                yield File(start + name, 0)
            else:
                if stat.S_ISREG(found.st_mode):
                    yield File(start + name, found.st_size, version_on_disk(found))
        elif is_deep:
            yield from on_disk(folder / name, is_deep=True, above=above | {real})


def version_on_disk(found: os.stat_result) -> str:
    """Returns a local file's version stamp: its mtime, which some tools reset, and its ctime, which none does."""
    return f"{found.st_mtime_ns} {found.st_ctime_ns}"


def _is_folder(entry: os.DirEntry[str]) -> bool:
    with contextlib.suppress(OSError):  # of a link that leads back to itself
        return entry.is_dir()
    return False


class S3Listing:
    """Lists the keys of one S3 bucket. `request` makes one call of ListObjectsV2 with the given arguments."""

    def __init__(self, bucket: str, request: Callable[..., Mapping[str, Any]]) -> None:
        self._bucket, self._request = bucket, request

    def files(self, prefix: str, *, is_deep: bool) -> Iterator[File]:
        """Yields the objects whose keys begin with `prefix`. Uses threads if one subfolder fills the first page."""
        pages = self._pages(prefix, is_deep=is_deep)
        first = next(pages)
        keys = [entry["Key"] for entry in first.get("Contents", ())] or [prefix]
        depth = os.path.commonprefix(keys)[len(prefix) :].count("/")  # noqa: RUF071  keys are no paths
        if not (depth and first.get("IsTruncated")):
            yield from self._files_of(chain([first], pages))
            return
        yield from self._files_of([first])
        done = {*keys}
        for found in in_order(self._begun, self._level(prefix, depth), PREFIXES_AT_ONCE):
            yield from (file for file in found if file.url[len(self._bucket) + 1 :] not in done)

    def existing(self, keys: Sequence[str]) -> set[str]:
        """Returns those of some sorted keys that exist, by listing their common prefix, or longer ones if need be."""
        prefix = os.path.commonprefix(keys)  # noqa: RUF071  keys are no paths
        page = self._request(Bucket=self._bucket, Prefix=prefix)
        if len(keys) == 1 or not page.get("IsTruncated"):
            return {entry["Key"] for entry in page.get("Contents", ())}.intersection(keys)
        groups = ([*group] for _, group in groupby(keys, lambda key: key[: len(prefix) + 1]))
        return {*chain.from_iterable(in_order(self.existing, groups, PREFIXES_AT_ONCE))}

    def _level(self, prefix: str, depth: int) -> Iterator[str | list[File]]:
        """Yields the prefixes that lie `depth` folders below `prefix`, and between them the files at higher levels."""
        if not depth:
            yield prefix
            return
        for page in self._pages(prefix, is_deep=False):
            files = deque(self._files_of([page]))
            for folder in (entry["Prefix"] for entry in page.get("CommonPrefixes", ())):
                before = sum(file.url < f"{self._bucket}/{folder}" for file in files)
                yield from [[files.popleft() for _ in range(before)]] if before else ()
                yield from self._level(folder, depth - 1)
            yield [*files]

    def _begun(self, found: str | list[File]) -> Iterable[File]:
        """Returns the files below a prefix, with the first pages prefetched. A list of files is returned unchanged."""
        if isinstance(found, list):
            return found
        pages = self._pages(found, is_deep=True)
        return chain([*self._files_of(islice(pages, PAGES_AHEAD))], self._files_of(pages))

    def _pages(self, prefix: str, *, is_deep: bool) -> Iterator[Mapping[str, Any]]:
        arguments = {"Bucket": self._bucket, "Prefix": prefix} | ({} if is_deep else {"Delimiter": "/"})
        while True:
            yield (page := self._request(**arguments))
            if not page.get("IsTruncated"):
                return
            arguments["ContinuationToken"] = page["NextContinuationToken"]

    def _files_of(self, pages: Iterable[Mapping[str, Any]]) -> Iterator[File]:
        for page in pages:
            for entry in page.get("Contents", ()):
                yield File(
                    f"{self._bucket}/{entry['Key']}", int(entry["Size"]), entry.get("ETag", "").strip('"')
                )


Details = Mapping[str, Any]
"""The metadata that fsspec returns for a file or a folder."""


def by_folder(folder: str, list_one: Callable[[str], Iterable[Details]], *, is_deep: bool) -> Iterator[File]:
    """Yields a bucket's files folder by folder, because the GCS and Azure clients cannot stream a recursive listing."""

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
