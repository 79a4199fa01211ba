"""Adapts how far a remote file is read ahead, so that one member of an archive costs little more than its bytes."""

from typing import BinaryIO

from fsspec.caching import ReadAheadCache

LEAST_BYTES, GROWTH = 2**12, 4


def read_ahead_gradually(file: BinaryIO) -> None:
    """Makes an open file read ahead little after each jump, and up to its usual block while it is read in order."""
    cache = getattr(file, "cache", None)
    if not isinstance(cache, ReadAheadCache):
        return
    fetch, most_bytes = cache._fetch, cache.blocksize
    cache.blocksize = LEAST_BYTES

    def adapted(start: int, end: int) -> bytes:
        if not cache.start <= start <= cache.end + cache.blocksize:
            cache.blocksize = LEAST_BYTES
        elif end > cache.end > 0:
            cache.blocksize = min(most_bytes, GROWTH * cache.blocksize)
        return bytes(fetch(start, end))

    cache._fetch = adapted
