"""Records which files an output has written, and replaces or deletes only those that are still unchanged.

A receipt is the empty file `.gwm_files/<hash of the path>/<checksum of the content>` in the output. It is written
before its file, and the former receipt is deleted afterwards, so a kill leaves no file without one. No receipt is ever
rewritten, so simultaneous jobs need no lock. Paths are relative, so a copied output still owns its files.
"""

import hashlib
import json
import posixpath
from collections.abc import Iterator
from contextlib import contextmanager
from io import SEEK_END, BytesIO
from typing import Any, BinaryIO

from gwm.common.console import printable, say_once, without_secrets
from gwm.formats.ownership import files
from gwm.io import storage

FOLDER = ".gwm_files"
RECORD = "dataset.json"
"""The file that makes a folder an output of gwm."""
VIDEO_SUFFIXES = (".mp4", ".mov")
VIDEO_END_BYTES = 2**20
"""A video's checksum covers its size and so many bytes at each end. Any editor changes these, which hold its index."""
MAX_LOOKS = 100
"""How often a file is read again while another job keeps replacing it."""


def write_file(output: str, path: str, data: bytes) -> None:
    """Writes a file of an output atomically. Raises InTheWayError if a user's file, or their edit, has its path."""
    with _replacing(output, path, _checksum(path, BytesIO(data))):
        storage.write_bytes(storage.join(output, path), data)


def write_json(output: str, path: str, content: Any) -> None:
    """Writes indented JSON as `write_file` does, without the secrets that URLs may hold."""
    write_file(output, path, storage.encode_json(content))


def write_by_product(output: str, path: str, data: bytes) -> None:
    """Writes a file that no job needs, such as a report. A user's file stays, with a message; damaged JSON does not."""
    try:
        write_file(output, path, data)
    except files.InTheWayError as error:
        if _is_damaged_json(error.url):
            files.set_aside(error.url)
            storage.delete(error.url)
            write_file(output, path, data)
        else:
            say_once(
                f"gwm: {printable(without_secrets(error.url))} stays as it is, because it is yours or may have been "
                "edited: to get a current one, move it away and run the command again."
            )


def create_file(output: str, path: str, data: bytes) -> bool:
    """Writes a file of an output unless it exists; returns whether it now holds `data`."""
    url = storage.join(output, path)
    if found := storage.read_if_present(url):
        return found == data
    add_receipt(output, path, _checksum(path, BytesIO(data)))
    return storage.create_bytes(url, data)


@contextmanager
def open_file(output: str, path: str) -> Iterator[BinaryIO]:
    """Opens a large file of an output, which appears on success. Raises InTheWayError as `write_file` does."""
    with files.open_write(storage.join(output, path), lambda _: owns(output, path)) as file:
        yield file
        file.flush()
        with storage.open_read(file.name) as written:
            add_receipt(output, path, _checksum(path, written))


def delete_file(output: str, path: str) -> None:
    """Deletes a file with its receipts if the output owns it. A user's file, or their edit, stays."""
    url = storage.join(output, path)
    if storage.exists(url) and owns(output, path):
        storage.delete(url)
        delete_receipts(output, path)


def owns(output: str, path: str) -> bool:
    """Whether a path of an output is free, or has a file that this output wrote and nobody has changed."""
    return files.is_own(storage.join(output, path), lambda _: _is_unchanged(output, path))


def receipts_of(output: str, path: str) -> set[str]:
    """Returns the checksums that an output has recorded for a path."""
    return {posixpath.basename(url) for url in storage.list_folder(storage.join(output, _folder_of(path)))}


def add_receipt(output: str, path: str, checksum: str) -> None:
    """Records that a file with this checksum at this path is the output's."""
    storage.write_bytes(storage.join(output, _folder_of(path), checksum), b"")


def delete_receipts(output: str, path: str) -> None:
    """Deletes all receipts of a path."""
    for checksum in receipts_of(output, path):
        storage.delete(storage.join(output, _folder_of(path), checksum))


@contextmanager
def _replacing(output: str, path: str, checksum: str) -> Iterator[None]:
    """Keeps the receipts right while the caller writes a file with this checksum. Raises InTheWayError."""
    former = _current_checksum(output, path)
    has_no_receipt = former not in (None, checksum) and former not in receipts_of(output, path)
    if has_no_receipt and not owns(output, path):
        raise files.InTheWayError(storage.join(output, path))
    add_receipt(output, path, checksum)
    yield
    if former not in (None, checksum):
        storage.delete(storage.join(output, _folder_of(path), str(former)))


def _is_unchanged(output: str, path: str) -> bool:
    """Whether an existing file has a receipt of its content."""
    checksum = _current_checksum(output, path)
    for _ in range(MAX_LOOKS):
        receipts = receipts_of(output, path)
        if checksum is None or checksum in receipts:
            return True
        if not receipts:
            return False
        latest = _current_checksum(output, path)
        if latest == checksum:
            break
        checksum = latest
    return storage.size_bytes(storage.join(output, path)) == 0  # as a crash of the machine can leave it


def _current_checksum(output: str, path: str) -> str | None:
    """Returns the checksum of what is at a path, or None if it is free."""
    url = storage.join(output, path)
    if files.is_folder_or_broken_link(url):
        return "no file"
    if not path.lower().endswith(VIDEO_SUFFIXES):
        content = storage.read_if_present(url)
        return None if content is None else _checksum(path, BytesIO(content))
    if not storage.exists(url):
        return None
    with storage.open_read(url) as file:
        return _checksum(path, file)


def _checksum(path: str, file: BinaryIO) -> str:
    if not path.lower().endswith(VIDEO_SUFFIXES):
        return _digest(file.read())
    head = file.read(VIDEO_END_BYTES)
    size_bytes = file.seek(0, SEEK_END)
    file.seek(max(0, size_bytes - VIDEO_END_BYTES))
    return _digest(b"%d %b%b" % (size_bytes, head, file.read()))


def _folder_of(path: str) -> str:
    """Returns the folder of a path's receipts. A hash keeps it out of a user's search for files such as `*.mp4`."""
    return f"{FOLDER}/{_digest(path.encode(errors='surrogateescape'))}"


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:32]


def _is_damaged_json(url: str) -> bool:
    """Whether a file is named as JSON, but cannot be parsed."""
    if not url.endswith(".json") or files.is_folder_or_broken_link(url):
        return False
    try:
        json.loads(storage.read_bytes(url))
    except (ValueError, RecursionError):
        return True
    return False
