"""Reads videos in two steps: `probe` indexes the frames, and `decode_frames` decodes only the requested ones."""

import configparser
import math
import posixpath
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from itertools import repeat
from typing import BinaryIO

import numpy as np
import numpy.typing as npt
from av.container import InputContainer
from av.video.frame import VideoFrame
from av.video.reformatter import VideoReformatter
from av.video.stream import VideoStream

from gwm.common.errors import GwmError, UnitError
from gwm.common.text import text_of
from gwm.inputs.animations import is_webp
from gwm.inputs.contents import frames_in_archive
from gwm.inputs.files import open_input, present
from gwm.inputs.frame_names import frames_among, is_reordered
from gwm.inputs.image_files import look_at_image, value_range_here
from gwm.inputs.kinds import FrameSpan, Source, Span, member_at
from gwm.inputs.tiff import is_tiff
from gwm.io import storage
from gwm.media.ffmpeg.index import PLAIN, Look, VideoIndex, check_limits, first_look, numbered, probe_file
from gwm.media.ffmpeg.pixels import upright
from gwm.media.ffmpeg.streams import Reader, SeekPoint, errors_of, open_stream
from gwm.media.stacks import Stack
from gwm.media.webp import WebpReader
from gwm_model.image_io.tiff.layout import Frame
from gwm_model.image_io.tiff.times import LONGEST_STEP_S, SHORTEST_STEP_S
from gwm_model.image_io.value_range import Levels

Frames = npt.NDArray[np.uint8]
"""Upright RGB frames, uint8 [T, 3, H, W]."""

FROM_START = -(2**62)
"""A time stamp before any other."""
FAR_FRAMES = 16
"""The decoder seeks only to keyframes more than this many frames ahead. For nearer ones, decoding on is as fast."""
HELD_FRAMES = 16
"""Number of frames that a clip keeps for the next one, which may begin with them."""
WIDEST_FULL_ASPECT = 4
"""Frames up to this ratio of sides get the shorter side that is asked for. RAFT's memory is quadratic in area."""


class MissingFramesError(UnitError):
    """Some of the requested frames cannot be decoded."""

    positions: Sequence[int] = ()
    """The indices of the missing frames among the requested ones."""


def probe(source: Source) -> VideoIndex:
    """Returns the frame index of a video file, TIFF stack or frame folder. Raises UnitError if it is unreadable.

    Every command reads a video through its index, so this is where it must keep its limits.
    """
    if source.span_s is not None:
        return _probe_clip(source, source.span_s)
    index = _probe_folder(source) if source.kind == "frames" else _probe_video(source)
    check_limits(source.name, len(index.pts), index.height_px, index.width_px)
    return index


def _probe_clip(source: Source, span: Span) -> VideoIndex:
    start, end = (span.start, span.stop) if isinstance(span, FrameSpan) else span
    if not start < end:
        raise UnitError(
            source.fault
            or f"the row of {source.name} has no start before its end; decode.clip_column=none reads whole videos"
        )
    index = probe(replace(source, span_s=None))
    if isinstance(span, FrameSpan):
        if start >= len(index.pts):
            raise UnitError(
                f"{source.name} begins after its video's last frame, which is {len(index.pts) - 1}"
            )
        return replace(index, span_frames=range(int(start), int(min(end, len(index.pts)))))
    if len(index.pts) and index.stamps != "none" and start > (last_s := index.times_s[-1]):
        raise UnitError(
            f"{source.name} begins after its video's last frame, at {last_s:.3f} s: clips are in seconds"
        )
    return replace(index, span_s=span)


def _probe_video(source: Source) -> VideoIndex:
    with errors_of(source.url), open_input(source.url) as file:
        if is_tiff(file):
            with closing(Stack(source.url, file)) as stack:
                index = stack.index()
        elif is_webp(file):
            index = WebpReader(source.url, file).index()
        else:
            index = probe_file(source.url, source.name, file, has_value_range=bool(value_range_here()))
        return replace(index, version=storage.version_of(file))


def size_and_look(source: Source) -> tuple[tuple[int, int], Look]:
    """Returns an input's (height, width) and display properties from its first frame, or raises UnitError."""
    if source.kind == "image":
        return look_at_image(source.url)[0], PLAIN
    index = None
    if source.kind == "video":
        with errors_of(source.url), open_input(source.url) as file:
            index = None if is_tiff(file) or is_webp(file) else first_look(source.url, source.name, file)
    index = index or probe(source)
    return (index.height_px, index.width_px), index.look


def _probe_folder(source: Source) -> VideoIndex:
    if member_at(source.url):
        members = frames_in_archive(source.url)
        return numbered(len(members), *look_at_image(members[0])[0])
    with present(source.url):
        files = [*storage.list_folder(source.url)]
    if not (urls := frames_among(files)):
        raise UnitError(
            f"{source.name} is neither a video or image that gwm reads, nor a folder of numbered images"
        )
    index = replace(numbered(len(urls), *look_at_image(urls[0])[0]), is_revised=is_reordered(files))
    return index.at_rate(_stated_rate(source.url))


def _stated_rate(folder: str) -> float | None:
    """Returns the frame rate of a folder of frames, if MOTChallenge's seqinfo.ini beside it states one."""
    info = configparser.ConfigParser(interpolation=None, strict=False)
    with suppress(GwmError, configparser.Error, ValueError):  # the folder above may be out of reach
        info.read_string(text_of(storage.read_if_present(storage.follow(folder, "../seqinfo.ini")) or b""))
        is_described = info.get("Sequence", "imDir", fallback="img1") == posixpath.basename(folder)
        rate = float(info.get("Sequence", "frameRate").replace(",", "."))
        return rate if is_described and 1 / LONGEST_STEP_S <= rate <= 1 / SHORTEST_STEP_S else None
    return None


def fitted_size(
    source_height_px: int,
    source_width_px: int,
    height_px: int | None,
    width_px: int | None,
    short_side_px: int | None = None,
) -> tuple[int, int]:
    """Returns the target height and width. A missing side follows the source's aspect ratio, rounded to even.

    If neither is given, `short_side_px` sets the shorter side; without that too, the source's size is returned. A
    source beyond WIDEST_FULL_ASPECT gets a shorter side than that, so that its area grows no further.
    """
    if height_px is None and width_px is None:
        aspect = max(source_height_px, source_width_px) / min(source_height_px, source_width_px)
        if short_side_px is not None and aspect > WIDEST_FULL_ASPECT:
            short_side_px = max(2, 2 * round(short_side_px * math.sqrt(WIDEST_FULL_ASPECT / aspect) / 2))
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
    seek_bytes: Sequence[int] = (),
    checksums: Sequence[int] = (),
    tiff_frames: Sequence[Frame] = (),
    levels: Sequence[Levels] = (),
    timed: bool,
    is_progressive: bool = False,
    version: str = "",
    size_px: tuple[int, int],
    num_threads: int = 1,
    skip_broken: bool = False,
    keep_open: bool = False,
    channels: int = 3,
) -> Frames:
    """Decodes the frames at the ascending timestamps `pts`, and returns them upright at `size_px`.

    The `seek_*` arguments and `checksums` give each frame's `SeekPoint`, and `tiff_frames` its pages in a TIFF stack.
    `levels` and `is_progressive` are those of the index. A fourth channel is alpha. Raises UnitError if the file's
    `version` has changed, or if a frame cannot be decoded, unless `skip_broken` omits it.

    With `keep_open`, the next call continues where this one ended, until `close_video`. So a long video that is read in
    clips is decoded once, even if these overlap by a few frames.
    """
    frames = np.empty((len(pts), channels, *size_px), dtype=np.uint8)
    if not pts:
        return frames
    counted = (column or repeat(None) for column in (seek_dts, seek_bytes, checksums))
    places = [*map(SeekPoint, pts, seek_pts, *counted)]
    following = [*seek_pts[1:], -math.inf if keep_open else math.inf]
    with errors_of(url), ExitStack() as cleanup:
        cleanup.callback(close_video)
        video = _open_video(url, version, timed, num_threads, pts, size_px)
        video.tiff_frames = dict(zip(pts, tiff_frames, strict=False))
        video.levels, video.is_progressive = levels, is_progressive
        missing = [i for i in range(len(pts)) if not video.read(places[i], frames[i], following[i])]
        if keep_open:
            video.hold(pts, frames, missing)
            cleanup.pop_all()
    if missing and not skip_broken:
        error = MissingFramesError(
            f"{len(missing)} of {len(pts)} frames cannot be decoded, the first at time stamp {pts[missing[0]]}"
        )
        error.positions = missing
        raise error
    return np.delete(frames, missing, axis=0) if missing else frames


class _Video:
    """An open video file that is read forwards."""

    def __init__(
        self, url: str, version: str, timed: bool, num_threads: int, size_px: tuple[int, int]
    ) -> None:
        self.file, self.size_px = (url, version), size_px
        self._passed, self._reformatter = FROM_START, VideoReformatter()
        self._held: dict[int, npt.NDArray[np.uint8]] = {}
        self.tiff_frames: dict[int, Frame] = {}
        """For a TIFF stack, the pages of the frames that are read next, by their numbers."""
        self.levels: Sequence[Levels] = ()
        """As in the video's index, like the next."""
        self.is_progressive = False
        with ExitStack() as opened:
            file = opened.enter_context(_open_file(url, version))
            self._reader: Reader | WebpReader | Stack
            if is_tiff(file):
                self._reader = Stack(url, file)
            elif is_webp(file):
                self._reader = WebpReader(url, file)
            else:
                self._reader = Reader(url, file, timed=timed, num_threads=num_threads, far_frames=FAR_FRAMES)
            opened.callback(self._reader.close)
            self._opened = opened.pop_all()

    def has_all(self, pts: Sequence[int]) -> bool:
        """Whether all these frames can be read without rewinding: each is still ahead, or cached."""
        return all(stamp > self._passed or stamp in self._held for stamp in pts)

    def hold(self, pts: Sequence[int], frames: Frames, missing: Sequence[int]) -> None:
        """Keeps copies of the last of these frames for the next clip."""
        last = set(range(max(0, len(pts) - HELD_FRAMES), len(pts))) - set(missing)
        self._held = {pts[i]: frames[i].copy() for i in last}

    def read(self, place: SeekPoint, frame: npt.NDArray[np.uint8], next_seek_pts: float) -> bool:
        """Decodes the frame at `place` into the array `frame`. Returns whether it exists."""
        if place.pts in self._held:
            frame[:] = self._held[place.pts]
            return True
        self._passed, url = place.pts, self.file[0]
        if isinstance(self._reader, Stack):
            image = self._reader.image(self.tiff_frames[place.pts], self.levels)
            decoded: VideoFrame | None = VideoFrame.from_ndarray(image)
        else:
            decoded = self._reader.find(place, next_seek_pts)
            if decoded is not None and (decoded.width, decoded.height) != self._reader.first_size_px:
                _resized.add(url)
        if decoded is None:
            return False
        channels, height_px, width_px = frame.shape
        frame[:] = upright(
            decoded,
            channels,
            height_px,
            width_px,
            self.levels,
            self._reformatter,
            is_progressive=self.is_progressive,
        )
        return True

    def close(self) -> None:
        self._opened.close()


_video: _Video | None = None
_resized: set[str] = set()
"""The URLs of videos in which a decoded frame's size differed from the first frame's."""


def _open_video(
    url: str, version: str, timed: bool, num_threads: int, pts: Sequence[int], size_px: tuple[int, int]
) -> _Video:
    """The video that is still open, if it was not yet read past the frames at `pts`; otherwise a new one."""
    global _video
    wanted = (url, version), size_px
    if _video is None or (_video.file, _video.size_px) != wanted or not _video.has_all(pts):
        close_video()
        _video = _Video(url, version, timed, num_threads, size_px)
    return _video


def close_video() -> None:
    """Closes the video that `decode_frames` has kept open."""
    global _video
    if _video is not None:
        _video.close()
        _video = None


def changes_size(url: str) -> bool:
    """Whether this process has decoded a frame of the video that has another size than its first."""
    return url in _resized


@contextmanager
def open_video(
    url: str, num_threads: int = 1, version: str = ""
) -> Iterator[tuple[InputContainer, VideoStream]]:
    """Opens a video file, and yields its container and video stream. Raises UnitError if its `version` changed."""
    with errors_of(url), _open_file(url, version) as file, open_stream(url, file, num_threads) as opened:
        yield opened


@contextmanager
def _open_file(url: str, version: str) -> Iterator[BinaryIO]:
    with open_input(url) as file:
        if version and storage.version_of(file) != version:
            replaced = UnitError(f"{url} was replaced while it was read")
            replaced.is_passing = True
            raise replaced
        yield file
