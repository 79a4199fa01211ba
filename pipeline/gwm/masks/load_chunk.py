"""Decodes the images or video frames of one unit of work (a chunk), and any sample frames of their shots.

A *window* is a few consecutive chunks of a video that share their sample frames.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, cast

from gwm.common.console import Progress, printable, without_secrets
from gwm.common.errors import UnitError
from gwm.common.placement import SHARES_A_CPU
from gwm.config import DecodeLimits, SegmentConfig
from gwm.engine.job import Job
from gwm.engine.planning import clip_spans
from gwm.engine.stage import Stage
from gwm.formats.manifest import input_versions
from gwm.formats.video_flow import read_video_flow
from gwm.inputs.checksums import UNKNOWN, checksum, is_sampled
from gwm.inputs.files import InputAwayError, is_bucket_object, read_if_small
from gwm.inputs.kinds import MISSING, Source, is_web, member_at
from gwm.inputs.sandbox import decoding_notes, each_sandboxed, sandboxed
from gwm.inputs.web import Downloads, Fetched
from gwm.masks.chunks import Chunk, ImageChunk, LoadedChunk, LoadedImages, VideoChunk
from gwm.media.frames import FrameList, as_pictures
from gwm.media.images import Still, downscale_fetched, read_frame
from gwm.media.video import Frames, MissingFramesError, close_video
from gwm_model.flow.shots import find_shots
from gwm_model.images import Downscaled, Image, as_pixels, downscaled_size
from gwm_model.postprocessing.carrying import FrameMotion
from gwm_model.stills import Downscaler

UNDECODABLE = "this frame cannot be decoded"
UNKNOWN_SIZE = (0, 0)
"""Stands for the height and width of an unreadable image."""
OBJECTS_AHEAD = 8
"""Number of images prefetched from a bucket while others are decoded; an S3 client has ten connections."""
PIXELS_AT_ONCE = 2**23
"""Frames that are read as still images are decoded at their full size, in groups of so many pixels. For each larger
group, the decoding process would map new memory, which takes nearly as long as decoding it."""
STAND_IN_DECODING_SHARE = 1 / 3
"""Beside so small a network as a stand-in, decoding is a third of a chunk's work, and progress shows it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FrameSpec:
    """How to load a video's frames for a model: their size, and whether sample frames or their motion are needed."""

    size_px: tuple[int, int]
    needs_anchors: bool = False
    """Whether the model chooses its foreground regions from anchor frames, which are samples of each shot."""
    needs_motion: bool = False
    """Whether the network sees only keyframes, whose masks are carried to the other frames."""


class LoadChunk(Stage[Chunk, LoadedChunk]):
    """The pipeline stage that reads and decodes a chunk: a group of still images, or consecutive video frames."""

    resources = SHARES_A_CPU

    def __init__(self, job: Job[SegmentConfig]) -> None:
        self._config = job.config
        self._loader = ChunkLoader(job)

    def load(self, device: str, num_threads: int) -> None:  # noqa: ARG002
        """Stores the number of threads for reading still images; there is no model to load."""
        self._loader.num_threads = num_threads

    def works_ahead(self, unit: Chunk) -> bool:
        """Returns whether a chunk may be decoded while earlier ones are still being processed: only video may."""
        return unit.is_video

    def work(self, unit: Chunk) -> Iterator[LoadedChunk]:
        """Decodes a chunk's images or video frames, and yields the chunk with their pixels."""
        with decoding_notes() as notes:
            loaded = self._loader.load(unit)
        unit.notes = [*unit.notes, *notes]
        yield LoadedChunk(unit, loaded)


class ChunkLoader:
    """Decodes chunks of images or frames; caches a longer span of video if the model needs sample (anchor) frames.

    A chunk's anchor frames may lie in later chunks, and where keyframes are rare, reading them separately would decode
    the video twice.
    """

    def __init__(self, job: Job[SegmentConfig]) -> None:
        if job.model is None:
            raise ValueError("segmenting needs a model")
        self._job = job
        self._config = job.config
        self._model = job.model
        self._window: tuple[str, int] | None = None
        """The video of the cached window, and the position of the window's first frame in it."""
        self._chunks: dict[int, LoadedImages | UnitError] = {}
        """The decoded chunks of the cached window, by the position of their first frame in it."""
        self._downloads = _start_downloads((), job.config.decode)
        self.num_threads = 1

    def load(self, chunk: Chunk) -> LoadedImages:
        """Returns a chunk's images. Raises UnitError if none of a video chunk's frames can be decoded."""
        loaded = (
            self._load_image_chunk(chunk) if isinstance(chunk, ImageChunk) else self._load_video_chunk(chunk)
        )
        if (
            loaded.away and chunk.was_there
        ):  # rows with this error would stay when the video or archive is back
            raise InputAwayError(loaded.errors[loaded.away[0]])
        return loaded

    def _load_video_chunk(self, chunk: VideoChunk) -> LoadedImages:
        """Returns a chunk's frames, with their flow if the job uses it. Closes the video unless a chunk follows."""
        start = chunk.start - chunk.window_start
        spec = self._frame_spec(chunk)
        if spec.needs_anchors and not chunk.as_stills:
            window = chunk.video, chunk.window_start
            if window != self._window:
                self._chunks = self._load_window(chunk, spec)
                self._window = window
            loaded = self._chunks[start]
        else:
            loaded = self._load_frames(chunk, spec, range(start, start + len(chunk.frame_index)))
        chunk.notes = [*chunk.notes, *chunk.files.notes(chunk.source, self._config.decode)]
        if not chunk.is_continued:
            self._close_video(chunk)
        if isinstance(loaded, UnitError):
            raise loaded
        if self._config.flow is not None:
            frame_numbers = loaded.readable(chunk.frame_index)
            loaded.flow = read_video_flow(self._config.flow, chunk.names[0], frame_numbers)
        if spec.needs_motion and loaded.pictures:
            positions = loaded.readable(range(chunk.start, chunk.start + len(loaded.errors)))
            loaded.motion = FrameMotion.of(loaded.frames, positions, self._model.inputs)
        if chunk.stand_in:
            Progress.within_unit(STAND_IN_DECODING_SHARE, chunk.unit)
        return loaded

    def _frame_spec(self, chunk: VideoChunk) -> FrameSpec:
        """Returns how the model that segments a chunk needs its frames."""
        size_px = chunk.height_px, chunk.width_px
        if chunk.stand_in:
            return FrameSpec(size_px=chunk.stand_in.input_px(self._model.inputs, size_px))
        return FrameSpec(
            size_px=downscaled_size(*size_px),
            needs_anchors=self._model.needs_anchors,
            needs_motion=self._config.allows_keyframes and not (chunk.as_stills or self._model.needs_anchors),
        )

    def _close_video(self, chunk: VideoChunk) -> None:
        """Frees the cached window, and the decoder of the chunk's video."""
        self._window = None
        self._chunks = {}
        if chunk.files.kind == "video":
            sandboxed(self._config.decode, close_video)

    def _load_image_chunk(self, chunk: ImageChunk) -> LoadedImages:
        """Reads still images, and records their checksums in the chunk's `versions` unless they are in an archive."""
        if chunk.ahead:
            self._downloads.close()
            self._downloads = _start_downloads([*chunk.files.urls, *chunk.ahead], self._config.decode)
        checksums: dict[str, int] | None = None if chunk.archive or not chunk.inputs else {}
        fetched, chunk.fetched = chunk.fetched, {}
        loaded = load_stills(
            chunk.files, ahead=self._downloads, fetched=fetched, checksums=checksums, **self._still_options()
        )
        if checksums is not None:
            inputs = [*chunk.inputs]
            for position in loaded.away:
                if inputs[position].version:  # a rerun must notice that it is back
                    inputs[position] = replace(inputs[position], version=MISSING)
                    checksums.pop(inputs[position].url, None)
            if checksums or loaded.away:
                chunk.versions = input_versions(
                    (checksums.get(source.url, UNKNOWN) for source in inputs), inputs
                )
        return loaded

    def _still_options(self) -> dict[str, Any]:
        """Returns the arguments with which a chunk's images or frames are read as still images."""
        config = self._config
        tiles = int(config.tiles or 1)
        downscaler = self._model.downscaler(config.refine, tiles)
        return {
            "limits": config.decode,
            "downscaler": downscaler,
            "num_threads": self.num_threads,
            "with_alpha": config.write_alpha,
        }

    def _load_window(self, chunk: VideoChunk, spec: FrameSpec) -> dict[int, LoadedImages | UnitError]:
        """Decodes all chunks of a chunk's window and finds their shots; returns them by their start in the window."""
        chunks: dict[int, LoadedImages | UnitError] = {}
        frame_at: dict[int, Image] = {}
        for start, stop in clip_spans(len(chunk.files), chunk.chunk_images or self._config.chunk_images):
            positions = range(start, stop)
            loaded = self._load_frames(chunk, spec, positions)
            chunks[start] = loaded
            if isinstance(loaded, LoadedImages):
                frame_at.update(zip(loaded.readable(positions), loaded.frames, strict=True))
        if frame_at:
            _add_shots(chunks, frame_at, self._config.anchor_frames)
        return chunks

    def _load_frames(self, chunk: VideoChunk, spec: FrameSpec, positions: range) -> LoadedImages | UnitError:
        """Decodes a range of a video's frames, or returns the error; the video stays open for the next range."""
        files = chunk.files.pick(positions)
        size_px = chunk.height_px, chunk.width_px
        try:
            if chunk.as_stills:
                return load_frames_as_stills(files, size_px, **self._still_options())
            return load_frames(
                files,
                size_px,
                spec.size_px,
                self._config.decode,
                keep_open=True,
                num_threads=self.num_threads,
            )
        except UnitError as error:
            return error


def load_stills(
    files: FrameList,
    limits: DecodeLimits,
    downscaler: Downscaler,
    num_threads: int = 1,
    *,
    ahead: Downloads | None = None,
    fetched: Mapping[str, bytes] | None = None,
    checksums: dict[str, int] | None = None,
    with_alpha: bool = False,
) -> LoadedImages:
    """Reads and downscales still images, one at a time; an unreadable image gets an entry in `errors`.

    Web images are downloaded concurrently, unless `ahead` is already prefetching them. Images in buckets are
    prefetched, and those that are `fetched` are not read again. `checksums` is filled with each file's checksum, by
    URL. `with_alpha` also fills `for_alpha`.
    """
    if ahead and not ahead.begins_with(_web_urls(files.urls)):
        ahead = None  # it fetches other images
    downloads = ahead or _start_downloads(files.urls, limits)

    def fetch(url: str) -> tuple[str, Fetched | None]:
        if fetched and url in fetched:
            return url, fetched[url]
        return url, read_if_small(url) if is_bucket_object(url) else downloads.result(url)

    num_ahead = OBJECTS_AHEAD if any(map(is_bucket_object, files.urls)) else 0  # archives are read in order
    results = each_sandboxed(
        limits,
        downscale_fetched,
        files.urls,
        [downscaler, Downscaler()] if with_alpha else [downscaler],
        limits.skip_noai is not False,  # for addresses in the rows of Parquet files
        checksums is not None,
        num_threads=num_threads,
        fetch=fetch,
        release=downloads.release,
        num_ahead=num_ahead,
    )
    if checksums is not None:
        for url, result in zip(files.urls, results, strict=True):
            checksums[url] = _checksum_of(url, result)
    stills = [result for result in results if not isinstance(result, UnitError)]
    return LoadedImages(
        sizes_px=[UNKNOWN_SIZE if isinstance(result, UnitError) else result.size_px for result in results],
        errors=[_error_message(result) for result in results],
        away=_away(results),
        pictures=[still.downscaled[0] for still in stills],
        for_alpha=[cast("Image", still.downscaled[1]) for still in stills] if with_alpha else [],
    )


def _checksum_of(url: str, result: Still | UnitError) -> int:
    """Returns the checksum of the bytes that were decoded. Only a large or an unreadable file is read again for it."""
    source = Source(url=url, name=url, kind="image")
    if isinstance(result, UnitError) or member_at(url):
        return checksum(source)
    source = replace(source, size_bytes=result.size_bytes)
    return checksum(source) if result.checksum is None or is_sampled(source) else result.checksum


def _web_urls(urls: Sequence[str]) -> list[str]:
    """Returns the distinct URLs of whole files on the web, without members of archives."""
    return [url for url in dict.fromkeys(urls) if is_web(url) and member_at(url) is None]


def _start_downloads(urls: Sequence[str], limits: DecodeLimits) -> Downloads:
    """Starts to download those of the images that are on the web."""
    skip_noai = limits.skip_noai is not False
    return Downloads(
        _web_urls(urls), timeout_s=limits.url_timeout_s, max_bytes=limits.max_pixels, skip_noai=skip_noai
    )


def load_frames_as_stills(
    files: FrameList,
    size_px: tuple[int, int],
    limits: DecodeLimits,
    downscaler: Downscaler,
    num_threads: int = 1,
    *,
    with_alpha: bool = False,
) -> LoadedImages:
    """Reads video frames as `load_stills` would read PNGs of them. A video file stays open, or raises UnitError."""
    if files.kind == "files":
        return load_stills(files, limits, downscaler, num_threads, with_alpha=with_alpha)
    errors: list[str] = []
    downscaled: list[Downscaled] = []
    for_alpha: list[Image] = []
    frames_at_once = max(1, PIXELS_AT_ONCE // math.prod(size_px))
    for start, stop in clip_spans(len(files), frames_at_once):
        group = files.pick(range(start, stop))
        try:
            loaded = load_frames(group, size_px, size_px, limits, keep_open=True)
        except MissingFramesError:
            are_all_missing = stop == len(files) and not downscaled
            if are_all_missing:
                raise
            loaded = LoadedImages(sizes_px=(), errors=[UNDECODABLE] * len(group))
        errors += loaded.errors
        for frame in loaded.frames:
            downscaled.append(downscaler(frame))
            if with_alpha:
                for_alpha.append(as_pixels(Downscaler()(frame)))
    return LoadedImages(
        sizes_px=[size_px] * len(files), errors=errors, pictures=downscaled, for_alpha=for_alpha
    )


def load_frames(
    files: FrameList,
    size_px: tuple[int, int],
    loaded_px: tuple[int, int],
    limits: DecodeLimits,
    *,
    keep_open: bool = False,
    num_threads: int = 1,
) -> LoadedImages:
    """Reads video frames of `size_px`, resized to `loaded_px`. Raises UnitError if a video file fails."""
    if files.kind == "files":
        return _load_frame_files(files.urls, loaded_px, limits, num_threads)
    if files.kind == "video":
        frames, errors = _decode_intact_frames(files, loaded_px, limits, keep_open=keep_open)
    else:
        frames, errors = files.read(*loaded_px, limits), [""] * len(files)
    return LoadedImages(sizes_px=[size_px] * len(files), errors=errors, pictures=as_pictures(frames))


def _decode_intact_frames(
    files: FrameList, size_px: tuple[int, int], limits: DecodeLimits, *, keep_open: bool
) -> tuple[Frames, list[str]]:
    """Decodes a video file's intact frames; also returns every frame's error, or an empty string.

    Raises MissingFramesError if no frame is intact.
    """
    try:
        return files.read(*size_px, limits, keep_open=keep_open), [""] * len(files)
    except MissingFramesError as missing:
        if len(missing.positions) == len(files):
            raise
        errors = [UNDECODABLE if position in missing.positions else "" for position in range(len(files))]
        intact = files.pick([position for position, error in enumerate(errors) if not error])
        return intact.read(*size_px, limits, keep_open=keep_open), errors


def _load_frame_files(
    urls: Sequence[str], size_px: tuple[int, int], limits: DecodeLimits, num_threads: int
) -> LoadedImages:
    """Reads frames that are image files, and resizes them."""
    results = each_sandboxed(limits, read_frame, urls, *size_px, num_threads=num_threads)
    return LoadedImages(
        sizes_px=[UNKNOWN_SIZE if isinstance(result, UnitError) else result[1] for result in results],
        errors=[_error_message(result) for result in results],
        away=_away(results),
        pictures=[result[0] for result in results if not isinstance(result, UnitError)],
    )


def _away(results: Sequence[object]) -> list[int]:
    """Returns the positions of the results which say that a file was not there."""
    return [position for position, result in enumerate(results) if isinstance(result, InputAwayError)]


def _error_message(result: object) -> str:
    """Returns the message to store if reading a file resulted in an error, and else an empty string."""
    return printable(without_secrets(str(result))) if isinstance(result, UnitError) else ""


def _add_shots(
    chunks: dict[int, LoadedImages | UnitError], frame_at: dict[int, Image], anchor_frames: int
) -> None:
    """Splits decoded frames into shots; gives each chunk its frames' shot numbers and those shots' sample frames.

    The keys of `chunks` and `frame_at` are positions in their window. `frame_at` has only the readable frames.
    """
    positions = sorted(frame_at)
    frames = [frame_at[position] for position in positions]
    shots = find_shots(frames, anchor_frames)
    shot_at: dict[int, int] = {}
    for number, shot in enumerate(shots):
        shot_at |= dict.fromkeys(positions[shot.frames], number)
    for start, chunk in chunks.items():
        if isinstance(chunk, UnitError) or not chunk.pictures:
            continue
        readable_positions = chunk.readable(range(start, start + len(chunk.errors)))
        chunk.shots = [shot_at[position] for position in readable_positions]
        anchors = []
        anchor_shots = []
        for number in range(chunk.shots[0], chunk.shots[-1] + 1):
            for index in shots[number].anchors:
                anchors.append(frames[index])
                anchor_shots.append(number)
        chunk.anchors = anchors
        chunk.anchor_shots = anchor_shots
