"""The `Source` type for inputs, and the detection of an input's kind from its name or first bytes."""

import json
import posixpath
import re
import zlib
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from gwm.io.listing import SEPARATOR, Files
from gwm_model.image_io.decoding import HEIF_MARK

Kind = Literal["video", "frames", "image", "archive"]
"""The kind of an input. An archive is a tar, zip or Parquet file that contains images or videos."""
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
"""The suffixes of images that may be video frames. A GIF in the same folder, for example, is not a frame."""
IMAGE_SUFFIXES = FRAME_SUFFIXES | {
    ".heic",
    ".heif",
    ".avif",
    ".gif",
    ".apng",
    ".jp2",
    ".jfif",
    ".jpe",
    ".mpo",
}
TIFF_SUFFIXES = frozenset((".tif", ".tiff"))
"""The suffixes of TIFF files, which are still images, or videos if they have several pages."""
OFTEN_ANIMATED, RARELY_ANIMATED = frozenset((".gif", ".apng")), frozenset((".png", ".webp", ".avif"))
ANIMATION_SUFFIXES = OFTEN_ANIMATED | RARELY_ANIMATED
"""The suffixes of still images that are videos if they have several frames (`animations.py`)."""
MAY_BE_VIDEOS = TIFF_SUFFIXES | ANIMATION_SUFFIXES
DOUBTFUL_SUFFIXES = TIFF_SUFFIXES | OFTEN_ANIMATED | {".264", ".265"}
"""Suffixes for which the content decides the kind. `.264` may just be the end of an image's name without a suffix."""
PARQUET = ".parquet"
"""The suffix of Parquet files, which are archives or lists, depending on their columns."""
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
"""The magic bytes of images and videos, for files whose names do not reveal their kind."""
A_SUFFIX = re.compile(r"\.\w*[a-z]\w*")
"""Matches a real file suffix such as `.txt`, but not the end of `12.30` or `at 3.15.22 PM`."""
FIRST_BYTES = 256
SIDE_FILES = re.compile(r"(?:^|/)(?:\.|(?:@eaDir|__MACOSX|#recycle|\$RECYCLE\.BIN)/)")
"""Matches paths to skip: hidden files and folders, NAS thumbnails, macOS metadata and recycle bins."""
METADATA_NAMES = ("metadata.jsonl", "metadata.csv", "metadata.parquet")
"""The names of the files that describe a Hugging Face image or video folder, in order of preference."""
MISSING = "missing"
"""The `version` of a local file that a list names, and that is not there."""
MEMBER_MARK = "#member="
_MEMBER = re.compile(rf"(.+?){MEMBER_MARK}(\d+)/(.+)", re.DOTALL)


@dataclass(frozen=True, slots=True)
class FrameSpan:
    """A clip by the numbers of its frames, which count from 0."""

    start: float
    stop: float
    """The first frame behind the clip; infinite for the video's end."""


Span = tuple[float, float] | FrameSpan
"""A clip's start and end in seconds, or its frames."""


class ListedMember(NamedTuple):
    """A member of an archive, as a row of a list names and describes it."""

    path: str
    kind: Kind
    """The kind that its suffix suggests."""
    key: str | None = None
    columns: Columns = ()
    fault: str = ""


@dataclass(frozen=True, slots=True)
class ListedMembers:
    """The members of one archive that a list names. They are compressed, as a job holds those of all its archives."""

    packed: bytes = field(default=b"", repr=False)
    count: int = 0

    @staticmethod
    def of(members: Iterable[ListedMember]) -> "ListedMembers":
        """Packs members with distinct paths, so that the order of their rows does not matter."""
        ordered = sorted(members, key=lambda member: member.path)
        return ListedMembers(zlib.compress(json.dumps(ordered).encode()), len(ordered))

    def __len__(self) -> int:
        return self.count

    def __iter__(self) -> Iterator[ListedMember]:
        for path, kind, key, columns, fault in json.loads(zlib.decompress(self.packed)) if self else ():
            yield ListedMember(path, kind, key, tuple(map(tuple, columns)), fault)

    def are_images_without(self, suffixes: Collection[str]) -> bool:
        """Whether there are any, and their names show that all are images without one of these suffixes."""
        return bool(self) and all(
            each.kind == "image" and suffix_of(each.path) not in suffixes for each in self
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Source:
    """One video file, one folder of numbered frames, one image, or an archive of images and videos."""

    url: str
    name: str
    """Path relative to the input root (`a/b.mp4`; `blackswan` for a folder of frames); stable across runs."""
    kind: Kind
    size_bytes: int | None = None
    """The input's size; None for entries of a list file."""
    key: str | None = None
    """The input's key in its list or archive, without secrets."""
    columns: Columns = ()
    version: str = field(default="", compare=False)
    """The file's version in the storage listing (`io.listing.File`); empty for remote entries of a list file."""
    row_hash: int = field(default=0, compare=False)
    """A hash of what a list or a metadata file says of the input, which shows a correction; 0 if it says nothing."""
    span_s: Span | None = None
    """The clip that a list row selects; it is empty if the row has a `fault`."""
    fault: str = ""
    """Why the input fails although its file may be intact: its clip or its `keep_columns` cannot be read."""
    metadata: tuple[str, ...] = ()
    """For an archive, the URLs of the metadata files in and above its folder, nearest first."""
    members: ListedMembers = ListedMembers()
    """For an archive, the members that a list names. Without any, all are read."""


class Member(NamedTuple):
    """Where a file lies in an archive."""

    archive: str
    """The archive's URL."""
    position: int
    """The offset of the member's header in a tar, or its 0-based index in a zip or Parquet file."""
    name: str

    @property
    def url(self) -> str:
        """A URL that includes the member's position, so that it can be read without searching the archive."""
        return f"{self.archive}{MEMBER_MARK}{self.position}/{self.name}"


def member_at(url: str) -> Member | None:
    """The member of an archive that a URL names; None for any other URL."""
    found = _MEMBER.fullmatch(url) if MEMBER_MARK in url else None
    return found and Member(found[1], int(found[2]), found[3])


def is_web(url: str) -> bool:
    """Whether a URL is an http or https address."""
    return url[:8].lower().startswith(("http://", "https://"))


def stem_of(url: str) -> str:
    """Returns a file's name without its folder and suffix."""
    return posixpath.splitext(posixpath.basename(url))[0]


def suffix_of(url: str) -> str:
    """Returns a URL's lower-case suffix, ignoring a web URL's query. For an archive member, it is the member's."""
    if member := member_at(url):
        url = member.name
    elif is_web(url):
        url = re.split(r"[?#]", url, maxsplit=1)[0].partition("://")[2].partition("/")[2]
    lower = url.lower()
    return ".tar.gz" if lower.endswith(".tar.gz") else posixpath.splitext(lower)[1]


def suffixes_of(files: Files) -> list[str]:
    """Returns the `suffix_of` of each file, looking only once at each distinct ending where that decides it."""
    if not files or is_web(files.urls[0]) or files.mention("/.", "#"):
        return [*map(suffix_of, files.urls)]
    first = suffix_of(files.urls[0])
    if first in KINDS and files.count(first + SEPARATOR) == len(files):
        return [first] * len(files)
    endings = [url[url.rfind(".") :] for url in files.urls]
    suffixes = {ending: suffix_of(f"a{ending}") for ending in {*endings}}
    if ".gz" in suffixes.values():
        return [*map(suffix_of, files.urls)]
    return [*map(suffixes.__getitem__, endings)]


def kind_by_content(start: bytes) -> Kind | None:
    """Returns "image" or "video" according to a file's first bytes, or None if they match neither."""
    return next((kind for kind, begins in CONTENTS.items() if begins.match(start)), None)
