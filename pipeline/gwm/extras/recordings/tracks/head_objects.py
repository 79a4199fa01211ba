"""The instance head's objects in a shard of video frames, before and after they are tracked.

Objects that get no track stay in the columns, with the ID `NO_TRACK`.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain

import numpy as np
import pyarrow as pa

from gwm.extras.recordings.algorithms.tracks.detection import DETECTION
from gwm.extras.recordings.algorithms.tracks.window import LinkSettings
from gwm.extras.recordings.tracks.class_changes import (
    ClassRun,
    look_unlike,
    majority_class,
    split_at_class_changes,
)
from gwm.extras.render.mask_runs import sample_pixels
from gwm.formats.dataset import Dataset
from gwm.formats.masks import mask_rows
from gwm.formats.objects import NO_TRACK, ObjectList, ObjectRecord, with_objects
from gwm_model.detector.appearance import appearance_descriptors

APPEARANCE_PIXELS = 1024
"""An object's appearance descriptor is computed from at most this many of its pixels."""


def head_objects(table: pa.Table) -> dict[int, list[ObjectRecord]]:
    """Returns all objects of each readable frame, the most confident first, whether or not the shard was tracked."""
    objects_by_frame = {}
    for row in mask_rows(table):
        if row.frame_index is None or not row.separates_objects:
            continue
        # The stored detections of a frame are in this order.
        records = sorted(row.objects, key=lambda record: (record.confidence, record.rle), reverse=True)
        objects_by_frame[row.frame_index] = records
    return objects_by_frame


def as_detections(
    objects: Sequence[ObjectRecord], pixels: np.ndarray, size_px: tuple[int, int]
) -> np.ndarray:
    """Describes each object of a frame as a DETECTION for linking. `pixels` may be smaller than its `size_px`."""
    height_px, width_px = size_px
    x, y, owners, areas = sample_pixels([record.rle for record in objects], *size_px, APPEARANCE_PIXELS)
    rows = y * pixels.shape[0] // height_px
    columns = x * pixels.shape[1] // width_px
    colours = pixels.reshape(-1, pixels.shape[2]).take(rows * pixels.shape[1] + columns, 0)
    boxes = np.array([record.box for record in objects])
    return _detections(objects, boxes, areas, appearance_descriptors(colours, y, owners, boxes))


def described_detections(objects: Sequence[ObjectRecord]) -> np.ndarray:
    """Does what `as_detections` does for the objects of a frame that have their `appearance` already."""
    appearances = np.frombuffer(b"".join(record.appearance or b"" for record in objects), np.uint8)
    boxes = np.array([record.box for record in objects])
    areas = np.array([record.area_px for record in objects])
    return _detections(objects, boxes, areas, appearances.reshape(len(objects), -1))


def _detections(
    objects: Sequence[ObjectRecord], boxes: np.ndarray, areas: np.ndarray, appearances: np.ndarray
) -> np.ndarray:
    height_px, width_px = objects[0].size_px
    margins_px = np.hstack([boxes[:, :2], (width_px, height_px) - boxes[:, 2:]])
    detections = np.zeros(len(objects), DETECTION)
    detections["box"] = boxes
    detections["area"] = areas
    detections["score"] = [record.confidence for record in objects]
    detections["at_border"] = margins_px.min(1) <= 1
    detections["appearance"] = appearances
    return detections


def with_class_numbers(detections: np.ndarray, objects: Sequence[ObjectRecord]) -> np.ndarray:
    """Returns a frame's detections with the classes of its objects, which stored detections lack."""
    named = detections.copy()
    named["component"] = [record.category.id if record.category else 0 for record in objects] or 0
    return named


def with_track_ids(table: pa.Table, ids_by_frame: Iterator[list[int]], output: Dataset) -> pa.Table:
    """Returns a shard with track IDs. `ids_by_frame` yields those of each frame's `head_objects`, with 0 for no track.

    A frame's objects are sorted by their track IDs. Those without a track follow, the most confident first.
    """
    frames = {}
    for frame, objects in head_objects(table).items():
        pairs = zip(objects, next(ids_by_frame), strict=True)
        records = [record._replace(id=track_id or NO_TRACK) for record, track_id in pairs]
        records.sort(key=lambda record: (record.id == NO_TRACK, record.id))
        frames[frame] = ObjectList(records, has_confidences=True, has_classes=bool(output.record.classes))
    return with_objects(table, [frames.get(frame) for frame in table["frame_index"].to_pylist()], output)


class TrackClasses:
    """Ends each track of a video where its object and class change for good, and names it as most of its frames do."""

    def __init__(self) -> None:
        self._runs = defaultdict[int, list[ClassRun]](list)
        """By the ID that linking has given to a track."""
        self._latest: dict[int, np.void] = {}
        """The latest detection of each of these tracks."""
        self._ids_by_shard: list[pa.Array] = []
        self._num_frames = 0
        self._classes: dict[int | None, str] = {}
        """By the final ID of a track."""

    def add_shard(
        self, table: pa.Table, detections: Mapping[int, np.ndarray], ids_by_frame: Iterator[list[int]]
    ) -> None:
        """Notes the classes in the video's next shard, and takes that shard's track IDs from `ids_by_frame`."""
        frames = head_objects(table)
        shard_ids = [next(ids_by_frame) for _ in frames]
        self._ids_by_shard.append(pa.array(shard_ids, pa.list_(pa.int32())))
        for (frame, records), ids in zip(frames.items(), shard_ids, strict=True):
            for record, detection, track_id in zip(records, detections[frame], ids, strict=True):
                if record.category and track_id != NO_TRACK:
                    self._add_detection(track_id, record.category.name, detection)
            self._num_frames += 1

    def _add_detection(self, track_id: int, name: str, detection: np.void) -> None:
        runs = self._runs[track_id]
        confidence = float(detection["score"])
        if runs and runs[-1].name == name:
            last = runs[-1]
            runs[-1] = last._replace(num_frames=last.num_frames + 1, confidence=last.confidence + confidence)
        else:
            is_new_object = bool(runs) and look_unlike(self._latest[track_id], detection)
            runs.append(ClassRun(name, self._num_frames, 1, confidence, is_new_object))
        self._latest[track_id] = detection.copy()

    def final_ids(self, settings: LinkSettings) -> Iterator[list[int]]:
        """Splits the tracks of all shards, and yields each frame's IDs. These count in the order of appearance."""
        parts = {
            (part[0].first_frame, linked_id): majority_class(part)
            for linked_id, runs in self._runs.items()
            for part in split_at_class_changes(runs, settings)
        }
        new_ids = {start: number for number, start in enumerate(sorted(parts), 1)}
        self._classes = {new_ids[start]: name for start, name in parts.items()}
        current_ids = {NO_TRACK: NO_TRACK}
        frames = chain.from_iterable(shard_ids.to_pylist() for shard_ids in self._ids_by_shard)
        for frame, linked_ids in enumerate(frames):
            for linked_id in linked_ids:
                if (frame, linked_id) in new_ids:
                    current_ids[linked_id] = new_ids[frame, linked_id]
            yield [current_ids[linked_id] for linked_id in linked_ids]

    def with_track_classes(self, table: pa.Table, output: Dataset) -> pa.Table:
        """Adds the classes of the tracks to a shard that has its `final_ids`."""
        frames: list[ObjectList | None] = []
        for row in mask_rows(table):
            objects = row.objects
            records = [record._replace(track_class=self._classes.get(record.id)) for record in objects]
            frames.append(replace(objects, records=records) if row.separates_objects else None)
        return with_objects(table, frames, output)
