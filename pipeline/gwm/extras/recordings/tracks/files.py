"""What an output keeps of a video's tracking, in its folder `tracks`.

HASH-MASKS.safetensors      the detector; MASKS stands for the video's masks
HASH-MASKS-UNIT.parquet     the detections in a shard's frames, from which other options link again
HASH-SHARDS[-OPTIONS]       says that exactly these shards have their tracks, with the default options or these
HASH-SHARDS[-OPTIONS]-all   the same for an instance head, and that its objects without a track are in the columns
HASH.npz                    left by earlier versions where they were interrupted
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from pycocotools import mask as coco
from safetensors import SafetensorError
from safetensors.numpy import load, save

from gwm.common.errors import UnitError
from gwm.common.fingerprint import digest, flatten
from gwm.config import TracksConfig
from gwm.extras.recordings.tracks.head_objects import SET_ASIDE
from gwm.extras.recordings.videos import shards_by_video
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import ShardEntry, content_digest, parquet_bytes
from gwm.formats.objects import ID_COLUMN, has_all_ids
from gwm.formats.side_files import TRACKS, side_url
from gwm.inputs.kinds import Source
from gwm.io import storage
from gwm_model.extras.tracks.detection import DETECTION

DETECTIONS = pa.schema({"frame_index": pa.int32(), "detections": pa.binary(), "rles": pa.list_(pa.binary())})
"""A row for each frame that has a mask: an array of DETECTION, and the run lengths of each."""


@dataclass(frozen=True)
class Video:
    """A video, its shards, and the files that its tracking had when the command listed them."""

    output: Dataset
    source: Source
    entries: Sequence[ShardEntry]
    files: frozenset[str]

    @property
    def num_frames(self) -> int:
        """In all its shards."""
        return sum(entry.num_rows for entry in self.entries)

    @cached_property
    def prefix(self) -> str:
        """How the URLs begin of all that was derived from exactly these masks."""
        return self._url(f"-{digest({entry.unit: entry.num_errors for entry in self.entries})[:12]}")

    @property
    def detector_url(self) -> str:
        """Where its `Detector` lies."""
        return f"{self.prefix}.safetensors"

    def detections_url(self, entry: ShardEntry) -> str:
        """Where the DETECTIONS of one of its shards lie."""
        return f"{self.prefix}-{entry.unit}.parquet"

    def undetected(self) -> list[ShardEntry]:
        """The shards without detections."""
        return [entry for entry in self.entries if self.detections_url(entry) not in self.files]

    def done_url(self, config: TracksConfig) -> str:
        """The file that says that it has its tracks."""
        options = "" if config == TracksConfig() else f"-{digest(flatten(config))[:12]}"
        ending = "-all" if self.output.record.frames_as_stills else ""
        return f"{self._done_prefix}{options}{ending}"

    def is_done(self, config: TracksConfig) -> bool:
        """Whether it has these tracks. The earliest versions left no file, and only the shards tell."""
        if self.files or config != TracksConfig():
            return self.done_url(config) in self.files
        tables = (self.output.read_shard(entry.unit, [ID_COLUMN, "mask_rle"]) for entry in self.entries)
        return all(has_all_ids(table) and SET_ASIDE not in table.schema.metadata for table in tables)

    @property
    def has_other_options(self) -> bool:
        """Whether these shards have tracks that were made with other options than the defaults."""
        of_defaults = {self._done_prefix, self.done_url(TracksConfig())}
        return any(url.startswith(self._done_prefix) for url in self.files - of_defaults)

    @cached_property
    def _done_prefix(self) -> str:
        return self._url(f"-{content_digest(self.entries)}")

    def _url(self, ending: str) -> str:
        return side_url(self.output, TRACKS, self.source.name, ending)


def videos_with_masks(output: Dataset, sources: Iterable[Source]) -> Iterator[Video]:
    """Those of the videos that have shards."""
    if not (sources := [*sources]):
        return
    shards, files = shards_by_video(output.entries()), defaultdict[str, set[str]](set)
    length = len(side_url(output, TRACKS, "", ""))
    for url in storage.list_folder(storage.join(output.url, TRACKS)):
        files[url[:length]].add(url)
    for source in sources:
        if source.name in shards:
            own = frozenset(files[side_url(output, TRACKS, source.name, "")])
            yield Video(output, source, shards[source.name], own)


@dataclass(frozen=True, slots=True)
class Detector:
    """How the objects of a video are found."""

    object_px: float
    """Their usual size in the video: the root of their boxes' area."""
    weights: Mapping[str, np.ndarray] = field(default_factory=dict)
    """Those of its separator; none where objects are the components of the masks."""
    largest: float = 1.0
    """The size of the largest single objects, in usual sizes."""

    def write(self, url: str) -> None:
        """In one piece."""
        storage.write_bytes(url, save({**self.weights, "sizes": np.array([self.object_px, self.largest])}))

    @staticmethod
    def read(url: str) -> "Detector":
        """That of a file; UnitError if it is damaged."""
        with _intact(url) as content:
            weights = load(content)
            object_px, largest = weights.pop("sizes").tolist()
            return Detector(object_px, weights, largest)


Detections = dict[int, tuple[np.ndarray, list[bytes]]]
"""The rows of DETECTIONS by their frames."""


def write_detections(url: str, frames: Detections) -> None:
    """In one piece."""
    columns = [
        [*frames],
        [found.tobytes() for found, _ in frames.values()],
        [rles for _, rles in frames.values()],
    ]
    table = pa.table(columns, schema=DETECTIONS)
    storage.write_bytes(url, parquet_bytes(table, compression="zstd", write_page_checksum=True))


def read_detections(url: str) -> Detections:
    """Those of a file; UnitError if it is damaged."""
    with _intact(url) as content:
        table = pq.ParquetFile(pa.BufferReader(content), page_checksum_verification=True).read(
            use_threads=False
        )
        return {
            row["frame_index"]: (np.frombuffer(row["detections"], DETECTION), row["rles"])
            for row in table.to_pylist()
        }


@contextmanager
def _intact(url: str) -> Iterator[bytes]:
    content = storage.read_bytes(url)
    try:
        yield content
    except MemoryError:
        raise
    except (pa.ArrowException, SafetensorError, OSError, KeyError, ValueError) as error:
        storage.delete(url)
        raise UnitError(f"{url} was damaged; rerun the command to write it again") from error


def merged(parts: Iterable[tuple[int, bytes]], size_px: Sequence[int]) -> dict[int, bytes]:
    """The run lengths of a frame's objects by their ascending numbers, from those of numbered parts; 0 is none."""
    objects = defaultdict[int, list[dict[str, Any]]](list)
    for number, rle in parts:
        objects[number].append({"size": [*size_px], "counts": rle})
    return {number: bytes(coco.merge(objects[number])["counts"]) for number in sorted(objects) if number}
