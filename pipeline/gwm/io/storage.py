"""Reads, writes and lists files and objects by URL; the only module that opens a file system.

A URL is a plain path, `file://`, `s3://`, `gs://`, `hf://` or whatever else fsspec knows. S3 credentials,
region and endpoint come from the environment (`AWS_ENDPOINT_URL`, `AWS_PROFILE`, ...), as in every S3 client.
"""

import contextlib
import errno
import json
import math
import os
import posixpath
import shutil
import tempfile
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http import HTTPStatus
from itertools import chain, compress, starmap
from pathlib import Path
from typing import Any, BinaryIO, TypeVar, cast

import fsspec
from fsspec.core import split_protocol
from fsspec.spec import AbstractBufferedFile

from gwm.common.console import REFUSED, public_values, split_mark, without_secrets
from gwm.common.errors import BadUrlError, GwmError
from gwm.io import listing
from gwm.io.listing import TEMPORARY_PREFIX, File, Files, is_listed
from gwm.io.retries import retried
from gwm.io.s3_listing import S3Listing
from gwm.io.storage_errors import explained, server_status

T = TypeVar("T")

EMPTY_FOR_S = 5.0
"""How long a file that is being created on a disk without hard links may stay empty."""
DELETED_AT_ONCE = 16
S3, GCS, AZURE = ("s3", "s3a"), ("gs", "gcs"), ("az", "abfs", "abfss")
DIRECTORY_BUCKET = "--x-s3"
"""How the name of a bucket of S3 Express ends. Such a bucket lists only whole folders, and in no order."""
WEB, WEB_PATIENCE_S = ("http", "https"), 10.0
"""The web protocols, and how long a web server may be unresponsive: briefly, as lists often name dead servers."""


def open_filesystem(url: str) -> tuple[fsspec.AbstractFileSystem, str]:
    """Returns a URL's file system and the path inside it. fsspec caches one for each process and thread."""
    (protocol, rest), (mark, own) = split_protocol(url), split_mark(url)
    if mark == REFUSED:
        raise BadUrlError(
            f"Access denied to {without_secrets(own)}: it lies outside its list's folder, which "
            "decode.trust_lists=true allows."
        )
    if protocol in S3 and "@" in rest.partition("/")[0]:
        raise BadUrlError(
            f"Credentials do not belong in the URL {without_secrets(url)}: set AWS_ACCESS_KEY_ID and "
            "AWS_SECRET_ACCESS_KEY, or AWS_PROFILE."
        )
    if protocol in AZURE and "@" in rest.partition("/")[0]:  # listings would lose the account
        container, _, host = rest.partition("/")[0].partition("@")
        raise BadUrlError(
            f"Write {protocol}://{container}/{rest.partition('/')[2]} without the account, and set "
            f"AZURE_STORAGE_ACCOUNT_NAME={host.partition('.')[0]}."
        )
    with explained(url):
        try:
            filesystem = _filesystem(protocol or "file", mark)
        except (ValueError, TypeError) as error:  # the latter of those that want more than a URL
            raise BadUrlError(
                f"Cannot open {without_secrets(url)}: unknown kind of URL '{protocol}://'."
            ) from error
        return filesystem, str(filesystem._strip_protocol(url))


def _filesystem(protocol: str, mark: str) -> fsspec.AbstractFileSystem:
    if protocol in S3:
        from gwm.io.s3 import OPTIONS, PatientS3  # s3fs takes a second to import

        return PatientS3(**OPTIONS)
    if protocol.lower() in WEB:
        from gwm.io.web_client import WebFiles  # the light installation has no aiohttp

        return WebFiles(mark, WEB_PATIENCE_S, use_listings_cache=False)
    return fsspec.filesystem(protocol, use_listings_cache=False)


def _ask(url: str, operation: Callable[[Any, str], T]) -> T:
    """Runs an idempotent `operation(filesystem, path)` with retries. Raises GwmError for errors a user can act on."""
    filesystem, path = open_filesystem(url)
    with explained(url):
        return _retried(url, partial(operation, filesystem, path))


def _unless_missing(operation: Callable[..., T], *given: Any) -> T | None:
    with contextlib.suppress(FileNotFoundError):
        return operation(*given)
    return None


def _retried(url: str, operation: Callable[[], T]) -> T:
    protocol, path = split_protocol(url)
    if is_local(url):
        return operation()
    server = f"{protocol}://{path.partition('/')[0]}"
    return retried(server, operation, at_most_s=WEB_PATIENCE_S if protocol in WEB else math.inf)


def is_local(url: str) -> bool:
    """Whether a URL is a path of this machine."""
    return (split_protocol(url)[0] or "file") in ("file", "local")


def lists_by_prefix(url: str) -> bool:
    """Whether a URL is in an S3 bucket that lists the keys with any prefix, in sorted order."""
    protocol, path = split_protocol(url)
    return protocol in S3 and not path.partition("/")[0].endswith(DIRECTORY_BUCKET)


def absolute(url: str) -> str:
    """Returns the URL without a trailing slash. A local path is made absolute, so all workers find the same file."""
    if is_local(url):
        return os.path.normpath(open_filesystem(url)[1]).replace(os.sep, "/")
    return url.rstrip("/")


def join(url: str, *parts: str) -> str:
    """Joins path components to a URL with slashes."""
    return "/".join([url.rstrip("/"), *(part.strip("/") for part in parts)])


def relative(url: str, root: str) -> str:
    """Returns a URL's path relative to `root`. Raises ValueError if it is not below `root`."""
    base, path = absolute(root).rstrip("/") + "/", absolute(url)
    if not path.startswith(base):
        raise ValueError(f"{path} is not below {base}")
    return path[len(base) :]


def path_from(url: str, root: str) -> str:
    """Returns the relative path from `root` to a URL, such as `../a.jpg`. Raises GwmError if their protocols differ."""
    (protocol, path), (other, start) = split_protocol(absolute(url)), split_protocol(absolute(root))
    if protocol != other:
        raise GwmError(
            f"{without_secrets(url)} and {without_secrets(root)} are on different storage systems."
        )
    return str(posixpath.relpath(f"/{path}", f"/{start}"))


def follow(root: str, path: str) -> str:
    """Resolves a relative path against `root`, and returns the URL; the inverse of `path_from`."""
    protocol, start = split_protocol(root)
    return f"{protocol}://" * bool(protocol) + str(posixpath.normpath(posixpath.join(start, path)))


def _forget_listings(filesystem: Any) -> None:
    """Clears the Hugging Face client's listing cache, which cannot be disabled and would hide newly added files."""
    if filesystem.protocol == "hf":
        filesystem.invalidate_cache()


def exists(url: str) -> bool:
    """Whether a file or a non-empty folder is there."""

    def is_there(filesystem: Any, path: str) -> bool:
        _forget_listings(filesystem)
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            filesystem.info(path)
            return True
        return False

    return _ask(url, is_there)


def is_folder(url: str) -> bool:
    """Whether a folder, or a prefix with something below it, is there."""
    return bool(_ask(url, lambda filesystem, path: filesystem.isdir(path)))


def size_bytes(url: str) -> int:
    """A file's size."""
    return int(_ask(url, lambda filesystem, path: filesystem.size(path)))


def details(url: str) -> File:
    """Returns one file's size and version stamp, as a listing would report them."""
    if is_local(url):
        with explained(url):
            found = Path(absolute(url)).stat()
        return File(url, found.st_size, listing.version_on_disk(found))
    if split_protocol(url)[0] in WEB:
        return File(url, size_bytes(url))
    return listing.described(url, _ask(url, lambda filesystem, path: filesystem.info(path)))


def list_files(url: str) -> Iterator[str]:
    """Yields the full URLs of all files below a folder or prefix, sorted."""
    for path, _ in list_file_sizes(url):
        yield path


def list_folder(url: str) -> list[str]:
    """Full URLs of the files directly in a folder, sorted."""
    return sorted(path for path, _ in list_file_sizes(url, is_deep=False))


def list_file_sizes(url: str, *, is_deep: bool = True) -> Iterator[tuple[str, int]]:
    """Yields the full URL and the size in bytes of each file below a folder or prefix, sorted."""
    for file in list_details(url, is_deep=is_deep):
        yield file.url, file.size_bytes


def list_details(url: str, *, is_deep: bool = True, begins_with: str = "") -> Iterator[File]:
    """Yields all files below a folder or prefix, with full URLs; none if it is missing.

    They are sorted by their URLs, and the first ones come before the listing is complete. Files whose paths below the
    folder do not begin with `begins_with` may be left out.
    """
    protocol = split_protocol(url)[0]
    if lists_by_prefix(url):
        yield from chain.from_iterable(list_pages(url, is_deep=is_deep, begins_with=begins_with))
        return
    filesystem, path = open_filesystem(url)
    start = "" if is_local(url) else f"{protocol}://"
    with explained(url):
        if is_local(url):
            found = listing.on_disk(Path(path), is_deep=is_deep)
        elif protocol in (*S3, *GCS, *AZURE):
            found = listing.by_folder(path, partial(_list_one, url, filesystem), is_deep=is_deep)
        else:
            _forget_listings(filesystem)
            depth = None if is_deep else 1
            entries = _retried(url, lambda: filesystem.find(path, maxdepth=depth, detail=True))
            found = starmap(listing.described, sorted(entries.items()))
        yield from (File(start + name, size, version) for name, size, version in found if is_listed(name))


def list_pages(url: str, *, is_deep: bool = True, begins_with: str = "") -> Iterator[Files]:
    """Yields the files of `list_details` in pages, which may be empty. On S3, that is far quicker."""
    protocol = split_protocol(url)[0]
    if not lists_by_prefix(url):
        yield from listing.in_pages(list_details(url, is_deep=is_deep))
        return
    bucket, _, folder = open_filesystem(url)[1].partition("/")
    start, prefix = f"{protocol}://{bucket}/", f"{folder.rstrip('/')}/" * bool(folder) + begins_with
    with explained(url):
        for keys in _s3_listing(url).pages(prefix, is_deep=is_deep):
            yield Files([start + key for key in keys.urls], keys.sizes, keys.versions).listed()


def _s3_listing(url: str) -> S3Listing:
    filesystem, path = open_filesystem(url)
    return S3Listing(
        path.partition("/")[0], lambda **named: _retried(url, partial(filesystem.list_page, **named))
    )


def _list_one(url: str, filesystem: Any, path: str) -> list[dict[str, Any]]:
    return _unless_missing(_retried, url, partial(filesystem.ls, path, detail=True)) or []


def existing(urls: Iterable[str]) -> set[str]:
    """Returns the URLs whose files exist. Remote files are checked several at a time."""
    urls = [*urls]
    answers = map(exists, urls) if all(map(is_local, urls)) else listing.in_order(exists, urls)
    return {*compress(urls, answers)}


def existing_by_listing(urls: Iterable[str]) -> set[str]:
    """Returns the URLs of one output that are taken. On S3, neighbouring names share a request."""
    urls = [*urls]
    if not urls or is_local(urls[0]):
        return {url for url in urls if os.path.lexists(absolute(url))}
    return {*versions_on_s3(urls)} if lists_by_prefix(urls[0]) else existing(urls)


def versions_on_s3(urls: Sequence[str]) -> dict[str, str]:
    """Returns the versions of those of some files in one bucket that exist. Neighbouring names share a request."""
    if not lists_by_prefix(urls[0]):
        return {file.url: file.version for file in listing.in_order(details, existing(urls))}
    by_key = {"/".join(url.split("/")[3:]): url for url in urls}
    with explained(urls[0]):
        return {
            by_key[key]: version for key, version in _s3_listing(urls[0]).versions(sorted(by_key)).items()
        }


def list_temporary_files(url: str, *, older_than_s: float) -> Iterator[str]:
    """Yields the unfinished temporary files below a local folder that are at least this old; none for a bucket."""
    if is_local(url):
        for path in Path(absolute(url)).rglob(f"{TEMPORARY_PREFIX}*"):
            if path.is_file() and time.time() - path.stat().st_mtime > older_than_s:
                yield path.as_posix()


def read_bytes(url: str, start: int | None = None, end: int | None = None) -> bytes:
    """Returns a file's content, or as many of its bytes [start, end) as it has."""
    try:
        return bytes(_ask(url, lambda filesystem, path: filesystem.cat_file(path, start=start, end=end)))
    except Exception as error:
        if server_status(error) == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:  # of an empty object, too
            return b""
        raise


def read_if_present(url: str) -> bytes | None:
    """Returns a file's content, or None if it is missing. On S3 this takes one request, not two as with `exists`."""
    if url.startswith("s3://"):
        return _ask(url, lambda filesystem, path: _unless_missing(filesystem.cat_file, path))
    return read_bytes(url) if exists(url) else None  # other clients have many errors for a missing file


def read_json(url: str) -> Any:
    """Returns the parsed content of a JSON file."""
    return json.loads(read_bytes(url))


def open_read(url: str) -> BinaryIO:
    """Opens a seekable file for reading. A remote object is read in ranges, each of which is retried."""
    file = _ask(url, lambda filesystem, path: filesystem.open(path, "rb"))
    if isinstance(file, AbstractBufferedFile):
        file.cache.fetcher = partial(_fetch_range, url, file.cache.fetcher)
    return cast("BinaryIO", file)


def version_of(file: BinaryIO) -> str:
    """Returns a stamp that tells an open file from other versions under its name, or "" if the storage has none."""
    if isinstance(file, AbstractBufferedFile):
        details = getattr(file, "details", {})
        return f"{file.size} {details.get('ETag') or details.get('etag') or details.get('mtime') or ''}"
    with contextlib.suppress(OSError, AttributeError):
        found = os.fstat(file.fileno())
        return f"{found.st_size} {found.st_mtime_ns}"
    return ""


def _fetch_range(url: str, fetch: Callable[[int, int], bytes], start: int, end: int) -> bytes:
    with explained(url):
        return _retried(url, partial(fetch, start, end))


def write_bytes(url: str, data: bytes) -> None:
    """Writes a file atomically: with one PUT, or with a temporary file, fsync and rename."""
    if is_local(url):
        with open_write(url) as file:
            file.write(data)
    else:
        _ask(url, lambda filesystem, path: filesystem.pipe_file(path, data))


def write_json(url: str, content: Any) -> None:
    """Writes indented JSON atomically, without the secrets that URLs may hold."""
    write_bytes(url, encode_json(content))


def encode_json(content: Any) -> bytes:
    """Returns indented JSON, without the secrets that URLs may hold."""
    return (json.dumps(public_values(content), indent=1) + "\n").encode()


@contextlib.contextmanager
def open_write(url: str) -> Iterator[BinaryIO]:
    """Opens a new file that appears atomically on success, and never after an error. Uploads are buffered on disk."""
    _, path = open_filesystem(url)
    if is_local(url):
        with explained(url), _new_file(path, os.replace) as file:
            yield file
        return
    with explained(url), tempfile.TemporaryDirectory(prefix="gwm-") as folder:
        temporary = Path(folder, f"file{Path(path).suffix}")  # the suffix tells a browser that it is a video
        with temporary.open("xb") as file:
            yield file
        _ask(url, lambda filesystem, path: filesystem.put_file(str(temporary), path))


def create_bytes(url: str, data: bytes, *, was_free: bool = False) -> bool:
    """Writes a file unless it exists, and returns whether it now holds `data`. Of differing writers, exactly one wins.

    The content is compared because a PUT whose response was lost finds its own file on retry. Remote files are read
    first, because some servers ignore a conditional PUT, unless the caller has just seen that the name `was_free`.
    Arrow's own S3 client has no conditional PUT; that is why buckets are opened through fsspec.
    """
    if not (was_free or is_local(url)) and (found := read_if_present(url)) is not None:
        return found == data
    try:
        if is_local(url):
            with explained(url), _new_file(absolute(url), _publish_once) as file:
                file.write(data)
        else:
            _ask(url, lambda filesystem, path: filesystem.pipe_file(path, data, mode="create"))
    except FileExistsError:
        return _settled_bytes(url) == data
    except OSError as error:
        # A server that answers 412 without naming the condition: s3fs says EINVAL for it.
        if error.errno == errno.EINVAL and exists(url):
            return read_bytes(url) == data
        raise
    return True


def _publish_once(temporary: str, path: str) -> None:
    """Gives a complete temporary file its final name. Raises FileExistsError if the name is taken.

    Some disks have no hard links: exFAT, Google Drive in Colab, some network drives. There an empty file, which only
    one writer can create, claims the name, and the complete file then replaces it. If the process is killed in between,
    the empty file stays, and must be removed by hand.
    """
    try:
        os.link(temporary, path)
    except FileExistsError:
        raise
    except OSError:
        Path(path).touch(exist_ok=False)
        Path(temporary).replace(path)


def _settled_bytes(url: str) -> bytes:
    """Returns an existing file's content, waiting briefly if it is still the empty placeholder of `_publish_once`."""
    patience = time.monotonic() + EMPTY_FOR_S
    while not (content := read_bytes(url)) and is_local(url) and time.monotonic() < patience:
        time.sleep(0.01)
    return content


@contextlib.contextmanager
def _new_file(path: str, publish: Callable[[str, str], None]) -> Iterator[BinaryIO]:
    """Opens a temporary file beside `path`. Once it is complete and synced, `publish` gives it its final name."""
    target = Path(path)
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
    except FileExistsError as error:
        raise NotADirectoryError(errno.ENOTDIR, "not a folder", str(target.parent)) from error
    temporary = target.with_name(f"{TEMPORARY_PREFIX}{uuid.uuid4().hex}")
    try:
        with temporary.open("xb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        publish(str(temporary), path)
    finally:
        temporary.unlink(missing_ok=True)


def delete(url: str) -> None:
    """Removes one file; a missing one is no error."""
    _ask(url, lambda filesystem, path: _unless_missing(filesystem.rm_file, path))


def delete_all(urls: Iterable[str]) -> None:
    """Removes files, several at a time."""
    with ThreadPoolExecutor(DELETED_AT_ONCE) as threads:
        list(threads.map(delete, urls))


def delete_folder(url: str) -> None:
    """Removes a folder, or all that lies below a prefix; a missing one is no error."""
    if is_local(url):
        _ask(url, lambda filesystem, path: filesystem.exists(path) and filesystem.rm(path, recursive=True))
    else:  # there, `rm` would take brackets in the URL for a pattern
        delete_all([*list_files(url)])


@contextlib.contextmanager
def local_copy(url: str) -> Iterator[Path]:
    """Yields a local file with a URL's content: the path itself if it is local, or else a temporary download."""
    _, path = open_filesystem(url)
    if is_local(url):
        with explained(url):
            Path(path).stat()
        yield Path(path)
        return
    with tempfile.TemporaryDirectory(prefix="gwm-") as folder:
        target = Path(folder, path.rsplit("/", 1)[-1])
        download(url, target)
        yield target


def download(url: str, target: Path) -> None:
    """Copies a remote file to this disk in ranges, so that a broken connection repeats only one range."""
    with open_read(url) as source, explained(str(target)), target.open("wb") as file:
        shutil.copyfileobj(source, file)


@contextlib.contextmanager
def local_weights(weights: str) -> Iterator[str]:
    """Yields weights in a form that gwm_model reads: a bucket's object as a local copy, anything else unchanged."""
    if is_local(weights) or weights.startswith(("http://", "https://")):
        yield weights
    else:
        with local_copy(weights) as path:
            yield str(path)
