"""Derives the names of output files from the names of inputs, and writes mask PNGs under them."""

import hashlib
import posixpath
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache, partial
from io import BytesIO
from itertools import groupby, product
from pathlib import PurePosixPath
from typing import TypeVar

from PIL import Image

from gwm.common.console import printable, say
from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.ownership import seals
from gwm.formats.plain_names import plain_names, split_ups
from gwm.formats.record import Naming
from gwm.inputs.kinds import IMAGE_SUFFIXES, VIDEO_SUFFIXES, Source, is_web
from gwm.io import storage
from gwm.io.listing import TEMPORARY_PREFIX
from gwm.media.pictures import text_chunk, with_chunks

T = TypeVar("T")

MAX_NAME_BYTES = 245
"""The maximum length of a path component. File systems allow 255 bytes, including the suffixes that gwm adds."""
MAX_PATH_BYTES = 3072
"""The maximum length of a path below an output. Linux allows 4,096 bytes, including the output's own path."""
DIGEST_MARK = "~"
HIDDEN = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff\\]")
"""Matches control characters, line separators, bidirectional overrides, undecodable bytes and backslashes."""
WRITTEN = (".png", ".jpg", ".mp4")
"""The suffixes of output files. A folder whose name ends in one could collide with a file."""
SUFFIXES = IMAGE_SUFFIXES | VIDEO_SUFFIXES | {".image", ".video"}
"""A name with one of these suffixes before its last suffix, such as `a.png.jpg`, keeps both."""
VIDEO_OUTPUTS = (".mp4", ".mov", ".webm")
"""The suffixes of outputs for videos. All other suffixes belong to outputs for images."""
CUTOUTS = "cutouts"
"""The folder of a mask dataset that holds the cut-out objects."""
OWN_FOLDERS = frozenset(("shards", "quarantine", "model", "models", CUTOUTS))
"""Reserved folder names in a mask dataset. Files for inputs in folders with these names go below `~files/`."""
SOURCE = "Source"
"""The PNG text keyword that names a mask's source image, for file names that are ambiguous."""


def safe_key(name: str, *, is_folder: bool = False) -> str:
    """Turns an input's name into a relative path that cannot escape its folder, collide with another or be too long.

    A plain name is unchanged. Any other is sanitised and put in a folder that is named after its hash.
    """
    *folders, last = parts = name.split("/")
    files = [] if is_folder else [last]
    folders = folders if files else parts
    is_plain = len(name.encode(errors="surrogateescape")) <= MAX_PATH_BYTES and all(map(_is_plain, parts))
    if is_plain and not any(part.endswith(WRITTEN) for part in folders):
        return name
    own = hashlib.sha256(name.encode(errors="surrogateescape")).hexdigest()[:32]
    shown = [re.sub(r"[^\w.-]|^\.", "_", part)[:50] for part in parts if part.strip(".")]
    return "/".join([f"{DIGEST_MARK}{own}", *shown[-2:]])


def _is_plain(part: str) -> bool:
    """Whether a path component can be written as it is, and has no hidden characters."""
    num_bytes = len(part.encode(errors="surrogateescape"))
    if part.startswith(TEMPORARY_PREFIX) or part.strip(".") == "" or HIDDEN.search(part):
        return False
    return num_bytes <= MAX_NAME_BYTES and not re.fullmatch(rf"{DIGEST_MARK}([0-9a-f]{{32}}|files)", part)


def video_folder(source: str) -> str:
    """Returns the relative folder for a video's flow files: the video's path without any video suffix."""
    path = PurePosixPath(source)
    return str(path.with_suffix("") if path.suffix.lower() in VIDEO_SUFFIXES else path)


def sequence_name(source: str) -> str:
    """Returns a video's sequence name: the last component of its path, without a video suffix."""
    return PurePosixPath(video_folder(source)).name


def file_url(
    source: str,
    output: str,
    suffix: str,
    naming: Naming = "full",
    *,
    is_alone: bool = True,
) -> str:
    """Returns the URL of an input's user-facing output, such as an image's mask or a video's overlay.

    It is named after the input: `holiday.mp4`, or `photo.png` for `photo.jpg`. Other suffixes stay in the name, and an
    image without one gets `.image`, so that two inputs never share a file. `naming="stem"` drops the suffix if no other
    image has that stem (`is_alone`). `source` is the path that `PlainNames.path_of` gives the input.
    """
    key = safe_key(split_ups(source)[1])
    stem, ending = posixpath.splitext(key)
    is_double = posixpath.splitext(stem)[1].lower() in SUFFIXES
    is_bare, by_stem = ending.lower() not in IMAGE_SUFFIXES, naming == "stem" and is_alone
    if suffix in VIDEO_OUTPUTS:
        key = key if ending.lower() == suffix and not is_double else f"{key}{suffix}"
    elif is_bare:
        key = f"{key}{suffix}" if by_stem else f"{key}.image{suffix}"
    else:
        goes = by_stem or (ending == ".jpg" and naming != "stem")
        key = f"{stem if goes and not is_double else key}{suffix}"
    return storage.join(output, *([f"{DIGEST_MARK}files"] if key.split("/")[0] in OWN_FOLDERS else []), key)


def video_url(video: Source, output: str, naming: Naming, suffix: str = ".mp4", *, path: str = "") -> str:
    """Returns the URL of a video's output, which is named after `path` or else after the video.

    The frame folder `walk/` gets `walk.video.mp4` if `walk.mp4` exists, and `walk.video.mov` also if `walk.mov` does.
    """
    is_bare = posixpath.splitext(video.name)[1].lower() not in VIDEO_SUFFIXES
    may_be_second = is_bare and not is_web(video.url)
    is_second = may_be_second and any(storage.exists(f"{video.url}{each}") for each in {".mp4", suffix})
    return file_url((path or video.name) + ".video" * is_second, output, suffix, naming)


def overlay_url(video: Source, masks: Dataset) -> str:
    """Returns the URL of a video's overlay video."""
    return video_url(video, masks.url, masks.naming, path=plain_names(masks).path_of(video.name))


def cutout_url(video: Source, masks: Dataset) -> str:
    """Returns the URL of a video's cut-out video."""
    path = plain_names(masks).path_of(video.name)
    return video_url(video, storage.join(masks.url, CUTOUTS), masks.naming, ".mov", path=path)


def namesakes(photographs: Iterable[T], source_of: Callable[[T], str]) -> Iterator[list[T]]:
    """Groups consecutive images whose paths differ only in their suffix.

    Each group is written sequentially, so that the same image always gets the file name without its suffix.
    """
    for _, group in groupby(photographs, lambda each: posixpath.splitext(source_of(each))[0]):
        yield list(group)


def write_png(
    source: str,
    png: bytes,
    output: str,
    naming: Naming,
    *,
    folder: str = "",
    named_after: str = "",
    is_free: bool = False,
) -> None:
    """Writes a sealed PNG that is named after its source image. A user's file of that name stays, with a warning.

    `folder` is its URL's start if that is not `output`, and `named_after` the image's path from `PlainNames.path_of`.
    `is_free` says that a listing has shown no file of its name.
    With `naming="stem"`, the PNG records its source, so that another image with that stem finds the name taken.
    """
    folder, named_after = folder or output, named_after or source
    url = file_url(named_after, folder, ".png", naming)
    if naming == "stem":
        png = with_text(png, SOURCE, source)
        if storage.create_bytes(url, seals.sealed(png, storage.relative(url, output)), was_free=is_free):
            return
        url = file_url(named_after, folder, ".png", naming, is_alone=owner(url) == source)
        is_free = False
    proof = ownership.proven if is_free else partial(is_own_png, output)
    try:
        ownership.write_bytes(url, seals.sealed(png, storage.relative(url, output)), proof)
    except ownership.InTheWayError:
        say(
            f"gwm: {printable(url)} stays as it is, because gwm cannot recognise it as its own: to get gwm's file for "
            f"{printable(source)}, move it away and run the command again."
        )


def with_text(png: bytes, keyword: str, text: str) -> bytes:
    """Returns the PNG with a text chunk inserted after its header."""
    return with_chunks(png, [text_chunk(keyword, text)])


def owner(url: str) -> str:
    """Returns the name of the source image that is recorded in a PNG; empty for any other file."""
    with suppress(OSError, ValueError), Image.open(BytesIO(storage.read_bytes(url))) as png:
        return str(png.info.get(SOURCE, ""))
    return ""


def is_own_png(output: str, url: str) -> bool:
    """Whether a PNG has this output's seal, and so is as gwm wrote it."""
    return seals.is_sealed(storage.read_bytes(url), storage.relative(url, output))


def delete_video(output: str, url: str) -> None:
    """Deletes an overlay or a cut-out video of an output, unless its user has edited it."""
    ownership.delete_file(output, storage.relative(url, output))


def delete_video_files(source: str, masks: Dataset) -> None:
    """Deletes a video's overlay and cut-out. Another video's overlay may go too; it is redrawn."""
    path = plain_names(masks).path_of(source)
    for folder, suffix in ((masks.url, ".mp4"), (storage.join(masks.url, CUTOUTS), ".mov")):
        for name in (path, f"{path}.video"):
            delete_video(masks.url, file_url(name, folder, suffix, masks.naming))


def delete_image_files(sources: Iterable[str], masks: Dataset) -> None:
    """Deletes the PNG masks and cut-outs of still images.

    A file that was edited or put there by the user stays. A folder without any files costs only one request.
    """
    is_folder, table = cache(storage.is_folder), cache(lambda: plain_names(masks))
    candidates: set[str] = set()
    for source, folder in product(sources, (masks.url, storage.join(masks.url, CUTOUTS))):
        urls = [
            file_url(table().path_of(source), folder, ".png", masks.naming, is_alone=is_alone)
            for is_alone in (True, False)
        ]
        if not is_folder(posixpath.dirname(urls[0])):
            continue
        is_taken = masks.naming == "stem" and storage.exists(urls[0]) and owner(urls[0]) != source
        candidates.update(urls[1:] if is_taken else urls)
    ownership.delete_all(storage.existing(candidates), partial(is_own_png, masks.url))
