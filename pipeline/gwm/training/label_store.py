"""Caches a training's pseudo-labels in memory and, until it finishes, in its output, so that a killed run loses few.

<output>/labels/<hash>.parquet     frame ids with their compressed labels, about 1 kB each
"""

import hashlib
import time
import zlib
from contextlib import suppress
from threading import Lock

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from gwm.formats.manifest import parquet_bytes
from gwm.io import storage
from gwm.io.listing import in_order
from gwm_model.learning.labeller import FrameLabel

FOLDER = "labels"
SECONDS_BETWEEN_FILES = 30.0
MAX_LABELS = 1_000_000
"""Most labels that are cached; further ones are recomputed whenever their frame is drawn."""


def encode_label(label: FrameLabel) -> bytes:
    """Compresses a pseudo-label into the bytes that `LabelStore` keeps."""
    return zlib.compress(np.stack(label, dtype=np.int8).tobytes())


class LabelStore:
    """A cache of pseudo-labels by frame id; several threads and several ranks may add to it."""

    def __init__(self, output: str | None, mask_size: tuple[int, int]) -> None:
        """Without an `output`, the labels are kept only in memory."""
        self._url, self._mask_size = output and storage.join(output, FOLDER), mask_size
        self._known, self._unwritten = dict[int, bytes](), dict[int, bytes]()
        self._written_s, self._lock = time.monotonic(), Lock()
        for content in in_order(storage.read_bytes, storage.list_folder(self._url) if self._url else ()):
            with suppress(pa.ArrowException, OSError, KeyError):  # a damaged file's labels are recomputed
                file = pq.ParquetFile(pa.BufferReader(content), page_checksum_verification=True)
                columns = file.read(use_threads=False).to_pydict()
                self._known.update(zip(columns["frame_id"], columns["label"], strict=True))

    def __contains__(self, frame_id: int) -> bool:
        return frame_id in self._known

    def __getitem__(self, frame_id: int) -> FrameLabel:
        label, is_overlay = np.frombuffer(zlib.decompress(self._known[frame_id]), np.int8).reshape(
            2, *self._mask_size
        )
        return FrameLabel(label.copy(), is_overlay > 0)

    def add(self, frame_id: int, encoded: bytes) -> None:
        """Caches a frame's label, and periodically writes the new labels to the output."""
        with self._lock:
            if len(self._known) < MAX_LABELS:
                self._known[frame_id] = self._unwritten[frame_id] = encoded
        if time.monotonic() - self._written_s >= SECONDS_BETWEEN_FILES:
            self.write()

    def write(self) -> None:
        """Writes the labels that were added since the last file."""
        with self._lock:
            new, self._unwritten, self._written_s = self._unwritten, {}, time.monotonic()
        if new and self._url:
            content = parquet_bytes(
                pa.table({"frame_id": [*new], "label": [*new.values()]}), write_page_checksum=True
            )
            storage.write_bytes(
                storage.join(self._url, f"{hashlib.sha256(content).hexdigest()[:32]}.parquet"), content
            )
