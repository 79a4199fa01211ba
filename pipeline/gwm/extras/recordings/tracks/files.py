"""The files of a video's tracking, in the output's folder `tracks`.

HASH-MASKS.safetensors      the `DetectionParameters`; HASH stands for the video's name, and MASKS for its masks
HASH-MASKS-UNIT.parquet     the detections in one shard's frames, so that a change of options repeats only the linking
HASH-SHARDS[-OPTIONS]-v2    a marker that exactly these shards have their tracks, with the default options or these
MARKER-all                  the same for an instance head, whose objects without a track are in the columns too
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from pycocotools import mask as coco
from safetensors import SafetensorError
from safetensors.numpy import load, save

from gwm.common.errors import UnitError
from gwm.common.fingerprint import digest, flatten
from gwm.config import TracksConfig
from gwm.extras.recordings.algorithms.tracks.detection import DETECTION
from gwm.extras.recordings.videos import shards_by_video
from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import ShardEntry, content_digest, parquet_bytes
from gwm.formats.side_files import TRACKS, list_side_files, side_url
from gwm.inputs.kinds import Source
from gwm.io import storage

DETECTIONS_SCHEMA = pa.schema(
    {"frame_index": pa.int32(), "detections": pa.binary(), "rles": pa.list_(pa.binary())}
)
"""A file of detections has a row for each frame that has a mask, with the fields of `FrameDetections`."""


@dataclass(frozen=True)
class VideoToTrack:
    """A video with its shards of masks, and the URLs of its tracking files."""

    output: Dataset
    source: Source
    entries: Sequence[ShardEntry]
    files: frozenset[str]
    """The tracking files that existed when the command listed them."""

    @property
    def num_frames(self) -> int:
        """The number of frames in all its shards."""
        return sum(entry.num_rows for entry in self.entries)

    @cached_property
    def masks_prefix(self) -> str:
        """The common start of the URLs of all files that were derived from exactly these masks."""
        return self._url(f"-{digest({entry.unit: entry.num_errors for entry in self.entries})[:12]}")

    @property
    def parameters_url(self) -> str:
        """The URL of its `DetectionParameters`."""
        return f"{self.masks_prefix}.safetensors"

    def detections_url(self, entry: ShardEntry) -> str:
        """Returns the URL of the detections in one of its shards."""
        return f"{self.masks_prefix}-{entry.unit}.parquet"

    def shards_without_detections(self) -> list[ShardEntry]:
        """Returns the shards whose file of detections is missing."""
        return [entry for entry in self.entries if self.detections_url(entry) not in self.files]

    def done_url(self, config: TracksConfig) -> str:
        """Returns the URL of the marker that these shards were tracked with these options."""
        options = "" if config == TracksConfig() else f"-{digest(flatten(config))[:12]}"
        ending = "-all" if self.output.record.frames_as_stills else ""
        return f"{self._done_prefix}{options}-v2{ending}"

    def is_done(self, config: TracksConfig) -> bool:
        """Tells whether it was tracked with these options."""
        return self.done_url(config) in self.files

    @cached_property
    def _done_prefix(self) -> str:
        """The common start of the markers' URLs. It changes whenever a shard is rewritten."""
        return self._url(f"-{content_digest(self.entries)}")

    def _url(self, ending: str) -> str:
        return side_url(self.output, TRACKS, self.source.name, ending)


def videos_with_masks(output: Dataset, sources: Iterable[Source]) -> Iterator[VideoToTrack]:
    """Yields those of the videos that have shards in the output, each with its existing tracking files."""
    sources = list(sources)
    if not sources:
        return
    shards = shards_by_video(output.entries())
    prefix_length = len(side_url(output, TRACKS, "", ""))  # a name's hash has a fixed length
    files_by_prefix = defaultdict[str, set[str]](set)
    for url in list_side_files(output, TRACKS):
        files_by_prefix[url[:prefix_length]].add(url)
    for source in sources:
        if source.name in shards:
            files = frozenset(files_by_prefix[side_url(output, TRACKS, source.name, "")])
            yield VideoToTrack(output, source, shards[source.name], files)


@dataclass(frozen=True, slots=True)
class DetectionParameters:
    """What was learned about one video in order to divide its masks into objects."""

    object_px: float
    """The typical size of an object in the video: the square root of its box's area."""
    weights: Mapping[str, np.ndarray] = field(default_factory=dict)
    """The weights of its separator network. Without any, the objects are the masks' connected components."""
    max_scale: float = 1.0
    """The size of the largest single objects, as a multiple of `object_px`."""

    def write(self, url: str) -> None:
        """Writes the parameters atomically, as safetensors."""
        ownership.write_bytes(
            url, save({**self.weights, "sizes": np.array([self.object_px, self.max_scale])}), ownership.proven
        )

    @staticmethod
    def read(url: str) -> "DetectionParameters":
        """Reads the parameters. A damaged file is deleted, and raises UnitError."""
        with _deleting_if_damaged(url) as content:
            weights = load(content)
            object_px, max_scale = weights.pop("sizes").tolist()
            return DetectionParameters(object_px, weights, max_scale)


class FrameDetections(NamedTuple):
    """The objects of one frame, before they are linked."""

    detections: np.ndarray
    """An array of DETECTION."""
    rles: list[bytes]
    """The run-length encoded mask of each. It is empty for an instance head, whose masks are in the shard."""


def write_detections(url: str, frames: Mapping[int, FrameDetections]) -> None:
    """Writes the detections of a shard's frames atomically, as Parquet."""
    columns = [
        list(frames),
        [frame.detections.tobytes() for frame in frames.values()],
        [frame.rles for frame in frames.values()],
    ]
    table = pa.table(columns, schema=DETECTIONS_SCHEMA)
    ownership.write_bytes(
        url, parquet_bytes(table, compression="zstd", write_page_checksum=True), ownership.proven
    )


def read_detections(url: str) -> dict[int, FrameDetections]:
    """Reads a shard's detections by their frame index. A damaged file is deleted, and raises UnitError."""
    with _deleting_if_damaged(url) as content:
        file = pq.ParquetFile(pa.BufferReader(content), page_checksum_verification=True)
        return {
            row["frame_index"]: FrameDetections(np.frombuffer(row["detections"], DETECTION), row["rles"])
            for row in file.read(use_threads=False).to_pylist()
        }


@contextmanager
def _deleting_if_damaged(url: str) -> Iterator[bytes]:
    """Yields a file's bytes. If the caller cannot parse them, it deletes the file, so that a rerun writes it again."""
    content = storage.read_bytes(url)
    try:
        yield content
    except MemoryError:  # Arrow's is also an ArrowException, but says nothing about the file
        raise
    except (pa.ArrowException, SafetensorError, OSError, KeyError, ValueError) as error:
        ownership.delete(url, ownership.proven)
        raise UnitError(f"{url} was damaged; rerun the command to write it again") from error


def unite_by_track_id(parts: Iterable[tuple[int, bytes]], size_px: Sequence[int]) -> dict[int, bytes]:
    """Unites the run-length encoded masks that have the same track ID. Returns them by ascending ID, without ID 0."""
    parts_by_id = defaultdict[int, list[dict[str, Any]]](list)
    for track_id, rle in parts:
        if track_id:
            parts_by_id[track_id].append({"size": list(size_px), "counts": rle})
    return {track_id: bytes(coco.merge(parts_by_id[track_id])["counts"]) for track_id in sorted(parts_by_id)}
