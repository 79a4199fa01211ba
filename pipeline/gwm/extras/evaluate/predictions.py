"""Finds the masks to be scored by sequence and frame: in mask shards, or in a folder or zip of PNGs.

The PNG of a video's frame is SEQUENCE/FRAME.png, below any folder, and that of a single image is NAME.png. `mask_files`
explains the pixel values. A row of a mask shard belongs to the sequence with its source's base name, without a video's
suffix, and a clip's row to that of its video. Members of a zip are read in memory; their names never become paths.
"""

import math
import zipfile
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import PurePosixPath
from typing import Any, Literal, NamedTuple

from gwm.common.console import printable, say
from gwm.common.errors import GwmError, UnitError, as_gwm_error
from gwm.common.limits import MAX_ZIPPED_MASK_BYTES, size_in_words
from gwm.config import DecodeLimits
from gwm.extras.evaluate.asked_frames import AskedFrames
from gwm.extras.evaluate.layouts import AnnotatedSequence, frame_name
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import unit_of
from gwm.formats.masks import readable_mask
from gwm.formats.migrate import with_untracked_objects
from gwm.formats.names import sequence_name
from gwm.formats.rle import decode_mask
from gwm.inputs.kinds import KINDS, Source, is_web, suffix_of
from gwm.inputs.legacy_names import input_url
from gwm.inputs.lists import name_today
from gwm.inputs.sandbox import sandboxed
from gwm.inputs.tables import read_columns
from gwm.inputs.web import is_signed
from gwm.io import storage
from gwm.labels.mask_files import Map, decode_mask_file, read_mask_file
from gwm.labels.truth.pairing import Label, Pairing
from gwm.labels.truth.pictures import Picture
from gwm.resume.input_changes import InputChanges, find_changes
from gwm.resume.moves import with_inputs_nearby

ROW_COLUMNS = ("source", "frame_index", "height_px", "width_px", "mask_rle")

Kind = Literal["shards", "folder", "zip"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Place:
    """The location of one frame's mask: a PNG file, a member of a zip, or a row of a shard."""

    file: str
    """The URL of the PNG or of the shard, or the name of the zip's member."""
    row: int = 0
    """The index of the mask's row in the shard."""
    source: str = ""
    """The name of the input that the shard's row was made from."""
    video: str = ""
    """The name of the frame's video. It differs from `source` for a clip, and is empty for a still image."""
    quality: float | None = None
    """The quality in the shard's row, or NaN if the row has none. It is None for a PNG."""
    has_failed: bool = False
    """Whether the shard's row has an error instead of a mask."""

    @property
    def is_of_clip(self) -> bool:
        """Whether the mask was made from a clip in a list, and not from a whole video or a still image."""
        return self.video not in ("", self.source)


class Paired(NamedTuple):
    """The masks of labelled images, the inputs they were made from, and a warning if those look like other images."""

    places: list[Place | None]
    """None for an image without a mask."""
    pictures: list[Picture | None]
    doubt: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Predictions:
    """An index of the predicted masks in a mask dataset, a folder or a zip."""

    url: str
    kind: Kind
    places: dict[tuple[str, int | str], list[Place]] = field(repr=False)
    """The masks' locations by (sequence, frame index or frame name). The sequence of a single image is its folder."""
    limits: DecodeLimits = field(default_factory=DecodeLimits, repr=False)
    changes: InputChanges | None = field(default=None, repr=False)
    """How the inputs of the mask shards have changed since they were segmented. It is None for PNGs."""
    asked: AskedFrames | None = field(default=None, repr=False)
    """The frames that the job was asked for. It is None for PNGs."""

    def videos(self) -> dict[str, Source]:
        """Returns the videos and folders of frames that were segmented, whole or in clips, and are still there."""
        if not (self.changes and self.asked):
            return {}
        by_name = {self.asked.video_of(each.name): each for each in self.changes.videos}
        return {name: replace(each, name=name, span_s=None) for name, each in by_name.items()}

    def find(self, sequence: AnnotatedSequence, position: int) -> Place | None:
        """Returns the location of a frame's mask, or None if it has none. Raises GwmError if it has two."""
        if not sequence.is_video:
            return self.find_images([(sequence.frame_urls[position], "")]).places[0]
        return self._find_frame(sequence, position, position)

    def find_frames(self, sequence: AnnotatedSequence, positions: Sequence[int]) -> dict[int, Place | None]:
        """Does what `find` does for frames of a video, by position, but leaves out those skipped on purpose."""
        if self.asked is None:
            return {position: self.find(sequence, position) for position in positions}
        inputs = self.asked.inputs_of(sequence.name)
        selected = self.asked.numbers(inputs)
        numbers = selected if _has_only(sequence, selected) else range(len(sequence.frame_names))
        places = {position: self._find_frame(sequence, position, numbers[position]) for position in positions}
        return {
            at: place for at, place in places.items() if place or not self.asked.skips(inputs, numbers[at])
        }

    def skips(self, picture: Picture | None) -> bool:
        """Whether a picture is a frame that the job skipped on purpose."""
        if self.asked is None or picture is None or picture.frame_index is None:
            return False
        return self.asked.skips(self.asked.inputs_in(picture.source.name), picture.frame_index)

    def _find_frame(self, sequence: AnnotatedSequence, position: int, frame_index: int) -> Place | None:
        name = sequence.frame_names[position]
        found = self.places.get((sequence.name, frame_index)) or self.places.get((sequence.name, name), [])
        return self._only(found, f"{sequence.name}/{name}")

    def find_images(self, labels: Sequence[Label], root: str = "") -> Paired:
        """Pairs labelled images with the masks of stills or frames. Raises GwmError if an image has two."""
        by_picture = defaultdict[Picture, dict[Place, None]](dict)
        videos = self.videos()
        for (_, frame), places in self.places.items():
            for place in places:
                index = frame if isinstance(frame, int) else None
                video = None if index is None else videos.get(place.video)
                source = video or self._source(place, index)
                by_picture[Picture(source, index)][place] = None
        changed = self.changes.by_unit.values() if self.changes else ()
        gone = {name for own in changed for name in own if own[name] in ("moved", "deleted", "unlisted")}
        sources = dict.fromkeys(each.source for each in by_picture)
        pairing = Pairing(sources, self.limits, gone)
        pictures = pairing.pair(labels, root)
        lost = [each.name for each in sources if each.kind == "frames" and each.name not in videos]
        if lost and None in pictures:
            raise GwmError(
                f"masks={self.url} holds no mask of {labels[pictures.index(None)][0]}, unless it is a frame of "
                f"{lost[0]}, whose files cannot be listed: put them back, or run gwm segment with frames=false."
            )
        pairs = zip(labels, pictures, strict=True)
        found = [self._only([*by_picture[each]] if each else [], path) for (path, _), each in pairs]
        doubt = pairing.doubt(labels, pictures) if self.kind == "shards" else ""
        if doubt:
            say(f"gwm: {doubt}")
        return Paired(found, pictures, doubt)

    def count_missing(self, places: Sequence[Place | None], names: Sequence[str]) -> int:
        """Says how many of the named images have no mask, and returns that. Raises GwmError if none has one."""
        missing = [printable(name) for place, name in zip(places, names, strict=True) if place is None]
        if not missing:
            return 0
        new = self.changes.sentence_of_new() if self.changes else ""
        if len(missing) == len(places):
            raise GwmError(f"masks={self.url} holds no mask of {missing[0]}. {new}".strip())
        say(
            f"gwm: {len(missing):,} of {len(places):,} images, such as {missing[0]}, have no mask in {self.url}, so "
            f"their objects count as missed. {new}".strip()
        )
        return len(missing)

    def _source(self, place: Place, frame_index: int | None) -> Source:
        """Returns the input that a mask was made from. For a PNG, only its own path without the suffix is known."""
        if self.kind != "shards":
            name = storage.relative(place.file, self.url) if self.kind == "folder" else place.file
            name = name.replace("\\", "/")[: -len(".png")]
            return Source(url=storage.join(self.url, name), name=name, kind="image")
        root = self.changes and (self.changes.output.root or self.changes.spec)
        has_signature = is_signed(f"https://{place.source}")  # only in the names of a closed output
        name = name_today(place.source) if has_signature else place.video or place.source
        url = input_url(root if root and not is_web(root) else self.url, name)
        if frame_index is None:
            return Source(url=url, name=name, kind="image")
        return Source(url=url, name=name, kind="video" if suffix_of(url) in KINDS else "frames")

    def _only(self, found: list[Place], frame: str) -> Place | None:
        if not found:
            return None
        if changes := self.changes:
            changed = {place: changes.of(unit_of(place.file), place.source) for place in found}
            if not (found := [place for place in found if not changed[place]]):
                if "replaced" in changed.values():
                    raise GwmError(changes.sentence("replaced", f"so the mask of {frame} is out of date"))
                found = [*changed]  # the ground truth has its own images
        are_overlapping_clips = all(place.is_of_clip and place.video == found[0].video for place in found)
        if len(found) > 1 and not are_overlapping_clips:
            several = " and ".join(place.source or place.file for place in found[:2])
            raise GwmError(f"masks={self.url} holds two masks of {frame}: {several}.")
        return None if found[0].has_failed else found[0]


def _has_only(sequence: AnnotatedSequence, selected: Sequence[int]) -> bool:
    """Whether a sequence consists of just the selected frames of its video, as an export to `davis` does."""
    numbers = [int(name) for name in sequence.frame_names if name.isdecimal()]
    is_from_start = any(numbers == [*range(first, first + len(selected))] for first in (0, 1))
    return len(sequence.frame_names) == len(selected) and not is_from_start


def find_predictions(url: str, limits: DecodeLimits) -> Predictions:
    """Indexes the masks at a URL, which is a zip, a mask dataset (it has a dataset.json), or a folder of PNGs."""
    kind: Kind
    changes = asked = None
    if url.lower().endswith(".zip"):
        with _open_zip(url) as archive:
            kind, places = "zip", _png_places(archive.namelist())
    elif storage.exists(storage.join(url, "dataset.json")):
        changes = changes_of(url, limits)
        asked = AskedFrames(changes, limits)
        kind, places = "shards", _shard_places(url, limits, asked.video_of)
    else:
        kind, places = "folder", _png_places(storage.list_files(url))
    if not places:
        raise GwmError(f"masks={url} holds no masks: PNGs SEQUENCE/FRAME.png, or what gwm segment writes.")
    return Predictions(
        url=storage.absolute(url), kind=kind, places=places, limits=limits, changes=changes, asked=asked
    )


def changes_of(masks: str, limits: DecodeLimits) -> InputChanges:
    """Returns how the inputs of an output of `gwm segment` have changed since they were segmented."""
    return find_changes(with_inputs_nearby(Dataset.read(masks, kind="masks")), None, limits)


def read_predictions(
    url: str,
    kind: Kind,
    places: Iterable[Place],
    limits: DecodeLimits,
    *,
    soft: bool = False,
) -> Iterator[Map]:
    """Yields the masks at the given locations, in order. Raises GwmError for one that cannot be read.

    With `soft`, PNGs may yield probabilities instead of binary masks.
    """
    if kind == "shards":
        for row in shard_rows(places, limits):
            with readable_mask(_where(row)):
                mask = sandboxed(limits, decode_mask, row["mask_rle"], row["height_px"], row["width_px"])
            yield mask
    elif kind == "folder":
        for place in places:
            with as_gwm_error(UnitError):
                found = sandboxed(limits, read_mask_file, place.file)
            yield found.found if soft else found.mask
    else:
        with _open_zip(url) as archive, as_gwm_error(UnitError):
            for place in places:
                name, member = f"{url}: {place.file}", _read_member(url, archive, place.file)
                found = sandboxed(limits, decode_mask_file, name, member)
                yield found.found if soft else found.mask


def _png_places(files: Iterable[str]) -> dict[tuple[str, int | str], list[Place]]:
    """Returns the locations of the PNGs among `files`, by sequence (the parent folder) and frame name."""
    places: dict[tuple[str, int | str], list[Place]] = {}
    for file in files:
        pure = PurePosixPath(file.replace("\\", "/"))
        if pure.suffix.lower() != ".png":
            continue
        key = sequence_name(pure.parent.name), frame_name(pure.stem)
        places.setdefault(key, []).append(Place(file=file))
    return places


@contextmanager
def _open_zip(url: str) -> Iterator[zipfile.ZipFile]:
    with storage.open_read(url) as file:
        with _zip_errors(f"masks={url} is not a zip file that can be read"):
            archive = zipfile.ZipFile(file)
        yield archive


@contextmanager
def _zip_errors(sentence: str) -> Iterator[None]:
    """Turns the many errors that zipfile raises for damaged, encrypted and unknown content into GwmError."""
    try:
        yield
    except (GwmError, MemoryError):
        raise
    except Exception as error:
        raise GwmError(f"{sentence}: {error}.") from error


def _read_member(url: str, archive: zipfile.ZipFile, name: str) -> bytes:
    """Reads a member of a zip, up to its declared size. Raises GwmError if that size is above MAX_ZIPPED_MASK_BYTES."""
    info = archive.getinfo(name)
    if info.file_size > MAX_ZIPPED_MASK_BYTES:
        limit = size_in_words(MAX_ZIPPED_MASK_BYTES)
        raise GwmError(f"{url}: {name} unpacks to more than the {limit} that a mask may have.")
    with _zip_errors(f"{url}: {name} cannot be unpacked"):
        return archive.read(info)


def _shard_places(
    url: str, limits: DecodeLimits, video_of: Callable[[str], str]
) -> dict[tuple[str, int | str], list[Place]]:
    """Returns the locations of a dataset's masks by sequence and frame index, or for images by folder and name."""
    places: dict[tuple[str, int | str], list[Place]] = {}
    for shard in Dataset.read(url, kind="masks").shards():
        names = ("source", "frame_index", "quality", "error")
        columns = read_columns(shard, names, limits, optional=["quality"])
        for row, (source, frame_index, quality, error) in enumerate(zip(*columns.values(), strict=True)):
            known = math.nan if quality is None else quality
            video = "" if frame_index is None else video_of(source)
            place = Place(
                file=shard, row=row, source=source, video=video, quality=known, has_failed=error is not None
            )
            path = PurePosixPath(source)
            key = (
                (path.parent.name, path.stem) if frame_index is None else (sequence_name(video), frame_index)
            )
            places.setdefault(key, []).append(place)
    return places


def shard_rows(
    places: Iterable[Place], limits: DecodeLimits, more: Sequence[str] = ()
) -> Iterator[dict[str, Any]]:
    """Yields the shard row at each location, with the optional columns `more`.

    The last shard read stays in memory, because a sequence's frames are usually in one shard.
    """
    opened, columns = "", dict[str, list[Any]]()
    for place in places:
        if place.file != opened:
            opened = place.file
            columns = read_columns(
                opened, (*ROW_COLUMNS, *more), limits, optional=more, convert=with_untracked_objects
            )
        yield {name: column[place.row] for name, column in columns.items()}


def _where(row: dict[str, Any]) -> str:
    return f"{row['source']}, frame {row['frame_index']},"
