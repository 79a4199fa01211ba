"""The video stream of a file: which one it is, its packets, and which frames FFmpeg shows of it.

Frame n is the n-th that the decoder gives when it begins at the start of the file. Where time stamps are in order, they
tell this without decoding (`listed_frames`). Any other stream is decoded once (`counted_frames`).
"""

import errno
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
"""Containers that can be read from the first byte of any packet."""
NO_TIME = -(2**62)
MOST_REORDERED = 16
"""No codec holds back more frames than this."""
JUMP_FRAMES = 1000
"""A longer pause is a clock that was set. Amid B-frames, that may give a frame an earlier time than the one before."""
MPEG_SIZE = re.compile(rb"\0\0\x01\xb3(...)", re.DOTALL)
"""In a keyframe of MPEG-1 or MPEG-2. Where it changes, FFmpeg drops a frame."""
PLACEHOLDER_BYTES = 19
"""A packet of MPEG-4 that is no larger may only say that the picture stays."""
CHECKED_ROWS = 64
"""Rows of a picture that make its checksum."""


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
    """The video streams, without cover pictures and thumbnails."""
    pictures = Disposition.attached_pic | Disposition.timed_thumbnails
    return [stream for stream in container.streams.video if not stream.disposition & pictures]


def _preference(stream: Any) -> tuple[int, ...]:
    """Players take a stream that moves, then the file's default, then the largest."""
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
    """The frames that FFmpeg shows of these packets, in its order; it goes on after a packet that it cannot decode."""
    decode = decoder_of(stream)

    def frames_of(packet: Any) -> Iterable[Any]:
        try:
            return decode(packet)
        except MemoryError:
            raise
        except av.error.FFmpegError:
            return ()

    for packet in packets:
        yield from frames_of(packet)
    yield from frames_of(None)


def all_decoded(container: InputContainer, stream: VideoStream) -> Iterator[VideoFrame]:
    """The frames from the container's position on."""
    return decoded(packets_of(container, stream), stream)


def counted_rate(stream: VideoStream) -> Fraction:
    """The frames a second of a stream without times; a raw stream has them in its pictures alone."""
    is_raw = stream.container.format.name in ("h264", "hevc")
    return (is_raw and stream.codec_context.framerate) or stream.average_rate or Fraction(25)


def sampled_values(container: InputContainer, stream: VideoStream, count: int) -> Iterator[npt.NDArray[Any]]:
    """The `deep_values` of some frames from all over a stream, if it has such."""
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
    """What the packets of a stream say of its frames."""

    pts: Numbers
    """The time stamps of the frames, ascending, each once."""
    keyframe_pts: Numbers
    num_cut_off: int
    """Frames that the container lists, and that are missing at the end of the file."""
    is_in_order: bool
    """Whether each packet is whole and has a time of its own, in an order in which a decoder can give them."""
    begins_at_keyframe: bool
    has_delay: bool
    """Whether some frame is shown later than it is decoded, as with B-frames."""
    last_duration: int
    """Of the last packet, in ticks; 0 if it has none."""


def listed_frames(container: InputContainer, stream: VideoStream, *, may_reorder: bool) -> Listed | None:
    """The frames by their packets, which are read, not decoded; None if one has no time stamp.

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
    """Whether a packet of VP8 only serves others (RFC 6386: show_frame)."""
    return not memoryview(packet)[0] & 0x10


class Counted(NamedTuple):
    """What decoding a whole stream has found."""

    pts: Numbers
    """The time stamp of each frame, in the order in which they are shown; NO_TIME where there is none."""
    dts: Numbers
    """Likewise, the decoding time at which the decoder gives each."""
    delay: int
    """Ticks from the first frame's own packet until then."""
    checksums: Numbers
    keyframes: Numbers
    """[K, 3]: number, decoding time and position in the file of the frames at which decoding can begin."""
    num_undecodable: int
    has_damaged_packets: bool


def counted_frames(
    container: InputContainer, stream: VideoStream, after_frame: Callable[[], None]
) -> Counted:
    """The frames by decoding them all."""
    codec, stamps, is_due = stream.codec_context.name, array("q"), bytearray()
    places: dict[int, tuple[int, int]] = {}
    has_damaged_packets, packet_dts, dts, delay = False, array("q"), array("q"), 0

    def numbered() -> Iterator[Any]:
        """The packets with their number as time stamp, which their frames then have too."""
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
    """Tells a picture from others, by some rows of its first plane."""
    plane: Any = frame.planes[0]
    row_bytes, step = plane.line_size, max(1, frame.height // CHECKED_ROWS)
    if row_bytes < 0:  # stored from the bottom up
        return zlib.crc32(frame.reformat(format="gray").to_ndarray()[::step].tobytes())
    rows = np.frombuffer(plane, np.uint8, row_bytes * frame.height).reshape(-1, row_bytes)
    used_bytes = frame.width * frame.format.components[0].bits // 8  # the rest of a row may be anything
    return zlib.crc32(rows[::step, :used_bytes].tobytes())


class Place(NamedTuple):
    """How a frame is found."""

    pts: int
    """Its time stamp, or its number where frames are counted."""
    seek_pts: int
    """The same of the keyframe before it."""
    seek_dts: int | None = None
    """Where frames are counted: the keyframe's decoding time and position, and the frame's own checksum."""
    seek_bytes: int | None = None
    checksum: int | None = None


class Reader:
    """Finds the frames of a stream, in ascending order, as decoding from the start gives them.

    It jumps to keyframes, and at the first doubt about a frame begins at the start instead: an index may lead astray,
    and what a file calls a keyframe may need earlier ones.
    """

    def __init__(self, url: str, file: BinaryIO, *, timed: bool, num_threads: int, far_frames: int) -> None:
        """Frames are counted on one thread: with more, a damaged packet takes frames of others along."""
        self._open = partial(open_stream, url, file, num_threads if timed else 1)
        self._timed, self._may_jump, self._opened = timed, True, ExitStack()
        self._rewind()
        ticks = float(self._stream.average_rate or 0) * float(self._stream.time_base or 0) if timed else 1.0
        self._far = far_frames / ticks if ticks else 0.0

    def find(self, place: Place) -> VideoFrame | None:
        """The frame; None if it cannot be decoded."""
        if self._may_jump and self._next and place.seek_pts - self._next[0] > self._far:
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
        """Decodes the first frame too: its packet may tell how all others are decoded, as x264's version does."""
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

    def _jump(self, place: Place) -> None:
        """Where the container does not find the keyframe, the packets before it are read, but not decoded."""
        seek, stream = self._container.seek, self._stream
        seeks: list[Callable[[], None]]
        if self._timed:  # some containers search by decoding times, which are earlier
            seeks = [partial(seek, place.seek_pts - round(back), stream=stream) for back in (0, self._far)]
        elif place.seek_bytes is None or place.seek_dts is None:
            return
        elif self._container.format.name in STREAMS:
            seeks = [partial(seek, place.seek_bytes, unsupported_byte_offset=True)]
        else:
            seeks = [partial(seek, place.seek_dts, stream=stream)]
        seeks.append(self._rewind)
        packets = next(filter(None, (self._from_keyframe(each, place) for each in seeks)), ())
        frames = decoded(packets, self._stream)
        self._has_jumped = True
        if self._timed:
            self._go_on(_while_intact(frames, place.seek_pts), 0)
        else:
            self._go_on(dropwhile(lambda frame: not frame.key_frame, frames), place.seek_pts)

    def _from_keyframe(self, seek: Callable[[], None], place: Place) -> Iterator[Any] | None:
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
    """The frames from a keyframe on, if it is one, up to the first that is damaged."""
    for number, frame in enumerate(dropwhile(lambda frame: (frame.pts or 0) < keyframe_pts, frames)):
        if frame.is_corrupt or not (number or frame.key_frame or frame.pict_type == PictureType.I):
            return
        yield frame
