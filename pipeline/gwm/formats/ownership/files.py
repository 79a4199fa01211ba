"""Replaces and deletes a file only on a proof that it is gwm's.

Any other file stays: writing over it raises InTheWayError, and deleting it does nothing.
"""

import posixpath
import re
import shutil
import time
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import BinaryIO

from gwm.common.console import printable, without_secrets
from gwm.common.errors import GwmError
from gwm.io import storage
from gwm.io.listing import TEMPORARY_PREFIX, in_order

Proof = Callable[[str], bool]
"""Returns whether the existing file at a URL is gwm's."""

SET_ASIDE = ".gwm_replaced"
"""The hidden folder beside a file in which `set_aside` keeps copies."""
HALF_WRITTEN = re.compile(rf"{re.escape(TEMPORARY_PREFIX)}[0-9a-f]{{32}}(-sound)?")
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


def is_own(url: str, proof: Proof) -> bool:
    """Whether a URL is free, or has a file that passes the proof."""
    if proof is proven:
        return True
    if is_folder_or_broken_link(url):
        return False
    if not storage.exists(url):
        return True
    try:
        return proof(url)
    except GwmError:
        if storage.exists(url):
            raise
        return True  # another process has just deleted it


def proven(_url: str) -> bool:
    """The proof for a file whose name gwm has computed, or that the caller has matched with a record of its own."""
    return True


def never(_url: str) -> bool:
    """The proof for a file that is written once, and must not replace anything."""
    return False


def is_folder_or_broken_link(url: str) -> bool:
    """Whether a path on a disk is taken by something other than a file."""
    if not storage.is_local(url):
        return False
    path = Path(storage.absolute(url))
    return path.is_dir() or (path.is_symlink() and not path.is_file())


def check_replaceable(url: str, proof: Proof) -> None:
    """Raises InTheWayError if a file that is not gwm's has this URL."""
    if not is_own(url, proof):
        raise InTheWayError(url)


def write_bytes(url: str, data: bytes, proof: Proof) -> None:
    """Writes a file atomically. Raises InTheWayError if that would replace a user's file with other content."""
    if is_own(url, proof):
        storage.write_bytes(url, data)
    elif not _holds(url, data):
        raise InTheWayError(url)


def _holds(url: str, data: bytes) -> bool:
    """Whether a URL has a file with exactly this content."""
    is_file = storage.exists(url) and not storage.is_folder(url)
    return is_file and storage.read_bytes(url, 0, len(data) + 1) == data


def open_write(url: str, proof: Proof) -> AbstractContextManager[BinaryIO]:
    """Opens a new file that appears atomically on success. Raises InTheWayError if a user's file has its name."""
    check_replaceable(url, proof)
    return storage.open_write(url)


def delete(url: str, proof: Proof) -> bool:
    """Deletes a file if it is gwm's; returns False if a user's file stays there."""
    if is_deletable := is_own(url, proof):
        storage.delete(url)
    return is_deletable


def delete_all(urls: Iterable[str], proof: Proof) -> None:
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


def delete_empty_folders(output: str, folders: Iterable[str]) -> None:
    """Removes those of these folders of an output, and of the folders above them, that are empty."""
    if not storage.is_local(output):
        return
    every = {parent for folder in folders for parent in Path(folder, "_").parents[:-1]}
    for folder in sorted(every, reverse=True):
        with suppress(OSError):  # it is not empty
            Path(storage.absolute(output), folder).rmdir()
