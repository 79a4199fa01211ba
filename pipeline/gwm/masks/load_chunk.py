"""Decodes the images or video frames of one unit of work (a chunk), and any sample frames of their shots."""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from gwm.common.console import Progress, printable, without_secrets
from gwm.common.errors import UnitError
from gwm.common.placement import SHARES_A_CPU
from gwm.config import DecodeLimits, SegmentConfig
from gwm.engine.job import Job
from gwm.engine.planning import clip_spans
from gwm.engine.stage import Stage
from gwm.formats.flow_reader import read_video_flow
from gwm.formats.manifest import input_versions
from gwm.inputs.checksums import UNKNOWN, checksum, checksum_of_bytes
from gwm.inputs.files import is_bucket_object, read_if_small
from gwm.inputs.kinds import Source, is_web, member_at
from gwm.inputs.sandbox import decoding_notes, each_sandboxed, sandboxed
from gwm.inputs.web import Downloads, Fetched
from gwm.masks.chunks import Chunk, FrameSpec, ImageChunk, LoadedChunk, LoadedImages, VideoChunk
from gwm.media.frames import FrameList, channels_last
from gwm.media.images import downscale_fetched, read_downscaled_and_resized
from gwm.media.video import MissingFramesError, close_video
from gwm_model.flow.shots import find_shots
from gwm_model.images import Downscaled, Image, InputSize, as_pixels, downscaled_size, encode_image
from gwm_model.stills import Downscaler

UNDECODABLE = "this frame cannot be decoded"
OBJECTS_AHEAD = 8
"""Number of images prefetched from a bucket while others are decoded; an S3 client has ten connections."""
PIXELS_AT_ONCE = 2**23
"""Frames that are read as still images are decoded at their full size, in groups of so many pixels. For each larger
group, the decoding process would map new memory, which takes nearly as long as decoding it."""


class LoadChunk(Stage[Chunk, LoadedChunk]):
    """The pipeline stage that reads and decodes a chunk: a group of still images, or consecutive video frames."""

    resources = SHARES_A_CPU

    def __init__(self, job: Job[SegmentConfig]) -> None:
        self._config, self._loader = job.config, ChunkLoader(job)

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
        is_cropped = not unit.as_stills and self._config.refine.runs("crop_refinement")
        if is_cropped and self._config.placement.segment_images.num_gpus:
            # The GPU's worker would take 3 ms a frame.
            loaded = replace(loaded, decoded=[*map(as_pixels, loaded.pictures)])
        yield LoadedChunk(unit, loaded)


class ChunkLoader:
    """Decodes chunks of images or frames; caches a longer span of video if the model needs sample (anchor) frames.

    A chunk's anchor frames may lie in later chunks, and where keyframes are rare, reading them separately would decode
    the video twice.
    """

    def __init__(self, job: Job[SegmentConfig]) -> None:
        if job.model is None:
            raise ValueError("segmenting needs a model")
        self._job, self._config, self._model = job, job.config, job.model
        self._held: tuple[str, int] = "", 0
        self._chunks: dict[int, LoadedImages | UnitError] = {}
        """The decoded chunks of the cached window, by the position of their first frame in it."""
        self._ahead = _begun((), job.config.decode)
        self.num_threads = 1

    def load(self, chunk: Chunk) -> LoadedImages:
        """Returns a chunk's images. Raises UnitError if none of a video chunk's frames can be decoded."""
        if isinstance(chunk, ImageChunk):
            return self._load_images(chunk)
        start = chunk.start - chunk.window_start
        spec = chunk.route.frame_spec(self._job, (chunk.height_px, chunk.width_px))
        if spec.needs_anchors and not chunk.as_stills:
            if self._held != (chunk.video, chunk.window_start):
                self._held = chunk.video, chunk.window_start
                self._chunks = self._load_window(chunk, spec)
            loaded = self._chunks[start]
        else:
            loaded = self._load_frames(chunk, spec, range(start, start + len(chunk.frame_index)))
        chunk.notes = [*chunk.notes, *chunk.files.notes(chunk.source, self._config.decode)]
        if not chunk.is_continued:
            self._held, self._chunks = ("", 0), {}
            if chunk.files.kind == "video":
                sandboxed(self._config.decode, close_video)
        if isinstance(loaded, UnitError):
            raise loaded
        if self._config.flow is not None:
            positions = loaded.readable(chunk.frame_index)
            loaded.flow = read_video_flow(self._config.flow, chunk.names[0], positions)
        if spec.decoding_share:
            Progress.within_unit(spec.decoding_share, chunk.unit)
        return loaded

    def _load_images(self, chunk: ImageChunk) -> LoadedImages:
        """Reads still images, and records their checksums in the chunk's `versions` unless they are in an archive."""
        if chunk.ahead:
            self._ahead.close()
            self._ahead = _begun([*chunk.files.urls, *chunk.ahead], self._config.decode)
        checksums: dict[str, int] | None = None if chunk.archive or not chunk.inputs else {}
        loaded = load_stills(chunk.files, ahead=self._ahead, checksums=checksums, **self._still_options())
        if checksums:
            chunk.versions = input_versions(
                (checksums.get(each.url, UNKNOWN) for each in chunk.inputs), chunk.inputs
            )
        return loaded

    def _still_options(self) -> dict[str, Any]:
        """Returns the arguments with which a chunk's images or frames are read as still images."""
        config, as_frames = self._config, self._job.output.record.settings.prepares_stills_as_frames
        tiles = int(config.tiles or 1)
        downscaler = self._model.downscaler(config.refine, tiles, as_frames=as_frames)
        return {
            "limits": config.decode,
            "downscaler": downscaler,
            "num_threads": self.num_threads,
            "with_alpha": config.write_alpha and not as_frames,
        }

    def _load_window(self, chunk: VideoChunk, spec: FrameSpec) -> dict[int, LoadedImages | UnitError]:
        chunks: dict[int, LoadedImages | UnitError] = {}
        images: dict[int, Image] = {}
        for start, stop in clip_spans(len(chunk.files), chunk.chunk_images or self._config.chunk_images):
            chunks[start] = loaded = self._load_frames(chunk, spec, range(start, stop))
            if isinstance(loaded, LoadedImages) and loaded.images is not None:
                images |= zip(loaded.readable(range(start, stop)), loaded.images, strict=True)
        if images:
            _add_shots(chunks, images, self._config.anchor_frames)
        return chunks

    def _load_frames(self, chunk: VideoChunk, spec: FrameSpec, positions: range) -> LoadedImages | UnitError:
        """Decodes a range of a video's frames, or returns the error; the video stays open for the next range."""
        files, size_px = chunk.files.pick(positions), (chunk.height_px, chunk.width_px)
        try:
            if chunk.as_stills:
                return load_frames_as_stills(files, size_px, **self._still_options())
            return load_frames(
                files,
                size_px,
                spec.input_px,
                self._config.decode,
                with_pictures=spec.needs_pictures,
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
    checksums: dict[str, int] | None = None,
    with_alpha: bool = False,
) -> LoadedImages:
    """Reads and downscales still images, one at a time; an unreadable image gets an entry in `errors`.

    Web images are downloaded concurrently, unless `ahead` is already prefetching them. Images in buckets are
    prefetched. `checksums` is filled with each file's checksum, by URL. `with_alpha` also fills `for_alpha`.
    """
    downloads = ahead if ahead and ahead.begins_with(_on_web(files.urls)) else _begun(files.urls, limits)

    def fetch(url: str) -> tuple[str, Fetched | None]:
        content = read_if_small(url) if is_bucket_object(url) else downloads.result(url)
        if checksums is not None and not is_web(url):
            source = Source(url=url, name=url, kind="image")
            checksums[url] = checksum_of_bytes(content) if isinstance(content, bytes) else checksum(source)
        return url, content

    num_ahead = OBJECTS_AHEAD if any(map(is_bucket_object, files.urls)) else 0  # archives are read in order
    read = each_sandboxed(
        limits,
        downscale_fetched,
        files.urls,
        [downscaler, Downscaler()] if with_alpha else [downscaler],
        limits.skip_noai is not False,  # for addresses in the rows of Parquet files
        num_threads=num_threads,
        fetch=fetch,
        release=downloads.release,
        num_ahead=num_ahead,
    )
    loaded, found = _collected(read)
    for_alpha = [images[1] for images, _ in found if with_alpha]
    return replace(loaded, pictures=[images[0] for images, _ in found], for_alpha=for_alpha)


def _on_web(urls: Sequence[str]) -> list[str]:
    return [url for url in dict.fromkeys(urls) if is_web(url) and member_at(url) is None]


def _begun(urls: Sequence[str], limits: DecodeLimits) -> Downloads:
    skips = limits.skip_noai is not False
    return Downloads(
        _on_web(urls), timeout_s=limits.url_timeout_s, max_bytes=limits.max_pixels, skip_noai=skips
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
    errors, pictures, for_alpha = list[str](), list[Downscaled](), list[Image]()
    for span in clip_spans(len(files), max(1, PIXELS_AT_ONCE // math.prod(size_px))):
        some = files.pick(range(*span))
        try:
            loaded = load_frames(some, size_px, size_px, limits, with_pictures=False, keep_open=True)
        except MissingFramesError:
            if span[1] == len(files) and not pictures:
                raise
            loaded = LoadedImages(sizes_px=(), errors=[UNDECODABLE] * len(some))
        errors += loaded.errors
        for frame in map(channels_last, loaded.frames):
            pictures.append(downscaler(frame))
            for_alpha += [as_pixels(Downscaler()(frame))] if with_alpha else []
    return LoadedImages(
        sizes_px=[size_px] * len(files), errors=errors, pictures=pictures, for_alpha=for_alpha
    )


def load_frames(
    files: FrameList,
    size_px: tuple[int, int],
    inputs: InputSize | tuple[int, int],
    limits: DecodeLimits,
    *,
    with_pictures: bool = True,
    keep_open: bool = False,
    num_threads: int = 1,
) -> LoadedImages:
    """Reads video frames, both at the network's input size and downscaled. Raises UnitError if a video file fails."""
    input_px = inputs.for_image(*size_px) if isinstance(inputs, InputSize) else inputs
    if files.kind == "files":
        read = each_sandboxed(
            limits, read_downscaled_and_resized, files.urls, *input_px, num_threads=num_threads
        )
        loaded, found = _collected(read)
        images = np.stack([each[2] for each in found]) if found else np.empty((0, 3, *input_px), np.uint8)
        return replace(loaded, images=images, pictures=[each[0] for each in found])
    sizes_px = (input_px, downscaled_size(*size_px))[: 1 + with_pictures]
    errors = [""] * len(files)
    if files.kind == "video":
        try:
            images, *pictures = files.decode(sizes_px, limits, keep_open=keep_open)
        except MissingFramesError as error:
            if len(error.positions) == len(files):
                raise
            errors = [UNDECODABLE * (place in error.positions) for place in range(len(files))]
            intact = files.pick([place for place, reason in enumerate(errors) if not reason])
            images, *pictures = intact.decode(sizes_px, limits, keep_open=keep_open)
    else:
        images, *pictures = (files.read(*size, limits) for size in sizes_px)
    return LoadedImages(
        images=images,
        sizes_px=[size_px] * len(files),
        errors=errors,
        pictures=[encode_image(frame.transpose(1, 2, 0)) for size in pictures for frame in size],
    )


def _collected(results: Iterable[tuple[Any, ...] | UnitError]) -> tuple[LoadedImages, list[tuple[Any, ...]]]:
    """Gathers the sizes and errors of files that were read; the size is the second value of each file's result.

    It also returns the result of each readable file.
    """
    sizes, errors, found = list[tuple[int, int]](), list[str](), list[tuple[Any, ...]]()
    for result in results:
        if isinstance(result, UnitError):
            sizes.append((0, 0))
            errors.append(printable(without_secrets(str(result))))
        else:
            sizes.append(result[1])
            errors.append("")
            found.append(result)
    return LoadedImages(sizes_px=sizes, errors=errors), found


def _add_shots(
    chunks: dict[int, LoadedImages | UnitError], images: dict[int, Image], anchor_frames: int
) -> None:
    """Splits decoded frames into shots; gives each chunk its frames' shot numbers and those shots' sample frames."""
    positions = sorted(images)
    shots = find_shots((images[position].transpose(1, 2, 0) for position in positions), anchor_frames)
    shot_of = {position: number for number, shot in enumerate(shots) for position in positions[shot.frames]}
    for start, chunk in chunks.items():
        if isinstance(chunk, UnitError) or chunk.images is None or not len(chunk.images):
            continue
        chunk.shots = [shot_of[start + own] for own in chunk.readable(range(len(chunk.errors)))]
        present = range(chunk.shots[0], chunk.shots[-1] + 1)
        chunk.anchor_shots = [number for number in present for _ in shots[number].anchors]
        anchors = (images[positions[each]] for number in present for each in shots[number].anchors)
        chunk.anchors = np.stack([*anchors])
