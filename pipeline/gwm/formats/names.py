"""Derives the names of output files from the names of inputs, and writes mask PNGs under them."""

import hashlib
import posixpath
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache
from io import BytesIO
from itertools import groupby, product
from pathlib import PurePosixPath
from typing import Any, TypeVar

from PIL import Image

from gwm.common.console import printable, say, say_once
from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.ownership import legacy, seals
from gwm.formats.plain_names import plain_names, split_ups
from gwm.formats.record import Naming
from gwm.inputs.kinds import IMAGE_SUFFIXES, VIDEO_SUFFIXES, Source, is_web
from gwm.io import storage
from gwm.media.images import Mask
from gwm.media.pictures import encode_mask_png, text_chunk, with_chunks

T = TypeVar("T")

MAX_NAME_BYTES, MAX_RELEASED_BYTES = 245, 200
"""The maximum length of a path component. File systems allow 255 bytes, including the suffixes that gwm adds."""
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
OWN_FOLDERS = frozenset(("shards", "quarantine", "model", "models"))
"""Reserved folder names in a mask dataset. Files for inputs in folders with these names go below `~files/`."""
SOURCE = "Source"
"""The PNG text keyword that names a mask's source image, for file names that are ambiguous."""
OLDER_CUTOUTS = (
    "gwm: {} keeps the cut-outs that an earlier version made of images that have since changed or gone, because gwm "
    "cannot tell whether you have edited them: delete those that you do not want."
)


def safe_key(name: str, *, is_folder: bool = False, as_released: bool = False) -> str:
    """Turns an input's name into a relative path that cannot escape its folder, collide with another or be too long.

    A plain name is unchanged. Any other is sanitised and put in a folder that is named after its hash.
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
    """Whether a path component can be written as it is, and has no hidden characters."""
    num_bytes = len(part.encode(errors="surrogateescape"))
    if part.startswith(storage.TEMPORARY_PREFIX) or part.strip(".") == "" or HIDDEN.search(part):
        return False
    if as_released:
        return num_bytes <= MAX_RELEASED_BYTES and not part.startswith(DIGEST_MARK) and part.isprintable()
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
    image has that stem (`is_alone`). `source` is the path that `PlainNames.path_of` gives the input; for an input's
    own name, this returns the URL that earlier versions used.
    """
    key = safe_key(split_ups(source)[1], as_released=naming == "released")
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


def video_url(video: Source, output: str, naming: Naming, suffix: str = ".mp4", *, path: str = "") -> str:
    """Returns the URL of a video's output, which is named after `path` or else after the video.

    The frame folder `walk/` gets `walk.video.mp4` if `walk.mp4` exists, and `walk.video.mov` also if `walk.mov` does.
    """
    is_bare = posixpath.splitext(video.name)[1].lower() not in VIDEO_SUFFIXES
    may_be_second = is_bare and naming != "released" and not is_web(video.url)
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


def write_mask(source: str, mask: Mask, output: str, naming: Naming) -> None:
    """Writes an image's mask as a PNG with the values 0 and 255, named after the image."""
    write_png(source, encode_mask_png(mask), output, naming)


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
    path = storage.relative(url, output)

    def is_unedited(url: str) -> bool:
        content = storage.read_bytes(url)
        if seals.is_sealed(content, path):
            return True
        return ownership.is_older_output(output) and (content == png or _names_its_source(source, url))

    try:
        ownership.write_bytes(url, seals.sealed(png, path), ownership.proven if is_free else is_unedited)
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


def may_be_own_png(output: str, naming: Naming, url: str) -> bool:
    """Whether a PNG has this output's seal or, in an older output, is encoded as its PNGs were."""
    content = storage.read_bytes(url)
    if seals.is_sealed(content, storage.relative(url, output)):
        return True
    return ownership.is_older_output(output) and legacy.may_be_own_png(naming, content)


def _names_its_source(source: str, url: str) -> bool:
    """Whether an older PNG records this image as its source, and has not been saved by another program since."""
    content = storage.read_bytes(url)
    is_older = seals.KEYWORD.encode() not in content
    return is_older and owner(url) == source and legacy.is_encoded_as_by_gwm(content)


def delete_video(output: str, url: str) -> None:
    """Deletes an overlay or a cut-out video of an output, unless its user has edited it."""
    ownership.delete_file(output, storage.relative(url, output))


def delete_files(source: str, output: str, naming: Naming, *, is_video: bool) -> None:
    """Deletes an input's mask, overlay and cut-out files. Another video's overlay may go too; it is redrawn."""
    masks = Dataset.found(output) or Dataset(url=storage.absolute(output), naming=naming)
    if is_video:
        path = plain_names(masks).path_of(source)
        for folder, suffix in ((output, ".mp4"), (storage.join(output, CUTOUTS), ".mov")):
            for name in (path, f"{path}.video"):
                delete_video(output, file_url(name, folder, suffix, naming))
        return
    delete_image_files([source], masks, [entry.unit for entry in masks.table() if not entry.is_video])


def delete_image_files(sources: Iterable[str], masks: Dataset, units: Iterable[str]) -> None:
    """Deletes the PNG masks and cut-outs of still images, whose rows are in the shards of `units`.

    A file that was edited or put there by the user stays. A folder without any files costs only one request.
    """
    is_folder, table = cache(storage.is_folder), cache(lambda: plain_names(masks))
    source_of: dict[str, str] = {}
    for source, folder in product(sources, (masks.url, storage.join(masks.url, CUTOUTS))):
        urls = [
            file_url(table().path_of(source), folder, ".png", masks.naming, is_alone=is_alone)
            for is_alone in (True, False)
        ]
        if not is_folder(posixpath.dirname(urls[0])):
            continue
        is_taken = masks.naming == "stem" and storage.exists(urls[0]) and owner(urls[0]) != source
        source_of |= dict.fromkeys(urls[1:] if is_taken else urls, source)
    existing = storage.existing(source_of)
    is_older = bool(existing) and ownership.is_older_output(masks.url)
    rows = _mask_rows(masks, units, {source_of[url] for url in existing}) if is_older else {}

    def is_unedited(url: str) -> bool:
        path = storage.relative(url, masks.url)
        content = storage.read_bytes(url)
        if seals.is_sealed(content, path):
            return True
        if not is_older:
            return False
        source = source_of[url]
        if _names_its_source(source, url):
            return True
        if path.startswith(f"{CUTOUTS}/") and not source.startswith(f"{CUTOUTS}/"):
            say_once(OLDER_CUTOUTS.format(storage.join(masks.url, CUTOUTS)))
            return False
        return any(legacy.shows_mask(content, row) for row in rows.get(source, ()))

    ownership.delete_all(existing, is_unedited)


def _mask_rows(masks: Dataset, units: Iterable[str], sources: set[str]) -> dict[str, list[dict[str, Any]]]:
    """Reads the masks of these images from the shards of `units`."""
    rows = defaultdict(list)
    for unit in filter(masks.is_done, units):
        for row in masks.read_shard(unit, ["source", "height_px", "width_px", "mask_rle"]).to_pylist():
            if row["source"] in sources and row["mask_rle"] is not None:
                rows[row["source"]].append(row)
    return rows
