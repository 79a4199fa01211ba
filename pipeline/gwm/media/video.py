"""Reading video frames by presentation time: an index without decoding, then only the requested frames.

A frame is identified by its presentation time stamp, never by `number / rate`: rates vary, B-frames are stored out of
order, and edit lists hide frames. In files without presentation times (AVI, raw streams) frames are counted instead:
their index is made by decoding once, and a clip is counted from the keyframe before it.
"""

import errno
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from fractions import Fraction
from itertools import chain, dropwhile
from typing import BinaryIO, NamedTuple

import av.error
import numpy as np
import numpy.typing as npt
from av.container import InputContainer
from av.stream import Disposition
from av.video.frame import VideoFrame
from av.video.reformatter import ColorTrc
from av.video.stream import VideoStream

from gwm.common import storage
from gwm.common.errors import UnitError
from gwm.common.storage_errors import server_status
from gwm.inputs.files import open_input, present
from gwm.inputs.mp4 import Tables
from gwm.inputs.video_frames import decoder_of, quarter_turns, upright
from gwm.media.images import look_at_image
from gwm.media.sandbox import allow_more_time
from gwm.media.sources import Source, frame_urls
from gwm_model.released import add_former_names

Frames = npt.NDArray[np.uint8]
"""uint8 [T, 3, H, W], RGB, upright."""
SizesPx = tuple[tuple[int, int], ...]
"""Heights and widths."""

NO_OTHER_FILES = {"protocol_whitelist": "none"}
"""Security: a playlist that is named like a video must not make FFmpeg open other files or URLs."""
UNTIMED_CONTAINERS = frozenset({"avi"})
FROM_START = -(2**62)
"""A time stamp before any other."""
FAR_FRAMES = 16
"""Decoding jumps to a keyframe that is further ahead than this; up to there, decoding all frames is as fast."""
HELD_FRAMES = 16
"""Number of frames that a clip keeps for the next one, which may begin with them."""
EARLY_FRAME_S = 1e-3
"""Containers round times to milliseconds, so a frame may be this early for its tick."""
SLOWEST_BYTES_PER_S = 1e6
"""Lowest speed of planning where it reads a whole file, and decodes it if it is an AVI. An old film of two hours has
180,000 frames in 700 MB."""


class Look(NamedTuple):
    """How players show the pixels of a video."""

    pixel_aspect: Fraction = Fraction(1)
    """Width of a pixel by its height, once the video is upright."""
    transfer: int = ColorTrc.UNSPECIFIED
    """The number in H.264 for how brightness is stored, by which HDR is known."""
    rate: Fraction | None = None
    """The frames a second that the file states."""


PLAIN = Look()


@dataclass(frozen=True, slots=True, kw_only=True)
class VideoIndex:
    """Which frames a video has, in presentation order."""

    pts: npt.NDArray[np.int64]
    """Presentation time stamps in ticks of the stream, or 0, 1, 2, ... where `timed` is false."""
    pts_s: npt.NDArray[np.float64]
    """Presentation times, seconds; in a folder of frames, which has no times, their numbers."""
    keyframe_pts: npt.NDArray[np.int64]
    """Time stamps at which decoding can start, ascending."""
    keyframe_dts: npt.NDArray[np.int64]
    """Decoding times, by which the container finds these keyframes; empty where `timed` is true."""
    timed: bool
    """Whether `pts` are the container's time stamps."""
    height_px: int
    """Height after the file's rotation, in stored pixels, which need not be square."""
    width_px: int
    declared_frames: int
    """Number of frames in the container's own index: more than len(pts) when the end of the file is missing."""
    look: Look = PLAIN
    version: str = ""
    """Of the file (`storage.version_of`); another one has other frames."""


def probe(source: Source) -> VideoIndex:
    """The index of a video or of a folder of frames; UnitError says why there is none."""
    if source.kind == "frames":
        return _probe_folder(source)
    with _errors_of(source.url), open_input(source.url) as file:
        return _probe_file(source, file)


def _probe_file(source: Source, file: BinaryIO) -> VideoIndex:
    with _container(source.url, file) as (container, stream):
        first = next(_decoded(container, stream), None)
        if first is None:
            raise UnitError(f"{source.name} has no frame that can be decoded")
        height_px, width_px = first.height, first.width
        pixel_aspect = stream.sample_aspect_ratio or Fraction(1)
        if quarter_turns(first) % 2:
            height_px, width_px, pixel_aspect = width_px, height_px, 1 / pixel_aspect
        look = Look(pixel_aspect, first.color_trc, stream.guessed_rate or stream.average_rate)
        has_tables = "mp4" in container.format.name
        tick_s, rate = float(stream.time_base or 0.0), float(stream.average_rate or 25)
    times = _table_times(source.url, file) if has_tables else None
    if times is None:
        allow_more_time(file.seek(0, os.SEEK_END) / SLOWEST_BYTES_PER_S)
        with _container(source.url, file) as (container, stream):
            times = _packet_times(container, stream)
    if times is None:
        with _container(source.url, file) as (container, stream):
            pts, keyframe_pts, keyframe_dts = _counted_frames(container, stream)
        declared, tick_s = len(pts), 1.0 / rate
    else:
        pts, keyframe_pts, declared = times
        keyframe_dts = np.zeros(0, dtype=np.int64)
    return VideoIndex(
        pts=pts,
        pts_s=np.asarray(pts * tick_s, dtype=np.float64),
        keyframe_pts=keyframe_pts,
        keyframe_dts=keyframe_dts,
        timed=times is not None,
        height_px=height_px,
        width_px=width_px,
        declared_frames=max(declared, len(pts)),
        look=look,
        version=storage.version_of(file),
    )


def kept_frames(pts_s: npt.NDArray[np.float64], *, stride: int, fps: float | None) -> npt.NDArray[np.int64]:
    """The indices of the frames to keep: every `stride`-th, or with `fps` the first frame of each 1/fps seconds.

    No frame is repeated, so a rate above the video's keeps every frame.
    """
    if fps is None or len(pts_s) == 0:
        return np.arange(0, len(pts_s), stride, dtype=np.int64)
    tick = np.floor((pts_s - pts_s[0] + EARLY_FRAME_S) * fps).astype(np.int64)
    return np.flatnonzero(np.diff(tick, prepend=tick[0] - 1)).astype(np.int64)


def fitted_size(
    source_height_px: int,
    source_width_px: int,
    height_px: int | None,
    width_px: int | None,
    short_side_px: int | None = None,
) -> tuple[int, int]:
    """Height and width: as given; one from the other by aspect ratio, made even; or the source's.

    `short_side_px` is the shorter of the two where neither is given.
    """
    if height_px is None and width_px is None:
        is_upright = source_height_px > source_width_px
        height_px, width_px = (None, short_side_px) if is_upright else (short_side_px, None)
    if height_px is not None and width_px is not None:
        return height_px, width_px
    if height_px is not None:
        return height_px, max(2, 2 * round(height_px * source_width_px / source_height_px / 2))
    if width_px is not None:
        return max(2, 2 * round(width_px * source_height_px / source_width_px / 2)), width_px
    return source_height_px, source_width_px


def decode_frames(
    url: str,
    pts: Sequence[int],
    *,
    seek_pts: Sequence[int],
    seek_dts: Sequence[int] = (),
    timed: bool,
    version: str = "",
    sizes_px: SizesPx,
    num_threads: int = 1,
    skip_broken: bool = False,
    keep_open: bool = False,
    channels: int = 3,
) -> list[Frames]:
    """The frames at exactly the ascending time stamps `pts`, each decoded once and resized to all upright `sizes_px`.

    `seek_pts` has the keyframe before each of them, and `seek_dts`, for a file that is not `timed`, its decoding time.
    Missing frames are searched once more from the start of the file, because the index of a broken file may lead too
    far. UnitError: a frame cannot be decoded; with `skip_broken` it is left out. Or the file has another `version`.

    With `keep_open`, the next call continues where this one ended, until `close_video`. So a long video that is read in
    clips is decoded once, even if these overlap by a few frames. A fourth of the `channels` is the opacity.
    """
    sizes = [np.empty((len(pts), channels, *size), dtype=np.uint8) for size in sizes_px]
    if not pts:
        return sizes
    frames = list(zip(*sizes, strict=True))
    with _errors_of(url), ExitStack() as cleanup:
        cleanup.callback(close_video)
        video = _open_video(url, version, timed, num_threads, pts, sizes_px)
        keyframes = list(zip(seek_pts, seek_dts or seek_pts, strict=True))
        missing = [i for i in range(len(pts)) if not video.read(pts[i], keyframes[i], frames[i])]
        if missing:
            close_video()
            video = _open_video(url, version, timed, num_threads, pts, sizes_px)
            missing = [i for i in missing if not video.read(pts[i], (FROM_START, FROM_START), frames[i])]
        if keep_open:
            video.hold(pts, frames, missing)
            cleanup.pop_all()
    if missing and not skip_broken:
        raise UnitError(
            f"{len(missing)} of {len(pts)} frames cannot be decoded, the first at time stamp {pts[missing[0]]}"
        )
    return [np.delete(size, missing, axis=0) for size in sizes] if missing else sizes


Sizes = Sequence[npt.NDArray[np.uint8]]
"""One frame [3, H, W] at each of the requested sizes."""


class _Video:
    """An open video file that is read forwards."""

    def __init__(self, url: str, version: str, timed: bool, num_threads: int, sizes_px: SizesPx) -> None:
        self.file, self.timed, self.sizes_px = (url, version), timed, sizes_px
        self._passed = FROM_START
        self._held: dict[int, Sizes] = {}
        self._opened = ExitStack()
        self._container, self._stream = self._opened.enter_context(open_video(url, num_threads, version))
        self._frames = _stamped(_decoded(self._container, self._stream, None if timed else FROM_START), timed)
        frames_per_tick = (
            float(self._stream.average_rate or 0) * float(self._stream.time_base or 0) if timed else 1.0
        )
        self._far = FAR_FRAMES / frames_per_tick if frames_per_tick else 0.0

    def has_all(self, pts: Sequence[int]) -> bool:
        """Whether each of these frames is still ahead, or held."""
        return all(stamp > self._passed or stamp in self._held for stamp in pts)

    def hold(self, pts: Sequence[int], frames: Sequence[Sizes], missing: Sequence[int]) -> None:
        """Keeps copies of the last of these frames for the next clip."""
        last = set(range(max(0, len(pts) - HELD_FRAMES), len(pts))) - set(missing)
        self._held = {pts[i]: [size.copy() for size in frames[i]] for i in last}

    def read(self, pts: int, keyframe: tuple[int, int], frame: Sizes) -> bool:
        """Fills `frame` with the one at a time stamp; returns whether there is one.

        `keyframe` has the time stamp of the keyframe before it, and the time by which the container finds that one.
        """
        if pts in self._held:
            for size, held in zip(frame, self._held[pts], strict=True):
                size[:] = held
            return True
        seek_pts, seek_time = keyframe
        if seek_pts - self._passed > self._far:
            self._container.seek(seek_time, stream=self._stream)
            frames = _decoded(self._container, self._stream, None if self.timed else seek_time)
            if not self.timed:
                frames = dropwhile(lambda decoded: decoded.pts != seek_time, frames)
            self._frames = _stamped(frames, self.timed, first=seek_pts)
        self._passed = pts
        for stamp, decoded in self._frames:
            if stamp == pts:
                for size in frame:
                    size[:] = upright(decoded, *size.shape)
                return True
            if stamp > pts:
                self._frames = chain([(stamp, decoded)], self._frames)
                return False
        return False

    def close(self) -> None:
        """Closes the file."""
        self._opened.close()


_video: _Video | None = None


def _open_video(
    url: str, version: str, timed: bool, num_threads: int, pts: Sequence[int], sizes_px: SizesPx
) -> _Video:
    """The video that is still open, if it was not yet read past the frames at `pts`; otherwise a new one."""
    global _video
    wanted = (url, version), sizes_px
    if _video is None or (_video.file, _video.sizes_px) != wanted or not _video.has_all(pts):
        close_video()
        _video = _Video(url, version, timed, num_threads, sizes_px)
    return _video


def close_video() -> None:
    """Closes the video that `decode_frames` has kept open."""
    global _video
    if _video is not None:
        _video.close()
        _video = None


def _probe_folder(source: Source) -> VideoIndex:
    with present(source.url):
        urls = frame_urls(source)
    if not urls:
        raise UnitError(
            f"{source.name} is no video or image that gwm reads, and no folder of numbered images"
        )
    (height_px, width_px), _ = look_at_image(urls[0])
    number = np.arange(len(urls), dtype=np.int64)
    return VideoIndex(
        pts=number,
        pts_s=number.astype(np.float64),
        keyframe_pts=number,
        keyframe_dts=number,
        timed=False,
        height_px=height_px,
        width_px=width_px,
        declared_frames=len(urls),
    )


@contextmanager
def open_video(
    url: str, num_threads: int = 1, version: str = ""
) -> Iterator[tuple[InputContainer, VideoStream]]:
    """Opens a video file; yields the container and its video stream. UnitError: it is not the one of this `version`."""
    with _errors_of(url), open_input(url) as file:
        if version and storage.version_of(file) != version:
            replaced = UnitError(f"{url} was replaced while it was read")
            replaced.is_passing = True
            raise replaced
        with _container(url, file, num_threads) as opened:
            yield opened


@contextmanager
def _container(
    url: str, file: BinaryIO | Tables, num_threads: int = 1, **options: str
) -> Iterator[tuple[InputContainer, VideoStream]]:
    """Yields the container of an open file and its video stream."""
    file.seek(0)
    # Titles need not be UTF-8.
    with av.open(file, options=NO_OTHER_FILES | options, metadata_errors="replace") as container:
        pictures = Disposition.attached_pic | Disposition.timed_thumbnails
        streams = [s for s in container.streams.video if not s.disposition & pictures]
        if not streams:
            raise UnitError(f"{url} has no video stream")
        if streams[0].codec_context is None:
            raise UnitError(f"{url} is in a format that FFmpeg cannot decode")
        streams[0].codec_context.thread_count = num_threads
        streams[0].thread_type = "AUTO"
        yield container, streams[0]


@contextmanager
def _errors_of(url: str) -> Iterator[None]:
    """Turns errors of the codec and the container into UnitErrors that name the file."""
    with present(url):
        try:
            yield
        except MemoryError:
            raise
        except av.error.FFmpegError as error:
            raise UnitError(f"{url} is not a video that can be read ({error.strerror})") from error
        except OSError as error:
            if error.errno != errno.EINVAL or server_status(error):
                raise
            # FFmpeg has searched before the start of a file that is too short for its format's header
            raise UnitError(f"{url} is not a video that can be read (it is too short)") from error


Times = tuple[npt.NDArray[np.int64], npt.NDArray[np.int64], int]
"""The time stamps of the frames, those of the keyframes, and the number of frames that the container's index lists."""


def _table_times(url: str, file: BinaryIO) -> Times | None:
    """The times in the tables of an MP4 or MOV file; None where only the pictures have all of them.

    That is so where the tables name no keyframe, and with VP8, which hides some frames. The pictures cannot be read
    here, and so the packets are not parsed.
    """
    tables = Tables(file)
    with _container(url, tables, fflags="noparse") as (container, stream):
        times = _packet_times(container, stream) if tables.hide_pictures() else None
    return times if times is not None and len(times[1]) else None


def _packet_times(container: InputContainer, stream: VideoStream) -> Times | None:
    """The frames' times; None if the container has none.

    Packets are read, not decoded. The container's own index would not do: it has decoding times, which differ from
    presentation times wherever there are B-frames.
    """
    num_listed = len(stream.index_entries)
    timed = container.format.name not in UNTIMED_CONTAINERS
    times: list[int] = []
    keyframes: list[int] = []
    num_packets, last_dts = 0, None
    with suppress(av.error.FFmpegError):
        for packet in container.demux(stream) if timed else ():
            if packet.size == 0 or packet.is_corrupt:
                continue
            num_packets += 1
            is_vp8 = stream.codec_context.name == "vp8"
            if packet.is_discard or (is_vp8 and not (bytes(packet)[0] >> 4) & 1):  # RFC 6386: show_frame
                continue
            if packet.pts is None:
                timed = False
                break
            last_dts = packet.dts if packet.dts is not None else last_dts
            times.append(packet.pts)
            if packet.is_keyframe:
                keyframes.append(packet.pts)
    if not timed:
        return None
    pts = np.unique(np.asarray(times, dtype=np.int64))
    num_lost = max(0, num_listed - num_packets)
    declared = len(pts) + num_lost
    if num_lost and last_dts is not None:
        pts = pts[pts <= last_dts]  # between later ones, frames may be missing
    return pts, np.unique(np.asarray(keyframes, dtype=np.int64)), declared


def _counted_frames(container: InputContainer, stream: VideoStream) -> tuple[npt.NDArray[np.int64], ...]:
    """The numbers of all frames, those of the keyframes, and the decoding times of these."""
    number, keyframes = -1, []
    for number, frame in enumerate(_decoded(container, stream, FROM_START)):
        if frame.key_frame and frame.pts is not None and not frame.is_corrupt:
            keyframes.append((number, frame.pts))
    found = np.asarray(keyframes, dtype=np.int64).reshape(-1, 2)
    return np.arange(number + 1, dtype=np.int64), found[:, 0], found[:, 1]


def _decoded(
    container: InputContainer, stream: VideoStream, from_dts: int | None = None
) -> Iterator[VideoFrame]:
    """Yields the frames from the container's position on, in presentation order, without unreadable packets.

    In a container without presentation times, `from_dts` is the decoding time of the first packet to decode, and each
    frame gets the decoding time of its packet as time stamp.
    """
    packets, decode = container.demux(stream), decoder_of(stream)
    while True:
        try:
            packet = next(packets, None)
        except MemoryError:
            raise
        except av.error.FFmpegError:
            packet = None
        if packet is None:
            return
        if packet.is_corrupt:
            continue
        if from_dts is not None and packet.dts is not None:
            if packet.dts < from_dts:
                continue
            packet.pts = packet.dts
        with suppress(av.error.InvalidDataError):
            yield from (frame for frame in decode(packet) if isinstance(frame, VideoFrame))


def _stamped(decoded: Iterable[VideoFrame], timed: bool, first: int = 0) -> Iterator[tuple[int, VideoFrame]]:
    """The intact frames, each with its time stamp, or counted from `first` where the container has no times."""
    for number, frame in enumerate(decoded, first):
        stamp = frame.pts if timed else number
        if stamp is not None and not frame.is_corrupt:
            yield stamp, frame


add_former_names(__name__)
