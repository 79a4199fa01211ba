"""Splits videos into clips, the units of work: selected frames, plus the neighbours that their flow needs."""

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import islice, repeat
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
    check_size,
    clip_spans,
    frames_as_begun,
    in_runs,
    index_as_begun,
    missing_end,
    opened,
    remove_outdated,
    revision,
    spread,
    whole_unit,
)
from gwm.engine.stage import Stage
from gwm.flow.bundles import Planned, VideoGroup, in_bundles
from gwm.flow.keyframes import Gops
from gwm.formats.dataset import unit_id
from gwm.inputs.files import with_size
from gwm.inputs.kinds import Source
from gwm.media.ffmpeg.index import VideoIndex
from gwm.media.frames import all_frames
from gwm.media.runs import Numbers, keyframes_before
from gwm.media.video import fitted_size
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
        self._config, self._output, self._fingerprint = job.config, job.output, job.unit_fingerprint
        self._roi = RegionsOfInterest.of(job.output)

    def __call__(self, unit: Input | VideoGroup | Ended | Bundle) -> Iterator[Any]:
        """Plans an input; or each video of a group, whose clips it yields in bundles."""
        if isinstance(unit, VideoGroup):
            return in_bundles(self._of_group(unit), unit.bundle_frames)
        return super().__call__(unit)

    def _of_group(self, group: VideoGroup) -> Iterator[Planned]:
        for each in group.inputs:
            for made in self(each):
                yield from made if isinstance(made, list) else [made]

    def work(self, unit: Input) -> Iterator[UnitGroup[Clip]]:
        """Yields the clips of a video, or of an archive's videos, in groups of consecutive clips."""
        source = with_size(unit.sources[0])
        whole = whole_unit(self._unit(source, "video"), source)
        if source.kind != "archive":
            plans = [attempted(self.name(), whole, partial(self._plan, source))]
        else:
            frames = frames_as_begun(unit.begun, self._config.frames)
            contents, plans = opened(self.name(), whole, source, self._config.decode, frames=frames)
            for member in contents.members:
                if member.kind != "image":
                    video = Unit(unit=self._unit(member, "video"), source=member.name)
                    plans.append(attempted(self.name(), video, partial(self._plan, member)))
        num_removed = remove_outdated(self._output, unit, plans)
        max_units = None if unit.max_units is None else unit.max_units + num_removed
        is_sampled = self._config.decode.spread_frames is not None
        return in_runs(self.name(), whole, plans, unit.settled, max_units, is_ordered=is_sampled)

    def _unit(self, source: Source, *part: str | int) -> str:
        return unit_id(source.name, source.size_bytes or 0, self._fingerprint, *part)

    def _plan(self, source: Source) -> Plan[Clip]:
        decode = self._config.decode

        def units(index: VideoIndex) -> Iterator[str]:
            spans = clip_spans(len(index.selected(decode)), decode.clip_frames)
            return (self._unit(source, *span, *revision(index)) for span in spans)

        index = index_as_begun(source, decode, self._output, units)
        clips = list(self._clips(source, index))
        clips[0].notes = [*index.notes, *self._roi.check_video(source.name, index, self._output)]
        end = Unit(unit=self._unit(source, "end", *revision(index)), source=source.name)
        return clips, missing_end(self.name(), end, index), keyframes_before(index)

    def _clips(self, source: Source, index: VideoIndex) -> Iterator[Clip]:
        """Yields a video's clips. Raises UnitError if it has no pair of frames to estimate flow for."""
        decode, gaps = self._config.decode, self._config.estimate_flow.gaps
        kept = index.selected(decode)
        if len(kept) <= min(abs(gap) for gap in gaps):
            count = counted(len(kept), "frame")
            raise UnitError(
                f"{source.name} has {count} to use, so there is no pair of frames to estimate flow for"
            )
        height_px, width_px = _decoded_size(source, index, decode)
        files = all_frames(source, index)

        def fields(positions: Sequence[int], *name: str | int) -> dict[str, Any]:
            numbers = kept[positions]
            return {
                "unit": self._unit(source, *name, *revision(index)),
                "is_revised": index.is_revised,
                "source": source.name,
                "frame_index": numbers.tolist(),
                "pts_s": index.pts_s[numbers].tolist(),
                "files": files.pick(numbers.tolist()),
                "height_px": height_px,
                "width_px": width_px,
                "source_height_px": index.height_px,
                "source_width_px": index.width_px,
            }

        if decode.spread_frames is not None:
            for number, (own, background) in enumerate(islice(self._samples(index, kept), decode.max_clips)):
                around = (at for each in own for at in context_of(each, len(kept), gaps))
                listed = sorted({*around, *background})
                sample: dict[str, Any] = {
                    "positions": listed,
                    "sampled": own,
                    "background_positions": background,
                }
                yield SampledClip(start=0, stop=0, owned=0, **sample, **fields(listed, "sampled", number))
            return
        spans = clip_spans(len(kept), decode.clip_frames)
        for number in anchor_positions(len(spans), decode.max_clips or len(spans)):
            start, stop = spans[number]
            first, last = decoded_span(start, stop, len(kept), gaps)
            yield Clip(
                start=start, stop=stop, owned=start - first, **fields([*range(first, last)], start, stop)
            )

    def _samples(self, index: VideoIndex, kept: Numbers) -> Iterator[tuple[list[int], list[int]]]:
        """Yields, for each clip of single frames, their positions and those of its background frames."""
        decode, gaps = self._config.decode, self._config.estimate_flow.gaps
        clips = (own for some in passes(len(kept), decode) for own in spread(some))
        record = self._output.record
        num_pixels = int(kept[-1] - kept[0] + 1) * index.height_px * index.width_px
        if not record.settings.samples_keyframes or num_pixels <= record.settings.even_sampling_px:
            return zip(clips, repeat(anchor_positions(len(kept), BACKGROUND_FRAMES)))
        gops = Gops(keyframes_before(index)[kept])
        moved = gops.sampled(clips, decode.spread_frames or 1, lead=max(NEARBY_FRAMES, -min(gaps)))
        return ((own, gops.background(BACKGROUND_FRAMES, len(own))) for own in moved)


def context_of(position: int, num_frames: int, gaps: Sequence[int]) -> list[int]:
    """Returns the positions to decode for one sampled frame: its flow targets, and a nearby frame on each side."""
    nearby = (min(num_frames - 1, max(0, position + offset)) for offset in (-NEARBY_FRAMES, NEARBY_FRAMES))
    return sorted({*range(*decoded_span(position, position + 1, num_frames, gaps)), *nearby})


def decoded_span(start: int, stop: int, num_frames: int, gaps: Sequence[int]) -> tuple[int, int]:
    """Returns the range of frames to decode for the clip [start, stop), extended to include its flow targets."""
    return max(0, start + min(0, *gaps)), min(num_frames, stop + max(0, *gaps))


def _decoded_size(source: Source, index: VideoIndex, config: DecodeConfig) -> tuple[int, int]:
    check_size(source, index.height_px, index.width_px, config)
    size = (config.height_px, config.width_px, config.short_side_px)
    height_px, width_px = fitted_size(index.height_px, index.width_px, *size)
    check_size(source, height_px, width_px, config)
    return height_px, width_px
