"""Reads animated WebP files as videos. Pillow decodes them, because FFmpeg cannot."""

from dataclasses import replace
from typing import BinaryIO

import numpy as np
import PIL.Image
from av.video.frame import VideoFrame

from gwm.common.errors import UnitError
from gwm.common.limits import MAX_VIDEO_FRAMES
from gwm.inputs.animations import MAX_CHUNKS, webp_durations_ms
from gwm.inputs.files import shown
from gwm.inputs.image_files import max_pixels_here
from gwm.media.ffmpeg.index import VideoIndex, numbered
from gwm.media.ffmpeg.streams import SeekPoint


class WebpReader:
    """An animated WebP in an open file, with the methods of FFmpeg's `Reader`."""

    def __init__(self, url: str, file: BinaryIO) -> None:
        """Raises UnitError if the file is damaged, or its frames are too large."""
        self._file = file
        file.seek(24)
        sides = file.read(6)
        if (1 + int.from_bytes(sides[:3], "little")) * (
            1 + int.from_bytes(sides[3:], "little")
        ) > max_pixels_here():
            raise UnitError(f"{shown(url)} has larger frames than decode.max_bytes allows")
        file.seek(0)
        try:
            self._image = PIL.Image.open(file, formats=["WEBP"])
        except (PIL.UnidentifiedImageError, PIL.Image.DecompressionBombError, OSError) as error:
            raise UnitError(f"{shown(url)} is not an animation that can be read") from error
        self.first_size_px = self._image.size

    def index(self) -> VideoIndex:
        """Returns the index of the frames. They have times if the file says how long each is shown."""
        durations_s = np.array([*webp_durations_ms(self._file, MAX_CHUNKS + MAX_VIDEO_FRAMES)]) / 1000
        index = numbered(max(1, len(durations_s)), self._image.height, self._image.width)
        index = replace(index, keyframe_pts=index.pts[:1], timed=True)  # each frame is drawn over the last
        if not durations_s.any():
            return index
        usual_s = float(np.median(durations_s[durations_s > 0]))
        durations_s[durations_s == 0] = usual_s
        return replace(
            index.at_rate(1 / usual_s),
            pts_s=(durations_s.cumsum() - durations_s).round(3),
            last_duration_s=float(durations_s[-1]),
        )

    def find(self, place: SeekPoint, next_seek_pts: float) -> VideoFrame | None:  # noqa: ARG002
        """Returns the frame at `place`, or None if it cannot be decoded."""
        try:
            self._image.seek(place.pts)
            return VideoFrame.from_ndarray(np.asarray(self._image.convert("RGBA")), "rgba")
        except (OSError, EOFError):
            return None

    def close(self) -> None:
        """Does nothing, since the file stays open, and the decoder is freed with this object."""
