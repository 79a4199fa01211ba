"""Computes pseudo-labels, reading the other frames that a background needs; see `gwm_model/learning/labeller.py`."""

from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from threading import Semaphore
from typing import NamedTuple

import joblib
import numpy as np
import numpy.typing as npt
import torch

from gwm.common.once import Once
from gwm.formats.flow_reader import KNOWN_SHARDS, SHUFFLE_SHARDS, FrameReader
from gwm.formats.flow_record import BACKGROUND, NEARBY, ContextFrame
from gwm.training.label_store import LabelStore, encode_label
from gwm.training.phases import LABELLING
from gwm_model.bars import find_content
from gwm_model.images import Image, anchor_positions, decode_image, resize_image
from gwm_model.learning.labeller import SCALE, FrameLabel, labels_of_cues, motion_cues
from gwm_model.scene.alignment import alignment, keeps_view
from gwm_model.scene.background import Background, Map, NumberedFrame, temporal_variation

VIDEO_FRAMES = 16
"""The number of frames that are sampled from the whole video for a background."""
CLIP_FRAMES = 8
"""The number that are sampled from the clip, in case the camera has moved."""
MAX_VIDEO_FRAMES = 24
"""Most frames sampled from a long video, one per clip; they must include the few that show an empty scene."""
CACHED_VIDEOS = 128
"""The sampled frames of this many videos stay in memory."""

Cues = npt.NDArray[np.float32]
"""The input channels of the pseudo-labelling network for one frame."""


class FrameToLabel(NamedTuple):
    """A frame with its available flows [G, 2, H, W], both without letterboxing."""

    frame_id: int
    picture: Image
    flows: np.ndarray
    cues: Cues | None = None
    """They may have been computed ahead."""


class _VideoSample(NamedTuple):
    """Frames from all over a video, from which its backgrounds are estimated."""

    frames: list[NumberedFrame]
    variation: Map
    """How much each pixel varies between these frames."""


class _ClipBackground(NamedTuple):
    """The background that the frames of a clip share."""

    view: Image
    """The clip's middle frame, to which the background is aligned."""
    background: Background
    variation: Map
    """How much each pixel varies in the whole video."""


def background_shards(shards: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
    """Chooses, among all shards of a video of consecutive frames, those from which its background is estimated."""
    return shards[anchor_positions(len(shards), MAX_VIDEO_FRAMES)]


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
        """Sets up the caches of backgrounds. Without a `store`, labels are kept in memory.

        A reader of only a part of a dataset needs `shards`: each video's `background_shards` in the whole.
        """
        self.reader = reader
        self.device = device
        self.store = store or LabelStore(None)
        self.mask_size = mask_size
        self.size = SCALE * mask_size[0], SCALE * mask_size[1]
        """The height and width at which the labeller sees frames."""
        self._shards_by_video = shards
        # For flow of consecutive frames:
        self._video_sample = Once(self._read_video_sample, CACHED_VIDEOS)
        self._clip_background = Once(self._estimate_clip_background, KNOWN_SHARDS)
        # For flow of single frames, whose shards store a sample of their video:
        self._stored_sample = Once(self._read_stored_sample, CACHED_VIDEOS)
        self._static_background = Once(self._estimate_static_background, SHUFFLE_SHARDS)
        self._cores = Semaphore(joblib.cpu_count())
        """Limits computing threads to the number of cores; more would only evict each other's data from CPU caches."""

    def labels(self, frames: Sequence[FrameToLabel], priors: npt.NDArray[np.float32]) -> list[FrameLabel]:
        """Returns frames' pseudo-labels from the store. Those that it lacks are computed in one batch, and stored.

        `priors` holds the built-in model's logits for each frame.
        """
        stored = (self.store.get(frame.frame_id, self.mask_size) for frame in frames)
        by_row = {row: label for row, label in enumerate(stored) if label is not None}
        missing = {row: frame for row, frame in enumerate(frames) if row not in by_row}
        if missing:
            cues = [
                self.cues(frame_id, picture, flows) if ahead is None else ahead
                for frame_id, picture, flows, ahead in missing.values()
            ]
            with LABELLING.counted():
                computed = labels_of_cues(cues, priors[[*missing]], self.device)
            for row, label in zip(missing, computed, strict=True):
                self.store.add(frames[row].frame_id, encode_label(label))
                by_row[row] = label
        return [by_row[row] for row in range(len(frames))]

    @LABELLING.counted()
    def cues(self, frame_id: int, picture: Image, flows: np.ndarray) -> Cues:
        """Estimates a frame's background; returns the pseudo-labelling network's input channels, computed on a CPU."""
        frame = resize_image(picture, *self.size)
        shard = self.reader.shard_of(frame_id)
        if self.reader.flow.is_sampled_at(shard):
            background, variation = self._single_frame_background(frame_id, frame)
        else:
            view, clip_background, variation = self._clip_background(shard)
            background = clip_background.moved(alignment(view, frame))
        with self._cores:
            return motion_cues(frame, background, variation, flows)

    def _single_frame_background(self, frame_id: int, frame: Image) -> tuple[Background, Map]:
        """Returns a sampled frame's background, and the video's temporal variation map.

        A frame that shows the video's middle view gets its shard's background, and any other one its own. This depends
        on no other sampled frame, so a label is the same in whatever order and on whichever worker it is computed.
        """
        shard = self.reader.shard_of(frame_id)
        video_frames, variation = self._stored_sample(shard)
        view = video_frames[len(video_frames) // 2]
        with self._cores:
            homography = alignment(view.picture, frame)
        if keeps_view(homography, self.size):
            shared = self._static_background(shard)
            if shared is not None:
                return shared.moved(homography), variation
        nearby = [self._decode(stored) for stored in self.reader.read_context(frame_id, NEARBY)]
        time = (nearby[0].time + nearby[-1].time) / 2
        with self._cores:
            return Background.around(NumberedFrame(frame, time), video_frames, nearby), variation

    def _estimate_static_background(self, shard: int) -> Background | None:
        """Estimates the background behind the middle frame of a shard's video sample; None if the camera moves."""
        others = [*self._stored_sample(shard).frames]
        view = others.pop(len(others) // 2)
        with self._cores:
            return Background.of_static_camera(view, others)

    def _estimate_clip_background(self, shard: int) -> _ClipBackground:
        """Estimates the background behind a clip's middle frame, from its video and if need be from the clip itself."""
        video = int(self.reader.flow.index.videos[shard])
        video_frames, variation = self._video_sample(video)
        clip_frames = self._read_spread_frames(np.array([shard]), CLIP_FRAMES)
        view = clip_frames[len(clip_frames) // 2]
        return _ClipBackground(view.picture, Background.around(view, video_frames, clip_frames), variation)

    def _read_stored_sample(self, shard: int) -> _VideoSample:
        """Reads the frames that a shard of single frames stores for background estimation."""
        first_id = int(self.reader.first_ids[shard])
        frames = [self._decode(stored) for stored in self.reader.read_context(first_id, BACKGROUND)]
        return _with_variation(frames)

    def _read_video_sample(self, video: int) -> _VideoSample:
        """Reads frames from clips all over a video."""
        if self._shards_by_video:
            shards = self._shards_by_video[video]
        else:
            shards = background_shards(np.flatnonzero(self.reader.flow.index.videos == video))
        frames = self._read_spread_frames(shards, max(len(shards), VIDEO_FRAMES))
        return _with_variation(frames)

    def _read_spread_frames(self, shards: np.ndarray, count: int) -> list[NumberedFrame]:
        """Reads up to `count` frames that are evenly spread over some shards, in parallel."""
        first_ids = self.reader.first_ids
        num_rows = self.reader.flow.index.num_rows
        ids = np.concatenate([first_ids[shard] + np.arange(num_rows[shard]) for shard in shards])
        spread_ids = ids[anchor_positions(len(ids), count)]
        with ThreadPoolExecutor(count) as threads:
            return [*threads.map(self._read_frame, spread_ids)]

    def _read_frame(self, frame_id: int) -> NumberedFrame:
        image, frame_index = self.reader.read_image(frame_id)
        return NumberedFrame(self._crop_and_resize(image), frame_index)

    def _decode(self, stored: ContextFrame) -> NumberedFrame:
        image = decode_image(stored.image)
        return NumberedFrame(self._crop_and_resize(image), stored.frame_index)

    def _crop_and_resize(self, image: Image) -> Image:
        """Returns an image without its letterboxing, at the labeller's size."""
        return resize_image(find_content(image).crop(image), *self.size)


def _with_variation(frames: list[NumberedFrame]) -> _VideoSample:
    pictures = np.stack([frame.picture for frame in frames])
    return _VideoSample(frames, temporal_variation(pictures))
