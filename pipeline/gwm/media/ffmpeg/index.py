"""A video's index: which frames it has, and when each is shown.

Frame n is the n-th that FFmpeg shows of the stream that a player plays (`streams.py`). It is found by its time
stamp, never by `number / rate`: rates vary, B-frames are stored out of order, and edit lists hide frames. Where time
stamps are missing or out of order, frames are counted from the keyframe before them, and verified by a checksum.
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from fractions import Fraction
from functools import partial
from itertools import islice
from typing import BinaryIO, NamedTuple, cast

import numpy as np
import numpy.typing as npt
from av.container import InputContainer
from av.video.frame import VideoFrame
from av.video.reformatter import ColorTrc
from av.video.stream import VideoStream

from gwm.common.errors import UnitError
from gwm.common.limits import MAX_VIDEO_ASPECT, MAX_VIDEO_FRAMES
from gwm.config import FrameSelection
from gwm.inputs.sandbox import allow_more_time
from gwm.media.ffmpeg import streams
from gwm.media.ffmpeg.clock import (
    UNSTATED,
    Clock,
    Seconds,
    Stamps,
    Stated,
    counted_times,
    stated_start,
    steady_times,
)
from gwm.media.ffmpeg.mp4 import Tables
from gwm.media.ffmpeg.pixels import is_combed, is_deep, quarter_turns
from gwm.media.ffmpeg.streams import Listed, Numbers, Reader, SeekPoint, open_stream
from gwm.media.video_levels import sampled_levels
from gwm_model.image_io.tiff.layout import Frame
from gwm_model.image_io.tiff.pixels import TiffFrame
from gwm_model.image_io.value_range import Levels
from gwm_model.images import anchor_positions

UNTIMED_CONTAINERS = frozenset({"avi"})
UNTIMED_CODECS = frozenset({("asf", "h264"), ("asf", "hevc")})
"""(Container, codec) pairs that store only decoding times, like AVI. FFmpeg's guessed PTS for them are wrong."""
RAW_STREAMS = frozenset({"h264", "hevc", "mjpeg", "jpeg_pipe", "mpjpeg"})
"""The formats of raw streams, which have no timestamps at all."""
EARLY_FRAME_S = 1e-3
"""The tolerance when selecting frames by time, because containers round timestamps to milliseconds."""
SLOWEST_BYTES_PER_S = 1e6
"""The speed assumed for timeouts when indexing reads a whole file. A 700 MB AVI can have 180,000 frames to decode."""
SLOWEST_PIXELS_PER_S = 1e7
"""The speed assumed for timeouts when indexing decodes a whole file."""
LONGEST_LEAD_S = 600.0
"""The most audio or undecodable video that may precede the first frame. A longer gap means unrelated timestamps."""
FRAMES_TRIED = 16
"""The number of frames that are decoded to verify the timestamps that were listed from packets."""
FRAMES_JUDGED = 64
"""So many frames from all over a video that is flagged as interlaced are examined for combing."""
FPS = 24
"""The frame rate assumed for frames without timestamps, and for a single frame."""


class Look(NamedTuple):
    """A video's display properties: pixel aspect ratio, transfer function, frame rate and rotation."""

    pixel_aspect: Fraction = Fraction(1)
    """Width of a pixel by its height, once the video is upright."""
    transfer: int = ColorTrc.UNSPECIFIED
    """The H.264 code of the transfer function, which identifies HDR."""
    rate: Fraction | None = None
    """The frame rate that the file states."""
    turns: int = 0
    """Quarter turns that put the stored frames upright."""


PLAIN = Look()


@dataclass(frozen=True, slots=True, kw_only=True)
class VideoIndex:
    """Which frames a video has, in presentation order."""

    pts: npt.NDArray[np.int64]
    """Presentation time stamps in ticks of the stream, or 0, 1, 2, ... where `timed` is false."""
    pts_s: npt.NDArray[np.float64]
    """Presentation times, seconds; for frames without times, as in a folder, their numbers."""
    keyframe_pts: npt.NDArray[np.int64]
    """Time stamps at which decoding can start, ascending."""
    keyframe_dts: npt.NDArray[np.int64]
    """The keyframes' decoding timestamps, used for seeking; empty if `timed` is true."""
    timed: bool
    """Whether `pts` are the container's time stamps."""
    height_px: int
    """Height after the file's rotation, in stored pixels, which need not be square."""
    width_px: int
    declared_frames: int
    """Number of frames in the container's own index: more than len(pts) when the end of the file is missing."""
    look: Look = PLAIN
    version: str = ""
    """The file's version (`storage.version_of`). The index is not valid for any other version."""
    keyframe_bytes: Numbers = field(default_factory=lambda: np.zeros(0, np.int64))
    """Where the keyframes lie in the file; empty where `timed` is true."""
    checksums: Numbers = field(default_factory=lambda: np.zeros(0, np.int64))
    """Each frame's checksum, if the video was indexed by decoding it; otherwise empty."""
    tiff_frames: Sequence[Frame] = ()
    """For a TIFF stack, where the pages of each frame lie."""
    levels: Sequence[Levels] = ()
    """For a video with more than 8 bits, the values of some of its frames."""
    notes: Sequence[str] = ()
    """Messages for the user about how the frames were found."""
    num_undecodable: int = 0
    """The number of frames in the file that FFmpeg does not output. They get no frame index."""
    has_sound: bool = False
    is_progressive: bool = False
    """Whether the frames are flagged as interlaced, but show no combing, so that they keep all their lines."""
    is_revised: bool = False
    """Whether the frames are numbered otherwise than the first stream's packets. It is part of the shards' names."""
    start_s: float | None = None
    """The time stamp at which a player shows 0:00; None for frames without times."""
    stated: Stated = UNSTATED
    stamps: Stamps = "all"
    last_duration_s: float = 0.0
    """How long the last frame is shown; 0 if the file does not say."""
    span_s: tuple[float, float] = (0.0, np.inf)
    """The start and end in seconds of the clip that a list row selects. `selected` keeps no frames outside it."""
    span_frames: range | None = None
    """The same for a clip that is given by its frames."""

    @property
    def times_s(self) -> npt.NDArray[np.float64]:
        """The time that a player shows at each frame; frames without times play at FPS."""
        return self.pts_s / FPS if self.start_s is None else self.pts_s - self.start_s

    @property
    def stamps_s(self) -> npt.NDArray[np.float64]:
        """Each frame's time stamp; for frames without one, the time at which they play."""
        return self.times_s if self.start_s is None else self.pts_s

    @property
    def stated_stamps_s(self) -> npt.NDArray[np.float64]:
        """Each frame's time stamp; NaN if neither the input nor the user states any times."""
        return np.full(len(self.pts), np.nan) if self.stamps == "none" else self.pts_s

    def at_rate(self, frame_rate: float | None) -> "VideoIndex":
        """Returns the index retimed to a constant `frame_rate`, if one is given, and without its now unsynced audio."""
        if frame_rate is None:
            return self
        return replace(
            self,
            pts_s=np.arange(len(self.pts), dtype=np.float64) / frame_rate,
            start_s=0.0,
            stamps="all",
            last_duration_s=1 / frame_rate,
            look=self.look._replace(rate=Fraction(frame_rate)),
            has_sound=False,
        )

    def selected(self, decode: FrameSelection) -> Numbers:
        """Returns the indices of the frames that the time range, `stride` and `fps` in `decode` select."""
        index = self.at_rate(decode.frame_rate)
        times_s = index.times_s
        start_s, end_s = max(decode.start_s, self.span_s[0]), min(decode.end_s or np.inf, self.span_s[1])
        first, stop = np.searchsorted(times_s + EARLY_FRAME_S, [start_s, max(start_s, end_s)])
        if self.span_frames:
            first, stop = max(first, self.span_frames.start), min(stop, self.span_frames.stop)
        return np.asarray(
            first + kept_frames(index.stamps_s[first:stop], stride=decode.stride, fps=decode.fps)
        )

    def clock(self, numbers: Sequence[int] | Numbers) -> Clock:
        """Returns the timing (start, frame interval, end) for masks of these frames, to map them to player time."""
        times_s, kept, frame_s = self.times_s, np.asarray(numbers, np.intp), 1 / float(self.look.rate or FPS)
        steps_s = np.diff(times_s[kept])
        last_s = self.last_duration_s or min(np.diff(times_s[-3:]), default=frame_s)
        length_s = float(times_s[-1:].sum() + last_s)
        stop = kept[-1:].sum() + max(1, np.diff(kept[-2:]).sum())
        return Clock(
            self.start_s or 0.0,
            (float(np.median(steps_s)) if len(steps_s) else 0.0) or frame_s,
            *self.stated,
            stamps=self.stamps,
            num_masks=len(kept),
            end_s=float(times_s[stop]) if stop < len(times_s) else length_s,
            length_s=length_s,
        )


def kept_frames(pts_s: npt.NDArray[np.float64], *, stride: int, fps: float | None) -> npt.NDArray[np.int64]:
    """The indices of the frames to keep: every `stride`-th, or with `fps` the first frame of each 1/fps seconds.

    No frame is repeated, so a rate above the video's keeps every frame.
    """
    if fps is None or len(pts_s) == 0:
        return np.arange(0, len(pts_s), stride, dtype=np.int64)
    tick = np.floor((pts_s - pts_s[0] + EARLY_FRAME_S) * fps).astype(np.int64)
    return np.flatnonzero(np.diff(tick, prepend=tick[0] - 1)).astype(np.int64)


def check_num_frames(name: str, num_frames: int) -> None:
    """Raises UnitError if a video is too long."""
    if num_frames > MAX_VIDEO_FRAMES:
        raise UnitError(
            f"{name} has {num_frames:,} frames, and gwm reads at most {MAX_VIDEO_FRAMES:,}: split it"
        )


def check_limits(name: str, num_frames: int, height_px: int, width_px: int) -> None:
    """Raises UnitError if a video is too long or too thin."""
    check_num_frames(name, num_frames)
    if max(height_px, width_px) > MAX_VIDEO_ASPECT * min(height_px, width_px):
        raise UnitError(
            f"{name} has frames of {width_px} x {height_px} pixels, and a video's side may be at most "
            f"{MAX_VIDEO_ASPECT} times as long as the other"
        )


def first_look(url: str, name: str, file: BinaryIO) -> VideoIndex:
    """Returns an index without frames, with only the size and display properties of a video's first frame."""
    with open_stream(url, file) as (container, stream):
        return _index_like(_first_frame(name, container, stream), stream)


def _first_frame(name: str, container: InputContainer, stream: VideoStream) -> VideoFrame:
    if (first := next(streams.all_decoded(container, stream), None)) is None:
        raise UnitError(f"{name} has no frame that can be decoded")
    return first


def probe_file(url: str, name: str, file: BinaryIO, *, has_value_range: bool) -> VideoIndex:
    """The index of an open video file."""
    with open_stream(url, file) as (container, stream):
        index = _index_like(first := _first_frame(name, container, stream), stream)
        check_limits(name, len(stream.index_entries), index.height_px, index.width_px)  # before all is read
        has_pts = _has_pts(stream)
        is_other_stream = stream.index != streams.video_streams(container)[0].index
        kind, may_reorder = container.format.name, stream.codec_context.has_b_frames
        tick_s, number = float(stream.time_base or 0.0), stream.index
        start_s, stated = stated_start(container)
        raw_stamps: Stamps = "all" if stream.codec_context.framerate else "none"
    listed = None if kind in UNTIMED_CONTAINERS else _listed(url, file, kind, number, may_reorder)
    is_usual = (
        "mp4" in kind and not first.interlaced_frame and listed and (listed.has_delay or not may_reorder)
    )
    pts = None if listed is None else _shown(url, file, listed, first, is_tried=not is_usual)
    if listed is None or pts is None or not has_pts:
        index = _counted(url, file, index, listed)
    else:
        index = replace(
            index,
            pts=pts,
            pts_s=np.asarray(pts * tick_s, dtype=np.float64),
            keyframe_pts=listed.keyframe_pts,
            timed=True,
            stamps="all",
            last_duration_s=max(0, listed.last_duration) * tick_s,
            declared_frames=len(pts) + listed.num_cut_off,
            num_undecodable=len(listed.pts) - len(pts),
            is_revised=len(pts) != len(listed.pts),
        )
    is_rescaled = has_value_range and is_deep(first.format)
    return replace(
        index,
        is_revised=index.is_revised or is_other_stream or is_rescaled,
        start_s=_zero_s(index.pts_s, start_s),
        stated=stated,
        is_progressive=first.interlaced_frame and not _shows_combing(url, file, index),
        levels=sampled_levels(partial(_deep_frames, url, file)) if is_deep(first.format) else (),
        stamps=raw_stamps if kind in RAW_STREAMS else index.stamps,
    )


def _shows_combing(url: str, file: BinaryIO, index: VideoIndex) -> bool:
    """Whether any of FRAMES_JUDGED frames is combed. They are keyframes if there are enough, which spares decoding."""
    keys = index.keyframe_pts
    pts = np.intersect1d(keys, index.pts) if len(keys) >= FRAMES_JUDGED else index.pts
    allow_more_time(len(pts) * index.height_px * index.width_px / SLOWEST_PIXELS_PER_S)
    with closing(Reader(url, file, timed=index.timed, num_threads=1, far_frames=FRAMES_TRIED)) as reader:
        for stamp in pts[anchor_positions(len(pts), FRAMES_JUDGED)].tolist():
            place = SeekPoint(stamp, streams.NO_TIME)
            if (key := np.searchsorted(keys, stamp, side="right") - 1) >= 0:
                counted = (
                    ()
                    if index.timed
                    else (index.keyframe_dts[key], index.keyframe_bytes[key], index.checksums[stamp])
                )
                place = SeekPoint(stamp, *map(int, (keys[key], *counted)))
            if (frame := reader.find(place)) is not None and frame.interlaced_frame and is_combed(frame):
                return True
    return False


def _deep_frames(url: str, file: BinaryIO, count: int) -> Iterator[TiffFrame]:
    with open_stream(url, file) as opened:
        yield from (TiffFrame(values=values) for values in streams.sampled_values(*opened, count))


def _has_pts(stream: VideoStream) -> bool:
    kind = stream.container.format.name
    return kind not in UNTIMED_CONTAINERS and (kind, stream.codec_context.name) not in UNTIMED_CODECS


def _zero_s(pts_s: Seconds, stated_s: float) -> float:
    """The time stamp at which a player shows 0:00."""
    first_s = float(pts_s[:1].sum())
    return stated_s if 0 <= first_s - stated_s < LONGEST_LEAD_S else first_s


def numbered(num_frames: int, height_px: int, width_px: int) -> VideoIndex:
    """Returns the index of a sequence of images that have no timestamps and can each be read independently."""
    number = np.arange(num_frames, dtype=np.int64)
    return VideoIndex(
        pts=number,
        pts_s=number.astype(np.float64),
        keyframe_pts=number,
        keyframe_dts=number,
        timed=False,
        stamps="none",
        height_px=height_px,
        width_px=width_px,
        declared_frames=num_frames,
    )


def _index_like(first: VideoFrame, stream: VideoStream) -> VideoIndex:
    height_px, width_px = first.height, first.width
    pixel_aspect = stream.sample_aspect_ratio or Fraction(1)
    if quarter_turns(first) % 2:
        height_px, width_px, pixel_aspect = width_px, height_px, 1 / pixel_aspect
    look = Look(
        pixel_aspect, first.color_trc, stream.guessed_rate or stream.average_rate, quarter_turns(first)
    )
    return replace(
        numbered(0, height_px, width_px), look=look, has_sound=bool(stream.container.streams.audio)
    )


def _listed(url: str, file: BinaryIO, kind: str, number: int, may_reorder: bool) -> Listed | None:
    """Lists the frames from an MP4 or MOV file's sample tables, or else by reading all packets.

    The tables are not enough if they name no keyframe, or for VP8, which hides some frames. The media data is masked
    while they are read, so packets are neither probed nor parsed.
    """
    if "mp4" in kind and (tables := Tables(file)).hide_pictures():
        with open_stream(url, tables, fflags="noparse", probesize="32") as (container, _):
            stream = cast("VideoStream", container.streams[number])
            listed = streams.listed_frames(container, stream, may_reorder=may_reorder)
        if listed is not None and len(listed.keyframe_pts):
            return listed
    allow_more_time(file.seek(0, os.SEEK_END) / SLOWEST_BYTES_PER_S)
    with open_stream(url, file) as opened:
        return streams.listed_frames(*opened, may_reorder=may_reorder)


def _shown(url: str, file: BinaryIO, listed: Listed, first: VideoFrame, *, is_tried: bool) -> Numbers | None:
    """Returns the timestamps from the `first` displayed frame on, or None if only a full decode can tell them."""
    if not listed.is_in_order or first.pts is None:
        return None
    pts = listed.pts[np.searchsorted(listed.pts, first.pts) :]
    begins_well = first.key_frame or (listed.begins_at_keyframe and len(pts) == len(listed.pts))
    if not begins_well or pts[:1].tolist() != [first.pts]:
        return None
    if is_tried:
        with open_stream(url, file) as opened:
            found = [frame.pts for frame in islice(streams.all_decoded(*opened), min(FRAMES_TRIED, len(pts)))]
        return pts if found == pts[:FRAMES_TRIED].tolist() else None
    return pts


def _counted(url: str, file: BinaryIO, index: VideoIndex, listed: Listed | None) -> VideoIndex:
    """Fills in the index by decoding the whole file."""
    allow_more_time(file.seek(0, os.SEEK_END) / SLOWEST_BYTES_PER_S)
    frame_s = index.height_px * index.width_px / SLOWEST_PIXELS_PER_S
    with open_stream(url, file) as (container, stream):
        num_indexed, has_pts = len(stream.index_entries), _has_pts(stream)
        found = streams.counted_frames(container, stream, lambda: allow_more_time(frame_s))
        tick_s, step_s = float(stream.time_base or 0.0), 1.0 / float(streams.counted_rate(stream))
        kind, num_chunks = container.format.name, stream.frames
        is_whole = num_indexed >= len(found.pts) and stream.duration == num_chunks
    number = np.arange(len(found.pts), dtype=np.int64)
    times_s, stamps = counted_times(found, tick_s, step_s, has_pts=has_pts)
    look, last_s = index.look, 0.0
    if kind in RAW_STREAMS:
        times_s = np.asarray(number * step_s, np.float64)
        if listed is not None and (found.pts != streams.NO_TIME).all():
            times_s = steady_times(np.asarray(found.pts * tick_s, np.float64), found.keyframes[:, 0], step_s)
    elif kind in UNTIMED_CONTAINERS and len(number) > 1:  # an empty chunk shows the frame before it again
        shortest_s = float(np.diff(times_s).min())
        last_s = max(shortest_s, is_whole * num_chunks * tick_s - float(times_s[-1]))
        look = look._replace(rate=Fraction(1 / shortest_s).limit_denominator())
    return replace(
        index,
        pts=number,
        pts_s=times_s,
        stamps=stamps,
        look=look,
        last_duration_s=last_s,
        keyframe_pts=found.keyframes[:, 0],
        keyframe_dts=found.keyframes[:, 1],
        keyframe_bytes=found.keyframes[:, 2],
        checksums=found.checksums,
        declared_frames=len(number) + (listed.num_cut_off if listed else 0),
        num_undecodable=found.num_undecodable,
        is_revised=found.has_damaged_packets if listed is None else not np.array_equal(found.pts, listed.pts),
    )
