"""Reads TIFF stacks as videos, one frame at a time and within the sandbox's limits."""

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import BinaryIO

import numpy as np

from gwm.common.errors import UnitError
from gwm.inputs.files import shown
from gwm.inputs.image_files import max_pixels_here, tiff_axes_here
from gwm.inputs.positions import position_at
from gwm.inputs.sandbox import allow_more_time
from gwm.media.ffmpeg.index import SLOWEST_BYTES_PER_S, VideoIndex, check_num_frames, numbered
from gwm.media.video_levels import frame_range, sampled_levels
from gwm_model.image_io.decoding import UnreadableImageError, tiff_errors, tiff_original
from gwm_model.image_io.tiff.layout import Frame, TiffLayout
from gwm_model.image_io.tiff.pixels import TiffFrame
from gwm_model.image_io.tiff.reader import TiffReader
from gwm_model.image_io.value_range import WHOLE_RANGE, Levels
from gwm_model.images import Image, anchor_positions


class Stack:
    """A TIFF in an open file. Its methods raise UnitError if it cannot be read."""

    def __init__(self, url: str, file: BinaryIO) -> None:
        self._name = shown(url)
        self._file = file
        self._position = position_at(url)
        with self._errors():
            self._reader = TiffReader(file, max_pixels_here())

    def layout(self) -> TiffLayout:
        """Finds the frames, and allows the time that reading the whole file may take."""
        allow_more_time(self._file.seek(0, os.SEEK_END) / SLOWEST_BYTES_PER_S)
        with self._errors():
            check_num_frames(self._name, self._reader.num_imagej_frames())
            return self._reader.layout(tiff_axes_here(), self._position)

    def index(self) -> VideoIndex:
        """Returns the stack's index as a video, which says where the pages of each frame lie, and its time."""
        layout = self.layout()
        first = self.picture(layout.frames[0])
        height_px, width_px = first.values.shape[:2]
        index = numbered(len(layout.frames), height_px, width_px)
        with self._errors():
            times_s = self._reader.times_s(len(layout.frames), layout.series)
        if times_s is not None and len(times_s) > 1:
            usual_s = float(np.median(np.diff(times_s)))
            index = replace(index.at_rate(1 / usual_s), pts_s=times_s)
        return replace(
            index,
            keyframe_bytes=np.array([frame[0][0].directory for frame in layout.frames], np.int64),
            tiff_frames=layout.frames,
            levels=()
            if first.values.dtype == np.uint8
            else sampled_levels(partial(self.sample, layout.frames)),
            declared_frames=len(layout.frames) + layout.is_cut_off,
            num_undecodable=layout.num_lost_pages,
            is_revised=not layout.is_page_by_page,
            notes=[f"gwm: {note}." for note in layout.notes],
        )

    def picture(self, frame: Frame) -> TiffFrame:
        """Decodes a frame to the values that the file stores."""
        with self._errors():
            return self._reader.read(frame)

    def sample(self, frames: Sequence[Frame], count: int) -> Iterator[TiffFrame]:
        """Decodes so many evenly spread frames, without those that are damaged."""
        for number in anchor_positions(len(frames), count):
            with suppress(UnitError):
                yield self.picture(frames[number])

    def image(self, frame: Frame, levels: Sequence[Levels]) -> Image:
        """Decodes a frame to RGB [H, W, 3] like a still image, but in the range that fits the index's `levels`."""
        with self._errors():
            picture = self._reader.read(frame)
            ends = () if picture.values.dtype == np.uint8 else frame_range(picture.values, levels)
            return tiff_original(picture, tuple(ends) or WHOLE_RANGE).shown()

    def close(self) -> None:
        """Frees the cached parts of the file, and leaves the file open."""
        self._reader.close()

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            with tiff_errors(self._name):
                yield
        except UnreadableImageError as error:
            raise UnitError(str(error)) from error
