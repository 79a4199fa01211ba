"""Writes and deletes the files of outputs. No other module may, so that gwm never loses a file of its user.

A file is replaced or deleted only if `own_files.py` recognises it, or if the caller has a proof of its own, such as a
recorded checksum. Any other file stays: writing over it raises InTheWayError, and deleting it does nothing.
"""

import os
import posixpath
import re
import shutil
import time
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import Any, BinaryIO

from gwm.common.console import printable, without_secrets
from gwm.common.errors import GwmError
from gwm.formats import own_files
from gwm.formats.own_files import Proof
from gwm.io import storage
from gwm.io.listing import in_order

RECORD = "dataset.json"
"""The file that makes a folder an output of gwm."""
SET_ASIDE = ".gwm_replaced"
"""The hidden folder beside a file in which `set_aside` keeps copies."""
HALF_WRITTEN = re.compile(rf"{re.escape(storage.TEMPORARY_PREFIX)}[0-9a-f]{{32}}(-sound)?")
"""The name under which a file is written on a disk until it is complete."""


class InTheWayError(GwmError):
    """A file that gwm cannot recognise as its own has a name that gwm needs."""

    def __init__(self, url: str) -> None:
        super().__init__(url)
        self.url = url

    def __str__(self) -> str:
        return (
            f"{printable(without_secrets(self.url))} is in the way: gwm needs that name, and replaces only files that "
            "it can recognise as its own. Move it away, or choose another output."
        )


def is_own(url: str, proof: Proof | None = None) -> bool:
    """Whether a URL is free, or has a file that gwm wrote. A `proof` replaces the usual evidence."""
    if proof is recorded or (proof is None and _has_computed_name(url)):
        return True
    if storage.is_local(url) and not Path(storage.absolute(url)).is_file():
        return not os.path.lexists(storage.absolute(url))  # a folder or a broken link is the user's
    if not storage.exists(url):
        return True
    try:
        return (proof or own_files.has_own_content)(url)
    except GwmError:
        if storage.exists(url):
            raise
        return True  # another process has just deleted it


def _has_computed_name(url: str) -> bool:
    """Whether a file's name contains a hash or a random number that gwm computed."""
    return own_files.has_hashed_name(url) or HALF_WRITTEN.fullmatch(posixpath.basename(url)) is not None


def recorded(_url: str) -> bool:
    """The proof for a file that the caller has already matched with gwm's own record of it, such as the manifest."""
    return True


def check_replaceable(url: str, proof: Proof | None = None) -> None:
    """Raises InTheWayError if a file that is not gwm's has this URL."""
    if not is_own(url, proof):
        raise InTheWayError(url)


def write_bytes(url: str, data: bytes, proof: Proof | None = None) -> None:
    """Writes a file atomically. Raises InTheWayError if that would replace a user's file with other content."""
    if is_own(url, proof):
        storage.write_bytes(url, data)
    elif not _holds(url, data):
        raise InTheWayError(url)


def _holds(url: str, data: bytes) -> bool:
    """Whether a URL has a file with exactly this content."""
    is_file = storage.exists(url) and not storage.is_folder(url)
    return is_file and storage.read_bytes(url, 0, len(data) + 1) == data


def write_json(url: str, content: Any) -> None:
    """Writes indented JSON as `write_bytes` does, without the secrets that URLs may hold."""
    write_bytes(url, storage.encode_json(content))


def open_write(url: str, proof: Proof | None = None) -> AbstractContextManager[BinaryIO]:
    """Opens a new file that appears atomically on success. Raises InTheWayError if a user's file has its name."""
    check_replaceable(url, proof)
    return storage.open_write(url)


def delete(url: str, proof: Proof | None = None) -> bool:
    """Deletes a file if it is gwm's; returns False if a user's file stays there."""
    if is_deletable := is_own(url, proof):
        storage.delete(url)
    return is_deletable


def delete_all(urls: Iterable[str], proof: Proof | None = None) -> None:
    """Deletes those of these files that are gwm's, several at a time."""
    for _ in in_order(lambda url: delete(url, proof), urls):
        pass


def set_aside(url: str) -> None:
    """Copies a file, if there is one, into the hidden folder SET_ASIDE, before its user has it replaced or deleted."""
    if not storage.exists(url):
        return
    folder, name = posixpath.split(storage.absolute(url))
    copy = storage.join(folder, SET_ASIDE, f"{time.time_ns()}-{name[-100:]}")
    with storage.open_read(url) as source, storage.open_write(copy) as target:
        shutil.copyfileobj(source, target)


def check_output(output: str, command: str) -> None:
    """Raises InTheWayError if a command's output holds a file that is not gwm's, under a name that the command uses."""
    output = storage.absolute(output)
    paths = own_files.PATHS[command]
    if not storage.exists(output):
        return
    record = storage.join(output, RECORD)
    if not storage.exists(record):
        foreign = next(_obstacles_in_new_output(output, paths), None)
        if foreign is not None and not storage.exists(record):  # another part of the job may have just begun
            raise InTheWayError(foreign)
    files = [storage.join(output, path) for path in paths if not path.endswith("/")]
    for _ in in_order(check_replaceable, files):
        pass


def _obstacles_in_new_output(output: str, paths: Iterable[str]) -> Iterator[str]:
    """Yields what is in the way in a folder that gwm has not begun, where even a hash in a name proves nothing."""
    for path in paths:
        url = storage.join(output, path)
        if path.endswith("/"):
            yield from _obstacles_to_folder(output, path)
            files = storage.list_files(url)
        else:
            files = iter(storage.existing([url]))
        yield from (file for file in files if _blocks_first_run(file, storage.relative(file, output)))


def _blocks_first_run(url: str, path: str) -> bool:
    """Whether a file that is at this path of an output before its dataset.json is in the way."""
    if own_files.WRITTEN_BEFORE_RECORD.fullmatch(path) and is_own(url, own_files.has_own_content):
        return False
    # gwm reads its work folders as a whole, so any other file in them would count as one of its own.
    return own_files.is_reserved(path) or path.startswith("work/")


def _obstacles_to_folder(output: str, folder: str) -> Iterator[str]:
    """Yields any file on a disk where gwm needs a folder, and any link where it needs one that it will empty."""
    if not storage.is_local(output):
        return
    is_temporary = any(folder in paths for paths in own_files.TEMPORARY.values())
    path = Path(output)
    for part in folder.rstrip("/").split("/"):
        path /= part
        is_unusable_link = path.is_symlink() and (is_temporary or not path.exists())
        if path.is_file() or is_unusable_link:
            yield path.as_posix()


def delete_own_files(output: str, paths: Iterable[str]) -> None:
    """Deletes gwm's files among these files and folders of an output, and the folders that are empty then.

    It follows no link. An output inside them loses its dataset.json last, so a rerun knows what a kill has left.
    """
    output = storage.absolute(output)
    paths = [*paths]
    urls = [url for path in paths for url in _files_at(output, path)]
    reserved = [url for url in urls if own_files.is_reserved(storage.relative(url, output))]
    delete_all(url for url in reserved if posixpath.basename(url) != RECORD)
    delete_all(url for url in reserved if posixpath.basename(url) == RECORD)
    delete_all(url for url in urls if HALF_WRITTEN.fullmatch(posixpath.basename(url)))
    emptied = [posixpath.dirname(storage.relative(url, output)) for url in urls]
    delete_empty_folders(output, [*emptied, *(posixpath.dirname(path) for path in paths if urls)])


def delete_temporary_files(output: str, command: str) -> None:
    """Deletes what a command needed only until its model was written, and the half-written files of killed runs."""
    delete_own_files(output, own_files.TEMPORARY[command])
    if storage.is_local(output):
        folders = ["", "work", *(path for path in own_files.PATHS[command] if path.endswith("/"))]
        found = (file for folder in folders for file in Path(storage.absolute(output), folder).glob(".gwm-*"))
        delete_all(file.as_posix() for file in found)


def _files_at(output: str, path: str) -> list[str]:
    """Lists the file or the folder at a path of an output, with half-written files and without anything linked."""
    url = storage.join(output, path)
    if not storage.is_local(output):
        return [*storage.list_files(url)] if path.endswith("/") else [*storage.existing([url])]
    if Path(url).resolve() != Path(output).resolve() / path:
        return []
    inside = (Path(folder, name) for folder, _, names in os.walk(url) for name in names)
    return [file.as_posix() for file in (Path(url), *inside) if file.is_file() and not file.is_symlink()]


def delete_empty_folders(output: str, folders: Iterable[str]) -> None:
    """Removes those of these folders of an output, and of the folders above them, that are empty."""
    if not storage.is_local(output):
        return
    every = {parent for folder in folders for parent in Path(folder, "_").parents[:-1]}
    for folder in sorted(every, reverse=True):
        with suppress(OSError):  # it is not empty
            Path(storage.absolute(output), folder).rmdir()
