"""Checksums of inputs, which tell a file that has changed from one that was only copied or touched.

A job computes the checksum of each input that it reads, and notes the `stamp` of what the listing said. A rerun reads
an input again only if its size is the same and its stamp is not.
"""

import hashlib
import re
import zlib
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from gwm.common.errors import UnitError
from gwm.inputs.files import SMALL_BYTES, present
from gwm.inputs.frame_names import frames_among
from gwm.inputs.kinds import Source, is_web, member_at
from gwm.io import storage
from gwm.io.listing import in_order

UNKNOWN = 0
NUM_SAMPLES, SAMPLE_BYTES = 16, 2**16
"""Of a file with SMALL_BYTES or more, this many evenly spread pieces count."""
MAX_FRAMES = 256
"""Of a folder of frames, this many evenly spread ones count."""
MD5 = re.compile(r"[0-9a-f]{32}")

_lists_md5: dict[str, bool] = {}
"""By bucket, whether its ETags are the MD5 of the content. Those of an encrypted bucket only look so."""


def stamp(version: str) -> int:
    """32 bits that stand for a `Source.version`."""
    return (zlib.crc32(version.encode()) or 1) if version else UNKNOWN


def checksum_of_bytes(content: bytes) -> int:
    """The checksum of a small file: the first 32 bits of its MD5."""
    return int.from_bytes(hashlib.md5(content, usedforsecurity=False).digest()[:4]) or 1


def checksum(source: Source) -> int:
    """The checksum of an input, the same in every storage; UNKNOWN on the web, and if it cannot be read."""
    if is_web(source.url) or member_at(source.url):
        return UNKNOWN
    with suppress(UnitError), present(source.url):
        if source.kind != "frames":
            size_bytes = storage.size_bytes(source.url) if source.size_bytes is None else source.size_bytes
            return _of_file(source.url, size_bytes, source.version)
        files = {file.url: file for file in storage.list_details(source.url, is_deep=False)}
        frames = frames_among(files)
        some = (files[url] for url in frames[:: 1 + len(frames) // MAX_FRAMES])
        return checksum_of_bytes(str([*in_order(lambda file: _of_file(*file), some)]).encode())
    return UNKNOWN


def _of_file(url: str, size_bytes: int, version: str) -> int:
    read: Callable[..., bytes] = partial(storage.read_bytes, url)
    if size_bytes >= SMALL_BYTES:
        starts = (number * (size_bytes - SAMPLE_BYTES) // (NUM_SAMPLES - 1) for number in range(NUM_SAMPLES))
        return checksum_of_bytes(b"".join(in_order(lambda start: read(start, start + SAMPLE_BYTES), starts)))
    if not MD5.fullmatch(version):
        return checksum_of_bytes(read())
    bucket, listed = "/".join(url.split("/")[:3]), int(version[:8], 16) or 1
    if _lists_md5.get(bucket):
        return listed
    found = checksum_of_bytes(read())
    _lists_md5.setdefault(bucket, found == listed)
    return found
