"""The entry to this package: an open TIFF, whose methods raise TiffError if the file cannot be read."""

import math
from contextlib import suppress
from dataclasses import replace
from typing import IO

from gwm_model.image_io.tiff.axes import CHANNELS, SAMPLES, as_option
from gwm_model.image_io.tiff.layout import Frame, TiffLayout, read_layout
from gwm_model.image_io.tiff.opacity import Verdict, judge
from gwm_model.image_io.tiff.pages import num_imagej_frames
from gwm_model.image_io.tiff.pixels import TiffFrame, TiffFrameReader
from gwm_model.image_io.tiff.stream import TiffError, TiffStream
from gwm_model.image_io.tiff.times import Seconds, stated_times_s
from gwm_model.images import anchor_positions

FRAMES_JUDGED = 5
"""The number of frames that decide whether the marked band of a file is opacity."""
MAX_JUDGED_PX = 2**20
"""Larger frames are judged by a grid of about so many pixels."""

AS_OPACITY_NOTE = (
    "the last band of a TIFF is read as opacity, so it hides parts of the image; decode.tiff_axes={channels} reads "
    "it as a channel"
)
AS_DATA_NOTE = (
    "a band of a TIFF is marked as opacity but looks like data, so it hides nothing; decode.tiff_axes={channels} "
    "blends it with the other channels, and decode.tiff_axes={samples} reads it as opacity"
)


class TiffReader:
    """Finds and decodes the frames of a TIFF in an open file, which it never reads as a whole."""

    def __init__(self, file: IO[bytes], max_pixels: int) -> None:
        self._stream = TiffStream(file)
        with self._stream.parsing():
            self._tiff = self._stream.open_tiff()
        self._frames = TiffFrameReader(self._tiff, max_pixels)

    def layout(self, axes: str | None = None, position: int | None = None) -> TiffLayout:
        """Finds all frames, or those of a stage position, by the file's axes or by these.

        It may read every page's tags, and decode a few frames.
        """
        with self._stream.parsing():
            layout = read_layout(self._tiff, axes)
        if position is not None:
            if position >= len(layout.positions):
                raise TiffError(f"it has no position {position + 1}")
            layout = layout.positions[position]
        verdict = None if layout.are_axes_given and SAMPLES in layout.axes else self._judge_opacity(layout)
        if verdict is None or verdict.is_certain:
            return layout
        note = AS_OPACITY_NOTE if verdict.is_opacity else AS_DATA_NOTE
        samples = as_option(layout.axes if SAMPLES in layout.axes else layout.axes.replace(CHANNELS, SAMPLES))
        note = note.format(samples=samples, channels=samples.replace(SAMPLES, CHANNELS))
        frames = layout.frames if verdict.is_opacity else [_without_opacity(frame) for frame in layout.frames]
        return replace(layout, frames=frames, notes=[*layout.notes, note])

    def num_imagej_frames(self) -> int:
        """Returns the number of time points, if an ImageJ stack states it, and else 0. `layout` lists each of them."""
        with self._stream.parsing():
            return num_imagej_frames(self._tiff)

    def times_s(self, num_frames: int, series: int = 0) -> Seconds | None:
        """Returns the times that the file states for the frames of `layout`, from 0 on; None if it states none."""
        with self._stream.parsing():
            return stated_times_s(self._tiff, num_frames, series)

    def read(self, frame: Frame) -> TiffFrame:
        """Decodes a frame of `layout`, which another process may have found."""
        with self._stream.parsing():
            return self._frames.read(frame)

    def close(self) -> None:
        """Frees the cached parts of the file, and leaves the file open."""
        self._stream.close()

    def _judge_opacity(self, layout: TiffLayout) -> Verdict | None:
        """Judges the band that the frames mark as opacity; None if they have none, or cannot be decoded."""
        with self._stream.parsing():
            marked = self._frames.opacity_band(layout.frames[0])
        if marked is None:
            return None
        page, band = marked
        step = math.ceil(math.sqrt(page.imagelength * page.imagewidth / MAX_JUDGED_PX))
        sampled = []
        for number in anchor_positions(len(layout.frames), FRAMES_JUDGED):
            frame = layout.frames[number]
            with suppress(TiffError), self._stream.parsing():  # whoever reads that frame gets its error
                other = self._frames.opacity_band(frame)
                if other is not None and (other[0].shape, other[0].dtype) == (page.shape, page.dtype):
                    sampled.append(self._frames.samples(frame[0][0])[::step, ::step].copy())
        return judge(page, band, sampled) if sampled else None


def _without_opacity(frame: Frame) -> Frame:
    return tuple(tuple(plane._replace(has_opacity=False) for plane in planes) for planes in frame)
