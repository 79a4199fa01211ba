"""An input, and what its name or its first bytes say it is."""

import posixpath
import re
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from gwm_model.decoding import HEIF_MARK

Kind = Literal["video", "frames", "image", "archive"]
"""An archive is a file with images or videos in it: a tar, a zip, or Parquet with their bytes."""
Value = str | int | float | bool | None
Columns = tuple[tuple[str, Value], ...]
"""Names and values of those `keep_columns` that an input's row has."""

VIDEO_SUFFIXES = frozenset(
    (
        *(".mp4", ".m4v", ".mov", ".avi", ".mkv", ".webm", ".mpg", ".mpeg", ".mts", ".m2ts", ".ts", ".wmv"),
        *(
            ".flv",
            ".3gp",
            ".3g2",
            ".ogv",
            ".vob",
            ".mxf",
            ".dv",
            ".asf",
            ".dav",
            ".f4v",
            ".m2t",
            ".nut",
            ".y4m",
        ),
        *(".h264", ".264", ".avc", ".h265", ".265", ".hevc", ".mjpeg", ".mjpg", ".m2v", ".ivf"),
    )
)
FRAME_SUFFIXES = frozenset((".jpg", ".jpeg", ".png", ".bmp", ".webp", ".tif", ".tiff", ".ppm", ".pgm"))
"""Of images that may be the frames of a video; a GIF beside them is not one."""
IMAGE_SUFFIXES = FRAME_SUFFIXES | {
    *(".heic", ".heif", ".avif", ".gif", ".jp2", ".jfif", ".jpe", ".mpo"),
}
TIFF_SUFFIXES = frozenset((".tif", ".tiff"))
"""Such a file is a photograph, or a video if it is a stack of pages."""
DOUBTFUL_SUFFIXES = TIFF_SUFFIXES | {".264", ".265"}
"""The content of these files decides; the name of a photograph without a suffix may end in a number."""
PARQUET = ".parquet"
"""Such a file is an archive or a list, as its columns say."""
ARCHIVE_SUFFIXES = frozenset((".tar", ".tar.gz", ".tgz", ".zip", PARQUET))
KINDS: dict[str, Kind] = {
    **dict.fromkeys(IMAGE_SUFFIXES, "image"),
    **dict.fromkeys(VIDEO_SUFFIXES, "video"),
}
CONTENTS: dict[Kind, re.Pattern[bytes]] = {
    "image": re.compile(
        rb"\xff\xd8\xff|\x89PNG|GIF8|RIFF....WEBP|BM....\0\0\0\0|II\*\0|MM\0\*|P[2356]\s\d|\0\0\0\x0cjP"
        rb"|" + HEIF_MARK.pattern,
        re.DOTALL,
    ),
    "video": re.compile(
        rb"....(?:ftyp|moov|mdat|wide)|\x1aE\xdf\xa3|RIFF....AVI |OggS|FLV\x01|\0\0\x01[\xb3\xba]|G.{187}G|....G.{191}G"
        rb"|0&\xb2u\x8ef\xcf\x11|\x06\x0e\x2b\x34\x02\x05|\x1f\x07\0|DHAV|DAHUA|\0\0\0\x01[\x09\x27\x47\x67\x40\x46]",
        re.DOTALL,
    ),
}
"""How files begin, for those whose names do not say what they are."""
A_SUFFIX = re.compile(r"\.\w*[a-z]\w*")
"""`.txt`, but not the end of `12.30` or `at 3.15.22 PM`."""
FIRST_BYTES = 256
SIDE_FILES = re.compile(r"(?:^|/)(?:\.|(?:@eaDir|__MACOSX|#recycle|\$RECYCLE\.BIN)/)")
"""In paths: hidden files and folders, thumbnails of network drives, side files of macOS, and waste bins."""
MEMBER_MARK = "#member="
_MEMBER = re.compile(rf"(.+?){MEMBER_MARK}(\d+)/(.+)", re.DOTALL)


@dataclass(frozen=True, slots=True, kw_only=True)
class Source:
    """One video file, one folder of numbered frames, one image, or an archive of images and videos."""

    url: str
    name: str
    """Path relative to the input root (`a/b.mp4`; `blackswan` for a folder of frames); stable across runs."""
    kind: Kind
    size_bytes: int | None = None
    """None for the entries of a list."""
    key: str | None = None
    """What its list or archive calls it, without secrets."""
    columns: Columns = ()
    version: str = field(default="", compare=False)
    """As in `listing.File`; empty for the entries of a list."""
    span_s: tuple[float, float] | None = None
    """The start and end of the clip of a video that its list names; NaN where its row cannot be read."""


class Member(NamedTuple):
    """Where a file lies in an archive."""

    archive: str
    """The archive's URL."""
    position: int
    """In a tar, the offset of its header; in a zip or a Parquet file, its number from 0."""
    name: str

    @property
    def url(self) -> str:
        """The address by which gwm reads it, without searching the archive."""
        return f"{self.archive}{MEMBER_MARK}{self.position}/{self.name}"


def member_at(url: str) -> Member | None:
    """The member of an archive that a URL names; None for any other URL."""
    found = _MEMBER.fullmatch(url) if MEMBER_MARK in url else None
    return found and Member(found[1], int(found[2]), found[3])


def is_web(url: str) -> bool:
    """Whether a URL is an http or https address."""
    return url[:8].lower().startswith(("http://", "https://"))


def suffix_of(url: str) -> str:
    """The suffix in lower case; of a web address that of its path, and of an archive's member its own."""
    if member := member_at(url):
        url = member.name
    elif is_web(url):
        url = re.split(r"[?#]", url, maxsplit=1)[0].partition("://")[2].partition("/")[2]
    lower = url.lower()
    return ".tar.gz" if lower.endswith(".tar.gz") else posixpath.splitext(lower)[1]


def kind_by_content(start: bytes) -> Kind | None:
    """What a file with these first bytes is."""
    return next((kind for kind, begins in CONTENTS.items() if begins.match(start)), None)
