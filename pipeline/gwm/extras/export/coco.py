"""Writes masks as COCO's JSON of annotations, and videos as that of YouTube-VIS. The only category is "object"."""

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import chain, groupby
from operator import attrgetter
from shutil import copyfileobj
from tempfile import TemporaryFile
from typing import IO, Any

from gwm.common.console import Progress
from gwm.common.errors import GwmError
from gwm.config import ExportConfig
from gwm.extras.export.objects import FoundObject, file_names, labelled_images, object_columns, objects_of
from gwm.extras.export.shards import by_source, mask_dataset, rows_to_export
from gwm.formats.masks import MaskRow
from gwm.io import storage

CATEGORY = {"id": 1, "name": "object", "supercategory": "object"}


def write_coco(config: ExportConfig) -> Counter[str]:
    """One JSON file with `images` and `annotations`: one for each object, or for the mask if none were told apart.

    Ids start at 1, in the order of the shards' names. An empty mask is an image without annotation. Frames of folders
    are named by their files if `images` is given, and otherwise by their numbers.
    """
    counts: Counter[str] = Counter()
    with _lists(config.output, "images") as (images, annotations):
        found = labelled_images(config, file_names(config), counts, with_outlines=config.polygons)
        for row, name, objects in found:
            image_id = images.add(_image(row, name))
            for each in objects:
                annotations.add({"image_id": image_id, **_annotation(row, each, config)})
    return counts


def write_youtube_vis(config: ExportConfig) -> Counter[str]:
    """One JSON file with `videos` and `annotations`: one for each object of a video, with a mask for each frame.

    Videos are sorted by name. Only one of them is in memory at a time.
    """
    dataset, names_of = mask_dataset(config), file_names(config)
    columns = object_columns(dataset)
    counts: Counter[str] = Counter()
    shards = sorted(dataset.entries(), key=attrgetter("source", "unit"))
    with (
        _lists(config.output, "videos") as (videos, annotations),
        Progress("export", unit="videos") as progress,
    ):
        for _, entries in groupby(shards, attrgetter("source")):
            read = [rows_to_export(dataset.shard_url(entry.unit), config, columns) for entry in entries]
            for run in by_source(sorted(chain.from_iterable(rows for rows, _ in read), key=_place)):
                size = {"height": run[0].height_px, "width": run[0].width_px, "length": len(run)}
                video_id = videos.add({**size, "file_names": names_of(run)})
                for track in _tracks(run, config):
                    annotations.add({"video_id": video_id, **size, **track})
            counts = sum((found for _, found in read), counts)
            progress.advance(**counts)
    return counts


class _List:
    """A list in a JSON file, written item by item."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file, self._length = file, 0

    def add(self, values: dict[str, Any]) -> int:
        """Writes an item; returns its number, from 1, which is its id."""
        self._length += 1
        item = json.dumps({"id": self._length, **values}).encode()
        self._file.write((b"\n" if self._length == 1 else b",\n") + item)
        return self._length


@contextmanager
def _lists(output: str, media: str) -> Iterator[tuple[_List, _List]]:
    """The two lists of a new JSON file: images or videos, and annotations."""
    with (
        storage.open_write(output) as file,
        TemporaryFile() as annotations,  # in the file they follow all images; neither fits into memory
    ):
        file.write(
            b'{"info": {"description": "Masks by gwm"},\n"licenses": [],\n'
        )  # some readers insist on them
        file.write(b'"categories": [' + json.dumps(CATEGORY).encode() + b'],\n"' + media.encode() + b'": [')
        yield _List(file), _List(annotations)
        file.write(b'],\n"annotations": [')
        annotations.seek(0)
        copyfileobj(annotations, file)
        file.write(b"]}\n")


def _image(row: MaskRow, name: str) -> dict[str, Any]:
    image = {"file_name": name, "height": row.height_px, "width": row.width_px}
    return image if row.frame_index is None else image | {"video": row.source, "frame_index": row.frame_index}


def _annotation(row: MaskRow, found: FoundObject, config: ExportConfig) -> dict[str, Any]:
    annotation = {
        "category_id": CATEGORY["id"],
        "segmentation": _segmentation(row, found, config),
        "area": found.area_px,
        "bbox": found.box,
        "iscrowd": 0,
        "score": row.quality if found.confidence is None else found.confidence,
    }
    is_tracked = row.frame_index is not None and found.number is not None
    return annotation | {"attributes": {"track_id": found.number}} if is_tracked else annotation


def _segmentation(
    row: MaskRow, found: FoundObject, config: ExportConfig
) -> dict[str, Any] | list[list[float]]:
    """Run lengths, or x and y of all corners in one list for each part."""
    if config.polygons:
        return [[*chain.from_iterable(outline)] for outline in found.outlines]
    return {"size": [row.height_px, row.width_px], "counts": found.rle.decode("ascii")}


def _place(row: MaskRow) -> tuple[str, int]:
    if row.frame_index is None:
        raise GwmError(f"format=youtube_vis has videos only, and {row.source} is a single image.")
    return row.source, row.frame_index


def _tracks(rows: Sequence[MaskRow], config: ExportConfig) -> Iterator[dict[str, Any]]:
    """The annotations of a video's objects, whose lists have an item for each frame: None where one is not visible."""
    seen: dict[int, list[tuple[Any, list[float], int] | None]] = {}
    for position, row in enumerate(rows):
        for found in objects_of(row, config.decode, with_outlines=config.polygons):
            frames = seen.setdefault(found.number or 1, [None] * len(rows))
            frames[position] = _segmentation(row, found, config), found.box, found.area_px
    for _, frames in sorted(seen.items()):
        lists = {
            name: [frame and frame[item] for frame in frames]
            for item, name in enumerate(("segmentations", "bboxes", "areas"))
        }
        yield {"category_id": CATEGORY["id"], "iscrowd": 0, **lists}
