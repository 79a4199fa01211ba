"""Keeps a training's pseudo-labels in its output until it finishes, so that each is computed once.

<output>/labels/<hash>.bin         compressed labels of about 1 kB, one after another
<output>/labels/<hash>.parquet     their frame ids and sizes; earlier versions put the labels themselves here

Only the ids stay in memory. A label is read when it is needed, with one byte-range request.
"""

import hashlib
import time
import zlib
from contextlib import suppress
from functools import lru_cache
from threading import Lock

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
KNOWN_LABELS = 4096
"""This many labels stay in memory after they were read, so that a thread can fetch them ahead of their batch."""


def encode_label(label: FrameLabel) -> bytes:
    """Compresses a pseudo-label into the bytes that `LabelStore` keeps."""
    return zlib.compress(np.stack(label, dtype=np.int8).tobytes())


class LabelStore:
    """Pseudo-labels by frame id; several threads and several ranks may add to it."""

    def __init__(self, output: str | None, mask_size: tuple[int, int]) -> None:
        """Without an `output`, the labels are kept only in memory."""
        self._url, self._mask_size = output and storage.join(output, FOLDER), mask_size
        self._unwritten, self._written_s = dict[int, bytes](), time.monotonic()
        self._files, self._places = list[str](), np.zeros((4, 0), np.int64)
        """The rows of `_places` are the written labels' sorted frame ids, file numbers, and first and last offsets."""
        self._lock, self._read = Lock(), lru_cache(KNOWN_LABELS)(storage.read_bytes)
        urls = (
            [url for url in storage.list_folder(self._url) if url.endswith(".parquet")] if self._url else []
        )
        places = []
        for url, content in zip(urls, in_order(storage.read_bytes, urls), strict=True):
            with suppress(pa.ArrowException, OSError, KeyError):  # a damaged file's labels are recomputed
                file = pq.ParquetFile(pa.BufferReader(content), page_checksum_verification=True)
                table = file.read(use_threads=False)
                if "label" in table.column_names:
                    ids, labels = (table[name].to_pylist() for name in ("frame_id", "label"))
                    self._unwritten.update(zip(ids, labels, strict=True))
                else:
                    places.append(self._places_in(url, table))
        self._index(places)
        self._unwritten = {
            id_: each for id_, each in self._unwritten.items() if not len(self._places_of(id_))
        }

    def __contains__(self, frame_id: int) -> bool:
        return frame_id in self._unwritten or len(self._places_of(frame_id)) > 0

    def get(self, frame_id: int) -> FrameLabel | None:
        """Returns a frame's label, or None if it has none or its file is damaged."""
        if (encoded := self._unwritten.get(frame_id)) is not None:
            return self._decoded(encoded)
        for _, file, start, stop in self._places_of(frame_id).tolist():
            with suppress(zlib.error, FileNotFoundError):  # zlib has a checksum
                return self._decoded(self._read(self._files[file], start, stop))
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
            table = pa.table({"frame_id": [*self._unwritten], "size": [*map(len, self._unwritten.values())]})
            index = parquet_bytes(table, write_page_checksum=True)
            url = storage.join(self._url, f"{hashlib.sha256(index + labels).hexdigest()[:32]}.parquet")
            ownership.write_bytes(_labels_url(url), labels, ownership.proven)
            ownership.write_bytes(url, index, ownership.proven)
            self._index([self._places_in(url, table)])
            self._unwritten = {}

    def _decoded(self, encoded: bytes) -> FrameLabel:
        label, is_overlay = np.frombuffer(zlib.decompress(encoded), np.int8).reshape(2, *self._mask_size)
        return FrameLabel(label.copy(), is_overlay > 0)

    def _places_in(self, url: str, table: pa.Table) -> np.ndarray:
        """Gives a file of labels its number, and returns its columns of `_places`."""
        ids, sizes = (table[name].to_numpy() for name in ("frame_id", "size"))
        self._files.append(_labels_url(url))
        return np.stack(
            [ids, np.full_like(ids, len(self._files) - 1), sizes.cumsum() - sizes, sizes.cumsum()]
        )

    def _index(self, new: list[np.ndarray]) -> None:
        places = np.concatenate([self._places, *new], 1)
        self._places = places.take(np.argsort(places[0], kind="stable"), 1)

    def _places_of(self, frame_id: int) -> np.ndarray:
        """Returns a row for each written copy of a frame's label; a damaged label is written again."""
        places = self._places
        return places[:, slice(*np.searchsorted(places[0], [frame_id, frame_id + 1]))].T


def _labels_url(index_url: str) -> str:
    return f"{index_url.removesuffix('.parquet')}.bin"
