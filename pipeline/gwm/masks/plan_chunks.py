"""Splits the inputs into chunks, the units of work: groups of still images, or consecutive frames of one video."""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from operator import itemgetter

from gwm.common.errors import NothingToDoError
from gwm.common.placement import WAITS_FOR_STORAGE
from gwm.config import SegmentConfig
from gwm.engine.job import Job
from gwm.engine.planning import (
    Plan,
    UnitGroup,
    all_units,
    attempted,
    check_size,
    clip_spans,
    frames_as_begun,
    in_runs,
    index_as_begun,
    missing_end,
    opened,
    remove_outdated,
    revision,
    whole_unit,
)
from gwm.engine.stage import Stage
from gwm.formats.dataset import unit_id
from gwm.formats.manifest import ShardEntry, input_key, input_versions, write_part
from gwm.formats.names import cutout_url, delete_image_files, delete_video, overlay_url
from gwm.inputs.checksums import UNKNOWN
from gwm.inputs.files import with_size
from gwm.inputs.kinds import TIFF_SUFFIXES, Source, suffix_of
from gwm.inputs.layouts import frames_by_video
from gwm.inputs.metadata_files import described_members
from gwm.masks.chunks import Chunk, ImageChunk, VideoChunk
from gwm.masks.routing import Router
from gwm.media.ffmpeg.index import VideoIndex
from gwm.media.frames import FrameList, all_frames
from gwm.media.runs import MOST_UNITS, RUN_FRAMES, WINDOW_CHUNKS, keyframes_before
from gwm.resume.corrections import corrected_shard
from gwm.resume.units import Input, InputVideo, Outcome, Unit
from gwm.roi import RegionsOfInterest

WHOLE_VIDEO = 2**31
"""The chunk size, covering a whole video, that earlier versions used when tracking objects."""


class PlanChunks(Stage[Input, UnitGroup[Chunk]]):
    """The stage that splits inputs into chunks, and yields the chunks that are not finished yet.

    A video's chunk lists all frames of its window, a group of chunks that are decoded together (`LoadChunk`). An
    unreadable video fails as one unit; so does the missing end of a truncated file, whose earlier frames are used. A
    video that the router defers is returned as `waiting`.
    """

    resources = WAITS_FOR_STORAGE

    def __init__(self, job: Job[SegmentConfig], router: Router | None = None) -> None:
        self._config, self._output, self._fingerprint = job.config, job.output, job.unit_fingerprint
        self._job, self._router = job, router or Router()
        self._default = self._router.default  # once, on the driver: it may read the model's files
        self._roi = RegionsOfInterest.of(job.output)

    def work(self, unit: Input) -> Iterator[UnitGroup[Chunk]]:
        """Splits a group of still images, a video or an archive into units of work; yields runs of consecutive ones."""
        if not unit.is_video:
            yield self._of_files(unit)
            return
        source = with_size(unit.sources[0])
        whole = whole_unit(input_unit([source], self._fingerprint), source)
        plans = self._plans_as_begun(source, whole, unit.begun)
        remove_outdated(self._output, unit, plans)
        if source.kind == "archive" and self._output.record.kept_types:
            self._correct_archive(whole, unit.begun, plans)
        left = [chunk for chunks, _, _ in plans for chunk in chunks if chunk.unit not in unit.settled]
        # A whole video would not fit into memory.
        if any(isinstance(chunk, VideoChunk) and chunk.chunk_images == WHOLE_VIDEO for chunk in left):
            self._output.remove(dict.fromkeys(entry.unit for entry in unit.begun))
            unit, plans = replace(unit, settled={}), self._plans_as_begun(source, whole, ())
        videos = ([each for each in chunks if isinstance(each, VideoChunk)] for chunks, _, _ in plans)
        deferred = [
            own[0].inputs[0] for own in videos if left and own and not self._is_routed(own, whole.keys)
        ]
        if deferred:
            waiting = [InputVideo(video, whole.keys) for video in deferred]
            yield [Outcome(status="skipped", num_units=0, waiting=waiting)]
            return
        for chunks, _, _ in plans:
            if any(chunk.is_video and chunk.unit not in unit.settled for chunk in chunks):
                self._delete_overlays(chunks[0].inputs[0])
        yield from in_runs(self.name(), whole, plans, unit.settled)

    def _correct_archive(
        self, whole: Unit, begun: Sequence[ShardEntry], plans: Sequence[Plan[Chunk]]
    ) -> None:
        """Gives an archive's shards today's `keep_columns`, if it or a file that describes it was written since."""
        members = {chunk.unit: chunk.inputs for chunks, _, _ in plans for chunk in chunks}
        failed = {failure.unit.unit for _, failures, _ in plans for failure in failures}
        outdated = [entry for entry in begun if entry.versions != whole.versions]
        known = [entry for entry in outdated if entry.unit in members or not entry.num_rows]
        corrected = (corrected_shard(self._output, entry, members.get(entry.unit, ())) for entry in known)
        write_part(
            self._output.url, [replace(entry, versions=whole.versions) for entry in corrected if entry]
        )
        # Members were renamed, and neither the archive's size nor its sampled checksum shows it.
        if not failed and (gone := [entry for entry in outdated if entry.unit not in members]):
            output = self._output
            for entry in (entry for entry in gone if not entry.is_video):
                delete_image_files(output.photographs_in(entry), output, [entry.unit])
            output.remove(dict.fromkeys(entry.unit for entry in gone))

    def _plans_as_begun(self, source: Source, whole: Unit, begun: Sequence[ShardEntry]) -> list[Plan[Chunk]]:
        """Splits a video or archive into chunks of the size that earlier runs used, so that results do not overlap."""
        tried: list[tuple[tuple[int, bool], list[Plan[Chunk]]]] = []
        for size in chunk_sizes(self._job):
            config = replace(
                self._config, chunk_images=size, frames=frames_as_begun(begun, self._config.frames)
            )
            if source.kind == "archive":
                plans = self._of_archive(source, whole, config)
            else:
                plans = [attempted(self.name(), whole, partial(self._plan, source, config))]
            units = {each.unit for each in all_units(plans)}
            fit = sum(entry.unit in units for entry in begun), all(e.video_units == len(units) for e in begun)
            if fit == (len(begun), True):
                return plans
            tried.append((fit, plans))
        return max(tried, key=itemgetter(0))[1]

    def _of_files(self, unit: Input) -> list[ImageChunk]:
        size, chunks = len(unit.sources) if unit.num_chunks == 1 else self._config.chunk_images, []
        for start in range(0, len(unit.sources), size):
            some = Input(sources=unit.sources[start : start + size])
            keys = b"".join(input_key(source.name, source.size_bytes) for source in some.sources)
            chunks.append(replace(self._photographs(some.sources, some.name), keys=keys))
            if any(source.row_hash for source in some.sources):  # `LoadChunk` records nothing of web images
                chunks[-1].versions = input_versions([UNKNOWN] * len(some.sources), some.sources)
        chunks[0].input_units, chunks[0].ahead = len(chunks), [source.url for source in unit.sources[size:]]
        return chunks

    def _photographs(self, sources: Sequence[Source], name: str, archive: str | None = None) -> ImageChunk:
        return ImageChunk(
            unit=input_unit(sources, self._fingerprint),
            source=name,
            names=[source.name for source in sources],
            files=FrameList(kind="files", urls=tuple(source.url for source in sources)),
            route=self._default,
            inputs=sources,
            archive=archive,
        )

    def _of_archive(self, archive: Source, whole: Unit, config: SegmentConfig) -> list[Plan[Chunk]]:
        """Splits an archive's contents into units of work, grouped so that seeking to each group costs little."""
        contents, plans = opened(
            self.name(), whole, archive, config.decode, config.keep_columns, bool(config.frames)
        )
        contents = described_members(archive, contents, config.keep_columns, config.decode)
        members, whole.notes = contents.members, contents.notes
        photographs = [member for member in members if member.kind == "image"]
        chunks: list[Chunk] = [
            self._photographs(photographs[start : start + config.chunk_images], archive.name, archive.name)
            for start in range(0, len(photographs), config.chunk_images)
        ]
        names = (member.name[len(archive.name) + 1 :] for member in photographs)
        if config.frames is None and frames_by_video(names, is_told=False):
            whole.notes = [
                *whole.notes,
                "gwm: numbered images in archives are segmented one by one; frames=true treats them as videos.",
            ]
        has_stacks = any(each.kind == "video" and suffix_of(each.url) in TIFF_SUFFIXES for each in members)
        for chunk in chunks:  # earlier versions had their first pages among the photographs
            chunk.is_revised = has_stacks
        length = min(MOST_UNITS, 1 + max(RUN_FRAMES, 4 * contents.seek_cost) // config.chunk_images)
        plans += [(chunks[start : start + length], [], None) for start in range(0, len(chunks), length)]
        for member in members:
            if member.kind != "image":
                video = Unit(unit=input_unit([member], self._fingerprint), source=member.name)
                plans.append(attempted(self.name(), video, partial(self._plan, member, config, archive.name)))
        return plans

    def _plan(self, source: Source, config: SegmentConfig, archive: str | None = None) -> Plan[Chunk]:
        index = index_of(self._job, source)
        check_size(source, index.height_px, index.width_px, config.decode)
        if not len(kept := index.selected(config.decode)):
            raise NothingToDoError(f"{source.name} has no frame between decode.start_s and decode.end_s")
        files = all_frames(source, index).pick(kept.tolist())
        video = numbered_unit(input_unit([source], self._fingerprint), index)
        of_window = {
            start: files.pick(range(start, stop)) for start, stop in window_spans(len(files), config)
        }
        starts, chunks, clock = [*of_window], list[Chunk](), index.clock(kept)
        for unit, start, stop in chunk_units(video, len(files), config):
            window = starts[bisect_right(starts, start) - 1]
            chunks.append(
                VideoChunk(
                    unit=unit,
                    source=source.name,
                    names=[source.name],
                    files=of_window[window],
                    route=self._default,
                    frame_index=kept[start:stop].tolist(),
                    pts_s=() if index.start_s is None else index.pts_s[kept[start:stop]].tolist(),
                    look=index.look if files.kind == "video" else None,
                    clock=clock,
                    video=video,
                    start=start,
                    window_start=window,
                    chunk_images=config.chunk_images,
                    height_px=index.height_px,
                    width_px=index.width_px,
                    inputs=[source],
                    archive=archive,
                    is_revised=index.is_revised,
                    as_stills=self._output.record.frames_as_stills,
                )
            )
        chunks[0].notes = [*index.notes, *self._roi.check_video(source.name, index, self._output)]
        end = Unit(unit=unit_id(video, "end"), source=source.name)
        return chunks, missing_end(self.name(), end, index), keyframes_before(index)

    def _is_routed(self, chunks: Sequence[VideoChunk], keys: bytes) -> bool:
        """Chooses the model that segments each chunk of a video; returns False if the video is put off until later."""
        routes = self._router.route(InputVideo(chunks[0].inputs[0], keys), chunks)
        if routes is None:
            return False
        for chunk, route in zip(chunks, routes, strict=True):
            chunk.route = route
        return True

    def _delete_overlays(self, source: Source) -> None:
        """Deletes a video's overlay and cut-out before more of its masks are computed, so that they are redrawn."""
        for url in (overlay_url(source, self._output), cutout_url(source, self._output)):
            delete_video(self._output.url, url)


def input_unit(sources: Sequence[Source], fingerprint: str) -> str:
    """Returns an id for a group of images or one video, from the job's fingerprint and the files' names and sizes."""
    kind = "images" if sources[0].kind == "image" else sources[0].kind
    sizes = (-1 if source.size_bytes is None else source.size_bytes for source in sources)
    return unit_id(fingerprint, kind, *(source.name for source in sources), *sizes)


def index_of(job: Job[SegmentConfig], source: Source) -> VideoIndex:
    """Returns a video's frame index, with the same timestamps and frame selection as its existing masks."""

    def units(index: VideoIndex) -> Iterator[str]:
        video = numbered_unit(input_unit([with_size(source)], job.unit_fingerprint), index)
        num_frames = len(index.selected(job.config.decode))
        for size in chunk_sizes(job):
            config = replace(job.config, chunk_images=size)
            yield from (unit for unit, _, _ in chunk_units(video, num_frames, config))

    return index_as_begun(source, job.config.decode, job.output, units)


def numbered_unit(video: str, index: VideoIndex) -> str:
    """Returns a video's id, combined with the revision (if any) of the way in which its frames are numbered."""
    return unit_id(video, *revision(index)) if revision(index) else video


def chunk_sizes(job: Job[SegmentConfig]) -> Iterator[int]:
    """Yields the numbers of images per unit of work to try: this run's, then those of other runs into this output."""
    own = job.config.chunk_images
    yield own
    yield from sorted({int(job.values.get("chunk_images") or own), *job.output.added_chunk_sizes()} - {own})
    if job.config.write_objects and not job.output.record.settings.writes_times:
        yield WHOLE_VIDEO


def chunk_units(video: str, num_frames: int, config: SegmentConfig) -> list[tuple[str, int, int]]:
    """Splits a video into chunks of consecutive frames; returns each chunk's id and frame range [start, stop)."""
    spans = clip_spans(num_frames, config.chunk_images)
    return [(unit_id(video, start, stop), start, stop) for start, stop in spans]


def window_spans(num_frames: int, config: SegmentConfig) -> list[tuple[int, int]]:
    """Returns the ranges [start, stop) of frames that are decoded together: up to RUN_FRAMES, the last a bit more."""
    chunks = clip_spans(num_frames, config.chunk_images)
    num_chunks = min(WINDOW_CHUNKS, max(1, RUN_FRAMES // config.chunk_images))
    return [(chunks[first][0], chunks[last - 1][1]) for first, last in clip_spans(len(chunks), num_chunks)]
