"""Computes pseudo-labels, reading the other frames that a background needs; see `gwm_model/learning/labeller.py`."""

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from threading import Semaphore

import joblib
import numpy as np
import numpy.typing as npt
import torch

from gwm.common.once import Once
from gwm.formats.flow_reader import KNOWN_SHARDS, SHUFFLE_SHARDS, FrameReader
from gwm.formats.flow_record import BACKGROUND, NEARBY, ContextFrame
from gwm.training.label_store import LabelStore, encode_label
from gwm_model.bars import find_content
from gwm_model.images import Image, anchor_positions, decode_image, resize_image
from gwm_model.learning.labeller import SCALE, FrameLabel, label_of_cues, motion_cues
from gwm_model.scene.background import (
    Background,
    Map,
    NumberedFrame,
    alignment,
    keeps_view,
    temporal_variation,
)

VIDEO_FRAMES = 16
"""The number of frames that are sampled from the whole video for a background."""
CLIP_FRAMES = 8
"""The number that are sampled from the clip, in case the camera has moved."""
MOST_VIDEO_FRAMES = 24
"""Most frames sampled from a long video, one per clip; they must include the few that show an empty scene."""
KNOWN_VIDEOS = 128

Cues = npt.NDArray[np.float32]


def background_shards(shards: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
    """Chooses, among all shards of a video of consecutive frames, those from which its background is estimated."""
    return shards[anchor_positions(len(shards), MOST_VIDEO_FRAMES)]


class PseudoLabels:
    """Computes pseudo-labels for a flow dataset's frames, estimating backgrounds on demand."""

    def __init__(
        self,
        reader: FrameReader,
        mask_size: tuple[int, int],
        device: torch.device,
        store: LabelStore | None = None,
        shards: Mapping[int, npt.NDArray[np.int64]] | None = None,
    ):
        """A reader of only a part of a dataset needs `shards`: each video's `background_shards` in the whole."""
        self._shards = shards
        self.reader, self.device, self.store = reader, device, store or LabelStore(None, mask_size)
        self.size = SCALE * mask_size[0], SCALE * mask_size[1]
        self.of_video = Once(self._of_video, KNOWN_VIDEOS)
        self.of_sampled_clip = Once(self._of_sampled_clip, KNOWN_VIDEOS)
        self.of_static_camera = Once(self._of_static_camera, SHUFFLE_SHARDS)
        self.of_clip = Once(self._of_clip, KNOWN_SHARDS)
        self._cores = Semaphore(joblib.cpu_count())
        """Limits computing threads to the number of cores; more would only evict each other's data from CPU caches."""

    def label(
        self, frame_id: int, picture: Image, flows: np.ndarray, prior: Map, cues: Cues | None = None
    ) -> FrameLabel:
        """Returns the pseudo-label of a frame without letterboxing, given its available stored `flows` [G, 2, H, W]."""
        if (stored := self.store.get(frame_id)) is not None:
            return stored
        label = label_of_cues(
            self.cues(frame_id, picture, flows) if cues is None else cues, prior, self.device
        )
        self.store.add(frame_id, encode_label(label))
        return label

    def cues(self, frame_id: int, picture: Image, flows: np.ndarray) -> Cues:
        """Estimates a frame's background; returns the pseudo-labelling network's input channels, computed on a CPU."""
        frame, shard = resize_image(picture, *self.size), self.reader.shard_of(frame_id)
        if self.reader.flow.is_sampled_at(shard):
            background, variation = self._of_sampled_frame(frame_id, frame)
        else:
            view, of_clip, variation = self.of_clip(shard)
            background = of_clip.moved(alignment(view, frame))
        with self._cores:
            return motion_cues(frame, background, variation, flows)

    def _of_sampled_frame(self, frame_id: int, frame: Image) -> tuple[Background, Map]:
        """Returns a sampled frame's background, and the video's temporal variation map.

        A frame that shows the video's middle view gets its shard's background, and any other one its own. This depends
        on no other sampled frame, so a label is the same in whatever order and on whichever worker it is computed.
        """
        shard = self.reader.shard_of(frame_id)
        of_video, variation = self.of_sampled_clip(shard)
        with self._cores:
            homography = alignment(of_video[len(of_video) // 2].picture, frame)
        if keeps_view(homography, self.size) and (shared := self.of_static_camera(shard)) is not None:
            return shared.moved(homography), variation
        nearby = [*map(self._decoded, self.reader.read_context(frame_id, NEARBY))]
        time = (nearby[0].time + nearby[-1].time) / 2
        with self._cores:
            return Background.around(NumberedFrame(frame, time), of_video, nearby), variation

    def _of_static_camera(self, shard: int) -> Background | None:
        others = [*self.of_sampled_clip(shard)[0]]
        view = others.pop(len(others) // 2)
        with self._cores:
            return Background.of_static_camera(view, others)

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
        clip_frames = self._pictures(np.array([shard]), CLIP_FRAMES)
        view = clip_frames[len(clip_frames) // 2]
        return view.picture, Background.around(view, frames, clip_frames), variation

    def _of_video(self, video: int) -> tuple[list[NumberedFrame], Map]:
        videos = self.reader.flow.index.videos
        some = self._shards[video] if self._shards else background_shards(np.flatnonzero(videos == video))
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
