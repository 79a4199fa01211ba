"""Splits the inputs into chunks, the units of work: groups of still images, or consecutive frames of one video."""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import chain, filterfalse, product
from typing import NamedTuple

from gwm.common.errors import NothingToDoError, UnitError
from gwm.common.placement import WAITS_FOR_STORAGE
from gwm.config import SegmentConfig
from gwm.engine.job import Job
from gwm.engine.planning import (
    Plan,
    UnitGroup,
    all_units,
    attempted,
    check_rate,
    check_size,
    clip_spans,
    frames_as_begun,
    in_runs,
    index_of,
    missing_end,
    opened,
    revision,
    whole_unit,
)
from gwm.engine.stage import Stage
from gwm.formats.dataset import unit_id
from gwm.formats.manifest import ShardEntry, input_key, input_versions, write_part
from gwm.formats.names import cutout_url, delete_image_files, delete_video, overlay_url
from gwm.inputs.checksums import UNKNOWN
from gwm.inputs.contents import Contents
from gwm.inputs.files import with_size
from gwm.inputs.kinds import ANIMATION_SUFFIXES, Source, member_at, suffix_of
from gwm.inputs.layouts import frames_by_video
from gwm.inputs.metadata_files import described_members
from gwm.inputs.positions import joined_as_begun
from gwm.inputs.repeats import is_repeat
from gwm.masks.chunks import Chunk, ImageChunk, StandIns, VideoChunk
from gwm.media.ffmpeg.index import VideoIndex
from gwm.media.frames import FrameList, all_frames
from gwm.media.runs import MOST_UNITS, RUN_FRAMES, WINDOW_CHUNKS, keyframes_before
from gwm.resume.corrections import corrected_shard
from gwm.resume.members import members_by_unit, with_earlier_members
from gwm.resume.units import Input, Unit
from gwm.roi import RegionsOfInterest

IMAGES_PER_SEEK_COST = 4
"""A worker reads this many times an archive's `seek_cost` in images at a stretch, so that seeking costs little."""


class _Fit(NamedTuple):
    """How well the chunks of one size agree with the units that earlier runs wrote of an input; greater is better."""

    num_matching: int
    """How many of the written units are among the planned ones."""
    has_same_total: bool
    """Whether the earlier runs split the input into as many units."""


class PlanChunks(Stage[Input, UnitGroup[Chunk]]):
    """The stage that splits inputs into chunks, and yields the chunks that are not finished yet.

    A video's chunk lists all frames of its window, a group of chunks that are decoded together (`LoadChunk`). An
    unreadable video fails as one unit; so does the missing end of a truncated file, whose earlier frames are used.
    """

    resources = WAITS_FOR_STORAGE

    def __init__(self, job: Job[SegmentConfig], stand_ins: StandIns | None = None) -> None:
        self._job = job
        self._config = job.config
        self._output = job.output
        self._fingerprint = job.unit_fingerprint
        self._stand_ins = stand_ins
        self._roi = RegionsOfInterest.of(job.output)

    def work(self, unit: Input) -> Iterator[UnitGroup[Chunk]]:
        """Splits a group of still images, a video or an archive into units of work; yields runs of consecutive ones."""
        if not unit.is_video:
            yield self._plan_image_files(unit)
            return
        source = with_size(unit.sources[0])
        if source.members:
            whole, plans = self._plan_listed_members(source, unit.begun)
        else:
            whole = whole_unit(input_unit([source], self._fingerprint), source)
            plans = self._plans_as_begun(source, whole, unit.begun)
        if source.kind == "archive" and not source.members and self._output.record.kept_types:
            outdated = [entry for entry in unit.begun if entry.versions != whole.versions]
            self._update_kept_columns(outdated, plans, whole.versions)
            self._remove_renamed_members(outdated, plans)

        for chunks in _chunks_by_video(plans):
            if any(chunk.unit not in unit.settled for chunk in chunks):
                self._delete_overlays(chunks[0].inputs[0])
                if self._stand_ins:
                    _choose_predictors(chunks, whole.keys, self._stand_ins)
        yield from in_runs(self.name(), whole, plans, unit.settled)

    def _plan_listed_members(
        self, archive: Source, begun: Sequence[ShardEntry]
    ) -> tuple[Unit, list[Plan[Chunk]]]:
        """Plans the members that a list names, and those that earlier lists named. Returns the archive's unit too.

        Images stay in the chunks that earlier runs wrote, so a longer list costs only its further rows.
        """
        config = self._config
        earlier = members_by_unit(self._output, begun)
        searched = Unit(unit=input_unit([archive], self._fingerprint), source=archive.name)
        wanted = with_earlier_members(archive, chain(*earlier.values()))
        contents, plans = opened(
            self.name(), searched, wanted, config.decode, config.keep_columns, fetches=True
        )
        contents = described_members(wanted, contents, config.keep_columns, config.decode)
        whole = replace(whole_unit(searched.unit, archive, contents.checksum), notes=contents.notes)
        images = {member.name: member for member in contents.members if member.kind == "image"}
        groups = [[images.pop(name) for name in names if name in images] for names in earlier.values()]
        groups += _in_chunks([*images.values()], config.chunk_images)
        plans += self._plan_archived_images(archive, contents, filter(None, groups), config.chunk_images)
        for member in contents.members:
            if member.kind != "image":
                plans += [
                    self._plan_archived_video(archive, member, self._config_as_begun(member, begun), begun)
                ]
        self._update_begun_members(archive, begun, plans, whole.versions)
        return whole, plans

    def _config_as_begun(self, video: Source, begun: Sequence[ShardEntry]) -> SegmentConfig:
        """Returns the config with the size of chunks in which earlier runs began a video."""
        own = {entry.unit for entry in begun if entry.num_rows and entry.source == video.name}
        configs = [
            replace(self._config, chunk_images=size) for size in (chunk_sizes(self._job) if own else ())
        ]
        for config in configs if configs[1:] else ():
            with suppress(UnitError):
                if own <= {chunk.unit for chunk in self._plan_video(video, config, begun)[0]}:
                    return config
        return self._config

    def _update_begun_members(
        self, archive: Source, begun: Sequence[ShardEntry], plans: Sequence[Plan[Chunk]], versions: bytes
    ) -> None:
        """Brings an archive's earlier units up to date with its list: their keys, their columns and their total."""
        num_units, listed = len(all_units(plans)), {f"{archive.name}/{each.path}" for each in archive.members}
        inputs = {
            chunk.unit: [each for each in chunk.inputs if each.name in listed] for chunk in _chunks_in(plans)
        }
        if not inputs:
            return  # the archive cannot be read now
        outdated = (entry for entry in begun if (entry.versions, entry.video_units) != (versions, num_units))
        corrected = (corrected_shard(self._output, entry, inputs.get(entry.unit, ())) for entry in outdated)
        write_part(
            self._output.url,
            [replace(each, versions=versions, video_units=num_units) for each in corrected if each],
        )

    def _update_kept_columns(
        self, outdated: Sequence[ShardEntry], plans: Sequence[Plan[Chunk]], versions: bytes
    ) -> None:
        """Gives an archive's outdated shards today's `keep_columns`, and records their new `versions` in the manifest.

        A shard is outdated if the archive, or a file that describes it, was written since.
        """
        members = {chunk.unit: chunk.inputs for chunk in _chunks_in(plans)}
        updated = []
        for entry in outdated:
            if entry.num_rows and entry.unit not in members:
                continue
            corrected = corrected_shard(self._output, entry, members.get(entry.unit, ()))
            if corrected:
                updated.append(replace(corrected, versions=versions))
        write_part(self._output.url, updated)

    def _remove_renamed_members(self, outdated: Sequence[ShardEntry], plans: Sequence[Plan[Chunk]]) -> None:
        """Deletes those outdated shards of an archive that no plan has any more, with the files of their images.

        Their members were renamed, and neither the archive's size nor its sampled checksum shows it. Nothing is
        deleted if some of the archive could not be planned.
        """
        if any(failures for _, failures, _ in plans):
            return
        planned = {chunk.unit for chunk in _chunks_in(plans)}
        unplanned = [entry for entry in outdated if entry.unit not in planned]
        if not unplanned:
            return
        for entry in unplanned:
            if not entry.is_video:
                delete_image_files(self._output.photographs_in(entry), self._output)
        self._output.remove(dict.fromkeys(entry.unit for entry in unplanned))

    def _plans_as_begun(self, source: Source, whole: Unit, begun: Sequence[ShardEntry]) -> list[Plan[Chunk]]:
        """Splits a video or archive into chunks of the size that earlier runs used, so that results do not overlap.

        That is the first size that fits best to `begun`, the units that these runs wrote.
        """
        frames = frames_as_begun(begun, self._config.frames)
        plans_by_fit: dict[_Fit, list[Plan[Chunk]]] = {}
        for has_animations, size in product((True, False), chunk_sizes(self._job)):
            config = replace(self._config, chunk_images=size, frames=frames)
            if source.kind == "archive":
                plans = self._plan_archive(source, whole, config, begun, has_animations=has_animations)
            else:
                plans = [attempted(self.name(), whole, partial(self._plan_video, source, config, begun))]
            planned = {unit.unit for unit in all_units(plans)}
            fit = _Fit(
                num_matching=sum(1 for entry in begun if entry.unit in planned),
                has_same_total=all(entry.video_units == len(planned) for entry in begun),
            )
            if fit.num_matching == len(begun) and fit.has_same_total:
                return plans
            plans_by_fit.setdefault(fit, plans)
        return plans_by_fit[max(plans_by_fit)]

    def _plan_image_files(self, unit: Input) -> list[ImageChunk]:
        """Splits a group of image files into chunks. The first lists the others' images, which it prefetches."""
        size = len(unit.sources) if unit.num_chunks == 1 else self._config.chunk_images
        chunks = []
        for start in range(0, len(unit.sources), size):
            sources = unit.sources[start : start + size]
            chunk = self._image_chunk(sources, Input(sources=sources).name)
            chunk.keys = b"".join(input_key(source.name, source.size_bytes) for source in sources)
            if any(source.row_hash for source in sources):  # for a chunk that fails as a whole
                chunk.versions = input_versions([UNKNOWN] * len(sources), sources)
            chunks.append(chunk)
        chunks[0].input_units = len(chunks)
        chunks[0].ahead = [source.url for source in unit.sources[size:]]
        return chunks

    def _image_chunk(self, sources: Sequence[Source], name: str, archive: str | None = None) -> ImageChunk:
        return ImageChunk(
            unit=input_unit(sources, self._fingerprint),
            source=name,
            names=[source.name for source in sources],
            files=FrameList(kind="files", urls=tuple(source.url for source in sources)),
            inputs=sources,
            archive=archive,
        )

    def _plan_archive(
        self,
        archive: Source,
        whole: Unit,
        config: SegmentConfig,
        begun: Sequence[ShardEntry],
        *,
        has_animations: bool,
    ) -> list[Plan[Chunk]]:
        """Splits an archive's contents into units of work, grouped so that seeking to each group costs little.

        Without `has_animations`, these count among its still images, as in an archive that an earlier version began.
        """
        contents, plans = opened(
            self.name(), whole, archive, config.decode, config.keep_columns, bool(config.frames)
        )
        contents = described_members(archive, contents, config.keep_columns, config.decode)
        if not has_animations:
            members = [
                replace(each, kind="image") if suffix_of(each.url) in ANIMATION_SUFFIXES else each
                for each in contents.members
            ]
            contents = contents._replace(members=members)
        whole.notes = [*contents.notes, *_numbered_image_notes(archive, contents, config)]
        images = [member for member in contents.members if member.kind == "image"]
        # Apart, so that a further row in a metadata file changes no finished chunk.
        groups = _in_chunks([*filterfalse(is_repeat, images)], config.chunk_images)
        groups += _in_chunks([*filter(is_repeat, images)], config.chunk_images)
        plans += self._plan_archived_images(archive, contents, groups, config.chunk_images)
        for member in joined_as_begun(archive, contents.members, {entry.source for entry in begun}):
            if member.kind != "image":
                plans.append(self._plan_archived_video(archive, member, config, begun))
        return plans

    def _plan_archived_video(
        self, archive: Source, member: Source, config: SegmentConfig, begun: Sequence[ShardEntry]
    ) -> Plan[Chunk]:
        video = Unit(unit=input_unit([member], self._fingerprint), source=member.name)
        holder = archive.name if member_at(member.url) else None
        return attempted(self.name(), video, partial(self._plan_video, member, config, begun, holder))

    def _plan_archived_images(
        self, archive: Source, contents: Contents, groups: Iterable[Sequence[Source]], chunk_images: int
    ) -> list[Plan[Chunk]]:
        """Makes a chunk of each group of an archive's images; returns a plan for each run that one worker reads."""
        chunks: list[Chunk] = []
        for group in groups:
            chunk = self._image_chunk(group, archive.name, archive.name)
            chunk.fetched = {
                url: contents.fetched[url] for url in chunk.files.urls if url in contents.fetched
            }
            chunks.append(chunk)
        run_images = max(RUN_FRAMES, IMAGES_PER_SEEK_COST * contents.seek_cost)
        run_chunks = min(MOST_UNITS, 1 + run_images // chunk_images)
        runs = [chunks[start : start + run_chunks] for start in range(0, len(chunks), run_chunks)]
        return [(run, [], None) for run in runs]  # without failures or keyframes

    def _plan_video(
        self, source: Source, config: SegmentConfig, begun: Sequence[ShardEntry], archive: str | None = None
    ) -> Plan[Chunk]:
        """Indexes a video; returns all its chunks, a failure if frames are missing, and each frame's keyframe."""
        index = index_of(source, config.decode)
        check_size(source, index.height_px, index.width_px, config.decode)
        check_rate(source, index, config.decode, begun)
        selected = index.selected(config.decode)
        if not len(selected):
            raise NothingToDoError(f"{source.name} has no frame between decode.start_s and decode.end_s")
        files = all_frames(source, index).pick(selected.tolist())
        video = numbered_unit(input_unit([source], self._fingerprint), index)
        windows = window_spans(len(files), config)
        window_starts = [start for start, _ in windows]
        window_files = [files.pick(range(start, stop)) for start, stop in windows]
        clock = index.clock(selected)
        chunks: list[Chunk] = []
        for unit, start, stop in chunk_units(video, len(files), config):
            window = bisect_right(window_starts, start) - 1
            chunks.append(
                VideoChunk(
                    unit=unit,
                    source=source.name,
                    names=[source.name],
                    files=window_files[window],
                    frame_index=selected[start:stop].tolist(),
                    pts_s=() if index.stamps == "none" else index.pts_s[selected[start:stop]].tolist(),
                    look=index.look if files.kind == "video" else None,
                    clock=clock,
                    video=video,
                    start=start,
                    window_start=window_starts[window],
                    chunk_images=config.chunk_images,
                    height_px=index.height_px,
                    width_px=index.width_px,
                    inputs=[source],
                    archive=archive,
                    as_stills=self._output.record.frames_as_stills,
                )
            )
        chunks[0].notes = [*index.notes, *self._roi.check_video(source.name, index)]
        end = Unit(unit=unit_id(video, "end"), source=source.name)
        return chunks, missing_end(self.name(), end, index), keyframes_before(index)

    def _delete_overlays(self, source: Source) -> None:
        """Deletes a video's overlay and cut-out before more of its masks are computed, so that they are redrawn."""
        for url in (overlay_url(source, self._output), cutout_url(source, self._output)):
            delete_video(self._output.url, url)


def _choose_predictors(chunks: Sequence[VideoChunk], keys: bytes, stand_ins: StandIns) -> None:
    """Gives a stand-in to each of a video's chunks in which all frames have one. The others keep the job's model."""
    num_frames = sum(len(chunk.frame_index) for chunk in chunks)
    of_frames = stand_ins.of_frames(chunks[0].source, keys, chunks[0].video, num_frames)
    for chunk in chunks:
        of_chunk = of_frames[chunk.start : chunk.start + len(chunk.frame_index)]
        if all(of_chunk):
            chunk.stand_in = of_chunk[0]


def _in_chunks(images: list[Source], size: int) -> list[list[Source]]:
    return [images[start : start + size] for start in range(0, len(images), size)]


def _chunks_in(plans: Sequence[Plan[Chunk]]) -> Iterator[Chunk]:
    """Yields the chunks of all plans."""
    for chunks, _, _ in plans:
        yield from chunks


def _chunks_by_video(plans: Sequence[Plan[Chunk]]) -> Iterator[list[VideoChunk]]:
    """Yields the chunks of each video that could be planned, and leaves out the plans of still images."""
    for chunks, _, _ in plans:
        video_chunks = [chunk for chunk in chunks if isinstance(chunk, VideoChunk)]
        if video_chunks:
            yield video_chunks


def _numbered_image_notes(archive: Source, contents: Contents, config: SegmentConfig) -> list[str]:
    """Returns a note for the user if an archive's images look like video frames, and `frames` is not given."""
    prefix_length = len(f"{archive.name}/")
    paths = (member.name[prefix_length:] for member in contents.members if member.kind == "image")
    if config.frames is None and frames_by_video(paths, is_told=False):
        return [
            "gwm: numbered images in archives are segmented one by one; frames=true treats them as videos."
        ]
    return []


def input_unit(sources: Sequence[Source], fingerprint: str) -> str:
    """Returns an id for a group of images or one video, from the job's fingerprint and the files' names and sizes."""
    kind = "images" if sources[0].kind == "image" else sources[0].kind
    sizes = (-1 if source.size_bytes is None else source.size_bytes for source in sources)
    return unit_id(fingerprint, kind, *(source.name for source in sources), *sizes)


def numbered_unit(video: str, index: VideoIndex) -> str:
    """Returns a video's id, combined with the revision (if any) of the way in which its frames are numbered."""
    return unit_id(video, *revision(index)) if revision(index) else video


def chunk_sizes(job: Job[SegmentConfig]) -> Iterator[int]:
    """Yields the numbers of images per unit of work to try: this run's, then those of other runs into this output."""
    current = job.config.chunk_images
    yield current
    first = int(job.values.get("chunk_images") or current)
    recorded = {first, *job.output.added_chunk_sizes()}
    yield from sorted(recorded - {current})


def chunk_units(video: str, num_frames: int, config: SegmentConfig) -> list[tuple[str, int, int]]:
    """Splits a video into chunks of consecutive frames; returns each chunk's id and frame range [start, stop)."""
    spans = clip_spans(num_frames, config.chunk_images)
    return [(unit_id(video, start, stop), start, stop) for start, stop in spans]


def window_spans(num_frames: int, config: SegmentConfig) -> list[tuple[int, int]]:
    """Returns the ranges [start, stop) of frames that are decoded together: up to RUN_FRAMES, the last a bit more."""
    chunks = clip_spans(num_frames, config.chunk_images)
    chunks_per_window = min(WINDOW_CHUNKS, max(1, RUN_FRAMES // config.chunk_images))
    windows = []
    for first_chunk, stop_chunk in clip_spans(len(chunks), chunks_per_window):
        start, _ = chunks[first_chunk]
        _, stop = chunks[stop_chunk - 1]
        windows.append((start, stop))
    return windows
