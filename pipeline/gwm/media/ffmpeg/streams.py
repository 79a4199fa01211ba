"""The video stream of a file: which one it is, its packets, and which frames FFmpeg shows of it.

Frame n is the n-th that the decoder gives when it begins at the start of the file. Where time stamps are in order, they
tell this without decoding (`listed_frames`). Any other stream is decoded once (`counted_frames`).
"""

import errno
import math
import re
import zlib
from array import array
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from fractions import Fraction
from functools import partial
from itertools import chain, dropwhile, islice
from typing import Any, BinaryIO, NamedTuple

import av.error
import numpy as np
import numpy.typing as npt
from av.container import InputContainer
from av.stream import Disposition
from av.video.frame import PictureType, VideoFrame
from av.video.stream import VideoStream

from gwm.common.errors import UnitError
from gwm.inputs.files import present
from gwm.io.storage_errors import server_status
from gwm.media.ffmpeg.mp4 import Tables
from gwm.media.ffmpeg.pixels import decoder_of, deep_values, is_deep

Numbers = npt.NDArray[np.int64]

NO_OTHER_FILES = {"protocol_whitelist": "none"}
"""Security: a playlist that is named like a video must not make FFmpeg open other files or URLs."""
STREAMS = frozenset({"mpegts", "mpeg", "mpegvideo", "m4v", "h264", "hevc", "mjpeg", "jpeg_pipe", "flv"})
"""The container formats in which decoding can start at the byte offset of any packet."""
RAW_FPS = 25
"""The rate at which FFmpeg plays a raw stream that states none."""
NO_TIME = -(2**62)
MOST_REORDERED = 16
"""The maximum number of frames that any codec holds back for reordering."""
JUMP_FRAMES = 1000
"""A gap of more frames than this is a clock jump, which among B-frames can put timestamps out of order."""
MPEG_SIZE = re.compile(rb"\0\0\x01\xb3(...)", re.DOTALL)
"""Matches the frame size in an MPEG-1 or MPEG-2 keyframe. FFmpeg drops a frame where the size changes."""
PLACEHOLDER_BYTES = 19
"""An MPEG-4 packet of at most this size may be a placeholder that only repeats the previous frame."""
CHECKED_ROWS = 64
"""The number of pixel rows from which a frame's checksum is computed."""


@contextmanager
def errors_of(url: str) -> Iterator[None]:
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


@contextmanager
def open_stream(
    url: str, file: BinaryIO | Tables, num_threads: int = 1, **options: str
) -> Iterator[tuple[InputContainer, VideoStream]]:
    """Yields the container of an open file, and the stream that a player plays."""
    file.seek(0)
    # Titles need not be UTF-8.
    with av.open(file, options=NO_OTHER_FILES | options, metadata_errors="replace") as container:
        stream = max(video_streams(container), key=_preference, default=None)
        if stream is None:
            raise UnitError(f"{url} has no video stream")
        if stream.codec_context is None:
            raise UnitError(f"{url} is in a format that FFmpeg cannot decode")
        stream.codec_context.thread_count = num_threads
        stream.thread_type = "AUTO"
        yield container, stream


def video_streams(container: InputContainer) -> list[VideoStream]:
    """Returns a container's video streams, without cover art and thumbnails."""
    pictures = Disposition.attached_pic | Disposition.timed_thumbnails
    return [stream for stream in container.streams.video if not stream.disposition & pictures]


def _preference(stream: Any) -> tuple[int, ...]:
    """Ranks streams as players do: moving video first, then the file's default, then the largest."""
    if stream.codec_context is None:
        return ()
    moves = stream.frames != 1 and not stream.disposition & Disposition.still_image
    return moves, bool(stream.disposition & Disposition.default), stream.width * stream.height


def packets_of(container: InputContainer, stream: VideoStream) -> Iterator[Any]:
    """The packets from the container's position on, as far as they can be read."""
    try:
        for packet in container.demux(stream):
            if packet.size:
                yield packet
    except MemoryError:
        raise
    except (av.error.FFmpegError, IndexError):  # the latter: PyAV, after a stream that begins amid the file
        return


def decoded(packets: Iterable[Any], stream: VideoStream) -> Iterator[VideoFrame]:
    """Yields the frames that FFmpeg decodes from these packets, in display order, skipping undecodable packets."""
    decode = decoder_of(stream)
    for packet in chain(packets, [None]):  # None drains the decoder
        try:
            yield from decode(packet)
        except MemoryError:
            raise
        except av.error.FFmpegError:
            continue


def all_decoded(container: InputContainer, stream: VideoStream) -> Iterator[VideoFrame]:
    """Yields the decoded frames from the container's current position on."""
    return decoded(packets_of(container, stream), stream)


def counted_rate(stream: VideoStream) -> Fraction:
    """Returns the frame rate of a stream without timestamps. Raw H.264 and HEVC state it only in the bitstream."""
    is_raw = stream.container.format.name in ("h264", "hevc")
    return (is_raw and stream.codec_context.framerate) or stream.average_rate or Fraction(RAW_FPS)


def sampled_values(container: InputContainer, stream: VideoStream, count: int) -> Iterator[npt.NDArray[Any]]:
    """Yields the stored values of `count` evenly spaced frames, if the stream has a high bit depth (`is_deep`)."""
    if stream.format is None or not is_deep(stream.format):
        return
    for number in range(count):
        if number:
            with suppress(av.error.FFmpegError):
                container.seek(
                    (container.start_time or 0) + (container.duration or 0) * number // (count - 1)
                )
        yield from map(deep_values, islice(all_decoded(container, stream), 1))


class Listed(NamedTuple):
    """The frames of a stream, as listed from its packets without decoding."""

    pts: Numbers
    """The time stamps of the frames, ascending, each once."""
    keyframe_pts: Numbers
    num_cut_off: int
    """Frames that the container lists, and that are missing at the end of the file."""
    is_in_order: bool
    """Whether all packets are intact and have distinct timestamps, in an order that a decoder can output."""
    begins_at_keyframe: bool
    has_delay: bool
    """Whether some frame is shown later than it is decoded, as with B-frames."""
    last_duration: int
    """The last packet's duration in time-base ticks; 0 if it has none."""


def listed_frames(container: InputContainer, stream: VideoStream, *, may_reorder: bool) -> Listed | None:
    """Lists the frames from the stream's packets, without decoding. Returns None if one has no timestamp.

    The container's own index would not do: it has decoding times, which differ from presentation times wherever there
    are B-frames.
    """
    num_listed, codec, sizes = len(stream.index_entries), stream.codec_context.name, set[bytes]()
    stamps, keys, hidden, damaged = array("q"), array("q"), array("q"), array("q")
    last_dts, has_delay, duration = None, False, 0
    for packet in packets_of(container, stream):
        pts, dts = packet.pts, packet.dts
        if packet.is_corrupt:
            damaged.append(len(stamps))
            continue
        if codec == "vp8" and _is_hidden(packet):
            num_listed -= 1
            continue
        if pts is None:
            return None
        if packet.is_discard:  # by an edit list
            hidden.append(len(stamps))
        elif dts is not None:
            last_dts, has_delay = dts, has_delay or dts != pts
        if packet.is_keyframe:
            keys.append(len(stamps))
            if codec in ("mpeg1video", "mpeg2video") and (size := MPEG_SIZE.match(bytes(packet))):
                sizes.add(size[1])
        stamps.append(pts)
        duration = packet.duration or 0
    every, key_places = np.asarray(stamps, np.int64), np.asarray(keys, np.int64)
    shown = np.unique(np.delete(every, hidden))
    num_shown, num_missing = len(shown), max(0, num_listed - len(every))
    if num_missing and last_dts is not None:
        shown = shown[shown <= last_dts]  # between later ones, frames may be missing
    is_whole = len(sizes) < 2 and (not damaged or (num_missing > 0 and damaged[0] == len(every)))
    return Listed(
        pts=shown,
        keyframe_pts=np.unique(every[key_places]),
        num_cut_off=num_shown + num_missing - len(shown),
        is_in_order=is_whole and _is_in_order(every, key_places, may_reorder),
        begins_at_keyframe=0 in keys[:1],
        has_delay=has_delay,
        last_duration=duration,
    )


def _is_in_order(pts: Numbers, keyframes: Numbers, may_reorder: bool) -> bool:
    order = np.argsort(pts, kind="stable")
    steps = np.diff(pts[order])
    after_jumps = (
        order[1:][steps > JUMP_FRAMES * np.sort(steps)[len(steps) // 2 :][:1]] if may_reorder else ()
    )
    return bool(
        steps.all()
        and (order - np.arange(len(pts)) <= MOST_REORDERED * may_reorder).all()
        and (np.maximum.accumulate(pts)[keyframes] == pts[keyframes]).all()
        and all(place in keyframes for place in after_jumps)
    )


def _is_hidden(packet: Any) -> bool:
    """Whether a VP8 packet is a reference frame that is never displayed (RFC 6386: show_frame)."""
    return not memoryview(packet)[0] & 0x10


class Counted(NamedTuple):
    """The frames of a stream, as found by decoding all of it."""

    pts: Numbers
    """The time stamp of each frame, in the order in which they are shown; NO_TIME where there is none."""
    dts: Numbers
    """The decoding timestamp at which the decoder outputs each frame; NO_TIME if there is none."""
    delay: int
    """The decoder's delay in ticks, from the first frame's packet to that frame's output."""
    checksums: Numbers
    keyframes: Numbers
    """[K, 3]: number, decoding time and position in the file of the frames at which decoding can begin."""
    num_undecodable: int
    has_damaged_packets: bool


def counted_frames(
    container: InputContainer, stream: VideoStream, after_frame: Callable[[], None]
) -> Counted:
    """Lists a stream's frames by decoding all of them, and calls `after_frame` after each."""
    codec, stamps, is_due = stream.codec_context.name, array("q"), bytearray()
    places: dict[int, tuple[int, int]] = {}
    has_damaged_packets, packet_dts, dts, delay = False, array("q"), array("q"), 0

    def numbered() -> Iterator[Any]:
        """Yields the packets with their PTS replaced by their index, so that each decoded frame names its packet."""
        nonlocal has_damaged_packets
        for number, packet in enumerate(packets_of(container, stream)):
            has_damaged_packets |= packet.is_corrupt
            is_placeholder = codec == "mpeg4" and packet.size <= PLACEHOLDER_BYTES
            is_due.append(
                not (packet.is_discard or is_placeholder or (codec == "vp8" and _is_hidden(packet)))
            )
            stamps.append(NO_TIME if packet.pts is None else packet.pts)
            packet_dts.append(packet.dts or 0)
            if packet.is_keyframe and packet.pos is not None:
                places[number] = stamps[-1] if packet.dts is None else packet.dts, packet.pos
            packet.pts = number
            yield packet

    pts, checksums, keyframes = array("q"), array("q"), []
    for frame in decoded(numbered(), stream):
        if (packet := frame.pts) is not None:
            for own in range(packet, min(len(is_due), packet + 1 + frame.interlaced_frame)):
                is_due[own] = False  # each field may have a packet
            if frame.key_frame and not frame.is_corrupt and packet in places:
                keyframes.append((len(pts), *places[packet]))
            if not pts and frame.dts is not None:
                delay = frame.dts - packet_dts[packet]
        dts.append(NO_TIME if frame.dts is None else frame.dts)
        pts.append(NO_TIME if packet is None else stamps[packet])
        checksums.append(checksum(frame))
        after_frame()
    at_position = Counter(position for _, position in places.values())  # an edit list may play a part twice
    return Counted(
        pts=np.asarray(pts, np.int64),
        dts=np.asarray(dts, np.int64),
        delay=delay,
        checksums=np.asarray(checksums, np.int64),
        keyframes=np.array([key for key in keyframes if at_position[key[2]] == 1], np.int64).reshape(-1, 3),
        num_undecodable=max(0, min(sum(is_due), len(stamps) - len(pts))),
        has_damaged_packets=has_damaged_packets,
    )


def checksum(frame: VideoFrame) -> int:
    """Returns a CRC of some rows of a frame's first plane, to recognise the frame after a seek."""
    plane: Any = frame.planes[0]
    row_bytes, step = plane.line_size, max(1, frame.height // CHECKED_ROWS)
    if row_bytes < 0:  # stored from the bottom up
        return zlib.crc32(frame.reformat(format="gray").to_ndarray()[::step].tobytes())
    rows = np.frombuffer(plane, np.uint8, row_bytes * frame.height).reshape(-1, row_bytes)
    used_bytes = frame.width * frame.format.components[0].bits // 8  # the rest of a row may be anything
    return zlib.crc32(rows[::step, :used_bytes].tobytes())


class SeekPoint(NamedTuple):
    """The information that is needed to seek to a frame and verify it."""

    pts: int
    """The frame's timestamp, or its index in a video without usable timestamps."""
    seek_pts: int
    """The timestamp or index of the keyframe before the frame."""
    seek_dts: int | None = None
    """The keyframe's decoding timestamp. It and the next two fields are set only without usable timestamps."""
    seek_bytes: int | None = None
    checksum: int | None = None


class Reader:
    """Reads frames of a stream in ascending order, with the same result as decoding from the start.

    It seeks to keyframes, but restarts from the beginning if a frame looks wrong, because a container's index may be
    wrong, and a declared keyframe may depend on earlier frames.
    """

    def __init__(self, url: str, file: BinaryIO, *, timed: bool, num_threads: int, far_frames: int) -> None:
        """Untimed streams are decoded on one thread, because with more, a damaged packet loses other frames too."""
        self._open = partial(open_stream, url, file, num_threads if timed else 1)
        self._timed, self._may_jump, self._opened = timed, True, ExitStack()
        self._rewind()
        ticks = float(self._stream.average_rate or 0) * float(self._stream.time_base or 0) if timed else 1.0
        self._far = far_frames / ticks if ticks else 0.0

    def find(self, place: SeekPoint, next_seek_pts: float = -math.inf) -> VideoFrame | None:
        """Returns the frame at `place`, or None if it cannot be decoded.

        `next_seek_pts` is the keyframe of the next call. If that is far, a wanted keyframe is decoded alone, without
        the later packets that a decoder reads before it gives out a frame.
        """
        if self._may_jump and self._next and place.seek_pts - self._next[0] > self._far:
            is_alone = place.pts == place.seek_pts and next_seek_pts - place.pts > self._far
            if not (is_alone and self._timed and self._decode_alone(place)):
                self._jump(place)
        frame = self._advance(place.pts)
        if self._has_jumped and (frame is None or not (self._timed or checksum(frame) == place.checksum)):
            self._may_jump = False
            self._rewind()
            return self._advance(place.pts)
        return frame

    def close(self) -> None:
        """Closes the container."""
        self._opened.close()

    def _rewind(self) -> None:
        """Reopens the stream and decodes frame 0, whose packet may affect all others (as x264's version does)."""
        self._opened.close()
        self._container, self._stream = self._opened.enter_context(self._open())
        self._has_jumped = False
        self._go_on(all_decoded(self._container, self._stream), 0)
        self.first_size_px = self._next and (self._next[1].width, self._next[1].height)

    def _go_on(self, frames: Iterator[VideoFrame], first_number: int) -> None:
        stamped = ((frame.pts, frame) for frame in frames if frame.pts is not None)
        self._frames = stamped if self._timed else enumerate(frames, first_number)
        self._next = next(self._frames, None)

    def _advance(self, pts: int) -> VideoFrame | None:
        while self._next and self._next[0] < pts:
            self._next = next(self._frames, None)
        return self._next[1] if self._next and self._next[0] == pts else None

    def _decode_alone(self, place: SeekPoint) -> bool:
        """Decodes only a keyframe's packet; returns whether that is a whole frame. A field may have its own packet."""
        self._jump(place, num_packets=1)
        return self._next is not None and not self._next[1].interlaced_frame

    def _jump(self, place: SeekPoint, num_packets: int | None = None) -> None:
        """Seeks to a frame's keyframe. If seeking fails, it skips packets from the start without decoding them."""
        seek, stream = self._container.seek, self._stream
        seeks: list[Callable[[], None]]
        if self._timed:  # some containers search by decoding times, which are earlier
            # A variable rate may be far below its mean.
            steps = (0, *(self._far * 2**power for power in range(8)))
            seeks = [partial(seek, place.seek_pts - round(back), stream=stream) for back in steps]
        elif place.seek_bytes is None or place.seek_dts is None:
            return
        elif self._container.format.name in STREAMS:
            seeks = [partial(seek, place.seek_bytes, unsupported_byte_offset=True)]
        else:
            seeks = [partial(seek, place.seek_dts, stream=stream)]
        seeks.append(self._rewind)
        packets = next(filter(None, (self._from_keyframe(each, place) for each in seeks)), ())
        frames = decoded(islice(packets, num_packets), self._stream)
        self._has_jumped = True
        if self._timed:
            self._go_on(_while_intact(frames, place.seek_pts), 0)
        else:
            self._go_on(dropwhile(lambda frame: not frame.key_frame, frames), place.seek_pts)

    def _from_keyframe(self, seek: Callable[[], None], place: SeekPoint) -> Iterator[Any] | None:
        try:
            seek()
        except (av.error.FFmpegError, OverflowError):
            return None
        self._stream.codec_context.flush_buffers()
        wanted = place.seek_pts if self._timed else place.seek_bytes
        packets = packets_of(self._container, self._stream)
        for packet in packets:
            own = packet.pts if self._timed else packet.pos
            if packet.is_keyframe and own is not None and own >= wanted:
                return chain([packet], packets) if own == wanted else None
        return None


def _while_intact(frames: Iterator[VideoFrame], keyframe_pts: int) -> Iterator[VideoFrame]:
    """Yields the frames from a keyframe up to the first corrupt one, or nothing if it is not a true keyframe."""
    for number, frame in enumerate(dropwhile(lambda frame: (frame.pts or 0) < keyframe_pts, frames)):
        if frame.is_corrupt or not (number or frame.key_frame or frame.pict_type == PictureType.I):
            return
        yield frame
