"""A video becomes clips: the units of work, each a run of kept frames with the neighbours its pairs need."""

from collections.abc import Iterator, Sequence
from functools import partial

from gwm.common.errors import UnitError
from gwm.config import DecodeConfig, PrepareConfig
from gwm.datasets.dataset import unit_id
from gwm.datasets.ledger import input_key
from gwm.datasets.units import Clip, Input, Unit
from gwm.job import Job
from gwm.media.frames import all_frames
from gwm.media.runs import keyframes_before
from gwm.media.sources import Source, with_size
from gwm.media.video import VideoIndex, fitted_size
from gwm.planning import (
    Plan,
    UnitGroup,
    attempted,
    check_size,
    clip_spans,
    in_runs,
    index_as_begun,
    missing_end,
    opened,
    remove_outdated,
    revision,
)
from gwm.roi import RegionsOfInterest
from gwm.stage import Stage
from gwm_model.images import anchor_positions


class PlanClips(Stage[Input, UnitGroup[Clip]]):
    """Makes the clips that are still to do.

    A video without an index is a unit itself and fails as a whole; so does the missing end of a cut file, while the
    frames before it are used.
    """

    def __init__(self, job: Job[PrepareConfig]) -> None:
        self._config, self._output, self._fingerprint = job.config, job.output, job.unit_fingerprint
        self._roi = RegionsOfInterest.of(job.output)

    def work(self, unit: Input) -> Iterator[UnitGroup[Clip]]:
        """The clips of a video, or of an archive's videos, in runs."""
        source = with_size(unit.sources[0])
        whole = Unit(
            unit=self._unit(source, "video"),
            source=source.name,
            keys=input_key(source.name, source.size_bytes),
        )
        if source.kind != "archive":
            plans = [attempted(self.name(), whole, partial(self._plan, source))]
        else:
            contents, plans = opened(self.name(), whole, source, self._config.decode)
            for member in contents.members:
                if member.kind == "video":
                    video = Unit(unit=self._unit(member, "video"), source=member.name)
                    plans.append(attempted(self.name(), video, partial(self._plan, member)))
        num_removed = remove_outdated(self._output, unit, plans)
        max_units = None if unit.max_units is None else unit.max_units + num_removed
        return in_runs(self.name(), whole, plans, unit.settled, max_units)

    def _unit(self, source: Source, *part: str | int) -> str:
        return unit_id(source.name, source.size_bytes or 0, self._fingerprint, *part)

    def _plan(self, source: Source) -> Plan[Clip]:
        decode = self._config.decode

        def units(index: VideoIndex) -> Iterator[str]:
            spans = clip_spans(len(index.selected(decode)), decode.clip_frames)
            return (self._unit(source, *span, *revision(index)) for span in spans)

        index = index_as_begun(source, decode, self._output, units)
        clips = list(self._clips(source, index))
        clips[0].notes = self._roi.check_video(source.name, index, self._output)
        end = Unit(unit=self._unit(source, "end", *revision(index)), source=source.name)
        return clips, missing_end(self.name(), end, index), keyframes_before(index)

    def _clips(self, source: Source, index: VideoIndex) -> Iterator[Clip]:
        """UnitError if the video has no pair of frames."""
        decode, gaps = self._config.decode, self._config.estimate_flow.gaps
        kept = index.selected(decode)
        if len(kept) <= min(abs(gap) for gap in gaps):
            count = "1 frame" if len(kept) == 1 else f"{len(kept)} frames"
            raise UnitError(
                f"{source.name} has {count} to use, so there is no pair of frames to estimate flow for"
            )
        height_px, width_px = _decoded_size(source, index, decode)
        files = all_frames(source, index)
        spans = clip_spans(len(kept), decode.clip_frames)
        for number in anchor_positions(len(spans), decode.max_clips or len(spans)):
            start, stop = spans[number]
            first, last = decoded_span(start, stop, len(kept), gaps)
            numbers = kept[first:last]
            yield Clip(
                unit=self._unit(source, start, stop, *revision(index)),
                is_revised=index.is_revised,
                source=source.name,
                start=start,
                stop=stop,
                owned=start - first,
                frame_index=numbers.tolist(),
                pts_s=index.pts_s[numbers].tolist(),
                files=files.pick(numbers.tolist()),
                height_px=height_px,
                width_px=width_px,
                source_height_px=index.height_px,
                source_width_px=index.width_px,
            )


def decoded_span(start: int, stop: int, num_frames: int, gaps: Sequence[int]) -> tuple[int, int]:
    """The frames to decode for a clip that owns [start, stop): as far as its pairs reach."""
    return max(0, start + min(0, *gaps)), min(num_frames, stop + max(0, *gaps))


def _decoded_size(source: Source, index: VideoIndex, config: DecodeConfig) -> tuple[int, int]:
    check_size(source, index.height_px, index.width_px, config)
    size = (config.height_px, config.width_px, config.short_side_px)
    height_px, width_px = fitted_size(index.height_px, index.width_px, *size)
    check_size(source, height_px, width_px, config)
    return height_px, width_px
