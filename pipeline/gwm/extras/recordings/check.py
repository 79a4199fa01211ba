"""Checks the masks of every video against its motion, by other frames, flow and backgrounds than have taught the model.

A video without events is scanned first, and checked where most changes. What needs torch is imported late: a rerun
with nothing to check needs none of it.
"""

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from statistics import mean
from typing import TYPE_CHECKING, NamedTuple, cast

import numpy as np
import pyarrow.compute as pc

from gwm.common.console import Progress, printable, say
from gwm.common.errors import GwmError, UnitError
from gwm.config import EventsConfig, SegmentConfig
from gwm.engine.job import Job
from gwm.engine.job_run import JobRun
from gwm.engine.stage import Stage
from gwm.extras.recordings import scenery
from gwm.extras.recordings.changes import BLOCK_FRAMES, SIZE_PX, blocks_of, most_changed
from gwm.extras.recordings.events import activity_of
from gwm.extras.recordings.status import incomplete_videos
from gwm.extras.recordings.students.records import pseudo_label_agreement, segmentation_method
from gwm.extras.recordings.videos import VideoMasks, shards_by_video
from gwm.formats.manifest import ShardEntry
from gwm.formats.masks import MaskRow, decode_mask, mask_rows
from gwm.formats.model import Model
from gwm.formats.record import read_record
from gwm.formats.side_files import StudentRecord
from gwm.formats.validation import CORRECT_THEM, LEAST_AGREEMENT, Checks, read_validation
from gwm.inputs.kinds import Source
from gwm.inputs.lists import listed_name
from gwm.inputs.sandbox import sandboxed
from gwm.io import storage
from gwm.io.listing import in_order
from gwm.media.frames import FrameList, all_frames
from gwm.media.images import Mask
from gwm.media.video import probe
from gwm.resume.to_do import JobInputs
from gwm.resume.units import Timed
from gwm.resume.videos import videos_of
from gwm.roi import RegionsOfInterest
from gwm_model.images import anchor_positions, resize_map

if TYPE_CHECKING:
    from gwm.extras.adapt.sampled_motion import SampledMotion
    from gwm_model.networks.segmenter import Segmenter

FRAMES_CHECKED = 4
FEWEST_CHECKED, CLEAR_AGREEMENT = 2, 0.5
"""So many frames are enough of a video with events, if they agree so well."""
EVENTS = EventsConfig()
"""The check looks for these, whatever limits a report has."""
SECONDS_BETWEEN_WRITES = 10.0

_kept: list[Model] = []
ADVICE_FOR_OTHER_VIDEOS = (
    f"{CORRECT_THEM}; or leave model= out, so that gwm trains on these videos; or "
    "fine-tune the model on them with gwm adapt"
)


class ToCheck(NamedTuple):
    """A video that has all its masks."""

    source: Source
    entries: Sequence[ShardEntry]
    students: Sequence[StudentRecord]


@dataclass(slots=True, kw_only=True)
class Checked(Timed):
    """How far the check of a video is, and in the end its result."""

    num_frames: int
    """Since the last of these."""
    video: str = ""
    """Empty while it goes on."""
    agreement: float | None = None
    """None if nothing moves."""
    doubt: str = ""
    """As in `doubt_about_scenery`."""
    error: str = ""


def check_videos(running: JobRun, images: JobInputs, students: Mapping[str, Sequence[StudentRecord]]) -> None:
    """Adds each whole video to the output's validation; `students` are as from `records_by_video`."""
    job, shards = running.job, shards_by_video(running.entries)
    before = Checks.read(job.output.url)
    if not (names := {name for name in shards if name not in before}):
        return
    names -= incomplete_videos(job.output, running.entries).keys()
    found = dict[str, Checked]()
    sources = (each for each in videos_of(images, job.output) if each.name in names)
    units = [ToCheck(each, shards[each.name], students[each.name]) for each in sources]
    if not units:
        return
    total, written_s = sum(entry.num_rows for unit in units for entry in unit.entries), time.monotonic()
    try:
        with Progress("check", unit="frames", total=total) as progress:
            for checked in running.executor.local_if(len(units) == 1).run([CheckVideo(job)], units):
                progress.advance(checked.num_frames)
                running.progress.advance(0)
                running.totals.seconds.update(checked.seconds)
                if checked.error:
                    say(f"gwm: {printable(checked.video)} is not checked: {printable(checked.error)}.")
                elif checked.video:
                    found[checked.video] = checked
                if time.monotonic() - written_s >= SECONDS_BETWEEN_WRITES:
                    _record(job, found)
                    written_s = time.monotonic()
    finally:
        _record(job, found)


def _record(job: Job[SegmentConfig], found: Mapping[str, Checked]) -> None:
    """Adds to what other jobs have written meanwhile. A model that was fitted to examples need not follow motion."""
    if not found:
        return
    checks, has_examples = Checks.read(job.output.url), "examples" in read_validation(str(job.config.model))
    in_training, advice = training_scores(job, [*checks.agreements, *found]), ADVICE_FOR_OTHER_VIDEOS
    # Tiles add objects that rest, or whose motion is too small to measure.
    is_tiled = job.output.record.frames_as_stills and job.config.tiles != 1
    is_compact = job.model is not None and job.model.is_compact
    for name, checked in found.items():
        checks.doubts.update({name: checked.doubt} if checked.doubt else {})
        if (score := checked.agreement) is None or has_examples or is_tiled or is_compact:
            checks.unscored[name] = score is not None and score < LEAST_AGREEMENT
        else:
            checks.agreements[name] = round(min(score, in_training.get(name, 1.0)), 3)
    is_own = job.config.model == storage.join(job.output.url, "model")
    is_taught = is_own or checks.agreements.keys() <= in_training.keys()
    if is_taught and min(checks.agreements.values(), default=1.0) < LEAST_AGREEMENT:
        from gwm.training.validation import advice_for

        advice = advice_for(is_residual=_segmenter(cast("Model", job.model)).residual_head is not None)
    checks.write(job.output.url, advice)


def _segmenter(model: Model) -> "Segmenter":
    """A worker keeps it from one video to the next, and still videos never need it."""
    if model not in _kept:
        _kept[:] = [model]
    return _kept[0].segmenter()


class CheckVideo(Stage[ToCheck, Checked]):
    """Compares a few masks of a video with what moves."""

    def __init__(self, job: Job[SegmentConfig]) -> None:
        self._job, self._limits = job, job.config.decode

    def work(self, unit: ToCheck) -> Iterator[Checked]:
        """Something for every block that was scanned, and the result last."""
        try:
            yield from self._check(unit)
        except (GwmError, UnitError) as error:
            yield Checked(num_frames=0, video=unit.source.name, error=str(error).rstrip("."))

    def _check(self, unit: ToCheck) -> Iterator[Checked]:
        job = self._job
        video = VideoMasks(job.output, unit.entries, self._limits)
        has_event = activity_of(video, EVENTS, self._limits).has_event(EVENTS)
        frames = all_frames(unit.source, sandboxed(self._limits, probe, unit.source))
        rows = (row for some in video.rows(["area_fraction"]) for row in some)
        table = np.fromiter(((r["frame_index"], r["time_s"], r["area_fraction"]) for r in rows), (float, 3))
        numbers, left = table[:, 0].astype(int), video.num_frames
        if numbers[-1] >= len(frames):
            raise UnitError("it has fewer frames than masks")
        has_background = segmentation_method(unit.students) != "full"  # a student compares frames with one
        doubt = self._doubt(video, frames, table) if has_event and has_background else ""
        if has_event and (known := pseudo_label_agreement(unit.students)) is not None:
            yield Checked(num_frames=left, video=video.name, agreement=known, doubt=doubt)
            return
        if has_event:
            marked, every = (
                own[anchor_positions(len(own), FRAMES_CHECKED)].tolist()
                for own in (numbers[table[:, 2] > 0], numbers)
            )
            wanted = [*marked[:1], *every[2:3], *marked[3:], *every[1:2]]
        else:
            step_s = min(EVENTS.min_length_s, np.ptp(table[:, 1]) / BLOCK_FRAMES * 2) or 1.0
            blocks = blocks_of(numbers[np.unique(table[:, 1] // step_s, return_index=True)[1]].tolist())
            watched = RegionsOfInterest.of(job.output).watched(video.name, video.size_px, SIZE_PX)
            for changed in most_changed(frames, blocks, watched, self._limits):
                wanted = changed[:FRAMES_CHECKED]
                left -= (done := video.num_frames // (len(blocks) + 1))
                yield Checked(num_frames=done)
        last = int(numbers[numbers + 1 < len(frames)].max(initial=numbers[0]))  # flow needs a next frame
        masks = [self._row(video, number) for number in dict.fromkeys(min(each, last) for each in wanted)]
        found = agreements(job, masks, frames, has_event)
        yield Checked(
            num_frames=left,
            video=video.name,
            agreement=_mean(found) if has_event else _worst(found),
            doubt=doubt,
        )

    def _doubt(self, video: VideoMasks, frames: FrameList, table: np.ndarray) -> str:
        """`table` has the number, the time and the marked area of each frame."""
        numbers = table[:, 0].astype(int)

        def mask(place: int) -> Mask:
            pixels = decode_mask(self._row(video, int(numbers[place])).mask_rle or b"", *video.size_px)
            return resize_map(pixels, scenery.SIZE_PX) > 0.5

        def pictures(places: Sequence[int]) -> scenery.Pictures:
            return (
                frames.pick(numbers[[*places]].tolist())
                .read(*scenery.SIZE_PX, self._limits)
                .transpose(0, 2, 3, 1)
            )

        def masks(places: Sequence[int]) -> list[Mask]:
            return [*in_order(mask, places, 4)]

        return scenery.doubt_about_scenery(scenery.Samples(table[:, 1], table[:, 2] > 0, masks, pictures))

    def _row(self, video: VideoMasks, number: int) -> MaskRow:
        shards = (self._job.output.read_shard(entry.unit) for entry in video.shards_around(number))
        return next(
            row for shard in shards for row in mask_rows(shard.filter(pc.equal(shard["frame_index"], number)))
        )


def _mean(scores: Iterable[float]) -> float | None:
    found = []
    for score in scores:
        found.append(score)
        if len(found) == FEWEST_CHECKED and min(found) >= CLEAR_AGREEMENT:
            break
    return mean(found) if found else None


def _worst(scores: Iterable[float]) -> float | None:
    """One frame in which something was missed is enough."""
    found = []
    for score in scores:
        found.append(score)
        if score < LEAST_AGREEMENT:
            break
    return min(found, default=None)


def training_scores(job: Job[SegmentConfig], names: Iterable[str]) -> dict[str, float]:
    """The agreements in the model's training, of those videos that have the same whole path."""
    scores = read_validation(model := str(job.config.model)).get("video_agreements", {})
    by_path = {} if (record := read_record(model)) and record.text("flow") else scores
    with suppress(GwmError):  # names count from the root of the flow, which may be out of reach
        if scores and not by_path and record and (flow := read_record(str(record.text("flow")))):
            by_path = {listed_name(storage.follow(flow.root, name)): scores[name] for name in scores}
    paths = (
        (name, path) for name in names for path in (name, listed_name(storage.follow(job.output.root, name)))
    )
    return {name: by_path[path] for name, path in paths if path in by_path}


def agreements(
    job: Job[SegmentConfig], rows: Sequence[MaskRow], frames: FrameList, has_event: bool
) -> Iterator[float]:
    """The overlap with what moves, of those of a video's rows in whose frames something does.

    DIS flow is too coarse to judge a mask's outline, as `motion_agreement` does. In a video without events the rows are
    those that have changed most: less motion counts there, and one that cannot be judged counts as missed.
    """
    if not rows:
        return
    if cast("Model", job.model).is_compact:  # it lacks the features by which motion is judged
        if not has_event and not all(row.area_fraction for row in rows):
            yield 0.0
        return
    from gwm.extras.adapt.sampled_motion import sample_motion
    from gwm_model.learning.motion_agreement import LEAST_AREA
    from gwm_model.learning.pseudo_labels import SURE

    by_number = {row.frame_index or 0: row for row in rows}
    size, limits = (rows[0].height_px or 0, rows[0].width_px or 0), job.config.decode
    segmenter, least = _segmenter(cast("Model", job.model)), LEAST_AREA if has_event else EVENTS.min_area
    watched = RegionsOfInterest.of(job.output).watched(rows[0].source, size)
    for motion in sample_motion(frames, [*by_number], size, segmenter, limits):
        mask = on_grid(decode_mask(by_number.pop(motion.position).mask_rle or b"", *size), motion)
        moving = motion.label > SURE / 2
        if not mask.any():
            moving &= ~motion.is_scenery
        if watched is not None:
            moving &= on_grid(watched, motion)
        if moving.mean() > least:
            yield float((mask & moving).sum() / (mask | moving).sum())
    if not has_event and not all(row.area_fraction for row in by_number.values()):
        yield 0.0


def on_grid(mask: Mask, motion: "SampledMotion") -> Mask:
    """A frame's mask on the grid of its motion."""
    return resize_map(motion.content.crop_maps(mask.astype(np.float32)), motion.label.shape) > 0.5
