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
from gwm_model.extras.tracks.detection import DETECTION, looks_of

SET_ASIDE = b"untracked_objects"
"""The key of the shard's metadata under which earlier versions kept the objects without a track, as JSON."""
LOOK_PIXELS = 1024
"""So many of an object's pixels give its colours."""


def head_objects(table: pa.Table) -> dict[int, list[ObjectRecord]]:
    """Returns all objects of each readable frame, the most confident first, however the shard was tracked."""
    set_aside = json.loads(table.schema.metadata.get(SET_ASIDE, "{}"))
    frames = {}
    for row in mask_rows(table):
        if row.frame_index is None or not row.separates_objects:
            continue
        records = list(row.objects)
        for confidence, rle, box in set_aside.get(str(row.frame_index), ()):
            extent = Box.from_inclusive(*box)
            records.append(
                ObjectRecord(rle=rle.encode(), size_px=row.size_px, extent=extent, confidence=confidence)
            )
        # The stored detections of a frame are in this order.
        records.sort(key=lambda record: (record.confidence, record.rle), reverse=True)
        frames[row.frame_index] = records
    return frames


def described(objects: Sequence[ObjectRecord], pixels: np.ndarray, size_px: tuple[int, int]) -> np.ndarray:
    """Returns a DETECTION for each object of a frame of this size, which `pixels` may show smaller."""
    samples = [MaskRuns(record.rle, *size_px).sample(LOOK_PIXELS) for record in objects]
    points, areas = zip(*samples, strict=True)
    boxes = np.array([record.box for record in objects])
    found = np.zeros(len(objects), DETECTION)
    found["box"] = boxes
    found["area"] = areas
    found["component"] = range(len(objects))
    found["score"] = [record.confidence for record in objects]
    found["at_border"] = np.c_[boxes[:, :2], size_px[::-1] - boxes[:, 2:]].min(1) <= 1
    x, y = np.hstack(points)
    owners = found["component"].repeat([sample.shape[1] for sample in points])
    colours = pixels[y * len(pixels) // size_px[0], x * pixels.shape[1] // size_px[1]]
    found["look"] = looks_of(colours, y, owners, boxes)
    return found


def with_track_ids(table: pa.Table, numbers: Iterator[list[int]], output: Dataset) -> pa.Table:
    """Numbers a shard's objects. `numbers` yields those of each frame's `head_objects`, with 0 for no track.

    A frame's objects are sorted by their track IDs. Those without a track follow, the most confident first.
    """
    frames = {}
    for frame, objects in head_objects(table).items():
        pairs = zip(objects, next(numbers), strict=True)
        records = [record._replace(id=number or NO_TRACK) for record, number in pairs]
        records.sort(key=lambda record: (record.id == NO_TRACK, record.id))
        frames[frame] = ObjectList(records, has_confidences=True, has_classes=bool(output.record.classes))
    table = with_objects(table, [frames.get(frame) for frame in table["frame_index"].to_pylist()], output)
    metadata = {key: value for key, value in table.schema.metadata.items() if key != SET_ASIDE}
    return table.replace_schema_metadata(metadata)


class ClassVotes:
    """Gives each track of a video the class that it has in most frames. In a tie, the more confident frames win."""

    def __init__(self) -> None:
        self._votes = defaultdict[int, dict[str, tuple[int, float]]](dict)
        """By track and class, the number of frames and the sum of their confidences."""
        self._numbers: list[pa.Array] = []

    def count(self, table: pa.Table, numbers: Iterator[list[int]]) -> None:
        """Counts the votes of the video's next shard. `numbers` is as in `with_track_ids`."""
        frames = head_objects(table).values()
        numbers_of_frames = [next(numbers) for _ in frames]
        self._numbers.append(pa.array(numbers_of_frames, pa.list_(pa.int32())))
        for record, number in zip(chain(*frames), chain(*numbers_of_frames), strict=True):
            if record.category and number != NO_TRACK:
                votes = self._votes[number]
                num_frames, confidence = votes.get(record.category.name, (0, 0.0))
                votes[record.category.name] = num_frames + 1, confidence + (record.confidence or 0.0)

    def numbers(self) -> Iterator[list[int]]:
        """Yields again all the track IDs that `count` has taken."""
        for of_shard in self._numbers:
            yield from of_shard.to_pylist()

    def with_track_classes(self, table: pa.Table, output: Dataset) -> pa.Table:
        """Adds the results of the vote to a shard that has its track IDs."""
        frames: list[ObjectList | None] = []
        for row in mask_rows(table):
            objects = row.objects
            records = [record._replace(track_class=self._winner(record.id)) for record in objects]
            frames.append(replace(objects, records=records) if row.separates_objects else None)
        return with_objects(table, frames, output)

    def _winner(self, track_id: int | None) -> str | None:
        votes = self._votes.get(track_id or NO_TRACK, {})
        return max(votes, key=votes.__getitem__, default=None)
