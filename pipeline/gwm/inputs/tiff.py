"""Reads multi-page TIFFs as videos, one page at a time.

Pillow and OpenCV need the whole file in memory to decode one compressed page, and a stack may have many gigabytes. So a
page is copied into a small TIFF, which is decoded like any image. tifffile reads single pages, but needs the large
imagecodecs package for LZW and JPEG, and would be a second decoder whose pixels must match those of still images.
"""

import re
import struct
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import BinaryIO, NamedTuple

from gwm.common.errors import UnitError

TIFF_MARK = re.compile(rb"II[*+]\0|MM\0[*+]")
"""The magic bytes of TIFF and BigTIFF, in both byte orders."""
SUBFILE_TYPE, WIDTH, HEIGHT, COMPRESSION, DESCRIPTION = 254, 256, 257, 259, 270
THUMBNAIL_OR_MASK = 0b101
PIXELS = {273: 279, 324: 325}
"""Maps the TIFF tags for strip and tile offsets to the tags for their byte counts."""
COPIED = frozenset(
    (*range(256, 260), 262, 266, 274, 277, 278, 279, 284, 292, 293, 317, 320, 322, 323, 325, 338, 339, 347)
) | {*range(529, 533), 34675}
"""The TIFF tags that are needed to decode a page, and are copied with it."""
NUMBERS = {1: "B", 3: "H", 4: "I", 16: "Q"}
TYPE_BYTES = {1: 1, 2: 1, 3: 2, 4: 4, 5: 8, 7: 1, 16: 8}
MOST_TAGS, MOST_TAG_BYTES, MOST_OTHER_PAGES = 4096, 2**23, 64
"""Limits on a page's tags, a tag's size and the non-frame pages in a row. TIFFs are parsed outside the sandbox too."""


class Tag(NamedTuple):
    """An entry of a page's directory."""

    kind: int
    length: int
    field: bytes
    """The values, or their offset."""


class Tiff:
    """Parses the pages of an open TIFF file. Its methods raise UnitError if the file is damaged."""

    def __init__(self, file: BinaryIO) -> None:
        self._file, self._size_bytes = file, file.seek(0, 2)
        self._mark = self._read(0, 4)
        self._order = "<" if self._mark.startswith(b"II") else ">"
        is_big = b"+" in self._mark
        self._count, self._offset = ("Q", "Q") if is_big else ("H", "I")
        self._field_bytes = 8 if is_big else 4
        self._first = self._number(self._field_bytes, self._offset)
        self.num_unlike = 0
        """The number of pages that `frames` skipped only because their size differs from the first page's."""

    def readable_frames(self, at_most: int | None = None) -> tuple[list[int], bool]:
        """Returns the directory offsets of the frames before any damage, and whether no damage was found."""
        found: list[int] = []
        with suppress(UnitError):
            for directory in islice(self.frames(), at_most):
                found.append(directory)  # noqa: PERF402
            return found, True
        return found, False

    def frames(self) -> Iterator[int]:
        """Yields the directory offset of each page of the first page's size, skipping thumbnails and masks.

        Pyramid levels are skipped too. In a large ImageJ stack, all frames share the first page's directory.
        """
        offset, seen, num_others = self._first, set[int](), 0
        size: tuple[tuple[int, ...], ...] = ()
        while offset and offset not in seen and num_others < MOST_OTHER_PAGES:
            seen.add(offset)
            tags, following = self._directory(offset)
            own = self._values(tags, WIDTH), self._values(tags, HEIGHT)
            num_others += 1
            is_picture = not sum(self._values(tags, SUBFILE_TYPE)) & THUMBNAIL_OR_MASK
            if is_picture and own != (size := size or own):
                self.num_unlike += 1
            elif is_picture:
                num_others = 0
                count = self._stated_by_imagej(tags) if len(seen) == 1 and not following else 1
                for repeat in range(count):
                    self._pixels(tags, repeat)  # they must be there
                    yield offset
            offset = following

    def alone(self, directory: int, number: int) -> bytes:
        """Returns a single-page TIFF file for frame `number`, whose directory is at this offset."""
        tags, _ = self._directory(directory)
        code, places = self._pixels(tags, number if directory == self._first else 0)
        content, offsets = bytearray(8), []
        for offset, length in places:
            offsets.append(len(content))
            content += self._read(offset, length)
        values = {
            each: (tag.kind, tag.length, self._bytes(tag)) for each, tag in tags.items() if each in COPIED
        }
        for each, numbers in ((code, offsets), (PIXELS[code], [length for _, length in places])):
            values[each] = 4, len(numbers), struct.pack(f"{self._order}{len(numbers)}I", *numbers)
        entries = struct.pack(f"{self._order}H", len(values))
        for each, (kind, length, value) in sorted(values.items()):
            content += bytes(len(content) % 2)
            field = value if len(value) <= 4 else struct.pack(f"{self._order}I", len(content))
            entries += struct.pack(f"{self._order}HHI4s", each, kind, length, field)
            content += value
        content += bytes(len(content) % 2)
        content[:8] = self._mark[:2] + struct.pack(f"{self._order}HI", 42, len(content))
        return bytes(content + entries + bytes(4))

    def _stated_by_imagej(self, tags: dict[int, Tag]) -> int:
        is_plain = DESCRIPTION in tags and self._values(tags, COMPRESSION) in ((), (1,))
        text = self._bytes(tags[DESCRIPTION]) if is_plain else b""
        stated = re.match(rb"ImageJ=.*\nimages=(\d{1,9})\n", text)
        return max(1, int(stated[1])) if stated else 1

    def _pixels(self, tags: dict[int, Tag], repeat: int) -> tuple[int, list[tuple[int, int]]]:
        """The tag with the offsets of a page's strips or tiles, and the offset and length of each."""
        code = next((code for code in PIXELS if code in tags), min(PIXELS))
        offsets, lengths = self._values(tags, code), self._values(tags, PIXELS[code])
        if len(offsets) != len(lengths) or not 0 < (num_bytes := sum(lengths)) < min(self._size_bytes, 2**31):
            raise UnitError("a page has no pixels")
        places = [(offset + repeat * num_bytes, n) for offset, n in zip(offsets, lengths, strict=True)]
        if max(map(sum, places)) > self._size_bytes:
            raise UnitError("it ends before the pixels of a page")
        return code, places

    def _directory(self, offset: int) -> tuple[dict[int, Tag], int]:
        """The tags of a page, and the offset of the next."""
        count, entry = self._number(offset, self._count), f"{self._order}HH{self._offset}{self._field_bytes}s"
        if count > MOST_TAGS:
            raise UnitError("a page is damaged")
        start, length = offset + struct.calcsize(self._count), count * struct.calcsize(entry)
        entries = struct.iter_unpack(entry, self._read(start, length))
        tags = {code: Tag(kind, *rest) for code, kind, *rest in entries if kind in TYPE_BYTES}
        return tags, self._number(start + length, self._offset)

    def _values(self, tags: dict[int, Tag], code: int) -> tuple[int, ...]:
        tag = tags.get(code)
        if tag is None or tag.kind not in NUMBERS:
            return ()
        return struct.unpack(f"{self._order}{tag.length}{NUMBERS[tag.kind]}", self._bytes(tag))

    def _bytes(self, tag: Tag) -> bytes:
        length = tag.length * TYPE_BYTES[tag.kind]
        if length <= self._field_bytes:
            return tag.field[:length]
        if length > MOST_TAG_BYTES:
            raise UnitError("a page is damaged")
        return self._read(struct.unpack(self._order + self._offset, tag.field)[0], length)

    def _number(self, offset: int, kind: str) -> int:
        return int(struct.unpack(self._order + kind, self._read(offset, struct.calcsize(kind)))[0])

    def _read(self, offset: int, length: int) -> bytes:
        if offset + length > self._size_bytes:
            raise UnitError("it ends before a page")
        self._file.seek(offset)
        return self._file.read(length)


def is_tiff(file: BinaryIO) -> bool:
    """Whether an open file begins like a TIFF."""
    file.seek(0)
    return TIFF_MARK.match(file.read(4)) is not None


def is_stack(file: BinaryIO) -> bool:
    """Whether an open file is a TIFF with at least two frames."""
    with suppress(UnitError):
        return is_tiff(file) and len(Tiff(file).readable_frames(2)[0]) == 2
    return False
