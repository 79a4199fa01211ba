"""Renders a video's overlay: the video as players show it, with its masks drawn over it or its object cut out.

An overlay is encoded in parts, one for each shard, which are then joined. Where a per-camera network makes the
masks, `draw_small_part` may draw the parts at once. Any other part needs a second decoding of the video, because
tracks are computed later and full-sized frames are too large to pass between stages.
"""

import math
import shutil
import struct
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from io import BytesIO
from itertools import chain, islice
from pathlib import Path
from typing import Literal, TypeVar

import cv2
import numpy as np
import numpy.typing as npt

from gwm.common.console import printable, without_secrets
from gwm.common.errors import NothingToDoError, UnitError
from gwm.config import DecodeLimits, SegmentConfig
from gwm.engine.job import Job
from gwm.engine.planning import index_of
from gwm.engine.stage import Stage
from gwm.extras.render.cutouts import cut_out_pixels
from gwm.extras.render.mask_runs import MaskRuns
from gwm.extras.render.video_writer import (
    H264,
    TRANSPARENT,
    Encoding,
    PartEncoder,
    StandardRange,
    VideoWriter,
    copy_sound,
    encoding_errors,
)
from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.masks import MaskRow, mask_rows
from gwm.formats.names import cutout_url, overlay_url
from gwm.formats.objects import NO_TRACK, ObjectRecord
from gwm.formats.rle import decode_mask
from gwm.formats.side_files import OVERLAYS, side_url
from gwm.inputs.files import with_size
from gwm.inputs.kinds import Source
from gwm.inputs.sandbox import sandboxed
from gwm.io import storage
from gwm.masks.chunks import LoadedImages, VideoChunk
from gwm.masks.plan_chunks import chunk_sizes, chunk_units, input_unit, numbered_unit
from gwm.media.ffmpeg.index import FPS, Look, VideoIndex
from gwm.media.frames import FrameList, all_frames, channels_last, closing_video
from gwm.media.legend import class_colours, draw_legend
from gwm.media.pictures import covered_shares, overlay, overlay_objects
from gwm.media.runs import RUN_FRAMES
from gwm.media.sizes import MAX_SIDE_PX, small_size, video_size
from gwm.resume.units import Timed
from gwm_model.detector.objects import Category
from gwm_model.image_io.originals import Original
from gwm_model.images import Image

Made = TypeVar("Made")

FRAME_HEADER = struct.Struct("<q?I")
"""The header of each frame in a part: its index, whether it is a keyframe, and its length in bytes."""
FRAMES_AT_ONCE = 32
"""While parts are joined, progress is reported each time this many frames are written."""
PIXELS_AT_ONCE = 2**24
"""The limit on the pixels in one batch of decoded frames."""
NUM_COLOURS = 255
NO_TRACK_COLOUR = 255
"""The palette's off-white, in which PASCAL VOC shows pixels without a label."""
OUTLINE_SHARE = 1 / 360
"""The width of an outline, as a fraction of the picture's shorter side."""


@dataclass(slots=True, kw_only=True)
class Overlay(Timed):
    """A progress report on a video's overlay, or its final outcome."""

    source: str
    status: Literal["drawing", "written", "skipped", "failed"]
    num_frames: int = 0
    """The number of frames that were drawn since the previous report."""
    reason: str = ""
    losses: Sequence[str] = ()
    """Messages that say what the rendered video lacks compared with its source, from `VideoRenderer.losses`."""


IN_QUARANTINE = "it is in quarantine"
"""The reason that is given for a failed overlay if its video is already in quarantine."""


@dataclass(frozen=True, slots=True)
class Part:
    """The part of an overlay that shows one shard."""

    video: str
    unit: str
    frames: FrameList
    first_frame: int
    """The index in the video of the first of `frames`."""
    size_px: tuple[int, int]
    look: Look

    def drawn(self, output: Dataset, limits: DecodeLimits, *, keeps: bool = False) -> bytes:
        """Returns the part as `encode_part` encodes it: read from the output if it is there, or else newly drawn.

        With `keeps`, a newly drawn part is also written into the output.
        """
        rows = mask_rows(output.read_shard(self.unit))
        if storage.exists(url := part_url(output, self.video, self.unit, rows, self.size_px)):
            return storage.read_bytes(url)
        rows = [row for row in rows if row.error is None]
        places = [(row.frame_index or 0) - self.first_frame for row in rows]
        at_once = max(1, PIXELS_AT_ONCE // math.prod(self.size_px))
        frames = self.frames.pick(places).stream(self.size_px, limits, at_once)
        encoded = encode_part(frames, rows, self.look, output.record.classes)
        if keeps:
            ownership.write_bytes(url, encoded, ownership.proven)
        return encoded


def draw_small_part(
    output: Dataset, chunk: VideoChunk, loaded: LoadedImages, rows: Sequence[MaskRow]
) -> dict[str, bytes]:
    """Returns, by its URL, a chunk's part of the small overlay, from frames that were decoded at that size."""
    if chunk.look is None:
        return {}
    url = part_url(output, chunk.source, chunk.unit, rows, small_size(chunk.height_px, chunk.width_px))
    part = encode_part(loaded.frames, loaded.readable(rows), chunk.look)
    return {url: part} if part else {}


def part_url(
    output: Dataset, video: str, unit: str, rows: Sequence[MaskRow], size_px: tuple[int, int]
) -> str:
    """Returns the path at which a part is stored until it is joined. It changes with the masks, objects and size."""
    shown = [_drawn_values(row) for row in rows]
    return side_url(
        output, OVERLAYS, video, f"-{unit}-{zlib.crc32(repr((shown, size_px)).encode()):08x}.part"
    )


def _drawn_values(row: MaskRow) -> tuple[object, ...]:
    """Returns the values of a mask row that affect what `draw_mask` draws."""
    if not row.has_object_ids:
        return row.mask_rle, None, None
    objects = row.objects
    return (
        row.mask_rle,
        [record.id for record in objects],
        [record.rle for record in objects],
        *objects.shown_classes(),
    )


def small_mark(output: Dataset, video: Source) -> str:
    """Returns the path of the marker file which says that a video's overlay is smaller than the video."""
    return side_url(output, OVERLAYS, video.name, "-small")


def encode_part(
    frames: Iterable[Image], rows: Sequence[MaskRow], look: Look, classes: Sequence[Category] = ()
) -> bytes:
    """Draws masks over frames [h, w, 3], and encodes them as H.264: a FRAME_HEADER and a packet for each frame."""
    others, shown = iter(frames), StandardRange(look)
    if (first := next(others, None)) is None:
        return b""
    with encoding_errors(), PartEncoder(first.shape[0], first.shape[1], look) as encoder:
        for number, (image, row) in enumerate(zip(chain([first], others), rows, strict=True)):
            encoder.add(number / FPS, draw_mask(shown(image), row, classes))
    pairs = zip(rows, encoder.packets, strict=True)
    return b"".join(
        FRAME_HEADER.pack(row.frame_index, is_key, len(data)) + data for row, (data, is_key) in pairs
    )


class _OverlayStage(Stage[Source, Made]):
    def __init__(self, job: Job[SegmentConfig], *, cut_out: bool = False, is_small: bool = False) -> None:
        self._config, self._output, self._fingerprint = job.config, job.output, job.unit_fingerprint
        self._job, self._cuts_out, self._is_small = job, cut_out, is_small

    def _size_px(self, index: VideoIndex) -> tuple[int, int]:
        return (small_size if self._is_small else video_size)(index.height_px, index.width_px)

    def _done_units(self, source: Source) -> tuple[VideoIndex, dict[str, range]]:
        """Returns a video's index, and the range of frames that each of its finished shards spans.

        Raises UnitError if the video is in quarantine, and NothingToDoError if none of its frames is selected.
        """
        video = input_unit([with_size(source)], self._fingerprint)
        if self._output.is_quarantined(video):  # not read again: it may have taken long to fail
            raise UnitError(IN_QUARANTINE)
        index = index_of(source, self._config.decode)
        num_frames = len(kept := index.selected(self._config.decode))
        if not num_frames:
            raise NothingToDoError
        found: dict[str, range] = {}
        for size in chunk_sizes(self._job):  # a video keeps the size with which it was begun
            units = chunk_units(
                numbered_unit(video, index), num_frames, replace(self._config, chunk_images=size)
            )
            done = {
                unit: range(kept[start], kept[stop - 1] + 1)
                for unit, start, stop in units
                if self._output.is_done(unit)
            }
            found = max(found, done, key=len)
        return index, found


class PlanParts(_OverlayStage[tuple[Part, ...]]):
    """The stage that groups an overlay's parts into runs of consecutive parts, for workers to draw.

    Errors in a video are ignored here, and reported when its parts are joined.
    """

    placed_as = "plan_chunks"

    def work(self, unit: Source) -> Iterator[tuple[Part, ...]]:
        """Yields the parts of one video's overlay, in runs of consecutive parts."""
        with suppress(UnitError):
            index, units = self._done_units(unit)
            frames, size_px = all_frames(unit, index), self._size_px(index)
            parts = (
                Part(unit.name, name, frames.pick(own), own.start, size_px, index.look)
                for name, own in units.items()
            )
            while run := (*islice(parts, max(1, RUN_FRAMES // self._config.chunk_images)),):
                yield run


class DrawParts(Stage[tuple[Part, ...], Overlay]):
    """The stage that draws and writes the missing parts in a run of consecutive overlay parts."""

    placed_as, is_shared = "write_overlay", True

    def __init__(self, job: Job[SegmentConfig]) -> None:
        self._output, self._limits = job.output, job.config.decode

    def work(self, unit: tuple[Part, ...]) -> Iterator[Overlay]:
        """Draws and writes each part that is missing, and yields a progress report for every part."""
        with suppress(UnitError), closing_video(self._limits):
            for part in unit:
                part.drawn(self._output, self._limits, keeps=True)
                yield Overlay(source=part.video, status="drawing")


class WriteOverlay(_OverlayStage[Overlay]):
    """The stage that writes a copy of a video with its masks drawn over it, unless that copy exists.

    The copy has the frames that have a mask, at their original times. The others are left out.
    """

    is_shared = True

    def work(self, unit: Source) -> Iterator[Overlay]:
        """Writes a video's overlay, and yields a progress report every few frames and the outcome last.

        Progress is reported because a long video takes a long time.
        """
        url = (cutout_url if self._cuts_out else overlay_url)(unit, self._output)
        if storage.exists(url):
            yield Overlay(source=unit.name, status="skipped")
            return
        losses: list[str] = []
        try:
            for num_frames in self._write(unit, url, losses):
                yield Overlay(source=unit.name, status="drawing", num_frames=num_frames)
        except NothingToDoError:
            yield Overlay(source=unit.name, status="skipped")
            return
        except UnitError as error:
            yield Overlay(source=unit.name, status="failed", reason=printable(without_secrets(str(error))))
            return
        yield Overlay(source=unit.name, status="written", losses=losses)

    def _write(self, source: Source, url: str, losses: list[str]) -> Iterator[int]:
        """Writes the overlay or cut-out video as one file, and yields the number of frames in each written batch."""
        index, units = self._done_units(source)
        size_px, limits = self._size_px(index), self._config.decode
        with ownership.open_file(self._output.url, storage.relative(url, self._output.url)) as file:
            if self._cuts_out:
                renderer = VideoRenderer(file.name, source, index, limits, TRANSPARENT[".mov"])
                shards = map(self._output.read_shard, units)
                yield from renderer.write(map(mask_rows, shards), cut_out_frame)
            else:
                renderer = VideoRenderer(file.name, source, index, limits)
                frames = all_frames(source, index)
                parts = (Part(source.name, unit, frames, 0, size_px, index.look) for unit in units)
                yield from renderer.join((part.drawn(self._output, limits) for part in parts), size_px)
                if size_px != video_size(index.height_px, index.width_px):
                    ownership.write_bytes(small_mark(self._output, source), b"\n", ownership.proven)
        losses += renderer.losses


class VideoRenderer:
    """Writes a copy of a video with its masks rendered, at the video's size and frame rate and with its sound."""

    def __init__(
        self, path: str, source: Source, index: VideoIndex, limits: DecodeLimits, encoding: Encoding = H264
    ) -> None:
        self._path, self._encoding = path, encoding
        self._source, self._index, self._limits = source, index, limits
        self._frames = all_frames(source, index)
        self._times_s = index.stamps_s
        own = index.height_px, index.width_px
        self._size = video_size(*own) if encoding is H264 else own
        self.losses: list[str] = []
        """Messages that say what the rendered video lacks compared with its source."""
        if self._size != own:
            limit = f"H.264 has even sides of up to {MAX_SIDE_PX}"
            self.losses.append(f"{limit}, so its overlay video has {self._size[1]} x {self._size[0]} pixels")

    def write(self, masks: Iterable[list[MaskRow]], draw: Callable[[Image, MaskRow], Image]) -> Iterator[int]:
        """Draws and writes the frames of these masks in batches, and yields the number of frames in each batch.

        For a transparent video, `draw` gets frames with an alpha channel. Raises UnitError if no frame has a mask.
        """

        def add(frames: Sequence[tuple[float, Image]]) -> int:
            for frame in frames:
                writer.add(*frame)
            return len(frames)

        # Encoding takes as long as decoding and drawing, so it runs in a thread of its own.
        with self._writer() as writer, ThreadPoolExecutor(1) as encoder:
            added = encoder.submit(add, ())
            for frames in self._drawn(masks, draw):
                before, added = added, encoder.submit(add, frames)
                yield from filter(None, [before.result()])
            yield from filter(None, [added.result()])

    def join(self, parts: Iterable[bytes], size_px: tuple[int, int]) -> Iterator[int]:
        """Writes the video from parts that `encode_part` has made at this size, and yields each batch's frame count.

        Raises UnitError if the parts have no frame.
        """
        self._size, self.losses = size_px, self.losses if size_px == self._size else []
        with self._writer() as writer:
            for part in map(BytesIO, parts):
                while header := part.read(FRAME_HEADER.size):
                    number, is_keyframe, num_bytes = FRAME_HEADER.unpack(header)
                    writer.add_encoded(
                        float(self._times_s[number]), part.read(num_bytes), is_keyframe=is_keyframe
                    )
                    if not writer.num_frames % FRAMES_AT_ONCE:
                        yield FRAMES_AT_ONCE
            yield from filter(None, [writer.num_frames % FRAMES_AT_ONCE])

    @contextmanager
    def _writer(self) -> Iterator[VideoWriter]:
        look = self._index.look
        with (
            encoding_errors(),
            VideoWriter(self._path, *self._size, look.pixel_aspect, self._encoding, look.rate) as writer,
            closing_video(self._limits),
        ):
            yield writer
            if not writer.num_frames:
                raise UnitError("none of its frames has a mask")
        if writer.has_left_out_time:
            self.losses.append("its time stamps jump by hours, and its rendered video leaves that gap out")
        if self._frames.kind == "video" and self._index.has_sound:
            self._add_sound(writer.began_s)

    def _drawn(
        self, masks: Iterable[list[MaskRow]], draw: Callable[[Image, MaskRow], Image]
    ) -> Iterator[list[tuple[float, Image]]]:
        """Yields batches of the frames that have a mask, each as its time and the picture that `draw` makes of it."""
        shown, channels = StandardRange(self._index.look), 3 if self._encoding is H264 else 4
        at_once = max(1, PIXELS_AT_ONCE // math.prod(self._size))
        for some in masks:
            found = iter([mask for mask in some if mask.error is None])
            while few := [*islice(found, at_once)]:
                positions = [mask.frame_index or 0 for mask in few]
                frames = self._frames.pick(positions)
                images = frames.read(*self._size, self._limits, keep_open=True, channels=channels)
                pictures = (shown(channels_last(planes)) for planes in images)
                yield [*zip(self._times_s[positions].tolist(), map(draw, pictures, few), strict=True)]

    def _add_sound(self, began_s: float) -> None:
        whole, container = Path(f"{self._path}-sound"), self._encoding.container
        try:
            if sandboxed(
                self._limits, copy_sound, self._source.url, began_s, self._path, str(whole), container
            ):
                shutil.copyfile(whole, self._path)
        except UnitError as error:
            self.losses.append(
                "its rendered video is silent, because its sound cannot be read: "
                f"{printable(without_secrets(str(error)))}"
            )
        finally:
            whole.unlink(missing_ok=True)


def draw_mask(image: Image, row: MaskRow, classes: Sequence[Category] = ()) -> Image:
    """Returns an image [H, W, 3] of any size with its mask drawn over it.

    Separate objects, if there are any, are drawn in colours. These stand for tracks, or for the model's `classes`,
    which a legend then names.
    """
    height_px, width_px = image.shape[:2]
    image = np.ascontiguousarray(image)
    outline_px = max(1, round(min(height_px, width_px) * OUTLINE_SHARE))
    if not row.has_object_ids:
        return overlay(image, _mask_at(row, height_px, width_px), outline_px=outline_px)
    if not classes:
        numbers = _numbered_at(row, map(palette_index, row.objects), height_px, width_px)
        return overlay_objects(image, numbers, outline_px=outline_px)
    names = row.objects.shown_classes()
    legend = class_colours([category.name for category in classes])
    numbers = _numbered_at(row, range(1, row.num_objects + 1), height_px, width_px)
    picture = overlay_objects(image, numbers, outline_px=outline_px, colours=[legend[name] for name in names])
    draw_legend(picture, classes, names)
    return picture


def _numbered_at(
    row: MaskRow, numbers: Iterable[int], height_px: int, width_px: int
) -> npt.NDArray[np.uint16]:
    """Returns a map of this size in which the pixels of each of a row's objects have its number."""
    size = min(row.size_px[0], height_px), min(row.size_px[1], width_px)
    numbered = np.zeros(size, np.uint16)
    for record, number in zip(row.objects, numbers, strict=True):
        numbered[MaskRuns(record.rle, *record.size_px).shrunk(*size)] = number
    return np.asarray(cv2.resize(numbered, (width_px, height_px), interpolation=cv2.INTER_NEAREST), np.uint16)


def palette_index(record: ObjectRecord) -> int:
    """Returns the index of an object's colour in `voc_palette`, whose first colour is for the background."""
    if record.id is None or record.id == NO_TRACK:
        return NO_TRACK_COLOUR
    return (record.id - 1) % NUM_COLOURS + 1


def cut_out_frame(image: Image, row: MaskRow) -> Image:
    """Returns the masked object of an RGB or RGBA frame of any size, on a transparent background."""
    found: Image = cut_out_pixels(Original.of(image), _mask_at(row, *image.shape[:2]) > 0.5)
    return found


def _mask_at(row: MaskRow, height_px: int, width_px: int) -> npt.NDArray[np.float32]:
    mask = row.mask_rle or b"", row.height_px or 0, row.width_px or 0
    if mask[1] >= 2 * height_px:
        return MaskRuns(*mask).shrunk(height_px, width_px).astype(np.float32)
    return covered_shares(decode_mask(*mask), height_px, width_px)
