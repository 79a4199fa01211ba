"""Videos whose frames show their own number, with the faults of real recordings."""

import io
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from fractions import Fraction
from pathlib import Path
from typing import Any

import av
import cv2
import numpy as np
import numpy.typing as npt

BITS, SIZE_PX, STEP_MS = 8, (32, 64), 40
FORMATS = {".mkv": "matroska", ".ts": "mpegts", ".mpg": "mpeg", ".h264": "h264", ".265": "hevc"}
Edit = Callable[[list[Any]], Iterable[Any]]
"""Changes the packets of a video, whose times are milliseconds."""


def picture(number: int, size_px: tuple[int, int] = SIZE_PX) -> npt.NDArray[np.uint8]:
    """A bar for each bit of the number, above a texture that moves, so that frames need the ones before them."""
    bars = np.repeat(40 + 170 * (number >> np.arange(BITS) & 1), 8)
    texture = np.roll(128 + 60 * np.sin(np.arange(64) * np.pi / 8), number)
    grey = np.vstack([np.tile(bars, (16, 1)), np.tile(texture, (16, 1))]).astype(np.uint8)
    return np.dstack([cv2.resize(grey, size_px[::-1], interpolation=cv2.INTER_NEAREST)] * 3)


def number_in(image: npt.NDArray[Any]) -> int:
    """The number that a picture [H, W, 3] of any size shows."""
    height, width = image.shape[:2]
    bits = image[height // 4, (2 * np.arange(BITS) + 1) * width // (2 * BITS), 1] > 128
    return int(bits @ 2 ** np.arange(BITS))


def add_track(
    container: Any,
    numbers: Sequence[int],
    *,
    codec: str = "libx264",
    b_frames: int = 0,
    keyframe_every: int = 8,
    open_gop: bool = False,
    size_px: tuple[int, int] = SIZE_PX,
    start_ms: int = 1000,
) -> list[Any]:
    """Adds a track, and returns its packets."""
    own = f"scenecut=0:open-gop={int(open_gop)}:b-adapt=0:bframes={b_frames}:keyint={keyframe_every}"
    options = {
        "libx264": {"preset": "superfast", "x264-params": own},
        "libx265": {"preset": "ultrafast", "x265-params": f"{own}:log-level=none:pools=none"},
        "libvpx-vp9": {"cpu-used": "8", "deadline": "realtime"},
    }.get(codec, {"sc_threshold": "1000000000"})
    stream = container.add_stream(codec, 1000 // STEP_MS, options)
    (stream.height, stream.width), stream.pix_fmt = size_px, "yuvj420p" if codec == "mjpeg" else "yuv420p"
    context = stream.codec_context
    context.gop_size, context.thread_count = keyframe_every, 1
    context.max_b_frames = b_frames if codec in ("libx264", "libx265", "mpeg4", "mpeg2video") else 0
    packets = []
    for place, number in enumerate(numbers):
        frame = av.VideoFrame.from_ndarray(picture(number, size_px))
        frame.pts = place
        packets += stream.encode(frame)
    packets += stream.encode(None)
    for packet in packets:
        packet.pts, packet.dts = (start_ms + STEP_MS * stamp for stamp in (packet.pts, packet.dts))
        packet.time_base, packet.duration = Fraction(1, 1000), STEP_MS
    return packets


def encoded(suffix: str, numbers: Sequence[int], edit: Edit = list, **making: Any) -> bytes:
    """A file with one track."""
    file = io.BytesIO()
    with av.open(file, "w", format=FORMATS.get(suffix, suffix[1:])) as container:
        container.mux([*edit(add_track(container, numbers, **making))])
    return file.getvalue()


def shifted(first: int, by_ms: int, stop: int | None = None) -> Edit:
    """Moves the times of some packets."""

    def edit(packets: list[Any]) -> list[Any]:
        for packet in packets[first:stop]:
            packet.pts, packet.dts = packet.pts + by_ms, packet.dts + by_ms
        return packets

    return edit


def as_decoded(packets: list[Any]) -> list[Any]:
    """Stamps packets in the order of the file, as copying a raw stream into a container does."""
    for packet in packets:
        packet.pts = packet.dts
    return packets


def plain_decode(path: Path, track: int = 0) -> list[av.VideoFrame]:
    """What FFmpeg shows from the start of a file."""
    frames = []
    with av.open(str(path)) as container:
        container.streams.video[track].codec_context.thread_count = 1
        for packet in container.demux(video=track):
            with suppress(av.error.FFmpegError):
                frames += packet.decode()
    return frames
