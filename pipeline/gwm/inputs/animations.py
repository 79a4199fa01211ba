"""Tells animations, which are videos, from the still images of their formats. It decodes nothing.

Most GIFs are animations, so a listing looks into each. Few PNG, WebP and AVIF files are, and a corpus has millions, so
it looks only into the first ones, unless one of these is an animation. A stage refuses one that has slipped through.
"""

import os
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from typing import BinaryIO

TRIED_ON_DISK, TRIED_ELSEWHERE = 1000, 8
"""So many files that are RARELY_ANIMATED are looked into: on a local disk, and where each costs a request."""
MAX_CHUNKS = 1000
"""An animation shows itself within this many chunks of a PNG or WebP file."""


@dataclass(slots=True)
class AnimationSearch:
    """Decides into which files of one listing it is worth looking for an animation."""

    has_found: bool = False
    """Whether a file that is RARELY_ANIMATED has turned out to be one."""
    _num_seen: int = 0

    def take(self, num_files: int, *, is_local: bool) -> int:
        """Returns into how many of the next files that are RARELY_ANIMATED to look."""
        num_left = max(0, (TRIED_ON_DISK if is_local else TRIED_ELSEWHERE) - self._num_seen)
        self._num_seen += num_files
        return num_files if self.has_found else min(num_files, num_left)


def is_animation(file: BinaryIO) -> bool:
    """Whether an open file is a GIF, PNG or WebP with several frames, or an AVIF sequence."""
    file.seek(0)
    start = file.read(12)
    if start.startswith(b"GIF8"):
        return _has_second_gif_frame(file)
    if start.startswith(b"\x89PNG"):
        return _has_second_png_frame(file)
    return start[4:] == b"ftypavis" or len([*islice(webp_durations_ms(file, MAX_CHUNKS), 2)]) > 1


def is_webp(file: BinaryIO) -> bool:
    """Whether an open file begins like a WebP."""
    file.seek(0)
    start = file.read(12)
    return start[:4] + start[8:] == b"RIFFWEBP"


def webp_durations_ms(file: BinaryIO, max_chunks: int) -> Iterator[int]:
    """Yields how long each frame of an animated WebP is shown, and nothing for any other file."""
    if not is_webp(file):
        return
    for _ in range(max_chunks):
        head = file.read(24)
        if len(head) < 24 or head.startswith((b"VP8 ", b"VP8L")):
            return
        if head.startswith(b"ANMF"):
            yield int.from_bytes(head[20:23], "little")
        size_bytes = int.from_bytes(head[4:8], "little")
        file.seek(size_bytes + size_bytes % 2 - 16, os.SEEK_CUR)


def _has_second_png_frame(file: BinaryIO) -> bool:
    """Reads the number of frames from the chunk acTL, which precedes the pixels."""
    file.seek(8)
    for _ in range(MAX_CHUNKS):
        size_bytes, name, num_frames = struct.unpack(">I4sI", file.read(12).ljust(12, b"\0"))
        if name in (b"acTL", b"IDAT") or not name.isalpha():
            return bool(name == b"acTL" and num_frames > 1)
        file.seek(size_bytes, os.SEEK_CUR)
    return False


def _has_second_gif_frame(file: BinaryIO) -> bool:
    """Skips a GIF's blocks up to its second image, since no header counts them."""

    def skip_palette(flags: bytes) -> None:
        if flags >= b"\x80":
            file.read(6 << (flags[0] & 7))

    file.seek(10)
    skip_palette(file.read(3)[:1])
    has_image = False
    while (mark := file.read(1)) in (b"!", b","):  # an extension or an image
        if mark == b",":
            if has_image:
                return True
            has_image = True
            skip_palette(file.read(9)[8:])
        file.read(1)
        while size_bytes := int.from_bytes(file.read(1)):
            file.read(size_bytes)
    return False
