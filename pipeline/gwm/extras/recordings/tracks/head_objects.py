"""The instance head's objects in a shard of video frames, before and after they are tracked.

Objects that get no track stay in the columns, with the ID `NO_TRACK`.
"""

import json
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import chain

import numpy as np
import pyarrow as pa

from gwm.extras.render.mask_runs import MaskRuns
from gwm.formats.dataset import Dataset
from gwm.formats.masks import mask_rows
from gwm.formats.objects import NO_TRACK, ObjectList, ObjectRecord, with_objects
from gwm_model.detector.objects import Box
from gwm_model.extras.tracks.appearance import appearance_descriptors
from gwm_model.extras.tracks.detection import DETECTION

UNTRACKED_OBJECTS_KEY = b"untracked_objects"
"""The key of the shard's metadata under which earlier versions kept the objects without a track, as JSON."""
APPEARANCE_PIXELS = 1024
"""An object's appearance descriptor is computed from at most this many of its pixels."""


def head_objects(table: pa.Table) -> dict[int, list[ObjectRecord]]:
    """Returns all objects of each readable frame, the most confident first, whether or not the shard was tracked."""
    untracked = json.loads(table.schema.metadata.get(UNTRACKED_OBJECTS_KEY, "{}"))
    objects_by_frame = {}
    for row in mask_rows(table):
        if row.frame_index is None or not row.separates_objects:
            continue
        records = list(row.objects)
        for confidence, rle, box in untracked.get(str(row.frame_index), ()):
            extent = Box.from_inclusive(*box)
            records.append(
                ObjectRecord(rle=rle.encode(), size_px=row.size_px, extent=extent, confidence=confidence)
            )
        # The stored detections of a frame are in this order.
        records.sort(key=lambda record: (record.confidence, record.rle), reverse=True)
        objects_by_frame[row.frame_index] = records
    return objects_by_frame


def as_detections(
    objects: Sequence[ObjectRecord], pixels: np.ndarray, size_px: tuple[int, int]
) -> np.ndarray:
    """Describes each object of a frame as a DETECTION for linking. `pixels` may be smaller than its `size_px`."""
    height_px, width_px = size_px
    samples = [MaskRuns(record.rle, height_px, width_px).sample(APPEARANCE_PIXELS) for record in objects]
    sampled_xy, areas = zip(*samples, strict=True)
    boxes = np.array([record.box for record in objects])
    margins_px = np.c_[boxes[:, :2], (width_px, height_px) - boxes[:, 2:]]

    x, y = np.hstack(sampled_xy)
    owners = np.arange(len(objects)).repeat([xy.shape[1] for xy in sampled_xy])
    colours = pixels[y * pixels.shape[0] // height_px, x * pixels.shape[1] // width_px]

    detections = np.zeros(len(objects), DETECTION)
    detections["box"] = boxes
    detections["area"] = areas
    detections["component"] = range(len(objects))  # no two count as touching
    detections["score"] = [record.confidence for record in objects]
    detections["at_border"] = margins_px.min(1) <= 1
    detections["appearance"] = appearance_descriptors(colours, y, owners, boxes)
    return detections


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
    table = with_objects(table, [frames.get(frame) for frame in table["frame_index"].to_pylist()], output)
    metadata = {key: value for key, value in table.schema.metadata.items() if key != UNTRACKED_OBJECTS_KEY}
    return table.replace_schema_metadata(metadata)


class ClassVotes:
    """Gives each track of a video the class that it has in most frames. In a tie, the more confident frames win."""

    def __init__(self) -> None:
        self._votes = defaultdict[int, dict[str, tuple[int, float]]](dict)
        """By track and class, the number of frames and the sum of their confidences."""
        self._ids_by_shard: list[pa.Array] = []

    def count(self, table: pa.Table, ids_by_frame: Iterator[list[int]]) -> None:
        """Counts the votes of the video's next shard, and takes that shard's track IDs from `ids_by_frame`."""
        frames = head_objects(table).values()
        shard_ids = [next(ids_by_frame) for _ in frames]
        self._ids_by_shard.append(pa.array(shard_ids, pa.list_(pa.int32())))
        for record, track_id in zip(chain(*frames), chain(*shard_ids), strict=True):
            if record.category and track_id != NO_TRACK:
                votes = self._votes[track_id]
                num_frames, confidence = votes.get(record.category.name, (0, 0.0))
                votes[record.category.name] = num_frames + 1, confidence + (record.confidence or 0.0)

    def replay_ids(self) -> Iterator[list[int]]:
        """Yields again, frame by frame, all the track IDs that `count` has taken."""
        for shard_ids in self._ids_by_shard:
            yield from shard_ids.to_pylist()

    def with_track_classes(self, table: pa.Table, output: Dataset) -> pa.Table:
        """Adds the results of the vote to a shard that has its track IDs."""
        frames: list[ObjectList | None] = []
        for row in mask_rows(table):
            objects = row.objects
            records = [record._replace(track_class=self._majority_class(record.id)) for record in objects]
            frames.append(replace(objects, records=records) if row.separates_objects else None)
        return with_objects(table, frames, output)

    def _majority_class(self, track_id: int | None) -> str | None:
        """Returns the class with the most votes, or None for an object without a track."""
        votes = self._votes.get(track_id or NO_TRACK, {})
        return max(votes, key=votes.__getitem__, default=None)
