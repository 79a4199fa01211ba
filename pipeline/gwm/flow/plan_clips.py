"""Splits videos into clips, the units of work: selected frames, plus the neighbours that their flow needs.

A frame's *number* counts all frames of its video, and its *position* only those that the options of `decode` select.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain, islice
from typing import Any

from gwm.common.console import counted
from gwm.common.errors import UnitError
from gwm.common.placement import WAITS_FOR_STORAGE
from gwm.config import DecodeConfig, PrepareConfig
from gwm.engine.job import Job
from gwm.engine.planning import (
    Plan,
    UnitGroup,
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
    spread,
    whole_unit,
)
from gwm.engine.stage import Stage
from gwm.flow.bundles import Planned, VideoGroup, in_bundles
from gwm.flow.keyframes import Gops
from gwm.formats.dataset import unit_id
from gwm.formats.flow_folders import ExportedFlow, files_stamp, record_stamp
from gwm.formats.manifest import ShardEntry
from gwm.formats.record import BY_CONTENT_KEY
from gwm.inputs.files import with_size
from gwm.inputs.kinds import Source
from gwm.inputs.positions import joined_as_begun
from gwm.media.ffmpeg.index import VideoIndex
from gwm.media.frames import all_frames
from gwm.media.runs import Numbers, keyframes_before
from gwm.media.video import fitted_size
from gwm.media.video_digests import video_digest
from gwm.resume.budget import passes
from gwm.resume.units import Bundle, Clip, Ended, Input, SampledClip, Unit
from gwm.roi import RegionsOfInterest
from gwm_model.images import anchor_positions

BACKGROUND_FRAMES = 12
"""The most frames from all over its video that a sampled clip stores, without flow, to estimate backgrounds."""
NEARBY_FRAMES = 4
"""Distance in frames, to each side of a sampled frame, at which gwm checks for motion and takes background frames."""


class PlanClips(Stage[Input, UnitGroup[Clip]]):
    """The stage that splits videos into clips, and yields the clips that are not finished yet.

    A video that cannot be indexed fails as one unit; so does the missing end of a truncated file, whose earlier frames
    are used.
    """

    resources = WAITS_FOR_STORAGE

    def __init__(self, job: Job[PrepareConfig]) -> None:
        self._config = job.config
        self._output = job.output
        self._fingerprint = job.unit_fingerprint
        self._roi = RegionsOfInterest.of(job.output)
        self._exported = ExportedFlow(job.config.estimate_flow)

    def __call__(self, unit: Input | VideoGroup | Ended | Bundle) -> Iterator[Any]:
        """Plans an input; or each video of a group, whose clips it yields in bundles."""
        if isinstance(unit, VideoGroup):
            return in_bundles(self._plan_group(unit), unit.bundle_frames)
        return super().__call__(unit)

    def _plan_group(self, group: VideoGroup) -> Iterator[Planned]:
        """Plans each video of a group, and yields the units one by one."""
        for video in group.inputs:
            for planned in self(video):
                if isinstance(planned, list):
                    yield from planned
                else:
                    yield planned

    def work(self, unit: Input) -> Iterator[UnitGroup[Clip]]:
        """Yields the clips of a video, or of an archive's videos, in groups of consecutive clips."""
        source = with_size(unit.sources[0])
        if self._config.estimate_flow.files is not None and not unit.begun:
            record_stamp(self._output, source, files_stamp(self._config.estimate_flow, source))
        whole = whole_unit(self._unit_id(source, "video"), source)
        if source.kind == "archive":
            plans = self._plan_archive(source, whole, unit.begun)
        else:
            plans = [attempted(self.name(), whole, partial(self._plan_video, source, unit.begun))]
        is_sampled = self._config.decode.spread_frames is not None
        return in_runs(self.name(), whole, plans, unit.settled, unit.max_units, is_ordered=is_sampled)

    def _unit_id(self, source: Source, *part: str | int) -> str:
        """Returns the id of a part of a video, which depends on the file's name and size, and the job's options."""
        return unit_id(source.name, source.size_bytes or 0, self._fingerprint, *part)

    def _plan_archive(self, archive: Source, whole: Unit, begun: Sequence[ShardEntry]) -> list[Plan[Clip]]:
        """Returns a plan for each video in an archive, after that of a failure if the archive is damaged."""
        frames = frames_as_begun(begun, self._config.frames)
        contents, plans = opened(self.name(), whole, archive, self._config.decode, frames=frames)
        for member in joined_as_begun(archive, contents.members, {entry.source for entry in begun}):
            if member.kind != "image":
                video = Unit(unit=self._unit_id(member, "video"), source=member.name)
                plans.append(attempted(self.name(), video, partial(self._plan_video, member, begun)))
        return plans

    def _plan_video(self, source: Source, begun: Sequence[ShardEntry]) -> Plan[Clip]:
        """Indexes a video; returns all its clips, a failure if frames are missing, and each frame's keyframe."""
        index = index_of(source, self._config.decode)
        check_rate(source, index, self._config.decode, begun)
        clips = list(self._clips(source, index))
        clips[0].notes = [*index.notes, *self._roi.check_video(source.name, index)]
        end = Unit(unit=self._unit_id(source, "end", *revision(index)), source=source.name)
        return clips, missing_end(self.name(), end, index), keyframes_before(index)

    def _clips(self, source: Source, index: VideoIndex) -> Iterator[Clip]:
        """Yields a video's clips. Raises UnitError if it has no pair of frames to estimate flow for."""
        decode = self._config.decode
        gaps = self._config.estimate_flow.gaps
        selected = index.selected(decode)
        has_pair = len(selected) > min(abs(gap) for gap in gaps)
        has_exported_frame = len(selected) > 0 and self._exported.has_video(source.name)
        if not (has_pair or has_exported_frame):
            count = counted(len(selected), "frame")
            raise UnitError(
                f"{source.name} has {count} to use, so there is no pair of frames to estimate flow for"
            )
        height_px, width_px = _decoded_size(source, index, decode)
        files = all_frames(source, index)
        digest = video_digest(files, decode)
        # Joined datasets count a shard's name once, and two archives may have other videos under the same name.
        content = (
            [digest.hex()] if not source.size_bytes and self._output.record.number(BY_CONTENT_KEY) else []
        )

        def fields(positions: Sequence[int], *id_parts: str | int) -> dict[str, Any]:
            """Returns what both kinds of clip record of the frames to decode."""
            numbers = selected[positions]
            return {
                "unit": self._unit_id(source, *id_parts, *revision(index), *content),
                "source": source.name,
                "video_digest": digest,
                "frame_index": numbers.tolist(),
                "pts_s": index.stated_stamps_s[numbers].tolist(),
                "files": files.pick(numbers.tolist()),
                "height_px": height_px,
                "width_px": width_px,
                "source_height_px": index.height_px,
                "source_width_px": index.width_px,
            }

        if decode.spread_frames is not None:
            even_sampling_px = self._output.record.number("even_sampling_px")
            samples = islice(sampled_clips(index, selected, self._config, even_sampling_px), decode.max_clips)
            for number, (sampled, background) in enumerate(samples):
                positions = positions_to_decode(sampled, background, len(selected), gaps)
                yield SampledClip(
                    start=0,
                    stop=0,
                    owned=0,
                    positions=positions,
                    sampled=sampled,
                    background_positions=background,
                    **fields(positions, "sampled", number),
                )
            return
        spans = clip_spans(len(selected), decode.clip_frames)
        for number in anchor_positions(len(spans), decode.max_clips or len(spans)):
            start, stop = spans[number]
            decoded_start, decoded_stop = decoded_span(start, stop, len(selected), gaps)
            positions = list(range(decoded_start, decoded_stop))
            yield Clip(start=start, stop=stop, owned=start - decoded_start, **fields(positions, start, stop))


def sampled_clips(
    index: VideoIndex, selected: Numbers, config: PrepareConfig, even_sampling_px: int
) -> Iterator[tuple[list[int], list[int]]]:
    """Yields, for each clip of single frames, their positions and those of its background frames.

    They are spread evenly if the video has at most `even_sampling_px`, and otherwise lie near its keyframes.
    """
    decode = config.decode
    clips = chain.from_iterable(spread(clips_of_pass) for clips_of_pass in passes(len(selected), decode))
    num_pixels = int(selected[-1] - selected[0] + 1) * index.height_px * index.width_px
    if num_pixels <= even_sampling_px:
        background = anchor_positions(len(selected), BACKGROUND_FRAMES)
        return ((sampled, background) for sampled in clips)
    gops = Gops(keyframes_before(index)[selected])
    # A sampled frame needs so many earlier ones, which should not lie before its keyframe.
    lead = max(NEARBY_FRAMES, -min(config.estimate_flow.gaps))
    moved_clips = gops.sampled(clips, decode.spread_frames or 1, lead=lead)
    return ((sampled, gops.background(BACKGROUND_FRAMES, len(sampled))) for sampled in moved_clips)


def positions_to_decode(
    sampled: Sequence[int], background: Sequence[int], num_frames: int, gaps: Sequence[int]
) -> list[int]:
    """Returns the sorted positions of a clip's sampled frames, their contexts and its background frames."""
    positions = set(background)
    for position in sampled:
        positions.update(context_of(position, num_frames, gaps))
    return sorted(positions)


def context_of(position: int, num_frames: int, gaps: Sequence[int]) -> list[int]:
    """Returns the positions to decode for one sampled frame: its flow targets, and a nearby frame on each side."""
    start, stop = decoded_span(position, position + 1, num_frames, gaps)
    before = max(0, position - NEARBY_FRAMES)
    after = min(num_frames - 1, position + NEARBY_FRAMES)
    return sorted({before, *range(start, stop), after})


def decoded_span(start: int, stop: int, num_frames: int, gaps: Sequence[int]) -> tuple[int, int]:
    """Returns the range of frames to decode for the clip [start, stop), extended to include its flow targets."""
    return max(0, start + min(0, *gaps)), min(num_frames, stop + max(0, *gaps))


def _decoded_size(source: Source, index: VideoIndex, config: DecodeConfig) -> tuple[int, int]:
    """Returns the size at which a video's flow is estimated. Raises UnitError if it or the original is too large."""
    check_size(source, index.height_px, index.width_px, config)
    size = (config.height_px, config.width_px, config.short_side_px)
    height_px, width_px = fitted_size(index.height_px, index.width_px, *size)
    check_size(source, height_px, width_px, config)
    return height_px, width_px
