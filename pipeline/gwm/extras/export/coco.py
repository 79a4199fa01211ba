"""Writes masks as COCO's JSON of annotations, and videos as that of YouTube-VIS."""

import json
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain, groupby
from shutil import copyfileobj
from tempfile import TemporaryFile
from typing import IO, Any

from gwm.common.console import printable, say
from gwm.common.errors import GwmError
from gwm.config import ExportConfig
from gwm.extras.export.objects import converted_images, file_names, find_objects, object_outlines
from gwm.extras.export.shards import export_classes
from gwm.formats.masks import MaskRow
from gwm.formats.objects import NO_TRACK, ObjectRecord
from gwm.io import storage

CATEGORY = {"id": 1, "name": "object", "supercategory": "object"}
Sightings = dict[int, dict[str, Any]]
"""By track ID, its `class` and the items that one frame adds to the lists of YouTube-VIS's annotations."""


def write_coco(config: ExportConfig) -> Counter[str]:
    """One JSON file with `images` and `annotations`: one for each object, or for the mask if none were told apart.

    Ids start at 1, in the order of the shards' names. An empty mask is an image without annotation. Frames of folders
    are named by their files if `images` is given, and otherwise by their numbers.
    """
    for category in export_classes(config):
        if category.id == 0:
            say(
                f"gwm: the class {printable(category.name)} has the number 0, as in the examples, which Datumaro "
                "takes for no class: for Datumaro and CVAT, export format=cvat."
            )
    counts: Counter[str] = Counter()
    convert = partial(_annotations, polygons=config.polygons)
    with _lists(config, "images") as (images, annotations):
        for row, name, encoded in converted_images(config, file_names(config), counts, convert):
            image_id = images.add(_image(row, name))
            for each in encoded:
                annotations.add_encoded(b'"image_id": %d, %b' % (image_id, each))
    return counts


def write_youtube_vis(config: ExportConfig) -> Counter[str]:
    """One JSON file with `videos` and `annotations`: one for each object of a video, with a mask for each frame.

    Videos are sorted by name. Only one of them is in memory at a time.
    """
    counts: Counter[str] = Counter()
    convert = partial(_sightings, polygons=config.polygons)
    class_ids = {category.name: category.id for category in export_classes(config)}
    frames = converted_images(config, file_names(config), counts, convert, by_name=True)
    with _lists(config, "videos") as (videos, annotations):
        for _, own in groupby(frames, lambda frame: frame[0].source):
            rows, names, objects = zip(*sorted(own, key=lambda frame: _place(frame[0])), strict=True)
            size = {"height": rows[0].height_px, "width": rows[0].width_px, "length": len(rows)}
            video_id = videos.add({**size, "file_names": names})
            for track in _tracks(objects, class_ids):
                annotations.add({"video_id": video_id, **size, **track})
    return counts


class _List:
    """A list in a JSON file, written item by item."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file, self._length = file, 0

    def add(self, values: dict[str, Any]) -> int:
        """Writes an item; returns its number, from 1, which is its id."""
        return self.add_encoded(_members(values))

    def add_encoded(self, members: bytes) -> int:
        """Writes an item whose `_members` are encoded already; returns its id."""
        self._length += 1
        self._file.write(b'%b\n{"id": %d, %b}' % (b"," * (self._length > 1), self._length, members))
        return self._length


def _members(values: dict[str, Any]) -> bytes:
    """A JSON object without its braces."""
    return json.dumps(values)[1:-1].encode()


@contextmanager
def _lists(config: ExportConfig, media: str) -> Iterator[tuple[_List, _List]]:
    """The two lists of a new JSON file: images or videos, and annotations."""
    categories = [CATEGORY | category._asdict() for category in export_classes(config)]
    with (
        storage.open_write(config.output) as file,
        TemporaryFile() as annotations,  # in the file they follow all images; neither fits into memory
    ):
        # Some readers insist on these two keys.
        file.write(b'{"info": {"description": "Masks by gwm"},\n"licenses": [],\n')
        file.write(b'"categories": ' + json.dumps(categories).encode() + b',\n"' + media.encode() + b'": [')
        yield _List(file), _List(annotations)
        file.write(b'],\n"annotations": [')
        annotations.seek(0)
        copyfileobj(annotations, file)
        file.write(b"]}\n")


def _image(row: MaskRow, name: str) -> dict[str, Any]:
    image = {"file_name": name, "height": row.height_px, "width": row.width_px}
    return image if row.frame_index is None else image | {"video": row.source, "frame_index": row.frame_index}


def _annotations(row: MaskRow, *, polygons: bool) -> list[bytes]:
    return [_members(_annotation(row, record, polygons=polygons)) for record in find_objects(row)]


def _annotation(row: MaskRow, found: ObjectRecord, *, polygons: bool) -> dict[str, Any]:
    annotation = {
        "category_id": found.category.id if found.category else CATEGORY["id"],
        "segmentation": _segmentation(found, polygons=polygons),
        "area": found.area_px,
        "bbox": _bbox(found),
        "iscrowd": 0,
        "score": row.quality if found.confidence is None else found.confidence,
    }
    is_tracked = row.frame_index is not None and found.id not in (None, NO_TRACK)
    return annotation | {"attributes": {"track_id": found.id}} if is_tracked else annotation


def _segmentation(found: ObjectRecord, *, polygons: bool) -> dict[str, Any] | list[list[float]]:
    """Run lengths, or x and y of all corners in one list for each part."""
    if polygons:
        return [[*chain.from_iterable(outline)] for outline in object_outlines(found)]
    return {"size": found.size_px, "counts": found.rle.decode("ascii")}


def _bbox(found: ObjectRecord) -> list[float]:
    return [float(value) for value in found.box.as_xywh()]


def _place(row: MaskRow) -> tuple[str, int]:
    if row.frame_index is None:
        raise GwmError(f"format=youtube_vis has videos only, and {row.source} is a single image.")
    return row.source, row.frame_index


def _sightings(row: MaskRow, *, polygons: bool) -> Sightings:
    """What a frame shows of each track. A mask whose objects were not told apart is track 1."""
    return {
        found.id or 1: {
            "class": found.track_class,
            "segmentations": _segmentation(found, polygons=polygons),
            "bboxes": _bbox(found),
            "areas": found.area_px,
        }
        for found in find_objects(row)
        if found.id != NO_TRACK
    }


def _tracks(frames: Sequence[Sightings], class_ids: Mapping[str, int]) -> Iterator[dict[str, Any]]:
    """The annotations of a video's objects, whose lists have an item for each frame: None where one is not visible."""
    for track_id in sorted(set(chain.from_iterable(frames))):
        sightings = [frame.get(track_id) for frame in frames]
        lists = {
            name: [sighting[name] if sighting else None for sighting in sightings]
            for name in ("segmentations", "bboxes", "areas")
        }
        track_class = next(filter(None, sightings))["class"]
        yield {"category_id": class_ids.get(track_class, CATEGORY["id"]), "iscrowd": 0, **lists}
