"""Writes an export that is a single file. It replaces an earlier export, but never a user's file or their edits.

A hidden file beside the export has its MD5.
"""

import hashlib
import posixpath
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import BinaryIO

from gwm.extras.export.written import LIST, md5_of
from gwm.formats import ownership
from gwm.io import storage

MAX_NAME_CHARACTERS = 50
"""A longer name is hashed for its checksum file, whose own name might otherwise be too long."""
HEAD_BYTES = 4096
"""How much of a checksum file is read to recognise it."""


def check_single_file(url: str) -> None:
    """Raises InTheWayError if a file that is not an unedited export has this URL."""
    ownership.check_replaceable(_checksum_url(url), _lists_checksums)
    ownership.check_replaceable(url, _is_export)


@contextmanager
def open_single_file(url: str) -> Iterator[BinaryIO]:
    """Opens an export that appears atomically on success. Raises InTheWayError as `check_single_file` does."""
    with ownership.open_write(url, _is_export) as file:
        yield file
        file.flush()
        # Until the new file has its name, the old one must remain recognisable.
        old = [md5_of(url)] if storage.exists(url) else []
        lines = "".join(f"{checksum}\n" for checksum in (*old, md5_of(file.name)))
        ownership.write_bytes(_checksum_url(url), lines.encode(), _lists_checksums)


def _checksum_url(url: str) -> str:
    """Returns the URL of the hidden file with an export's checksums."""
    folder, name = posixpath.split(storage.absolute(url))
    if len(name) > MAX_NAME_CHARACTERS:
        name = hashlib.sha256(name.encode(errors="surrogateescape")).hexdigest()
    return storage.join(folder, f"{LIST}-{name}.md5")


def _lists_checksums(url: str) -> bool:
    return re.fullmatch(rb"([0-9a-f]{32}\n)*", storage.read_bytes(url, 0, HEAD_BYTES)) is not None


def _is_export(url: str) -> bool:
    """Whether an existing file is empty, as `mktemp` makes it, or has a recorded checksum."""
    if storage.size_bytes(url) == 0:
        return True
    checksums = storage.read_if_present(_checksum_url(url))
    return checksums is not None and md5_of(url).encode() in checksums.split()
