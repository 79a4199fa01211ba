"""The stages of tracking, for videos that have their masks.

`TeachSeparator` fits the separator network to a sample of a video. `PlanDetection` groups the video's shards, and
`DetectObjects` divides their masks into objects, on any worker. `TrackObjects` links the detections in the video's
order, and rewrites each shard with its objects. Where the instance head has found the objects already, there is no
separator, and `DetectObjects` only describes them. The summary reports times under the stages' names.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import asdict, dataclass, replace
from typing import Any, NamedTuple, TypeVar

import numpy as np
import pyarrow as pa

from gwm.common.console import printable, without_secrets
from gwm.common.errors import UnitError
from gwm.common.torch_setup import keeping_torch_settings, set_up_torch
from gwm.config import SegmentConfig, TracksConfig
from gwm.engine.job import Job
from gwm.engine.stage import Stage
from gwm.extras.recordings.algorithms.tracks.detection import DETECTION, detect, working_size
from gwm.extras.recordings.algorithms.tracks.singles import Survey, survey_masks
from gwm.extras.recordings.algorithms.tracks.window import LinkSettings
from gwm.extras.recordings.time_of_day import has_seconds
from gwm.extras.recordings.tracks.cuts import shot_starts
from gwm.extras.recordings.tracks.files import (
    DetectionParameters,
    FrameDetections,
    VideoToTrack,
    read_detections,
    unite_by_track_id,
    write_detections,
)
from gwm.extras.recordings.tracks.head_objects import (
    TrackClasses,
    as_detections,
    described_detections,
    head_objects,
    with_class_numbers,
    with_track_ids,
)
from gwm.extras.recordings.videos import VideoMasks, by_first_frame
from gwm.extras.render.mask_runs import MaskRuns
from gwm.formats import ownership
from gwm.formats.manifest import ShardEntry, write_part
from gwm.formats.objects import ObjectList, ObjectRecord, has_all_ids, with_ids_withdrawn, with_objects
from gwm.inputs.kinds import Source
from gwm.inputs.sandbox import sandboxed
from gwm.media.ffmpeg.index import FPS
from gwm.media.frames import FrameList, all_frames, closing_video
from gwm.media.runs import continued, keyframes_before
from gwm.media.video import probe
from gwm.resume.units import Timed
from gwm_model.images import downscaled_size

SURVEYED_FRAMES = 768
"""About this many masks of a video are surveyed."""
MIN_SURVEYED_SHARDS = 4
"""They come from at least this many shards, if the video has as many with foreground."""
SURVEY_SIDE_PX = 512
"""Surveyed masks are shrunk to at most this longer side."""
SEPARATOR_PROGRESS_STEPS = 20
"""The progress bar counts the fitting of one video's separator as this many steps."""
UNTIMED_HIDDEN_FRAMES = 96
"""In a video without known times, an object may be hidden for this many frames."""
NO_DETECTIONS = FrameDetections(np.zeros(0, DETECTION), [])

Row = Mapping[str, Any]
"""Some columns of one frame in a shard of masks."""


@dataclass(slots=True, kw_only=True)
class TrackingUpdate(Timed):
    """What a stage tells the driver: its progress, a rewritten shard, or why a video gets no tracks."""

    count: int = 0
    """The frames, or progress steps of the separator, that were done since the last update."""
    entry: ShardEntry | None = None
    """A shard that was rewritten with its objects."""
    video: str = ""
    """The name of a video that has failed."""
    reason: str = ""


class ConsecutiveShards(NamedTuple):
    """Shards of a video whose frames one worker decodes in one pass."""

    source: Source
    parameters_url: str
    shards: Sequence[tuple[ShardEntry, FrameList, str]]
    """Each shard with its frames that have a mask, and the URL for its detections."""


Unit = TypeVar("Unit", VideoToTrack, ConsecutiveShards)


class _TrackingStage(Stage[Unit, Any]):
    """A stage in which a video may fail without losing its masks. Subclasses implement `_work`."""

    placed_as = "track_objects"

    def __init__(self, job: Job[SegmentConfig]) -> None:
        self._output = job.output
        self._config = job.config
        self._limits = job.config.decode

    def work(self, unit: Unit | TrackingUpdate) -> Iterator[Any]:
        """Yields the results of `_work`, or the reason why it fails. An earlier stage's update passes through."""
        if isinstance(unit, TrackingUpdate):
            yield unit
            return
        try:
            with closing_video(self._limits):
                yield from self._work(unit)
        except UnitError as error:
            reason = printable(without_secrets(f"{unit.source.name}: {error}"))
            yield TrackingUpdate(video=unit.source.name, reason=reason)

    def _work(self, unit: Unit) -> Iterator[Any]:
        raise NotImplementedError

    def _rows_with_masks(self, entry: ShardEntry, *extra_columns: str) -> list[Row]:
        """Reads the rows of a shard, without those of frames that have failed."""
        columns = ["frame_index", "height_px", "width_px", "area_fraction", *extra_columns]
        table = self._output.read_shard(entry.unit, columns)
        return [row for row in table.to_pylist() if row["area_fraction"] is not None]


class TeachSeparator(_TrackingStage[VideoToTrack]):
    """Writes a video's `DetectionParameters`, with a fine-tuned separator if its objects may touch."""

    def _work(self, unit: VideoToTrack) -> Iterator[TrackingUpdate]:
        """Runs `_write_parameters`, and reports exactly SEPARATOR_PROGRESS_STEPS of progress meanwhile."""
        steps_left = SEPARATOR_PROGRESS_STEPS
        for _ in self._write_parameters(unit):
            count = min(1, steps_left)
            steps_left -= count
            yield TrackingUpdate(count=count)
        yield TrackingUpdate(count=steps_left)

    def _write_parameters(self, video: VideoToTrack) -> Iterator[None]:
        """Surveys a sample of the masks, and fine-tunes a separator if one is needed. Each yield marks progress."""
        rows, is_whole_video = self._sample_rows(video)
        if not rows:
            DetectionParameters(object_px=1.0).write(video.parameters_url)
            return
        size_px = _frame_size(next(iter(rows.values())))
        zoom = min(1.0, SURVEY_SIDE_PX / max(size_px))
        survey_px = [max(1, round(zoom * side)) for side in size_px]
        step_s = VideoMasks(self._output, video.entries, self._limits, self._config.images).clock.step_s
        masks = ((position, _mask_runs(row).shrunk(*survey_px)) for position, row in rows.items())
        survey = survey_masks(masks, zoom, 1 / step_s)
        yield
        may_touch_elsewhere = survey.has_simultaneous_objects and not is_whole_video
        if survey.crowd_share or may_touch_elsewhere:
            with _one_torch_thread():
                yield from self._fine_tune(video, rows, survey, size_px)
        else:
            DetectionParameters(survey.object_px).write(video.parameters_url)

    def _sample_rows(self, video: VideoToTrack) -> tuple[dict[int, Row], bool]:
        """Returns a sample of the rows with foreground by their position, and whether it has all such rows.

        Three quarters of the sampled shards are spread evenly, and the others are those with the most foreground.
        """
        entries = list(by_first_frame(self._output, video.entries).values())
        first_positions = np.cumsum([0, *(entry.num_rows for entry in entries)]).tolist()
        areas = np.array(
            [sum(row["area_fraction"] for row in self._rows_with_masks(entry)) for entry in entries]
        )
        with_foreground = np.flatnonzero(areas)
        max_shards = max(MIN_SURVEYED_SHARDS, SURVEYED_FRAMES // entries[0].num_rows)
        chosen = with_foreground
        if len(with_foreground) > max_shards:
            num_fullest = max_shards // 4
            spread = np.linspace(0, len(with_foreground) - 1, max_shards - num_fullest).astype(int)
            fullest = np.argsort(-areas, kind="stable")[:num_fullest]
            chosen = np.union1d(with_foreground[spread], fullest)
        rows: dict[int, Row] = {}
        for index in chosen:
            shard_rows = enumerate(self._rows_with_masks(entries[index], "mask_rle"), first_positions[index])
            rows |= {position: row for position, row in shard_rows if row["area_fraction"]}
        return rows, len(chosen) == len(with_foreground)

    def _fine_tune(
        self, video: VideoToTrack, rows: Mapping[int, Row], survey: Survey, size_px: tuple[int, int]
    ) -> Iterator[None]:
        """Fine-tunes the separator on the video's single objects, and writes it. Each yield marks progress."""
        from gwm.extras.recordings.algorithms.tracks.fine_tuning import SeparatorFineTuning

        tuning = SeparatorFineTuning(survey, size_px)
        frames = all_frames(video.source, sandboxed(self._limits, probe, video.source))
        training_frames = _frames_of_rows(frames, [rows[position] for position in tuning.frames])
        images = training_frames.stream(tuning.size_px, self._limits)
        for index, (position, pixels) in enumerate(zip(tuning.frames, images, strict=True)):
            tuning.add_frame(position, pixels, _mask_runs(rows[position]).shrunk(*tuning.size_px))
            if index % 24 == 0:
                yield
        for step, _ in enumerate(tuning.train()):
            if step % 10 == 0:
                yield
        DetectionParameters(tuning.object_px, tuning.weights, tuning.max_scale).write(video.parameters_url)


class PlanDetection(_TrackingStage[VideoToTrack]):
    """Groups the shards of a video that lack detections, so that few frames are decoded twice."""

    placed_as = "plan_chunks"

    def _work(self, unit: VideoToTrack) -> Iterator[ConsecutiveShards]:
        index = sandboxed(self._limits, probe, unit.source)
        frames = all_frames(unit.source, index)
        shards = []
        frame_spans = []
        for first_frame, entry in by_first_frame(self._output, unit.shards_without_detections()).items():
            rows = self._rows_with_masks(entry)
            shards.append((entry, _frames_of_rows(frames, rows), unit.detections_url(entry)))
            stop_frame = rows[-1]["frame_index"] + 1 if rows else first_frame
            frame_spans.append((min(first_frame, len(frames) - 1), stop_frame))
        continuations = continued(frame_spans, range(len(frame_spans)), keyframes_before(index))
        start = 0
        for stop, is_continued in enumerate(continuations, 1):
            if not is_continued:
                yield ConsecutiveShards(unit.source, unit.parameters_url, shards[start:stop])
                start = stop


class DetectObjects(_TrackingStage[ConsecutiveShards]):
    """Writes a file of detections for each shard. Frames without foreground are not read."""

    is_shared = True

    def _work(self, unit: ConsecutiveShards) -> Iterator[TrackingUpdate]:
        if self._output.record.frames_as_stills:
            return self._describe_head_objects(unit)
        return self._divide_masks(unit)

    def _describe_head_objects(self, unit: ConsecutiveShards) -> Iterator[TrackingUpdate]:
        """Makes detections of the instance head's objects. It decodes the frames unless their appearance is stored."""
        for entry, frames, url in unit.shards:
            rows = self._rows_with_masks(entry)
            objects = head_objects(self._output.read_shard(entry.unit))
            by_frame = dict.fromkeys(objects, NO_DETECTIONS)
            positions = []
            for position, row in enumerate(rows):
                records = objects[row["frame_index"]]
                if any(record.appearance is None for record in records):
                    positions.append(position)
                elif records:
                    by_frame[row["frame_index"]] = FrameDetections(described_detections(records), rles=[])
            if positions:
                images = frames.pick(positions).stream(downscaled_size(*_frame_size(rows[0])), self._limits)
                for position, pixels in zip(positions, images, strict=True):
                    frame = rows[position]["frame_index"]
                    detections = as_detections(objects[frame], pixels, _frame_size(rows[position]))
                    by_frame[frame] = FrameDetections(detections, rles=[])
            write_detections(url, by_frame)
            yield TrackingUpdate(count=entry.num_rows)

    def _divide_masks(self, unit: ConsecutiveShards) -> Iterator[TrackingUpdate]:
        """Divides each foreground mask into objects: by the video's separator, or else into connected components."""
        parameters = DetectionParameters.read(unit.parameters_url)
        network = None
        if parameters.weights:
            from gwm.extras.recordings.algorithms.tracks.separator import Separator

            network = Separator.of(parameters.weights).votes
        for entry, frames, url in unit.shards:
            rows = self._rows_with_masks(entry, "mask_rle")
            by_frame = {row["frame_index"]: NO_DETECTIONS for row in rows}
            positions = [position for position, row in enumerate(rows) if row["area_fraction"]]
            if positions:
                size_px, zoom = working_size(_frame_size(rows[0]), parameters.object_px)
                object_px = zoom * parameters.object_px
                images = frames.pick(positions).stream(size_px, self._limits)
                with _one_torch_thread() if network else nullcontext():
                    for position, pixels in zip(positions, images, strict=True):
                        row = rows[position]
                        runs = _mask_runs(row)
                        mask = runs.shrunk(*size_px)
                        labels, detections = detect(pixels, mask, object_px, network, parameters.max_scale)
                        by_frame[row["frame_index"]] = FrameDetections(detections, runs.divided(labels))
            write_detections(url, by_frame)
            yield TrackingUpdate(count=entry.num_rows)


class TrackObjects(_TrackingStage[VideoToTrack]):
    """Links a video's detections, rewrites its shards with objects and track IDs, and marks the video as done."""

    def _work(self, unit: VideoToTrack) -> Iterator[TrackingUpdate]:
        masks = VideoMasks(self._output, unit.entries, self._limits, self._config.images)
        settings = LinkSettings(
            step_s=masks.clock.step_s,
            size_px=masks.size_px,
            has_whole_objects=self._output.record.frames_as_stills,
            **asdict(self._config.tracks if has_seconds(masks) else _without_seconds(self._config.tracks)),
        )
        ids_by_frame = self._link(unit, masks, settings)
        classes = TrackClasses()
        if self._output.record.classes:  # a track's last frame has a vote before its first is written
            for entry in masks.entries:
                stored = read_detections(unit.detections_url(entry))
                by_frame = {frame: of_frame.detections for frame, of_frame in stored.items()}
                classes.add_shard(self._output.read_shard(entry.unit), by_frame, ids_by_frame)
                yield TrackingUpdate()
            ids_by_frame = classes.final_ids(settings)
        self._mark_unfinished(unit, masks.entries)
        written = []
        for entry in masks.entries:
            # `_link` reads the same file. Keeping its contents would hold the masks of a whole window in memory.
            detections = read_detections(unit.detections_url(entry))
            table = self._output.read_shard(entry.unit)
            if self._output.record.frames_as_stills:
                table = with_track_ids(table, ids_by_frame, self._output)
            else:
                table = with_objects(table, _objects_by_row(table, detections, ids_by_frame), self._output)
            if self._output.record.classes:
                table = classes.with_track_classes(table, self._output)
            written.append(self._rewrite_shard(entry, table))
            yield TrackingUpdate(entry=written[-1], count=entry.num_rows)
        ownership.write_bytes(
            replace(unit, entries=written).done_url(self._config.tracks), b"\n", ownership.proven
        )

    def _link(self, video: VideoToTrack, masks: VideoMasks, settings: LinkSettings) -> Iterator[list[int]]:
        """Returns a lazy iterator over the track IDs of each frame's detections."""
        from gwm.extras.recordings.algorithms.tracks.linking import link  # scipy is slow to import

        record = self._output.record

        def timed_detections() -> Iterator[tuple[float, np.ndarray]]:
            for rows, entry in zip(masks.rows([]), masks.entries, strict=True):
                by_frame = read_detections(video.detections_url(entry))
                objects = head_objects(self._output.read_shard(entry.unit)) if record.classes else {}
                for row in rows:
                    detections = by_frame[row["frame_index"]].detections
                    if record.frames_as_stills:
                        detections = with_class_numbers(detections, objects.get(row["frame_index"], ()))
                    yield row["time_s"], detections

        starts = set() if settings.num_objects else self._shot_starts(video, masks)
        return link(timed_detections(), settings, starts)

    def _shot_starts(self, video: VideoToTrack, masks: VideoMasks) -> set[int]:
        """Returns the positions, among the frames that have a mask, of those that follow a cut."""
        numbers = [row["frame_index"] for rows in masks.rows([]) for row in rows]
        if not numbers:
            return set()
        index = sandboxed(self._limits, probe, video.source)
        frames = _frames_at(all_frames(video.source, index), numbers)
        return shot_starts(frames, keyframes_before(index)[numbers], self._limits)

    def _mark_unfinished(self, video: VideoToTrack, entries: Sequence[ShardEntry]) -> None:
        """Makes a video count as untracked until its last shard is rewritten, so that no export mixes old and new IDs.

        It deletes the markers and outdated files, takes the shards off the manifest, and clears the last shard's IDs.
        """
        for url in video.files:
            if not url.startswith(video.masks_prefix):
                ownership.delete(url, ownership.proven)
        # After a kill, shards that the manifest knows in another form would look damaged.
        write_part(self._output.url, [ShardEntry(unit=entry.unit, source="") for entry in entries])
        with_masks = [entry for entry in entries if entry.num_rows > entry.num_errors]
        last = (with_masks or entries)[-1]
        table = self._output.read_shard(last.unit)
        if has_all_ids(table):
            self._rewrite_shard(last, with_ids_withdrawn(table))

    def _rewrite_shard(self, entry: ShardEntry, table: pa.Table) -> ShardEntry:
        """Replaces a shard, and returns its new entry for the manifest."""
        metadata = {
            **table.schema.metadata,
            b"tracked": b"1",
        }  # the manifest tells shards apart by their size
        written = self._output.write_shard(entry.unit, table.replace_schema_metadata(metadata))
        return replace(written, versions=entry.versions)


def _without_seconds(config: TracksConfig) -> TracksConfig:
    """Returns the options for a video whose times are unknown: no track is too brief, and gaps count in frames."""
    max_hidden_s = UNTIMED_HIDDEN_FRAMES / FPS if config.max_hidden_s else 0.0
    return replace(config, min_length_s=0.0, max_hidden_s=max_hidden_s)


def _objects_by_row(
    table: pa.Table, detections: Mapping[int, FrameDetections], ids_by_frame: Iterator[list[int]]
) -> list[ObjectList | None]:
    """Returns the objects of each row of a shard, or None for a failed frame. Parts with one track ID are united."""
    objects: list[ObjectList | None] = []
    for row in table.select(["frame_index", "height_px", "width_px"]).to_pylist():
        if row["frame_index"] not in detections:
            objects.append(None)
            continue
        size_px = _frame_size(row)
        parts = zip(next(ids_by_frame), detections[row["frame_index"]].rles, strict=True)
        rles = unite_by_track_id(parts, size_px)
        records = [ObjectRecord(rle=rle, size_px=size_px, id=track_id) for track_id, rle in rles.items()]
        objects.append(ObjectList(records))
    return objects


@contextmanager
def _one_torch_thread() -> Iterator[None]:
    """Limits torch to one thread. More would change the last digits, and hardly speed up so small a network."""
    with keeping_torch_settings():
        set_up_torch(1)
        yield


def _frame_size(row: Row) -> tuple[int, int]:
    return row["height_px"], row["width_px"]


def _mask_runs(row: Row) -> MaskRuns:
    return MaskRuns(row["mask_rle"], *_frame_size(row))


def _frames_of_rows(frames: FrameList, rows: Sequence[Row]) -> FrameList:
    return _frames_at(frames, [row["frame_index"] for row in rows])


def _frames_at(frames: FrameList, numbers: Sequence[int]) -> FrameList:
    """Selects some of a video's frames; UnitError if the video has become too short for them."""
    if numbers and numbers[-1] >= len(frames):
        raise UnitError("it now has fewer frames than masks")
    return frames.pick(numbers)
