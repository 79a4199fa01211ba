"""Reads the frames that make a fixed camera's background; the method is `gwm_model/learning/fixed_camera.py`."""

from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache

import numpy as np

from gwm.datasets.flow_reader import KNOWN_SHARDS, FrameReader
from gwm_model.bars import Content
from gwm_model.images import Image, anchor_positions, resize_image
from gwm_model.learning.fixed_camera import Background, Map, Mask, moving_objects

MOST_FRAMES, FEWEST_FRAMES = 16, 6
"""Frames of one median."""


class Backgrounds:
    """The backgrounds of a flow dataset's videos and clips, each computed when a frame needs it."""

    def __init__(self, reader: FrameReader, size: tuple[int, int]):
        self.reader, self.size = reader, size
        self.background = lru_cache(maxsize=2 * KNOWN_SHARDS)(self._background)

    def pseudo_label(self, frame_id: int, image: Image, content: Content, prior: Map) -> Mask | None:
        """What moves in the content of a frame; None if the camera moves, or the video is too short to tell."""
        video, clip = (
            self.background(tuple(ids[anchor_positions(len(ids), MOST_FRAMES)]), content)
            for ids in self.reader.video_and_clip(frame_id)
        )
        return None if video is None else moving_objects(self._small(image, content), video, clip, prior)

    def _background(self, ids: tuple[int, ...], content: Content) -> Background | None:
        if len(ids) < FEWEST_FRAMES:
            return None
        with ThreadPoolExecutor(len(ids)) as threads:
            frames = threads.map(self.reader.read, ids)
            return Background.of(np.stack([self._small(frame.image, content) for frame in frames]))

    def _small(self, image: Image, content: Content) -> Image:
        return resize_image(content.crop(image), *self.size)
