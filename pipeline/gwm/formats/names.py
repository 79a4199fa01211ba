"""Names of files that are made of the names of inputs, and the masks of photographs under these names."""

import hashlib
import posixpath
import re
from collections.abc import Callable, Iterable, Iterator
from io import BytesIO
from itertools import groupby
from pathlib import PurePosixPath
from typing import TypeVar

from PIL import Image

from gwm.formats.dataset import Dataset
from gwm.formats.record import Naming
from gwm.inputs.kinds import IMAGE_SUFFIXES, VIDEO_SUFFIXES, Source, is_web
from gwm.io import storage
from gwm.media.images import Mask
from gwm.media.pictures import encode_mask_png, text_chunk, with_chunks

T = TypeVar("T")

MAX_NAME_BYTES, MAX_RELEASED_BYTES = 245, 200
"""Of one part of a path; file systems take 255, with our suffixes."""
DIGEST_MARK = "~"
HIDDEN = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff\\]")
"""Control characters, those that break lines or turn the direction of text, bytes that are no text, and backslashes."""
WRITTEN = (".png", ".jpg", ".mp4")
"""Suffixes of what is written: a folder that has one could be in the way of a file."""
SUFFIXES = IMAGE_SUFFIXES | VIDEO_SUFFIXES | {".image", ".video"}
"""A name that has one before its last suffix keeps both: `a.png.jpg`."""
VIDEO_OUTPUTS = (".mp4", ".mov", ".webm")
"""Suffixes of what is made of videos; all others are those of photographs."""
CUTOUTS = "cutouts"
"""The folder of a mask dataset with the objects that were cut out."""
OWN_FOLDERS = frozenset(("shards", "quarantine", "model", "models"))
"""In a mask dataset: inputs in folders of these names have their files elsewhere."""
SOURCE = "Source"
"""The text in a PNG that names its photograph, where the file's own name does not tell."""


def safe_key(name: str, *, is_folder: bool = False, as_released: bool = False) -> str:
    """A source's name as a path below a folder: never out of it, never another's, never too long to write.

    A plain name stays as it is. Any other lies in a folder of its own that is called after its digest.
    """
    *folders, last = parts = name.split("/")
    files = [] if is_folder else [last]
    folders = folders if files else parts
    is_plain = all(_is_plain(part, as_released=as_released) for part in parts)
    if is_plain and not any(part.endswith(WRITTEN) for part in folders):
        return name
    own = hashlib.sha256(name.encode(errors="surrogateescape")).hexdigest()[:32]
    shown = [re.sub(r"[^\w.-]|^\.", "_", part)[:50] for part in parts if part.strip(".")]
    return "/".join([f"{DIGEST_MARK}{own}", *shown[-2:]])


def _is_plain(part: str, *, as_released: bool) -> bool:
    """Whether a part of a name may be written, and hides nothing."""
    num_bytes = len(part.encode(errors="surrogateescape"))
    if part.startswith(storage.TEMPORARY_PREFIX) or part.strip(".") == "" or HIDDEN.search(part):
        return False
    if as_released:
        return num_bytes <= MAX_RELEASED_BYTES and not part.startswith(DIGEST_MARK) and part.isprintable()
    return num_bytes <= MAX_NAME_BYTES and not re.fullmatch(rf"{DIGEST_MARK}([0-9a-f]{{32}}|files)", part)


def video_folder(source: str) -> str:
    """The folder of a video's flow: the video's own path, a video file's without its suffix."""
    path = PurePosixPath(source)
    return str(path.with_suffix("") if path.suffix.lower() in VIDEO_SUFFIXES else path)


def sequence_name(source: str) -> str:
    """The sequence that a video's source means: its last name, without a video's suffix."""
    path = PurePosixPath(source)
    return path.stem if path.suffix.lower() in VIDEO_SUFFIXES else path.name


def file_url(
    source: str,
    output: str,
    suffix: str,
    naming: Naming = "full",
    *,
    is_alone: bool = True,
) -> str:
    """Where people find what was made of an input: the mask of a photograph, or a video with its object marked.

    It is called like the input: `holiday.mp4`, and `photo.png` for `photo.jpg`. Other suffixes stay in the name, and a
    photograph without one gets `.image`, so that two inputs never share a file. With `naming="stem"`, they go where the
    photograph `is_alone` with its stem. Inputs that joined from another folder have theirs in a folder of its name.
    """
    key = safe_key(re.sub(r"^(\.\./)+", "", source), as_released=naming == "released")
    stem, ending = posixpath.splitext(key)
    is_double = naming != "released" and posixpath.splitext(stem)[1].lower() in SUFFIXES
    is_bare, by_stem = ending.lower() not in IMAGE_SUFFIXES, naming == "stem" and is_alone
    if suffix in VIDEO_OUTPUTS:
        key = key if ending.lower() == suffix and not is_double else f"{key}{suffix}"
    elif is_bare:
        key = f"{key}{suffix}" if by_stem else f"{key}.image{suffix}"
    else:
        goes = by_stem or (ending == ".jpg" and naming != "stem")
        key = f"{stem if goes and not is_double else key}{suffix}"
    own = OWN_FOLDERS if naming == "released" else OWN_FOLDERS | {CUTOUTS}
    return storage.join(output, *([f"{DIGEST_MARK}files"] if key.split("/")[0] in own else []), key)


def video_url(video: Source, output: str, naming: Naming, suffix: str = ".mp4") -> str:
    """`file_url` of what is made of a video; that of `walk/` is `walk.video.mp4` if there is a `walk.mp4`."""
    is_bare = posixpath.splitext(video.name)[1].lower() not in VIDEO_SUFFIXES
    is_second = (
        is_bare and naming != "released" and not is_web(video.url) and storage.exists(f"{video.url}.mp4")
    )
    return file_url(f"{video.name}.video" if is_second else video.name, output, suffix, naming)


def overlay_url(video: Source, masks: Dataset) -> str:
    """Where a video lies with its object marked."""
    return video_url(video, masks.url, masks.naming)


def cutout_url(video: Source, masks: Dataset) -> str:
    """Where a video lies with its object cut out."""
    return video_url(video, storage.join(masks.url, CUTOUTS), masks.naming, ".mov")


def namesakes(photographs: Iterable[T], source_of: Callable[[T], str]) -> Iterator[list[T]]:
    """Photographs that lie beside each other and share their stem.

    They are written one after the other, so that it is always the same one that is called by the stem.
    """
    for _, group in groupby(photographs, lambda each: posixpath.splitext(source_of(each))[0]):
        yield list(group)


def write_mask(source: str, mask: Mask, output: str, naming: Naming) -> None:
    """Writes the mask of a photograph under its name: a PNG, 0 and 255."""
    write_png(source, encode_mask_png(mask), output, naming)


def write_png(source: str, png: bytes, output: str, naming: Naming) -> None:
    """Writes what was made of a photograph under its name.

    A PNG that is called by the stem says whose it is. The next photograph with this stem then finds the name taken.
    """
    url = file_url(source, output, ".png", naming)
    if naming != "stem":
        storage.write_bytes(url, png)
        return
    png = with_text(png, SOURCE, source)
    if not storage.create_bytes(url, png):
        is_taken = owner(url) != source
        storage.write_bytes(file_url(source, output, ".png", naming, is_alone=not is_taken), png)


def with_text(png: bytes, keyword: str, text: str) -> bytes:
    """The PNG with a text in it, behind its header."""
    return with_chunks(png, [text_chunk(keyword, text)])


def owner(url: str) -> str:
    """The photograph that a PNG names as its own."""
    with Image.open(BytesIO(storage.read_bytes(url))) as png:
        return str(png.info.get(SOURCE, ""))


def delete_files(source: str, output: str, naming: Naming, *, is_video: bool) -> None:
    """Removes what was made of an input for people. The overlay of another video may go too: it is drawn again."""
    for folder, suffix in ((output, ".mp4"), (storage.join(output, CUTOUTS), ".mov")):
        if is_video:
            urls = [file_url(name, folder, suffix, naming) for name in (source, f"{source}.video")]
        else:
            urls = [file_url(source, folder, ".png", naming, is_alone=is_alone) for is_alone in (True, False)]
            if naming == "stem" and storage.exists(urls[0]) and owner(urls[0]) != source:
                del urls[0]
        for url in dict.fromkeys(urls):
            storage.delete(url)
