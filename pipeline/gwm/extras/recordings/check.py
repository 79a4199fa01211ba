"""Checks each video's masks against its motion, with other frames, flow and backgrounds than the training has used.

The result is an *agreement*: the IoU of a few masks with what moves. A video without events is first scanned for the
frames that change most, in case its masks have missed something. What needs torch is imported late, because a rerun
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
from gwm.extras.recordings import changes, scenery
from gwm.extras.recordings.events import collect_activity
from gwm.extras.recordings.status import incomplete_videos
from gwm.extras.recordings.students.records import pseudo_label_agreement, segmentation_method
from gwm.extras.recordings.time_of_day import has_seconds
from gwm.extras.recordings.videos import VideoMasks, shards_by_video
from gwm.formats.manifest import ShardEntry
from gwm.formats.masks import MaskRow, mask_rows
from gwm.formats.model import Model
from gwm.formats.record import read_record
from gwm.formats.rle import decode_mask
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
    from gwm.adaptation.sampled_motion import SampledMotion
    from gwm_model.networks.segmenter import Segmenter

MAX_CHECKED_FRAMES = 4
"""At most this many frames of a video are compared with their motion."""
EARLY_STOP_FRAMES = 2
"""The check of a video with events ends after this many frames, if all of them agree well."""
EARLY_STOP_AGREEMENT = 0.5
"""A frame agrees well if it has at least this IoU."""
DEFAULT_EVENTS = EventsConfig()
"""The check defines events by the default options, whatever options the report has."""
SECONDS_BETWEEN_WRITES = 10.0
"""The results so far are saved this often, so that an interrupted check can resume."""
ADVICE_FOR_OTHER_VIDEOS = (
    f"{CORRECT_THEM}; or leave model= out, so that gwm trains on these videos; or "
    "fine-tune the model on them with gwm adapt"
)

_cached_model: list[Model] = []
"""The model whose network this process has loaded, if any."""


class VideoToCheck(NamedTuple):
    """A video that has all its masks."""

    source: Source
    entries: Sequence[ShardEntry]
    students: Sequence[StudentRecord]
    """The records of its per-camera networks."""


@dataclass(slots=True, kw_only=True)
class CheckUpdate(Timed):
    """The progress of a video's check or, in its last update, the result."""

    num_frames: int
    """The progress since the previous update."""
    video: str = ""
    """The video's name, which only the last update has."""
    agreement: float | None = None
    """None if nothing moves."""
    background_warning: str = ""
    error: str = ""


class _MaskSummaries(NamedTuple):
    """One value for each frame of a video that has a mask."""

    frame_numbers: np.ndarray
    times_s: np.ndarray
    has_foreground: np.ndarray

    @staticmethod
    def read(video: VideoMasks) -> "_MaskSummaries":
        """Reads them from all of a video's shards."""
        rows = (row for shard_rows in video.rows(["area_fraction"]) for row in shard_rows)
        table = np.fromiter(
            ((row["frame_index"], row["time_s"], row["area_fraction"]) for row in rows), (float, 3)
        )
        return _MaskSummaries(table[:, 0].astype(int), table[:, 1], table[:, 2] > 0)


def check_videos(running: JobRun, images: JobInputs, students: Mapping[str, Sequence[StudentRecord]]) -> None:
    """Checks each complete video that has no result yet, and adds the results to the output's validation.json.

    `students` has the records of each video's per-camera networks.
    """
    job = running.job
    shards = shards_by_video(running.entries)
    earlier_checks = Checks.read(job.output.url)
    names = {name for name in shards if name not in earlier_checks}
    if not names:
        return
    names -= incomplete_videos(job.output, running.entries).keys()
    sources = [source for source in videos_of(images, job.output) if source.name in names]
    videos = [VideoToCheck(source, shards[source.name], students[source.name]) for source in sources]
    if not videos:
        return
    num_frames = sum(entry.num_rows for video in videos for entry in video.entries)
    results: dict[str, CheckUpdate] = {}
    last_write_s = time.monotonic()
    try:
        with Progress("check", unit="frames", total=num_frames) as progress:
            for update in running.executor.local_if(len(videos) == 1).run([CheckVideo(job)], videos):
                progress.advance(update.num_frames)
                running.progress.advance(0)
                running.totals.seconds.update(update.seconds)
                if update.error:
                    say(f"gwm: {printable(update.video)} is not checked: {printable(update.error)}.")
                elif update.video:
                    results[update.video] = update
                if time.monotonic() - last_write_s >= SECONDS_BETWEEN_WRITES:
                    _write_results(job, results)
                    last_write_s = time.monotonic()
    finally:
        _write_results(job, results)


def _write_results(job: Job[SegmentConfig], results: Mapping[str, CheckUpdate]) -> None:
    """Merges results into validation.json, which other jobs may have changed meanwhile.

    A video's score is the lower of this check's and the training's. Where masks need not follow motion, as with a model
    that was fitted to examples, the video gets no score, but only a flag of whether they disagree with it.
    """
    if not results:
        return
    checks = Checks.read(job.output.url)
    in_training = _training_agreements(job, [*checks.agreements, *results])
    has_examples = "examples" in read_validation(str(job.config.model))
    # Tiles add objects that rest, or whose motion is too small to measure.
    is_tiled = job.output.record.frames_as_stills and job.config.tiles != 1
    lacks_features = job.model is not None and not job.model.capabilities.has_features
    for name, result in results.items():
        if result.background_warning:
            checks.doubts[name] = result.background_warning
        score = result.agreement
        if score is None or has_examples or is_tiled or lacks_features:
            checks.unscored[name] = score is not None and score < LEAST_AGREEMENT
        else:
            checks.agreements[name] = round(min(score, in_training.get(name, 1.0)), 3)

    advice = ADVICE_FOR_OTHER_VIDEOS
    is_outputs_model = job.config.model == storage.join(job.output.url, "model")
    was_trained_on_videos = is_outputs_model or checks.agreements.keys() <= in_training.keys()
    if was_trained_on_videos and min(checks.agreements.values(), default=1.0) < LEAST_AGREEMENT:
        from gwm.training.validation import advice_for

        advice = advice_for(is_residual=_segmenter(cast("Model", job.model)).residual_head is not None)
    checks.write(job.output.url, advice)


def _segmenter(model: Model) -> "Segmenter":
    """Returns a model's network. A worker keeps it between videos, and never loads it for videos without motion."""
    if model not in _cached_model:
        _cached_model[:] = [model]
    return _cached_model[0].segmenter()


class CheckVideo(Stage[VideoToCheck, CheckUpdate]):
    """Compares a few masks of a video with what moves."""

    def __init__(self, job: Job[SegmentConfig]) -> None:
        self._job = job
        self._limits = job.config.decode

    def work(self, unit: VideoToCheck) -> Iterator[CheckUpdate]:
        """Yields progress while the video is scanned, and then its result or the error that prevents one."""
        try:
            yield from self._check(unit)
        except (GwmError, UnitError) as error:
            yield CheckUpdate(num_frames=0, video=unit.source.name, error=str(error).rstrip("."))

    def _check(self, unit: VideoToCheck) -> Iterator[CheckUpdate]:
        video = VideoMasks(self._job.output, unit.entries, self._limits)
        has_event = collect_activity(video, DEFAULT_EVENTS, self._limits).has_event(DEFAULT_EVENTS)
        frames = all_frames(unit.source, sandboxed(self._limits, probe, unit.source))
        summaries = _MaskSummaries.read(video)
        if summaries.frame_numbers[-1] >= len(frames):
            raise UnitError("it has fewer frames than masks")
        if has_event:
            yield self._check_with_events(video, frames, summaries, unit.students)
        else:
            yield from self._check_without_events(video, frames, summaries)

    def _check_with_events(
        self,
        video: VideoMasks,
        frames: FrameList,
        summaries: _MaskSummaries,
        students: Sequence[StudentRecord],
    ) -> CheckUpdate:
        """Scores a video by the mean agreement of a few frames, or by its per-camera network's own validation."""
        uses_background = segmentation_method(students) != "full"  # only per-camera networks compare with one
        warning = self._background_warning(video, frames, summaries) if uses_background else ""
        agreement = pseudo_label_agreement(students)
        if agreement is None:
            with_foreground = _evenly_spaced(summaries.frame_numbers[summaries.has_foreground])
            of_all = _evenly_spaced(summaries.frame_numbers)
            # The two kinds alternate, because the check may stop early.
            chosen = [*with_foreground[:1], *of_all[2:3], *with_foreground[3:], *of_all[1:2]]
            rows = self._rows_with_next_frame(video, chosen, summaries, len(frames))
            agreement = _mean_with_early_stop(motion_agreements(self._job, rows, frames, True))
        return CheckUpdate(
            num_frames=video.num_frames, video=video.name, agreement=agreement, background_warning=warning
        )

    def _check_without_events(
        self, video: VideoMasks, frames: FrameList, summaries: _MaskSummaries
    ) -> Iterator[CheckUpdate]:
        """Scans a video for the frames that change most, and scores it by the worst agreement among those."""
        # The scan takes a frame at least once in the shortest event, and more often in a short video.
        step_s = min(DEFAULT_EVENTS.min_length_s, np.ptp(summaries.times_s) / changes.BLOCK_FRAMES * 2) or 1.0
        steps = summaries.times_s // step_s if has_seconds(video) else summaries.frame_numbers
        _, scanned = np.unique(steps, return_index=True)
        blocks = changes.split_into_blocks(summaries.frame_numbers[scanned].tolist())
        roi = RegionsOfInterest.of(self._job.output).watched(video.name, video.size_px, changes.SIZE_PX)
        progress_per_block = video.num_frames // (len(blocks) + 1)
        chosen: list[int] = []
        for most_changed in changes.most_changed_frames(frames, blocks, roi, self._limits):
            chosen = most_changed[:MAX_CHECKED_FRAMES]
            yield CheckUpdate(num_frames=progress_per_block)
        rows = self._rows_with_next_frame(video, chosen, summaries, len(frames))
        agreement = _min_with_early_stop(motion_agreements(self._job, rows, frames, False))
        progress_left = video.num_frames - len(blocks) * progress_per_block
        yield CheckUpdate(num_frames=progress_left, video=video.name, agreement=agreement)

    def _rows_with_next_frame(
        self, video: VideoMasks, frame_numbers: Sequence[int], summaries: _MaskSummaries, num_frames: int
    ) -> list[MaskRow]:
        """Reads the rows of these frames. Flow needs a next frame, so an earlier frame replaces the video's last."""
        numbers = summaries.frame_numbers
        last_usable = int(numbers[numbers + 1 < num_frames].max(initial=numbers[0]))
        distinct = dict.fromkeys(min(number, last_usable) for number in frame_numbers)
        return [self._read_row(video, number) for number in distinct]

    def _background_warning(self, video: VideoMasks, frames: FrameList, summaries: _MaskSummaries) -> str:
        """Returns why the video's masks may depend on a wrong background, or "" if nothing suggests that."""

        def read_mask(position: int) -> Mask:
            row = self._read_row(video, int(summaries.frame_numbers[position]))
            return resize_map(decode_mask(row.mask_rle or b"", *video.size_px), scenery.SIZE_PX) > 0.5

        def read_masks(positions: Sequence[int]) -> list[Mask]:
            return list(in_order(read_mask, positions, 4))

        def read_images(positions: Sequence[int]) -> scenery.Images:
            chosen = frames.pick(summaries.frame_numbers[list(positions)].tolist())
            return chosen.read(*scenery.SIZE_PX, self._limits).transpose(0, 2, 3, 1)

        numbers = None if has_seconds(video) else summaries.frame_numbers
        return scenery.background_warning(
            scenery.SegmentedVideo(
                summaries.times_s, summaries.has_foreground, read_masks, read_images, numbers
            )
        )

    def _read_row(self, video: VideoMasks, frame_number: int) -> MaskRow:
        """Reads the row of one frame from the video's shards."""
        shards = (self._job.output.read_shard(entry.unit) for entry in video.shards_around(frame_number))
        matches = (shard.filter(pc.equal(shard["frame_index"], frame_number)) for shard in shards)
        return next(row for match in matches for row in mask_rows(match))


def _evenly_spaced(frame_numbers: np.ndarray) -> list[int]:
    """Picks up to MAX_CHECKED_FRAMES of these frames at even distances."""
    return list(frame_numbers[anchor_positions(len(frame_numbers), MAX_CHECKED_FRAMES)].tolist())


def _mean_with_early_stop(scores: Iterable[float]) -> float | None:
    """Returns the mean of lazily computed scores, or None without any. If the first few are good, it takes no more."""
    taken = []
    for score in scores:
        taken.append(score)
        if len(taken) == EARLY_STOP_FRAMES and min(taken) >= EARLY_STOP_AGREEMENT:
            break
    return mean(taken) if taken else None


def _min_with_early_stop(scores: Iterable[float]) -> float | None:
    """Returns the lowest of lazily computed scores, or None without any. It stops at the first one that fails."""
    taken = []
    for score in scores:
        taken.append(score)
        if score < LEAST_AGREEMENT:
            break
    return min(taken, default=None)


def _training_agreements(job: Job[SegmentConfig], names: Iterable[str]) -> dict[str, float]:
    """Returns the agreements that the model's training has recorded for these videos, matched by their whole paths."""
    model_url = str(job.config.model)
    scores = read_validation(model_url).get("video_agreements", {})
    record = read_record(model_url)
    scores_by_path = scores
    if record and record.text("flow"):
        # The training's names count from the root of its flow's inputs, and that flow may be out of reach.
        scores_by_path = {}
        with suppress(GwmError):
            flow = read_record(str(record.text("flow"))) if scores else None
            if flow:
                scores_by_path = {
                    listed_name(storage.follow(flow.root, name)): scores[name] for name in scores
                }
    agreements = {}
    for name in names:
        whole_path = listed_name(storage.follow(job.output.root, name))
        if whole_path in scores_by_path:
            agreements[name] = scores_by_path[whole_path]
        elif name in scores_by_path:
            agreements[name] = scores_by_path[name]
    return agreements


def motion_agreements(
    job: Job[SegmentConfig], rows: Sequence[MaskRow], frames: FrameList, has_event: bool
) -> Iterator[float]:
    """Yields the IoU of each row's mask with what moves in its frame. Frames in which nothing moves are skipped.

    It compares areas, because DIS flow is too coarse to judge a mask's outline as the training's check does. In a video
    without events, the rows are those that have changed most. Less motion counts there, and an empty mask whose frame
    cannot be judged counts as a miss.
    """
    if not rows:
        return
    if not cast("Model", job.model).capabilities.has_features:  # motion is judged by them
        if not has_event and not all(row.area_fraction for row in rows):
            yield 0.0
        return
    from gwm.adaptation.sampled_motion import sample_motion, segmenter_with_prior
    from gwm_model.learning.motion_agreement import LEAST_AREA
    from gwm_model.learning.pseudo_labels import SURE

    unjudged = {row.frame_index or 0: row for row in rows}
    size_px = rows[0].height_px or 0, rows[0].width_px or 0
    segmenter = segmenter_with_prior(_segmenter(cast("Model", job.model)))
    min_moving_area = LEAST_AREA if has_event else DEFAULT_EVENTS.min_area
    roi = RegionsOfInterest.of(job.output).watched(rows[0].source, size_px)
    for motion in sample_motion(frames, list(unjudged), size_px, segmenter, job.config.decode):
        row = unjudged.pop(motion.position)
        mask = _on_motion_grid(decode_mask(row.mask_rle or b"", *size_px), motion)
        moving = motion.label > SURE / 2
        if not mask.any():
            moving &= ~motion.is_scenery
        if roi is not None:
            moving &= _on_motion_grid(roi, motion)
        if moving.mean() > min_moving_area:
            yield float((mask & moving).sum() / (mask | moving).sum())
    if not has_event and not all(row.area_fraction for row in unjudged.values()):
        yield 0.0


def _on_motion_grid(mask: Mask, motion: "SampledMotion") -> Mask:
    """Crops and resizes a frame's mask to the grid of its motion label."""
    return resize_map(motion.content.crop_maps(mask.astype(np.float32)), motion.label.shape) > 0.5
