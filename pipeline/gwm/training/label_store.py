"""Keeps a training's pseudo-labels in its output until it finishes, so that each is computed once.

<output>/labels/<hash>.bin         compressed labels of about 1 kB, one after another
<output>/labels/<hash>.parquet     their frame ids and sizes

Only the ids stay in memory. A label is read when it is needed, with one byte-range request.
"""

import hashlib
import time
import zlib
from contextlib import suppress
from functools import lru_cache
from threading import Lock
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from gwm.formats import ownership
from gwm.formats.manifest import parquet_bytes
from gwm.io import storage
from gwm.io.listing import in_order
from gwm_model.learning.labeller import FrameLabel

FOLDER = "labels"
SECONDS_BETWEEN_FILES = 30.0
"""New labels are written this often, so a kill loses only the work of that time."""
CACHED_LABELS = 4096
"""This many labels stay in memory after they were read, so that a thread can fetch them ahead of their batch."""


def encode_label(label: FrameLabel) -> bytes:
    """Compresses a pseudo-label into the bytes that `LabelStore` keeps."""
    return zlib.compress(np.stack(label, dtype=np.int8).tobytes())


def _decode(encoded: bytes, mask_size: tuple[int, int]) -> FrameLabel:
    label, is_overlay = np.frombuffer(zlib.decompress(encoded), np.int8).reshape(2, *mask_size)
    return FrameLabel(label.copy(), is_overlay > 0)


class _Location(NamedTuple):
    """The file and the byte range of a written label."""

    url: str
    start: int
    stop: int


class LabelStore:
    """Pseudo-labels by frame id; several threads and several ranks may add to it."""

    def __init__(self, output: str | None) -> None:
        """Opens the labels of a training's `output`. Without one, labels are kept only in memory."""
        self._url = storage.join(output, FOLDER) if output else None
        self._unwritten: dict[int, bytes] = {}
        self._written_s = time.monotonic()
        self._files: list[str] = []
        """The URLs of the files of labels."""
        self._index = np.zeros((4, 0), np.int64)
        """A column for each written label, sorted by frame id: that id, a number in `_files`, start and stop."""
        self._lock = Lock()
        self._read_bytes = lru_cache(CACHED_LABELS)(storage.read_bytes)
        if self._url:
            self._load_index(self._url)

    def _load_index(self, folder: str) -> None:
        """Reads the folder's Parquet files."""
        urls = [url for url in storage.list_folder(folder) if url.endswith(".parquet")]
        columns = []
        for url, content in zip(urls, in_order(storage.read_bytes, urls), strict=True):
            with suppress(pa.ArrowException, OSError, KeyError):  # a damaged file's labels are recomputed
                file = pq.ParquetFile(pa.BufferReader(content), page_checksum_verification=True)
                columns.append(self._register_file(url, file.read(use_threads=False)))
        self._extend_index(columns)

    def __contains__(self, frame_id: int) -> bool:
        return frame_id in self._unwritten or bool(self._locations(frame_id))

    def get(self, frame_id: int, mask_size: tuple[int, int]) -> FrameLabel | None:
        """Returns a frame's label, or None if it has none of this size or its file is damaged."""
        encoded = self._unwritten.get(frame_id)
        if encoded is not None:
            return _decode(encoded, mask_size)
        for url, start, stop in self._locations(frame_id):
            with suppress(zlib.error, FileNotFoundError, ValueError):  # zlib has a checksum
                return _decode(self._read_bytes(url, start, stop), mask_size)
        return None

    def add(self, frame_id: int, encoded: bytes) -> None:
        """Keeps a frame's label, and periodically writes the new labels to the output."""
        with self._lock:
            self._unwritten[frame_id] = encoded
        if time.monotonic() - self._written_s >= SECONDS_BETWEEN_FILES:
            self.write()

    def write(self) -> None:
        """Writes the labels that were added since the last file."""
        with self._lock:
            self._written_s = time.monotonic()
            if not (self._unwritten and self._url):
                return
            labels = b"".join(self._unwritten.values())
            sizes = [len(label) for label in self._unwritten.values()]
            table = pa.table({"frame_id": [*self._unwritten], "size": sizes})
            index = parquet_bytes(table, write_page_checksum=True)
            name = hashlib.sha256(index + labels).hexdigest()[:32]
            index_url = storage.join(self._url, f"{name}.parquet")
            ownership.write_bytes(_labels_url(index_url), labels, ownership.proven)
            ownership.write_bytes(index_url, index, ownership.proven)
            columns = self._register_file(index_url, table)
            self._extend_index([columns])
            self._unwritten = {}

    def _register_file(self, index_url: str, table: pa.Table) -> np.ndarray:
        """Adds a file of labels to `_files`, and returns its columns for `_index`."""
        ids = table["frame_id"].to_numpy()
        sizes = table["size"].to_numpy()
        file_numbers = np.full_like(ids, len(self._files))
        self._files.append(_labels_url(index_url))
        stops = sizes.cumsum()
        return np.stack([ids, file_numbers, stops - sizes, stops])

    def _extend_index(self, columns: list[np.ndarray]) -> None:
        index = np.concatenate([self._index, *columns], axis=1)
        frame_ids = index[0]
        self._index = index.take(np.argsort(frame_ids, kind="stable"), axis=1)

    def _locations(self, frame_id: int) -> list[_Location]:
        """Returns where each written copy of a frame's label is; a damaged label is written again."""
        index = self._index  # another thread may replace it
        frame_ids = index[0]
        first, end = np.searchsorted(frame_ids, [frame_id, frame_id + 1])
        columns = index[:, first:end].T.tolist()
        return [_Location(self._files[number], start, stop) for _, number, start, stop in columns]


def _labels_url(index_url: str) -> str:
    return f"{index_url.removesuffix('.parquet')}.bin"
