"""Reads only the sample tables of MP4 and MOV files, which hold all frame times in a thousandth of the file.

A fragmented file has no such tables in one place, and is read whole.
"""

from typing import BinaryIO

SHORT_HEADER_BYTES, LONG_HEADER_BYTES = 8, 16
"""Size of a box's header, with a length of 32 and of 64 bits."""


class Tables:
    """A file wrapper for FFmpeg whose media data (`mdat`) reads as zeros once `hide_pictures` was called.

    So FFmpeg can list all packets of a remote video, edit lists included, while little of the file is fetched.
    """

    def __init__(self, file: BinaryIO) -> None:
        self._file, self._position = file, 0
        self._hidden: list[tuple[int, int]] = []

    def hide_pictures(self) -> bool:
        """Masks the media data, and returns whether it could. A fragmented file interleaves it with the tables."""
        end = self._file.seek(0, 2)
        start, hidden = 0, []
        while start + SHORT_HEADER_BYTES <= end:
            self._file.seek(start)
            header = self._file.read(LONG_HEADER_BYTES)
            length, kind = int.from_bytes(header[:4]), header[4:8]
            if length == 1:
                length = int.from_bytes(header[8:])
            stop = start + length if length else end  # a box without a length is the last one
            if kind == b"moof" or stop < start + SHORT_HEADER_BYTES:
                return False
            if kind == b"mdat":
                hidden.append((start + LONG_HEADER_BYTES, min(stop, end)))
            start = stop
        self._hidden = hidden
        return bool(hidden)

    def read(self, num_bytes: int) -> bytes:
        """Reads up to `num_bytes`, as zeros within masked media data. Returns no bytes at the end of the file."""
        for start, stop in self._hidden:
            if start <= self._position < stop:
                data = bytes(min(num_bytes, stop - self._position))
                break
            if self._position < start:
                num_bytes = min(num_bytes, start - self._position)
        else:
            self._file.seek(self._position)
            data = self._file.read(num_bytes)
        self._position += len(data)
        return data

    def seek(self, offset: int, whence: int = 0) -> int:
        """Moves to a position in the file, like `io.IOBase.seek`."""
        if whence == 1:
            offset, whence = offset + self._position, 0
        self._position = self._file.seek(offset, whence)
        return self._position

    def tell(self) -> int:
        """The position in the file."""
        return self._position
