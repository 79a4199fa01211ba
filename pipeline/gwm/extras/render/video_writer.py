"""Writes videos for viewing: H.264 in an mp4 file that browsers play, and videos with a transparent background.

For browsers, odd sides become even, HDR is converted for a standard screen, and sound that they cannot play becomes
AAC.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from fractions import Fraction
from heapq import merge
from io import BytesIO
from typing import Any, Self

import av
import cv2
import numpy as np
from av.packet import Packet
from av.stream import Discard
from av.video.reformatter import ColorRange, Colorspace, ColorTrc, Interpolation

from gwm.common.errors import UnitError
from gwm.inputs.sandbox import allow_more_time
from gwm.media.ffmpeg.index import FPS, SLOWEST_BYTES_PER_S, Look
from gwm.media.video import open_video
from gwm_model.images import Image

TICKS_PER_S = 90_000
"""The rate of the video's clock, which is exact for the usual frame rates, including 30000/1001."""
BT709 = 1
"""The H.264 code for the colour primaries, transfer function and matrix of BT.709."""
LONGEST_PAUSE_S = 6 * 60 * 60
"""An mp4 file cannot show a frame for much longer, so a longer pause is left out."""
MOST_TICKS = 2**31 - 2**24
"""The longest pause in ticks, which is the tighter limit if the clock is faster than TICKS_PER_S."""
MAX_FPS = 1000
"""A higher frame rate is not copied to the output, whose clock would overflow. The frames still keep their times."""
X264 = {
    "preset": "veryfast",
    "x264-params": "me=dia:partitions=i8x8,i4x4",  # a fifth faster, and 5 % larger at the same PSNR
    "crf": "21",
    "g": "64",
    "bf": "0",
    "mbtree": "0",
}
"""The x264 options, which favour speed over size and put a keyframe every 64 frames, to which players can seek.

With B-frames, an mp4 file states a wrong length if its frame rate varies. With mbtree, equal frames sometimes give
different bytes, even with one thread.
"""
MP4 = {"movflags": "faststart", "fflags": "+bitexact"}
"""The mp4 options: the index comes first, so that a video plays while it loads, and no library version is written."""


@dataclass(frozen=True, slots=True)
class Encoding:
    """The container, codec, pixel format and encoder options with which a video is written."""

    container: str
    codec: str
    pixels: str
    """FFmpeg's name of the pixel format."""
    options: Mapping[str, str]
    threads: int = 0


# With more threads, equal frames sometimes give different bytes.
H264 = Encoding("mp4", "libx264", "yuv420p", X264, threads=1)
TRANSPARENT = {
    ".mov": Encoding("mov", "prores_ks", "yuva444p10le", {"profile": "4444", "vendor": "apl0"}),
    ".webm": Encoding(
        "webm", "libvpx-vp9", "yuva420p", {"crf": "24", "b": "0", "auto-alt-ref": "0", "cpu-used": "4"}
    ),
}
"""The encodings with transparency, by file suffix: ProRes 4444 for video editors, and VP9 for browsers."""
BT2020_TO_BT709 = np.array(
    [[1.6605, -0.5876, -0.0728], [-0.1246, 1.1329, -0.0083], [-0.0182, -0.1006, 1.1187]], np.float32
)
"""The matrix that converts linear HDR colours to linear colours of standard video (ITU-R BT.2087)."""
SOUNDS = frozenset({"aac", "mp3", "opus", "flac"})
"""The audio codecs that browsers play in an mp4 file."""
COPIED = {"mp4": SOUNDS, "mov": {"aac", "alac", "mp3", "pcm_s16le", "pcm_s24le"}, "webm": {"opus", "vorbis"}}
"""The audio codecs that are copied unchanged, by container. Any other is re-encoded as AAC, or as Opus in WebM."""
SAMPLES_PER_S = 48_000


class VideoWriter:
    """Writes RGB or RGBA frames of one size into a video file, at ascending presentation times in seconds.

    The video begins with the first frame, and shows the last as long as the one before it. Each frame is encoded
    immediately, so that memory does not grow with the video. Equal frames give equal bytes. After an error inside
    `with`, the file is not a valid video.
    """

    def __init__(
        self,
        path: str | BytesIO,
        height_px: int,
        width_px: int,
        pixel_aspect: Fraction = Fraction(1),
        encoding: Encoding = H264,
        rate: Fraction | None = None,
    ) -> None:
        """Opens the file and its encoder. Raises UnitError if the codec cannot hold frames of this size.

        `rate` is the frame rate that the file will state.
        """
        stated = Fraction(rate or 0).limit_denominator(1001)  # 0 also where frames lie hours apart
        self._has_rate = 0 < stated <= MAX_FPS
        rate = stated if self._has_rate else Fraction(FPS)
        self._ticks_per_s = rate.numerator * -(-TICKS_PER_S // rate.numerator)  # whole ticks for each frame
        self._container = av.open(
            path, "w", format=encoding.container, options=_options_of(encoding.container)
        )
        self._stream: Any = self._container.add_stream(encoding.codec, rate, dict(encoding.options))
        self._stream.height, self._stream.width, self._stream.pix_fmt = height_px, width_px, encoding.pixels
        codec = self._stream.codec_context
        codec.time_base = self._stream.time_base = Fraction(1, self._ticks_per_s)
        codec.colorspace = codec.color_primaries = codec.color_trc = BT709  # or browsers would guess them
        codec.color_range = int(ColorRange.MPEG)
        codec.sample_aspect_ratio = pixel_aspect
        codec.thread_count = encoding.threads
        try:
            codec.open()
        except (
            av.error.ValueError,
            av.error.ExternalError,
            av.error.InvalidDataError,
            av.error.PatchWelcomeError,
        ) as error:
            raise UnitError(
                f"{encoding.container} cannot hold frames of {width_px} x {height_px} pixels"
            ) from error
        self.began_s, self._left_out = 0.0, 0
        self._tick, self._usual = -1, round(self._ticks_per_s / rate)
        self._shown_for = self._usual
        self._last: Any = None
        """The latest packet, which is held back until the next one tells how long it lasts."""
        self.num_frames = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        with self._container:
            if kind is None:
                self._mux([*self._stream.encode(None), None])

    @property
    def has_left_out_time(self) -> bool:
        """Whether a pause between two frames was too long for the file."""
        return self._left_out > 0

    def add(self, time_s: float, image: Image) -> None:
        """Writes the next frame."""
        frame = _frame(image, self._stream.pix_fmt)
        frame.pts, frame.time_base = self._next_tick(time_s), Fraction(1, self._ticks_per_s)
        self._mux(self._stream.encode(frame))

    def add_encoded(self, time_s: float, encoded: bytes, *, is_keyframe: bool) -> None:
        """Writes the next frame from a packet that a `PartEncoder` of the same size and `Look` has encoded."""
        packet: Any = Packet(encoded)
        packet.stream, packet.time_base = self._stream, Fraction(1, self._ticks_per_s)
        packet.pts = packet.dts = self._next_tick(time_s)
        packet.is_keyframe = is_keyframe
        self._mux([packet])

    def _next_tick(self, time_s: float) -> int:
        if not self.num_frames:
            self.began_s = time_s
        tick = round((time_s - self.began_s) * self._ticks_per_s) - self._left_out
        if tick - self._tick > min(LONGEST_PAUSE_S * self._ticks_per_s, MOST_TICKS):
            self._left_out += tick - self._tick - self._usual
            tick = self._tick + self._usual
        on_beat = round(tick / self._usual) * self._usual  # some containers round times to milliseconds
        is_on_beat = self._has_rate and abs(on_beat - tick) <= self._ticks_per_s / 1000
        tick = max(self._tick + 1, on_beat if is_on_beat else tick)
        if self.num_frames:
            self._shown_for = tick - self._tick
        self._tick = tick
        self.num_frames += 1
        return tick

    def _mux(self, packets: Iterable[Any]) -> None:
        for packet in packets:
            if self._last is not None:
                self._last.duration = self._shown_for if packet is None else packet.pts - self._last.pts
                self._container.mux(self._last)
            self._last = packet


class PartEncoder(VideoWriter):
    """Encodes some frames of a video as H.264, so that several workers can share the video."""

    def __init__(self, height_px: int, width_px: int, look: Look) -> None:
        super().__init__(BytesIO(), height_px, width_px, look.pixel_aspect, H264, look.rate)
        self.packets: list[tuple[bytes, bool]] = []
        """Each frame's packet, and whether it is a keyframe. The list is complete after the `with` block."""

    def _mux(self, packets: Iterable[Any]) -> None:
        self.packets += [(bytes(each), each.is_keyframe) for each in packets if each is not None]


@contextmanager
def encoding_errors() -> Iterator[None]:
    """Turns FFmpeg's errors in writing a video into UnitError.

    OSError and MemoryError pass through, because a full disk or a lack of memory is not the video's fault.
    """
    try:
        yield
    except (OSError, MemoryError):
        raise
    except av.error.FFmpegError as error:
        raise UnitError(f"FFmpeg cannot write its rendered video ({error.strerror})") from error


def _options_of(container: str) -> dict[str, str]:
    return {"fflags": MP4["fflags"]} if container == "webm" else MP4


def _frame(image: Image, pixels: str) -> av.VideoFrame:
    given = "rgba" if image.shape[2] == 4 else "rgb24"
    return av.VideoFrame.from_ndarray(np.ascontiguousarray(image), format=given).reformat(
        format=pixels,
        dst_colorspace=Colorspace.ITU709,
        dst_color_range=ColorRange.MPEG,
        interpolation=Interpolation.AREA | Interpolation.ACCURATE_RND | Interpolation.BITEXACT,
        threads=1,
    )


class StandardRange:
    """Converts HDR pictures to the brightness and colours that players show on a standard screen.

    Other pictures are unchanged. FFmpeg's own conversion takes seconds before the first picture.
    """

    def __init__(self, look: Look) -> None:
        self._transfer = look.transfer
        code = np.linspace(0, 1, 256)
        if look.transfer == ColorTrc.SMPTE2084:  # PQ
            root = code ** (1 / 78.84375)
            light = (np.maximum(root - 0.8359375, 0) / (18.8515625 - 18.6875 * root)) ** (1 / 0.1593017578125)
            white = 203 / 10_000
        else:  # HLG
            light = np.where(
                code <= 0.5, code**2 / 3, (np.exp((code - 0.55991073) / 0.17883277) + 0.28466892) / 12
            )
            light, white = light**1.2, 0.265**1.2
        self._light = (light / white).astype(np.float32)
        """The linear light of each 8-bit value, where reference white, as of paper, is 1 (ITU-R BT.2408)."""

    def __call__(self, image: Image) -> Image:
        """Returns a picture [H, W, 3] in standard dynamic range. A fourth channel is kept unchanged."""
        if self._transfer not in (ColorTrc.SMPTE2084, ColorTrc.ARIB_STD_B67):
            return image
        light = np.clip(cv2.transform(cv2.LUT(image[..., :3], self._light), BT2020_TO_BT709), 0, 1)
        return np.dstack([cv2.convertScaleAbs(cv2.pow(light, 1 / 2.2), alpha=255), image[..., 3:]])


def copy_sound(video: str, began_s: float, silent: str, path: str, container: str = "mp4") -> bool:
    """Writes the video `silent` to `path` with the sound of `video` from `began_s` on, and returns whether it has any.

    Without sound, nothing is written. Raises UnitError if the sound cannot be read.
    """
    with open_video(video) as (given, pictures), av.open(silent) as drawn:
        sounds = [each for each in given.streams.audio if each.codec_context is not None]
        if not sounds:
            if given.streams.audio:
                raise UnitError("FFmpeg does not know its format")
            return False
        allow_more_time(given.size / SLOWEST_BYTES_PER_S)
        pictures.discard = Discard.all
        with av.open(path, "w", format=container, options=_options_of(container)) as target:
            own = drawn.streams.video[0]
            copies: dict[Any, Any] = {own: target.add_stream_from_template(own)}
            copies[own].metadata.update({name.lower(): value for name, value in own.metadata.items()})
            copies[own].codec_context.framerate = own.average_rate
            encoders = {}
            for sound in sounds:
                if sound.codec_context.codec.canonical_name in COPIED[container]:
                    copies[sound] = target.add_stream_from_template(sound)
                else:
                    layout = "mono" if sound.codec_context.channels == 1 else "stereo"
                    codec = "libopus" if container == "webm" else "aac"
                    encoders[sound] = target.add_stream(codec, SAMPLES_PER_S, layout=layout)
            packets = _packets(drawn.demux(), 0.0), _packets(given.demux(sounds), began_s)
            for _, packet in merge(*packets, key=lambda timed: timed[0]):
                if packet.stream in copies:
                    packet.stream = copies[packet.stream]
                    target.mux(packet)
                else:
                    target.mux(_encoded_anew(packet, encoders[packet.stream]))
            for encoder in encoders.values():
                target.mux(encoder.encode(None))
    return True


def _encoded_anew(packet: "Packet[Any]", encoder: Any) -> list[Any]:
    """Re-encodes an audio packet and returns the new packets. A damaged packet gives none."""
    with suppress(av.error.InvalidDataError):
        return [made for frame in packet.decode() for made in encoder.encode(frame)]
    return []


def _packets(packets: "Iterator[Packet[Any]]", began_s: float) -> "Iterator[tuple[float, Packet[Any]]]":
    """Yields each packet with its time in seconds from `began_s`, and shifts its time stamps to match.

    Packets that end before `began_s` are left out. As with the video frames, a track continues without a gap where its
    clock restarts or jumps by hours.
    """
    shifts: dict[int, int] = {}
    latest: dict[int, tuple[int, int]] = {}  # by track: the time stamp and the duration of a packet
    for packet in packets:
        tick_s, stamp = float(packet.time_base or 1), packet.pts if packet.dts is None else packet.dts
        if stamp is None or packet.size == 0:
            continue
        track = packet.stream_index
        shift = shifts.setdefault(track, round(began_s / tick_s))
        before, duration = latest.get(track, (stamp - 1, 1))
        if not 0 < stamp - before <= LONGEST_PAUSE_S / tick_s:
            shift = shifts[track] = shift + stamp - before - duration
        if (packet.duration or 0) * tick_s > LONGEST_PAUSE_S:
            packet.duration = duration
        latest[track] = stamp, packet.duration or duration
        packet.pts, packet.dts = (stamp if packet.pts is None else packet.pts) - shift, stamp - shift
        if packet.pts + (packet.duration or 0) >= 0:
            yield packet.dts * tick_s, packet
