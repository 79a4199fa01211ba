"""Caches preprocessed training frames (image, features, flow, pseudo-label) on the local disk during a run.

Features of the backbone are kept here and not in the flow shards, which would tie a dataset to one backbone. A frame
takes 1.3 MB with the default network. A run that continues after a kill computes its frames again.
"""

import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from io import FileIO
from pathlib import Path
from tempfile import TemporaryFile
from threading import Lock

import numpy as np
import numpy.typing as npt
import torch.distributed

from gwm.io.storage_errors import DISK_ERRORS, explained
from gwm_model.learning.pseudo_labels import NO_LABEL

BLOCK_BYTES = 512
"""The unit of `st_blocks`, in which the kernel reports a file's disk usage."""
COMPLETE = b"\1"
"""The mark behind a frame that has been written in full."""


@dataclass(frozen=True, slots=True)
class CachedFrame:
    """One preprocessed training frame: its resized image, backbone features, optical flow and pseudo-label."""

    image: npt.NDArray[np.uint8]
    """The RGB image [3, h, w] at the segmenter's input size."""
    features: list[npt.NDArray[np.float16]]
    """The backbone's feature maps, each [C, i, j]; empty if the backbone is fine-tuned or there is none."""
    flow: npt.NDArray[np.float16]
    """The flow [G, 2, H, W] for G frame gaps, on the mask grid, in pixels of the stored size."""
    has_flow: npt.NDArray[np.bool_]
    """Whether the flow exists, for each of the G frame gaps."""
    pseudo_label: npt.NDArray[np.int8] = field(default_factory=lambda: np.full((1, 1), NO_LABEL, np.int8))
    """The pseudo-label [H, W] on the mask grid, encoded as in `TrainBatch`."""

    def arrays(self) -> list[npt.NDArray[np.generic]]:
        """Returns the frame's image, flow, flow flags, pseudo-label and feature maps as a flat list of arrays."""
        return [self.image, self.flow, self.has_flow, self.pseudo_label, *self.features]

    @staticmethod
    def of(arrays: list[npt.NDArray[np.generic]]) -> "CachedFrame":
        """Rebuilds a preprocessed training frame from the list that `arrays` returns."""
        image, flow, has_flow, pseudo_label, *features = arrays
        return CachedFrame(image, features, flow, has_flow, pseudo_label)  # type: ignore[arg-type]


class SampleCache:
    """A file-backed cache of samples by frame id; it holds the first frames that fit `max_bytes` and the disk.

    Frame i lies at i times a frame's size, with a mark behind it that is written last. The file is written and read,
    not mapped into memory, where a full disk would end the process. Several threads may use the cache at once.
    """

    def __init__(self, file: FileIO, max_bytes: int):
        self.file = file
        self.max_bytes = max_bytes
        self._template: list[npt.NDArray[np.generic]] = []
        """The first sample's arrays, as a template for the shapes and dtypes of all others."""
        self.sample_bytes = 0
        self._lock = Lock()
        """Guards the file position, which threads share because Windows has no `pread`."""

    def get(self, frame_id: int, make: Callable[[int], CachedFrame]) -> CachedFrame:
        """Returns a preprocessed frame from the cache, or computes it with `make` and caches it if there is room."""
        if self.holds(frame_id):
            return self._read(frame_id)
        sample = make(frame_id)
        with self._lock:
            if not self._template:
                self._template = sample.arrays()
                self.sample_bytes = sum(array.nbytes for array in self._template)
            if self._is_within_limit(frame_id) and self._has_disk_space():
                self._write(frame_id, sample)
        return sample

    def _is_within_limit(self, frame_id: int) -> bool:
        """Returns whether this frame's slot in the cache file lies within `max_bytes`; valid after the first `get`."""
        return self._offset(frame_id + 1) <= self.max_bytes

    def holds(self, frame_id: int) -> bool:
        """Returns whether the frame is cached; always False until this process has computed its first sample."""
        with self._lock:
            # File systems refuse to seek very far, so the limit is checked first.
            if not self._template or not self._is_within_limit(frame_id):
                return False
            self.file.seek(self._offset(frame_id) + self.sample_bytes)
            return self.file.read(len(COMPLETE)) == COMPLETE

    def shortage(self, num_frames: int) -> str:
        """Returns a message if not all frames fit, or else an empty string; valid after the first `get`."""
        needed_bytes = self._offset(num_frames)
        # The cache leaves as much of the disk free as it takes.
        disk_bytes = (self._used_disk_bytes() + shutil.disk_usage(self.file.name).free) // 2
        remedies = []
        if needed_bytes > self.max_bytes:
            remedies.append(f"give gwm train cache.max_bytes={needed_bytes}")
        if needed_bytes > disk_bytes:
            remedies.append(f"give gwm train a cache.directory with {2 * needed_bytes / 1e9:.3g} GB free")
        if not remedies:
            return ""
        num_cached = min(self.max_bytes, disk_bytes) // self._offset(1)
        return (
            f"the feature cache has room for {num_cached:,} of the {num_frames:,} frames, so the others pass the "
            f"backbone again whenever they are drawn. To train faster, {' and '.join(remedies)}."
        )

    def _used_disk_bytes(self) -> int:
        status = os.fstat(self.file.fileno())
        # The file is sparse, so its blocks count. Windows does not report them.
        return status.st_blocks * BLOCK_BYTES if hasattr(status, "st_blocks") else status.st_size

    def _offset(self, frame_id: int) -> int:
        """Returns where a frame's slot starts in the file, which is also the size of so many slots."""
        return frame_id * (self.sample_bytes + len(COMPLETE))

    def _has_disk_space(self) -> bool:
        """Returns whether free disk space still exceeds the cache's size; checkpoints and other programs need some."""
        return self._used_disk_bytes() + self.sample_bytes <= shutil.disk_usage(self.file.name).free

    def _read(self, frame_id: int) -> CachedFrame:
        arrays = [np.empty_like(array) for array in self._template]
        with self._lock:
            self.file.seek(self._offset(frame_id))
            for array in arrays:
                self.file.readinto(array.data)
        return CachedFrame.of(arrays)

    def _write(self, frame_id: int, sample: CachedFrame) -> None:
        """Writes a frame into its slot, which stays unmarked if the disk fills up. The caller holds the lock."""
        self.file.seek(self._offset(frame_id))
        try:
            written = sum(self.file.write(np.ascontiguousarray(array).data) for array in sample.arrays())
            if written == self.sample_bytes:
                self.file.write(COMPLETE)
        except OSError as error:
            if error.errno not in DISK_ERRORS:
                raise


def nameless_file(directory: str | None) -> FileIO:
    """Creates an unnamed temporary file, which only its owner can open and which is deleted when last closed.

    It is created in `directory` if given (GwmError if that fails). Otherwise it is in the user's cache folder, or if
    that is not writable, in the system's temporary folder.
    """
    if directory is not None:
        with explained(directory):
            return _new_file(Path(directory))
    with suppress(OSError, RuntimeError):  # of a user without a home
        user_cache = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
        return _new_file(Path(user_cache, "gwm"))
    return TemporaryFile(buffering=0)


def _new_file(folder: Path) -> FileIO:
    with suppress(FileExistsError):
        folder.mkdir(mode=0o700, parents=True)
    return TemporaryFile(buffering=0, dir=folder)


def shared_by_machine(own: FileIO, machine: int) -> FileIO:
    """Returns the cache file of this machine's first rank, to be shared. Every rank must call it with its `own` file.

    The first rank keeps it open, and the others open it through the kernel's list of that rank's open files.
    """
    rank_path = f"/proc/{os.getpid()}/fd/{own.fileno()}"
    files = [(machine, rank_path)] * torch.distributed.get_world_size()
    torch.distributed.all_gather_object(files, (machine, rank_path))
    first_path = next(path for file_machine, path in files if file_machine == machine)
    if first_path != rank_path:
        with suppress(OSError):  # a rank in a container of its own keeps its own frames
            return FileIO(first_path, "r+")
    return own
