"""Reads the frames that make a fixed camera's background; the method is `gwm_model/learning/fixed_camera.py`."""

from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache

import numpy as np

from gwm.datasets.flow_reader import KNOWN_SHARDS, FrameReader
from gwm_model.bars import find_content
from gwm_model.images import Image, anchor_positions, resize_image
from gwm_model.learning.fixed_camera import Background, Label, Map, pseudo_label

MOST_FRAMES, FEWEST_FRAMES = 16, 6
"""Frames of one median."""


class Backgrounds:
    """The backgrounds of a flow dataset's videos and clips, each computed when a frame needs it."""

    def __init__(self, reader: FrameReader, size: tuple[int, int]):
        self.reader, self.size = reader, size
        self.background = lru_cache(maxsize=2 * KNOWN_SHARDS)(self._background)
        self.of_video = lru_cache(maxsize=KNOWN_SHARDS)(self._of_video)

    def pseudo_label(self, frame_id: int, picture: Image, prior: Map) -> Label | None:
        """What moves in a frame without its bars; None if the camera moves, or the video is too short to tell."""
        shard = self.reader.shard_of(frame_id)
        video = self.of_video(int(self.reader.flow.index.videos[shard]))
        if video is None:
            return None
        return pseudo_label(resize_image(picture, *self.size), video, self.background((shard,)), prior)

    def _of_video(self, video: int) -> Background | None:
        """From some of its shards, spread over all that it has."""
        shards = np.flatnonzero(self.reader.flow.index.videos == video)
        return self.background(tuple(shards[anchor_positions(len(shards), MOST_FRAMES)].tolist()))

    def _background(self, shards: tuple[int, ...]) -> Background | None:
        first_ids, num_rows = self.reader.first_ids, self.reader.flow.index.num_rows
        ids = np.concatenate([first_ids[shard] + np.arange(num_rows[shard]) for shard in shards])
        if len(ids) < FEWEST_FRAMES:
            return None
        with ThreadPoolExecutor(MOST_FRAMES) as threads:
            pictures = threads.map(self._picture, ids[anchor_positions(len(ids), MOST_FRAMES)])
            return Background.of(np.stack([*pictures]))

    def _picture(self, frame_id: int) -> Image:
        image = self.reader.read(frame_id).image
        return resize_image(find_content(image).crop(image), *self.size)
