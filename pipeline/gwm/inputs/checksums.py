"""Checksums of inputs, which distinguish a changed file from one that was only copied or touched.

A job records the checksum of each input that it reads, and a `stamp` of the file's version in the storage listing. A
rerun checksums an input again only if its size is the same and its stamp differs. The stamp also covers what a list or
a metadata file says of the input, so a correction is found without a request and without more memory.
"""

import hashlib
import re
import zlib
from contextlib import suppress

from gwm.common.errors import UnitError
from gwm.config import DecodeLimits
from gwm.inputs.files import SMALL_BYTES, present
from gwm.inputs.frame_names import frames_among
from gwm.inputs.kinds import Source, is_web, member_at
from gwm.inputs.web import fetch_all
from gwm.io import storage
from gwm.io.listing import in_order

UNKNOWN = 0
UNLISTED = "unlisted"
"""The version of an input that no listing has shown, so that only its checksum can tell whether it has changed."""
NUM_SAMPLES, SAMPLE_BYTES = 16, 2**16
"""Files of at least SMALL_BYTES are checksummed from this many evenly spaced pieces of this size."""
MAX_FRAMES = 256
"""A folder of frames is checksummed from at most this many evenly spaced frames."""
MD5 = re.compile(r"[0-9a-f]{32}")

_lists_md5: dict[str, bool] = {}
"""Whether a bucket's ETags are the MD5 of the content, by bucket. In encrypted buckets they only look like one."""


def stamp(version: str) -> int:
    """Returns a 32-bit hash of a file's version string in the storage listing, or UNKNOWN if that is empty."""
    return (zlib.crc32(version.encode()) or 1) if version else UNKNOWN


def stamp_of(source: Source) -> int:
    """Returns a value that changes when an input is written, or its row in a list or metadata file is corrected."""
    return stamp(source.version) ^ source.row_hash


def checksum_of_bytes(content: bytes) -> int:
    """The checksum of a small file: the first 32 bits of its MD5."""
    return int.from_bytes(hashlib.md5(content, usedforsecurity=False).digest()[:4]) or 1


def checksum(source: Source) -> int:
    """Returns an input's storage-independent checksum; UNKNOWN for archive members and unreadable files.

    On the web, only an image is fetched for it, and only if a rerun has found its version.
    """
    if member_at(source.url):
        return UNKNOWN
    if is_web(source.url):
        urls = [source.url] if source.kind == "image" and source.version else []
        fetched = fetch_all(urls, timeout_s=DecodeLimits().url_timeout_s, max_bytes=SMALL_BYTES - 1)
        return next((checksum_of_bytes(each) for each in fetched if isinstance(each, bytes)), UNKNOWN)
    with suppress(UnitError), present(source.url):
        if source.kind != "frames":
            size_bytes = storage.size_bytes(source.url) if source.size_bytes is None else source.size_bytes
            return _of_file(source.url, size_bytes, source.version)
        files = {file.url: file for file in storage.list_details(source.url, is_deep=False)}
        frames = frames_among(files)
        if not frames:
            return UNKNOWN
        some = (files[url] for url in frames[:: 1 + len(frames) // MAX_FRAMES])
        return checksum_of_bytes(str([*in_order(lambda file: _of_file(*file), some)]).encode())
    return UNKNOWN


def is_sampled(source: Source) -> bool:
    """Whether an input is so large that its checksum covers only a part of it."""
    with suppress(UnitError), present(source.url):
        if source.kind != "frames":
            return (source.size_bytes or storage.size_bytes(source.url)) >= SMALL_BYTES
        sizes = dict(storage.list_file_sizes(source.url, is_deep=False))
        frames = frames_among(sizes)
        return len(frames) >= MAX_FRAMES or any(sizes[url] >= SMALL_BYTES for url in frames)
    return False


def _of_file(url: str, size_bytes: int, version: str) -> int:
    if size_bytes >= SMALL_BYTES:
        starts = (number * (size_bytes - SAMPLE_BYTES) // (NUM_SAMPLES - 1) for number in range(NUM_SAMPLES))
        pieces = in_order(lambda start: storage.read_bytes(url, start, start + SAMPLE_BYTES), starts)
        return checksum_of_bytes(b"".join(pieces))
    if not MD5.fullmatch(version):
        return checksum_of_bytes(storage.read_bytes(url))
    bucket, listed = "/".join(url.split("/")[:3]), int(version[:8], 16) or 1
    if _lists_md5.get(bucket):
        return listed
    found = checksum_of_bytes(storage.read_bytes(url))
    _lists_md5.setdefault(bucket, found == listed)
    return found
