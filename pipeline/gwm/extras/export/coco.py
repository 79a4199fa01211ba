"""Writes the objects of images as a COCO annotation file, and those of videos as a YouTube-VIS one."""

import json
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain, groupby
from shutil import copyfileobj
from tempfile import TemporaryFile
from typing import IO, Any, NamedTuple

from gwm.common.console import printable, say, without_secrets
from gwm.common.errors import GwmError
from gwm.config import ExportConfig
from gwm.extras.export.model_name import metadata_of_masks
from gwm.extras.export.objects import check_has_tracks, converted_images, file_names, object_outlines
from gwm.extras.export.shards import export_classes
from gwm.extras.export.single_file import open_single_file
from gwm.formats.job_states import read_states, unfinished_jobs
from gwm.formats.masks import MaskRow
from gwm.formats.objects import NO_TRACK, ObjectRecord
from gwm.io import storage

CATEGORY = {"id": 1, "name": "object", "supercategory": "object"}
"""The keys of a category, in their order. Each class has its own `id` and `name`, and this `supercategory`."""

Segmentation = dict[str, Any] | list[list[float]]
"""A mask in COCO's notation: run lengths, or polygons."""


class _TrackInFrame(NamedTuple):
    """What one frame contributes to the YouTube-VIS annotation of a track."""

    class_name: str | None
    segmentation: Segmentation
    bbox: list[float]
    area_px: int


def write_coco(config: ExportConfig) -> Counter[str]:
    """Writes one JSON file with `images` and `annotations`, and returns the counts for the summary.

    Each object is an annotation. IDs start at 1, in the order of the shards' names. Frames of folders are named by
    their files, or by their numbers if the folder cannot be found.
    """
    classes = export_classes(config)
    for category in classes:
        if category.id == 0:
            say(
                f"gwm: the class {printable(category.name)} has the number 0, as in the examples, which Datumaro "
                "takes for no class: for Datumaro and CVAT, export format=cvat."
            )
    counts: Counter[str] = Counter()
    convert = partial(_encoded_annotations, single_class_id=classes[0].id, polygons=config.polygons)
    with _open_annotation_file(config, "images") as (images, annotations):
        for row, name, image_annotations in converted_images(config, file_names(config), counts, convert):
            image_id = images.add(_image_entry(row, name))
            for members in image_annotations:
                annotations.add_encoded(b'"image_id": %d, %b' % (image_id, members))
    return counts


def write_youtube_vis(config: ExportConfig) -> Counter[str]:
    """Writes one JSON file with `videos` and `annotations`, and returns the counts for the summary.

    Each track is an annotation, with a mask for each frame. Videos are sorted by name, and only one of them is in
    memory at a time. Raises GwmError for a still image, and for masks without tracks.
    """
    check_has_tracks(config)
    counts: Counter[str] = Counter()
    convert = partial(_tracks_in_frame, polygons=config.polygons)
    classes = export_classes(config)
    class_ids: dict[str | None, int] = {category.name: category.id for category in classes}
    class_ids[None] = classes[0].id  # the tracks of a model with a single class name none
    frames = converted_images(config, file_names(config), counts, convert, sort_by_source=True)
    with _open_annotation_file(config, "videos") as (videos, annotations):
        for _, video_frames in groupby(frames, lambda frame: frame[0].source):
            in_time_order = sorted(video_frames, key=lambda frame: _frame_index(frame[0]))
            rows, names, tracks_by_frame = zip(*in_time_order, strict=True)
            size = {"height": rows[0].height_px, "width": rows[0].width_px, "length": len(rows)}
            video_id = videos.add({**size, "file_names": names})
            for annotation in _track_annotations(tracks_by_frame, class_ids):
                annotations.add({"video_id": video_id, **size, **annotation})
    return counts


class _JsonListWriter:
    """Writes the items of a JSON list one by one, without its brackets, and gives them IDs that count from 1."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._num_items = 0

    def add(self, item: dict[str, Any]) -> int:
        """Writes an item with the next `id`, and returns that ID."""
        return self.add_encoded(_encode_members(item))

    def add_encoded(self, members: bytes) -> int:
        """Writes an item that `_encode_members` has encoded, with the next `id`, and returns that ID."""
        separator = b"," if self._num_items else b""
        self._num_items += 1
        self._file.write(b'%b\n{"id": %d, %b}' % (separator, self._num_items, members))
        return self._num_items


def _encode_members(item: dict[str, Any]) -> bytes:
    """Encodes a JSON object without its braces, so that IDs can be put before its members later."""
    return json.dumps(item)[1:-1].encode()


@contextmanager
def _open_annotation_file(
    config: ExportConfig, media_key: str
) -> Iterator[tuple[_JsonListWriter, _JsonListWriter]]:
    """Starts the output with its categories, yields writers for its two lists, and completes the JSON afterwards.

    The first list is `media_key`, which is "images" or "videos", and the second is "annotations". Neither may fit into
    memory, so the annotations wait in a temporary file until the first list is complete.
    """
    categories = [CATEGORY | category._asdict() for category in export_classes(config)]
    with (
        open_single_file(config.output) as file,
        TemporaryFile() as annotations,
    ):
        # Some readers insist on these two keys.
        file.write(f'{{"info": {json.dumps(_info(config))},\n"licenses": [],\n'.encode())
        file.write(f'"categories": {json.dumps(categories)},\n"{media_key}": ['.encode())
        yield _JsonListWriter(file), _JsonListWriter(annotations)
        file.write(b'],\n"annotations": [')
        annotations.seek(0)
        copyfileobj(annotations, file)
        file.write(b"]}\n")


def _info(config: ExportConfig) -> dict[str, Any]:
    """Returns the file's `info`, which names the model, and says if the masks are unfinished."""
    masks = storage.absolute(str(config.masks))
    info: dict[str, Any] = {"description": "Masks by gwm", **metadata_of_masks(config)}
    if config.allow_unfinished and unfinished_jobs(read_states(masks)):
        info["unfinished_inputs"] = [without_secrets(masks)]
    return info


def _image_entry(row: MaskRow, name: str) -> dict[str, Any]:
    """Returns an item of COCO's `images`, without its ID. That of a frame also names its video and its index."""
    entry = {"file_name": name, "height": row.height_px, "width": row.width_px}
    if row.frame_index is not None:
        entry |= {"video": row.source, "frame_index": row.frame_index}
    return entry


def _encoded_annotations(
    row: MaskRow, objects: Sequence[ObjectRecord], *, single_class_id: int, polygons: bool
) -> list[bytes]:
    """Returns the encoded COCO annotation of each object of an image, still without `id` and `image_id`."""
    annotations = (_annotation(row, record, single_class_id, polygons=polygons) for record in objects)
    return [*map(_encode_members, annotations)]


def _annotation(
    row: MaskRow, record: ObjectRecord, single_class_id: int, *, polygons: bool
) -> dict[str, Any]:
    """Returns one object's COCO annotation. Its score is its confidence, or else the quality of the image's mask."""
    annotation = {
        "category_id": record.category.id if record.category else single_class_id,
        "segmentation": _segmentation(record, polygons=polygons),
        "area": record.area_px,
        "bbox": _bbox(record),
        "iscrowd": 0,
        "score": row.quality if record.confidence is None else record.confidence,
    }
    is_tracked = row.frame_index is not None and row.has_object_ids and record.id != NO_TRACK
    if is_tracked:
        annotation["attributes"] = {"track_id": record.id}
    return annotation


def _segmentation(record: ObjectRecord, *, polygons: bool) -> Segmentation:
    """Returns an object's mask as run lengths, or with `polygons` as a list x1, y1, x2, y2, ... for each part."""
    if polygons:
        return [list(chain.from_iterable(outline)) for outline in object_outlines(record)]
    return {"size": record.size_px, "counts": record.rle.decode("ascii")}


def _bbox(record: ObjectRecord) -> list[float]:
    """Returns an object's box as left, top, width and height in pixels."""
    return [float(value) for value in record.box.as_xywh()]


def _frame_index(row: MaskRow) -> int:
    """Returns a frame's index in its video. Raises GwmError for a still image, which YouTube-VIS cannot hold."""
    if row.frame_index is None:
        raise GwmError(f"format=youtube_vis has videos only, and {row.source} is a single image.")
    return row.frame_index


def _tracks_in_frame(
    _row: MaskRow, objects: Sequence[ObjectRecord], *, polygons: bool
) -> dict[int, _TrackInFrame]:
    """Returns a frame's tracked objects by their track IDs."""
    return {
        record.id: _TrackInFrame(
            class_name=record.track_class,
            segmentation=_segmentation(record, polygons=polygons),
            bbox=_bbox(record),
            area_px=record.area_px,
        )
        for record in objects
        if record.id is not None and record.id != NO_TRACK
    }


def _track_annotations(
    tracks_by_frame: Sequence[Mapping[int, _TrackInFrame]], class_ids: Mapping[str | None, int]
) -> Iterator[dict[str, Any]]:
    """Yields the YouTube-VIS annotation of each track of a video, by ascending track ID.

    Its lists have an item for each frame, which is None where the object is not visible.
    """
    for track_id in sorted(set(chain.from_iterable(tracks_by_frame))):
        frames = [tracks.get(track_id) for tracks in tracks_by_frame]
        first_visible = next(frame for frame in frames if frame)
        yield {
            "category_id": class_ids[first_visible.class_name],
            "iscrowd": 0,
            "segmentations": [frame.segmentation if frame else None for frame in frames],
            "bboxes": [frame.bbox if frame else None for frame in frames],
            "areas": [frame.area_px if frame else None for frame in frames],
        }
