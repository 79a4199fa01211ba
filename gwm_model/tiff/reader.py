"""The entry to this package: an open TIFF, whose methods raise TiffError if the file cannot be read."""

from typing import IO

from gwm_model.tiff.layout import Frame, Layout, read_layout
from gwm_model.tiff.pixels import FrameReader, Picture
from gwm_model.tiff.stream import TiffStream


class TiffReader:
    """Finds and decodes the frames of a TIFF in an open file, which it never reads as a whole."""

    def __init__(self, file: IO[bytes], max_pixels: int) -> None:
        self._stream = TiffStream(file)
        with self._stream.parsing():
            self._tiff = self._stream.open_tiff()
        self._frames = FrameReader(self._tiff, max_pixels)

    def layout(self) -> Layout:
        """Finds all frames, for which it may have to read the tags of every page."""
        with self._stream.parsing():
            return read_layout(self._tiff)

    def read(self, frame: Frame) -> Picture:
        """Decodes a frame of `layout`, which another process may have found."""
        with self._stream.parsing():
            return self._frames.read(frame)

    def close(self) -> None:
        """Frees the cached parts of the file, and leaves the file open."""
        self._stream.close()
