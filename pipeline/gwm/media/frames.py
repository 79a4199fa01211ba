"""Reads the frames of one video from image files, a video file or the shards of a flow dataset."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Literal, TypeVar

import cv2
import numpy as np
import pyarrow.parquet as pq

from gwm.common.console import printable
from gwm.config import DecodeLimits
from gwm.inputs.kinds import Source
from gwm.inputs.sandbox import sandboxed
from gwm.inputs.sources import frame_urls
from gwm.io import storage
from gwm.media.ffmpeg.index import VideoIndex
from gwm.media.ffmpeg.streams import Numbers
from gwm.media.images import decode_images
from gwm.media.video import FROM_START, Frames, changes_size, close_video, decode_frames, probe
from gwm_model.image_io.tiff.layout import Frame
from gwm_model.image_io.value_range import Levels
from gwm_model.images import Image, decode_image, resize_image

T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class FrameList:
    """References to frames of one video, in ascending order, with everything that is needed to read them."""

    kind: Literal["files", "video", "flow"]
    urls: tuple[str, ...]
    """The image file or flow shard of each frame, or the single URL of a video file."""
    numbers: tuple[int, ...] = ()
    """Each frame's row in its flow shard, or its 0-based index in a video file that has not been probed yet."""
    pts: tuple[int, ...] = ()
    """For a video file, each frame's presentation timestamp."""
    seek_pts: tuple[int, ...] = ()
    """For a video file, the timestamp of the keyframe before each frame; FROM_START if there is none."""
    seek_dts: tuple[int, ...] = ()
    """For a video file that is not `timed`, the decoding timestamp by which to seek to each frame's keyframe."""
    seek_bytes: tuple[int, ...] = ()
    """For a video file that is not `timed`, the byte offset of each frame's keyframe."""
    checksums: tuple[int, ...] = ()
    """For a video file that is not `timed`, each frame's checksum, which verifies it after a seek."""
    tiff_frames: tuple[Frame, ...] = ()
    """For a TIFF stack, where the pages of each frame lie."""
    levels: tuple[Levels, ...] = ()
    """For a video file with more than 8 bits, the values of some of its frames."""
    timed: bool = False
    """For a video file, whether `pts` are the container's timestamps rather than frame indices."""
    is_progressive: bool = False
    """For a video file, whether frames that are flagged as interlaced keep all their lines."""
    version: str = ""
    """The video file's version when it was indexed, to detect that it was replaced."""

    def __len__(self) -> int:
        return len(self.pts or self.numbers if self.kind == "video" else self.urls)

    def pick(self, positions: Sequence[int]) -> "FrameList":
        """Returns a `FrameList` with only the frames at these ascending positions of this one."""

        def picked(column: tuple[T, ...]) -> tuple[T, ...]:
            return tuple(column[position] for position in positions) if column else ()

        return replace(
            self,
            urls=self.urls if self.kind == "video" else picked(self.urls),
            numbers=picked(self.numbers),
            pts=picked(self.pts),
            seek_pts=picked(self.seek_pts),
            seek_dts=picked(self.seek_dts),
            seek_bytes=picked(self.seek_bytes),
            checksums=picked(self.checksums),
            tiff_frames=picked(self.tiff_frames),
        )

    def read(
        self,
        height_px: int,
        width_px: int,
        limits: DecodeLimits,
        *,
        num_threads: int = 1,
        skip_broken: bool = False,
        keep_open: bool = False,
        channels: int = 3,
    ) -> Frames:
        """Decodes and resizes the frames. An unreadable one raises UnitError, or is omitted with `skip_broken`.

        `keep_open` and `channels` are as in `decode_frames`.
        """
        size = {"height_px": height_px, "width_px": width_px}
        if self.kind == "files":
            return sandboxed(
                limits, decode_images, self.urls, skip_broken=skip_broken, channels=channels, **size
            )
        if self.kind == "flow":
            return sandboxed(limits, _stored_frames, self.urls, self.numbers, **size)
        source = Source(url=self.urls[0], name=self.urls[0], kind="video")
        frames = probed_frames(source, limits).pick(self.numbers) if self.numbers else self
        return sandboxed(
            limits,
            decode_frames,
            source.url,
            frames.pts,
            seek_pts=frames.seek_pts,
            seek_dts=frames.seek_dts,
            seek_bytes=frames.seek_bytes,
            checksums=frames.checksums,
            tiff_frames=frames.tiff_frames,
            levels=frames.levels,
            timed=frames.timed,
            is_progressive=frames.is_progressive,
            version=frames.version,
            size_px=(height_px, width_px),
            num_threads=num_threads,
            skip_broken=skip_broken,
            keep_open=keep_open,
            channels=channels,
        )

    def stream(self, size_px: tuple[int, int], limits: DecodeLimits, at_once: int = 32) -> Iterator[Image]:
        """Yields the frames as [H, W, 3], decoding a few at a time. Use it within `closing_video`."""
        for start in range(0, len(self), at_once):
            some = self.pick(range(len(self))[start : start + at_once])
            yield from map(channels_last, some.read(*size_px, limits, keep_open=True))

    def notes(self, name: str, limits: DecodeLimits) -> list[str]:
        """Returns a warning if the frames just decoded from this video changed size, else an empty list."""
        if self.kind == "video" and sandboxed(limits, changes_size, self.urls[0]):
            return [
                f"gwm: {printable(name)} changes its size, so all its frames are scaled to the size of the first."
            ]
        return []


def channels_last(frame: Frames) -> Image:
    """Converts a frame [C, H, W] to a contiguous image [H, W, C]."""
    return np.asarray(cv2.merge([*frame]), np.uint8)


def as_pictures(frames: Frames) -> list[Image]:
    """Does what `channels_last` does for each frame, in the frames' own memory: mapping more would take as long."""
    pictures = frames.reshape(len(frames), *frames.shape[2:], frames.shape[1])
    merged = np.empty(pictures.shape[1:], np.uint8)
    for picture, frame in zip(pictures, frames, strict=True):
        picture[:] = cv2.merge([*frame], merged)
    return [*pictures]


@contextmanager
def closing_video(limits: DecodeLimits) -> Iterator[None]:
    """Closes the video that the decoding process has kept open, in the end."""
    try:
        yield
    finally:
        sandboxed(limits, close_video)


def all_frames(source: Source, index: VideoIndex) -> FrameList:
    """Returns a `FrameList` of all frames of a video file or frame folder, given its index."""
    if source.kind == "frames":
        return FrameList(kind="files", urls=tuple(frame_urls(source)))
    before = (np.searchsorted(index.keyframe_pts, index.pts, side="right") - 1).tolist()

    def of_keyframe(column: Numbers) -> tuple[int, ...]:
        values = [*column.tolist(), FROM_START]  # -1 takes the last
        return tuple(map(values.__getitem__, before))

    return FrameList(
        kind="video",
        urls=(source.url,),
        pts=tuple(index.pts.tolist()),
        seek_pts=of_keyframe(index.keyframe_pts),
        seek_dts=() if index.timed else of_keyframe(index.keyframe_dts),
        seek_bytes=() if index.timed else of_keyframe(index.keyframe_bytes),
        checksums=tuple(index.checksums.tolist()),
        tiff_frames=tuple(index.tiff_frames),
        levels=tuple(index.levels),
        timed=index.timed,
        is_progressive=index.is_progressive,
        version=index.version,
    )


@lru_cache(maxsize=4)
def probed_frames(source: Source, limits: DecodeLimits) -> FrameList:
    """Indexes a video in the sandbox, and returns all its frames (cached). Raises UnitError if it is unreadable."""
    return all_frames(source, sandboxed(limits, probe, source))


def _stored_frames(urls: Sequence[str], rows: Sequence[int], *, height_px: int, width_px: int) -> Frames:
    """Reads and resizes frames from flow shards. Consecutive frames of one shard share one read of the file."""
    frames = np.empty((len(urls), 3, height_px, width_px), np.uint8)
    opened, column = "", None
    for number, (url, row) in enumerate(zip(urls, rows, strict=True)):
        if column is None or url != opened:
            with storage.open_read(url) as file:
                opened, column = url, pq.read_table(file, columns=["image"])["image"]
        image = decode_image(column[row].as_py())
        frames[number] = resize_image(image, height_px, width_px).transpose(2, 0, 1)
    return frames
