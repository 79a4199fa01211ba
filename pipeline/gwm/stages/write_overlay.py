"""The film of a video: the same video, as players show it, with its masks drawn over it, or its object cut out.

The video is decoded a second time. Keeping its frames from the first pass would take longer: writing and reading a
1080p frame as JPEG takes 20 ms, and decoding it again 15 ms.
"""

import math
import shutil
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Literal

import cv2
import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.parquet as pq

from gwm.common import storage
from gwm.common.console import printable, without_secrets
from gwm.common.errors import UnitError
from gwm.config import DecodeLimits, SegmentConfig
from gwm.datasets.masks import MaskRow, decode_mask, indexed_objects, mask_rows
from gwm.datasets.names import cutout_url, overlay_url
from gwm.datasets.units import Timed
from gwm.job import Job
from gwm.media.frames import all_frames
from gwm.media.images import Image
from gwm.media.pictures import covered_shares, overlay, overlay_objects
from gwm.media.sandbox import sandboxed
from gwm.media.sources import Source, with_size
from gwm.media.video import VideoIndex, close_video, probe
from gwm.media.video_writer import (
    FPS,
    H264,
    MAX_SIDE_PX,
    TRANSPARENT,
    Encoding,
    StandardRange,
    VideoWriter,
    copy_sound,
    video_size,
)
from gwm.stage import Stage
from gwm.stages.plan_chunks import chunk_units, input_unit
from gwm_model.postprocessing.matting import cut_out

FRAMES_AT_ONCE = 32
"""Decoded frames that are held at a time."""
OUTLINE_SHARE = 1 / 360
"""Of the picture's shorter side."""


@dataclass(slots=True, kw_only=True)
class Overlay(Timed):
    """How far the overlay of a video is, or what became of it."""

    source: str
    status: Literal["drawing", "written", "skipped", "failed"]
    num_frames: int = 0
    """Frames drawn since the last of these."""
    reason: str = ""


class WriteOverlay(Stage[Source, Overlay]):
    """Writes a video again with its masks drawn over it, unless that is there already.

    It has the frames that have a mask, at their own times; the others are left out. Its sound is that of the video. A
    film with the object `cut_out` is silent and as large as the video.
    """

    def __init__(self, job: Job[SegmentConfig], *, cut_out: bool = False) -> None:
        self._config, self._output, self._fingerprint = job.config, job.output, job.unit_fingerprint
        self._cuts_out = cut_out

    def work(self, unit: Source) -> Iterator[Overlay]:
        """Something for every few frames, as a long video takes its time, and the outcome last."""
        url = (cutout_url if self._cuts_out else overlay_url)(unit, self._output)
        if storage.exists(url):
            yield Overlay(source=unit.name, status="skipped")
            return
        try:
            for num_frames in self._write(unit, url):
                yield Overlay(source=unit.name, status="drawing", num_frames=num_frames)
        except UnitError as error:
            yield Overlay(source=unit.name, status="failed", reason=printable(without_secrets(str(error))))
            return
        yield Overlay(source=unit.name, status="written")

    def _write(self, source: Source, url: str) -> Iterator[int]:
        """Writes the overlay in one piece; yields the number of frames of each run."""
        video = input_unit([with_size(source)], self._fingerprint)
        if self._output.is_quarantined(video):  # not looked at again: it may have taken its time to fail
            raise UnitError("it is in quarantine")
        index = sandboxed(self._config.decode, probe, source)
        units = chunk_units(video, len(all_frames(source, index)), self._config)
        shards = [self._output.shard_url(unit) for unit, _, _ in units if self._output.is_done(unit)]
        with storage.open_write(url) as file:
            masks = chain.from_iterable(map(read_masks, shards))
            if self._cuts_out:
                film = Film(file.name, source, index, self._config.decode, TRANSPARENT[".mov"])
                yield from film.write(masks, cut_out_frame)
                return
            film = Film(file.name, source, index, self._config.decode)
            yield from film.write(masks, draw_mask)
            if source.kind == "video":
                self._add_sound(source, film.began_s, file.name)

    def _add_sound(self, source: Source, began_s: float, film: str) -> None:
        """Adds the video's sound to a film; one that cannot be read leaves it silent."""
        whole = Path(f"{film}-sound")
        try:
            with suppress(UnitError):
                if sandboxed(self._config.decode, copy_sound, source.url, began_s, film, str(whole)):
                    shutil.copyfile(whole, film)
        finally:
            whole.unlink(missing_ok=True)


class Film:
    """A video, written again with something drawn of its masks: as large as it is, or as players want it."""

    def __init__(
        self, path: str, source: Source, index: VideoIndex, limits: DecodeLimits, encoding: Encoding = H264
    ) -> None:
        self._path, self._index, self._limits, self._encoding = path, index, limits, encoding
        self._frames = all_frames(source, index)
        is_video = self._frames.kind == "video"
        self._times_s = index.pts_s if is_video else index.pts_s / FPS  # a folder has no clock
        side_px = MAX_SIDE_PX if encoding is H264 else math.inf
        self._size = video_size(index.height_px, index.width_px, side_px)
        self.began_s = 0.0
        """The time of the first frame that has a mask."""

    def write(self, masks: Iterable[list[MaskRow]], draw: Callable[[Image, MaskRow], Image]) -> Iterator[int]:
        """Draws the frames of these masks, some at a time; yields their numbers. UnitError if there is none."""
        shown, look = StandardRange(self._index.look), self._index.look
        with (
            VideoWriter(self._path, *self._size, look.pixel_aspect, self._encoding) as film,
            self._read_through(),
        ):
            for some in masks:
                found = [mask for mask in some if mask.error is None]
                positions = [mask.frame_index or 0 for mask in found]
                images = self._frames.pick(positions).read(*self._size, self._limits, keep_open=True)
                for position, image, mask in zip(positions, images, found, strict=True):
                    film.add(float(self._times_s[position]), draw(shown(image.transpose(1, 2, 0)), mask))
                yield len(found)
            if not film.num_frames:
                raise UnitError("none of its frames has a mask")
            self.began_s = film.began_s

    @contextmanager
    def _read_through(self) -> Iterator[None]:
        """Closes the video that the decoding process has open, in the end."""
        try:
            yield
        finally:
            sandboxed(self._limits, close_video)


def read_masks(shard_url: str) -> Iterator[list[MaskRow]]:
    """The rows of a mask shard without the K regions, a few at a time."""
    with storage.open_read(shard_url) as file:
        shard = pq.ParquetFile(file)
        columns = [name for name in shard.schema_arrow.names if name != "segments_rle"]
        for batch in shard.iter_batches(batch_size=FRAMES_AT_ONCE, columns=columns):
            yield mask_rows(pa.Table.from_batches([batch]))


def draw_mask(image: Image, row: MaskRow) -> Image:
    """An image [H, W, 3] of any size with its mask drawn over it; separate objects in colours, if there are any."""
    height_px, width_px = image.shape[:2]
    image = np.ascontiguousarray(image)
    outline_px = max(1, round(min(height_px, width_px) * OUTLINE_SHARE))
    if row.objects_rle is not None:
        numbers = cv2.resize(indexed_objects(row), (width_px, height_px), interpolation=cv2.INTER_NEAREST)
        return overlay_objects(image, numbers, outline_px=outline_px)
    return overlay(image, _mask_at(row, height_px, width_px), outline_px=outline_px)


def cut_out_frame(image: Image, row: MaskRow) -> Image:
    """The object of a frame [H, W, 3] of any size on a transparent background."""
    return cut_out(np.ascontiguousarray(image), _mask_at(row, *image.shape[:2]) > 0.5)


def _mask_at(row: MaskRow, height_px: int, width_px: int) -> npt.NDArray[np.float32]:
    mask = decode_mask(row.mask_rle or b"", row.height_px or 0, row.width_px or 0)
    return covered_shares(mask, height_px, width_px)
