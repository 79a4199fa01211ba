"""Opens a TIFF with tifffile, and tells the faults of a damaged file from those of its storage."""

import io
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache
from typing import IO, Any, cast

from tifffile import TiffFile

from gwm_model.errors import first_line

BLOCK_BYTES = 2**14
CACHED_BLOCKS = 512
CUT_OFF = "it is cut off"

# tifffile logs each flaw of a file, which Python would print among gwm's messages.
logging.getLogger("tifffile").addHandler(logging.NullHandler())


class TiffError(ValueError):
    """A TIFF cannot be read. The message is a clause that says why, such as "it is cut off"."""


class TiffStream(io.RawIOBase):
    """The view of an open file that tifffile gets. Closing it leaves the file open.

    It has no name, so tifffile opens none of the other files that a TIFF's metadata may name. It caches what was read
    last, because tifffile often steps back a little, and a compressed archive would then be read again from its start.
    """

    def __init__(self, file: IO[bytes], max_read_bytes: int | None = None) -> None:
        """With `max_read_bytes`, a longer read fails, so that a hostile tag cannot fill the memory."""
        self._file = file
        self._size_bytes = file.seek(0, io.SEEK_END)
        self._max_read_bytes = max_read_bytes
        self._position = 0
        self._block = lru_cache(CACHED_BLOCKS)(self._read_block)
        self._storage_error: Exception | None = None

    def open_tiff(self) -> TiffFile:
        """Parses the header and the first page, and nothing else. Call it within `parsing`."""
        self.seek(0)
        # For these formats, tifffile would read all pages at once, or look for other files.
        tiff = TiffFile(
            cast("IO[bytes]", self),
            is_lsm=False,
            is_mmstack=False,
            is_ndpi=False,
            is_ndtiff=False,
            is_scanimage=False,
        )
        if not tiff.pages:
            raise TiffError(CUT_OFF)
        return tiff

    @contextmanager
    def parsing(self) -> Iterator[None]:
        """Turns the errors of tifffile and its codecs into TiffError.

        An error of the storage is raised as it is, even if tifffile took it for the end of the file and went on.
        """
        try:
            yield
        except (TiffError, MemoryError, ImportError):
            raise
        except Exception as error:
            raise TiffError(f"it is damaged ({first_line(error)})") from error
        finally:
            if self._storage_error is not None:
                raise self._storage_error

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        """Moves to a position, without touching the file."""
        origins = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self._size_bytes}
        self._position = origins[whence] + int(offset)
        return self._position

    def read(self, size: int = -1) -> bytes:
        """Reads up to `size` bytes, or all that are left."""
        left_bytes = max(0, self._size_bytes - self._position)
        size = left_bytes if size < 0 else min(size, left_bytes)
        if self._max_read_bytes is not None and size > self._max_read_bytes:
            raise TiffError("it has a very large tag")
        return super().read(size) or b""

    def readinto(self, buffer: Any) -> int:
        """Fills a buffer as far as the file reaches, and returns the number of bytes."""
        target = memoryview(buffer).cast("B")
        num_bytes = 0
        while num_bytes < len(target) and self._position < self._size_bytes:
            number, start = divmod(self._position, BLOCK_BYTES)
            piece = self._block(number)[start : start + len(target) - num_bytes]
            if not piece:
                break
            target[num_bytes : num_bytes + len(piece)] = piece
            num_bytes += len(piece)
            self._position += len(piece)
        return num_bytes

    def close(self) -> None:
        """Frees the cache and the file's bytes at once, which tifffile's reference cycles would keep."""
        self._file = io.BytesIO()
        self._block = lru_cache(0)(self._read_block)
        super().close()

    def _read_block(self, number: int) -> bytes:
        try:
            self._file.seek(number * BLOCK_BYTES)
            return self._file.read(BLOCK_BYTES)
        except Exception as error:
            self._storage_error = error
            raise
