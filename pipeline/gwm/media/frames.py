"""Frames of one video, wherever they lie: in image files, in a video file, or in the shards of a flow dataset."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Literal, TypeVar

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
from gwm.media.video import FROM_START, Frames, SizesPx, changes_size, decode_frames, probe
from gwm_model.images import decode_image, resize_image

T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class FrameList:
    """Frames in ascending order, and all that it takes to read them."""

    kind: Literal["files", "video", "flow"]
    urls: tuple[str, ...]
    """One for each frame: image files, or the flow shards that hold them. Of a video file only its own."""
    numbers: tuple[int, ...] = ()
    """Of flow shards: each frame's row. Of a video file whose index is not known: each frame's number, from 0."""
    pts: tuple[int, ...] = ()
    """Of a video file: presentation time stamps."""
    seek_pts: tuple[int, ...] = ()
    """Of a video file: the keyframe before each frame; FROM_START where there is none."""
    seek_dts: tuple[int, ...] = ()
    """Of a video file that is not `timed`: the decoding time of that keyframe, by which the container finds it."""
    seek_bytes: tuple[int, ...] = ()
    """Of such a file: where that keyframe lies."""
    checksums: tuple[int, ...] = ()
    """Of such a file: by which each frame is known."""
    timed: bool = False
    """Of a video file: whether `pts` are the container's time stamps."""
    version: str = ""
    """Of a video file: that of its index."""

    def __len__(self) -> int:
        return len(self.pts or self.numbers if self.kind == "video" else self.urls)

    def pick(self, positions: Sequence[int]) -> "FrameList":
        """The frames at ascending positions of this list."""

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
        """The frames, resized. UnitError if one cannot be read; with `skip_broken` it is left out instead.

        `keep_open` and `channels` are as in `decode_frames`.
        """
        size = {"height_px": height_px, "width_px": width_px}
        if self.kind == "files":
            return sandboxed(
                limits, decode_images, self.urls, skip_broken=skip_broken, channels=channels, **size
            )
        if self.kind == "flow":
            return sandboxed(limits, _stored_frames, self.urls, self.numbers, **size)
        (frames,) = self.decode(
            ((height_px, width_px),),
            limits,
            num_threads=num_threads,
            skip_broken=skip_broken,
            keep_open=keep_open,
            channels=channels,
        )
        return frames

    def decode(
        self,
        sizes_px: SizesPx,
        limits: DecodeLimits,
        *,
        num_threads: int = 1,
        skip_broken: bool = False,
        keep_open: bool = False,
        channels: int = 3,
    ) -> list[Frames]:
        """The frames of a video file at each of these heights and widths; otherwise as `read`."""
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
            timed=frames.timed,
            version=frames.version,
            num_threads=num_threads,
            skip_broken=skip_broken,
            keep_open=keep_open,
            channels=channels,
            sizes_px=sizes_px,
        )

    def notes(self, name: str, limits: DecodeLimits) -> list[str]:
        """What the user should know of the frames of this video that were just read; mostly nothing."""
        if self.kind == "video" and sandboxed(limits, changes_size, self.urls[0]):
            return [
                f"gwm: {printable(name)} changes its size, so all its frames are scaled to the size of the first."
            ]
        return []


def all_frames(source: Source, index: VideoIndex) -> FrameList:
    """All frames of a video or of a folder of frames, by its index."""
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
        timed=index.timed,
        version=index.version,
    )


@lru_cache(maxsize=4)
def probed_frames(source: Source, limits: DecodeLimits) -> FrameList:
    """`all_frames` of a source without an index; UnitError if it cannot be read."""
    return all_frames(source, sandboxed(limits, probe, source))


def _stored_frames(urls: Sequence[str], rows: Sequence[int], *, height_px: int, width_px: int) -> Frames:
    """Frames of flow shards; a shard's file is opened once for each run of its frames."""
    frames = np.empty((len(urls), 3, height_px, width_px), np.uint8)
    opened, column = "", None
    for number, (url, row) in enumerate(zip(urls, rows, strict=True)):
        if column is None or url != opened:
            with storage.open_read(url) as file:
                opened, column = url, pq.read_table(file, columns=["image"])["image"]
        image = decode_image(column[row].as_py())
        frames[number] = resize_image(image, height_px, width_px).transpose(2, 0, 1)
    return frames
