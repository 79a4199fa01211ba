"""Writes an export that is a single file. It replaces an earlier export, but never a user's file or their edits.

A hidden file beside the export has its MD5. Earlier versions left none, so their exports are recognised by how they
begin. That cannot show whether the user has edited one, so a copy is set aside before it is replaced.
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
"""How much of a file is compared with BEGINNINGS."""
BEGINNINGS = re.compile(
    rb'\{"info": \{"description": "Masks by gwm"\}'  # COCO and YouTube-VIS
    rb'|\{"categories": \[\{"id": 1, "name": "[^\n]*\],\n"(images|videos)": \['
    rb'|\[\n(\]\n\Z|\{"data": \{"image": [^\n]*"model_version": "gwm")'  # Label Studio
    rb"|<\?xml[^\n]*\n<annotations>\n<version>1\.1</version>\n<meta><task><labels>"  # CVAT
    rb'|\{"source": [^\n]*"frame_index": [^\n]*"height_px": '  # prompts
    rb"|(\xef\xbb\xbf)?(image[,;]source[,;]frame_index|video[,;](status|event|frame_index|object_id)[,;])"  # CSV
)
"""How the text files of earlier versions begin."""
BINARY_MARKS = {
    b"PAR1": ((b"image", b"frame_index", b"objects"), (b"video", b"clock_"), (b"video", b"object_id")),
    b"PK": ((b"segmenter.",),),
    b"\x08": ((b"pytorch", b"segmenter."), (b"pytorch", b"network.", b"boxes", b"confidences")),
}
"""By the first bytes of Parquet, `.pt2` and ONNX: names of columns or weights that such an export has together."""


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
        checksums = _recorded_checksums(url)
        if not checksums:
            ownership.set_aside(url)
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


def _recorded_checksums(url: str) -> list[str]:
    """Returns the MD5s that gwm has recorded for an export; none if it has no checksum file."""
    content = storage.read_if_present(_checksum_url(url))
    if content is None:  # an earlier version cut a long name
        folder, name = posixpath.split(storage.absolute(url))
        content = storage.read_if_present(_checksum_url(storage.join(folder, name[-MAX_NAME_CHARACTERS:])))
    return (content or b"").decode(errors="replace").split()


def _is_export(url: str) -> bool:
    """Returns whether an existing file is empty, has a recorded checksum, or lacks any and looks like an export."""
    if storage.size_bytes(url) == 0:  # as `mktemp` makes it
        return True
    if checksums := _recorded_checksums(url):
        return md5_of(url) in checksums
    head = storage.read_bytes(url, 0, HEAD_BYTES)
    for magic, alternatives in BINARY_MARKS.items():
        if head.startswith(magic):
            content = storage.read_bytes(url)
            return any(all(mark in content for mark in marks) for marks in alternatives)
    return BEGINNINGS.match(head) is not None
