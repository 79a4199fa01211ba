"""Computes pseudo-labels, reading the other frames that a background needs; see `gwm_model/learning/labeller.py`."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache
from threading import Lock, Semaphore
from typing import Generic, TypeVar

import joblib
import numpy as np
import numpy.typing as npt
import torch

from gwm.formats.flow_reader import KNOWN_SHARDS, FrameReader
from gwm.formats.flow_record import BACKGROUND, NEARBY, ContextFrame
from gwm.training.label_store import LabelStore, encode_label
from gwm_model.bars import find_content
from gwm_model.images import Image, anchor_positions, decode_image, resize_image
from gwm_model.learning.labeller import SCALE, FrameLabel, label_of_cues, motion_cues
from gwm_model.scene.background import Background, Map, NumberedFrame, alignment, temporal_variation

VIDEO_FRAMES, CLIP_FRAMES = 16, 8
"""Frames sampled for a background from the whole video, and from the clip in case the camera has moved."""
MOST_VIDEO_FRAMES = 24
"""Most frames sampled from a long video, one per clip; they must include the few that show an empty scene."""
KNOWN_VIDEOS = 128

Cues = npt.NDArray[np.float32]
T = TypeVar("T")


class Once(Generic[T]):
    """A thread-safe LRU cache of a function. Concurrent calls with the same key compute the result only once."""

    def __init__(self, function: Callable[[int], T], maxsize: int) -> None:
        self._function, self._lock = function, Lock()
        self._cell = lru_cache(maxsize=maxsize)(lambda _: (Lock(), list[T]()))

    def __call__(self, key: int) -> T:
        """Returns the function's result for `key`, computing it unless it is cached."""
        with self._lock:
            lock, result = self._cell(key)
        with lock:
            if not result:
                result.append(self._function(key))
        return result[0]


class PseudoLabels:
    """Computes pseudo-labels for a flow dataset's frames, estimating each clip's or frame's background on demand."""

    def __init__(
        self,
        reader: FrameReader,
        mask_size: tuple[int, int],
        device: torch.device,
        store: LabelStore | None = None,
    ):
        self.reader, self.device, self.store = reader, device, store or LabelStore(None, mask_size)
        self.size = SCALE * mask_size[0], SCALE * mask_size[1]
        self.of_video = Once(self._of_video, KNOWN_VIDEOS)
        self.of_sampled_clip = Once(self._of_sampled_clip, KNOWN_VIDEOS)
        self.of_clip = Once(self._of_clip, KNOWN_SHARDS)
        self._cores = Semaphore(joblib.cpu_count())
        """Limits computing threads to the number of cores; more would only evict each other's data from CPU caches."""

    def label(
        self, frame_id: int, picture: Image, flows: np.ndarray, prior: Map, cues: Cues | None = None
    ) -> FrameLabel:
        """Returns the pseudo-label of a frame without letterboxing, given its available stored `flows` [G, 2, H, W]."""
        if frame_id in self.store:
            return self.store[frame_id]
        label = label_of_cues(
            self.cues(frame_id, picture, flows) if cues is None else cues, prior, self.device
        )
        self.store.add(frame_id, encode_label(label))
        return label

    def cues(self, frame_id: int, picture: Image, flows: np.ndarray) -> Cues:
        """Estimates a frame's background; returns the pseudo-labelling network's input channels, computed on a CPU."""
        frame, shard = resize_image(picture, *self.size), self.reader.shard_of(frame_id)
        if self.reader.flow.is_sampled_at(shard):
            of_video, variation = self.of_sampled_clip(shard)
            nearby = [*map(self._decoded, self.reader.read_context(frame_id, NEARBY))]
            time = (nearby[0].time + nearby[-1].time) / 2
            with self._cores:
                background = Background.around(NumberedFrame(frame, time), of_video, nearby)
        else:
            view, of_clip, variation = self.of_clip(shard)
            background = of_clip.moved(alignment(view, frame))
        with self._cores:
            return motion_cues(frame, background, variation, flows)

    def _of_sampled_clip(self, shard: int) -> tuple[list[NumberedFrame], Map]:
        """Reads the frames that a flow file stores for background estimation; returns them and their variation map."""
        frames = [
            *map(self._decoded, self.reader.read_context(int(self.reader.first_ids[shard]), BACKGROUND))
        ]
        return frames, temporal_variation(np.stack([frame.picture for frame in frames]))

    def _decoded(self, stored: ContextFrame) -> NumberedFrame:
        return self._without_bars(decode_image(stored.image), stored.frame_index)

    def _of_clip(self, shard: int) -> tuple[Image, Background, Map]:
        """Returns a clip's middle frame, the background aligned to it, and the video's temporal variation map."""
        frames, variation = self.of_video(int(self.reader.flow.index.videos[shard]))
        own = self._pictures(np.array([shard]), CLIP_FRAMES)
        view = own[len(own) // 2]
        return view.picture, Background.around(view, frames, own), variation

    def _of_video(self, video: int) -> tuple[list[NumberedFrame], Map]:
        shards = np.flatnonzero(self.reader.flow.index.videos == video)
        some = shards[anchor_positions(len(shards), MOST_VIDEO_FRAMES)]
        frames = self._pictures(some, max(len(some), VIDEO_FRAMES))
        return frames, temporal_variation(np.stack([frame.picture for frame in frames]))

    def _pictures(self, shards: np.ndarray, count: int) -> list[NumberedFrame]:
        first_ids, num_rows = self.reader.first_ids, self.reader.flow.index.num_rows
        ids = np.concatenate([first_ids[shard] + np.arange(num_rows[shard]) for shard in shards])
        with ThreadPoolExecutor(count) as threads:
            return [*threads.map(self._picture, ids[anchor_positions(len(ids), count)])]

    def _picture(self, frame_id: int) -> NumberedFrame:
        return self._without_bars(*self.reader.read_image(frame_id))

    def _without_bars(self, image: Image, number: int) -> NumberedFrame:
        return NumberedFrame(resize_image(find_content(image).crop(image), *self.size), number)
