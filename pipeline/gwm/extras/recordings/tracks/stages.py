"""The stages of tracking, for videos that have their masks.

`TeachSeparator` looks at a sample of a video. `DetectObjects` takes runs of its shards, on any worker. `TrackObjects`
links the detections in the video's order, and writes each shard again with its objects. Where the instance head has
found the objects already, there is no separator, and `DetectObjects` only describes them.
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
from gwm.config import SegmentConfig
from gwm.engine.job import Job
from gwm.engine.stage import Stage
from gwm.extras.recordings.tracks.files import (
    Detections,
    Detector,
    Video,
    merged,
    read_detections,
    write_detections,
)
from gwm.extras.recordings.tracks.head_objects import ClassVotes, described, head_objects, with_track_ids
from gwm.extras.recordings.videos import VideoMasks, by_first_frame
from gwm.extras.render.mask_runs import MaskRuns
from gwm.formats.manifest import ShardEntry, write_part
from gwm.formats.objects import ObjectList, ObjectRecord, has_all_ids, with_ids_withdrawn, with_objects
from gwm.inputs.kinds import Source
from gwm.inputs.sandbox import sandboxed
from gwm.io import storage
from gwm.media.frames import FrameList, all_frames, closing_video
from gwm.media.runs import continued, keyframes_before
from gwm.media.video import probe
from gwm.resume.units import Timed
from gwm_model.extras.tracks.detection import DETECTION, detect, working_size
from gwm_model.extras.tracks.singles import Survey, survey
from gwm_model.images import downscaled_size

SURVEYED_FRAMES, SURVEY_PX = 768, 512
"""About so many masks of a video are surveyed, with at most this longer side."""
TEACHING_STEPS = 20
"""In which progress counts a video's survey, its cutouts and the tuning."""
NO_DETECTIONS = np.zeros(0, DETECTION), list[bytes]()


@dataclass(slots=True, kw_only=True)
class Tracked(Timed):
    """Progress with a video, or why it gets no tracks."""

    count: int = 0
    """Frames, or steps of teaching."""
    entry: ShardEntry | None = None
    """A shard that has got its objects."""
    video: str = ""
    reason: str = ""


class ShardRun(NamedTuple):
    """Shards that one worker decodes one after another."""

    source: Source
    detector_url: str
    shards: Sequence[tuple[ShardEntry, FrameList, str]]
    """Each with its frames that have a mask, and the URL of its detections."""


Work = TypeVar("Work", Video, ShardRun)


class _TrackingStage(Stage[Work, Any]):
    """A stage at which a video may fail without losing its masks."""

    placed_as = "track_objects"

    def __init__(self, job: Job[SegmentConfig]) -> None:
        self._output, self._config, self._limits = job.output, job.config, job.config.decode

    def work(self, unit: Work | Tracked) -> Iterator[Any]:
        """What `_work` makes, and the reason if that fails."""
        if isinstance(unit, Tracked):
            yield unit
            return
        try:
            with closing_video(self._limits):
                yield from self._work(unit)
        except UnitError as error:
            yield Tracked(
                video=unit.source.name, reason=printable(without_secrets(f"{unit.source.name}: {error}"))
            )

    def _work(self, unit: Work) -> Iterator[Any]:
        raise NotImplementedError

    def _rows(self, entry: ShardEntry, *columns: str) -> list[dict[str, Any]]:
        """Those that have a mask."""
        table = self._output.read_shard(
            entry.unit, ["frame_index", "height_px", "width_px", "area_fraction", *columns]
        )
        return [row for row in table.to_pylist() if row["area_fraction"] is not None]


class TeachSeparator(_TrackingStage[Video]):
    """Writes a video's detector."""

    def _work(self, unit: Video) -> Iterator[Tracked]:
        left = TEACHING_STEPS
        for _ in self._steps(unit):
            yield Tracked(count=(count := min(1, left)))
            left -= count
        yield Tracked(count=left)

    def _steps(self, unit: Video) -> Iterator[None]:
        rows, is_whole = self._sample(unit)
        if not rows:
            Detector(1.0).write(unit.detector_url)
            return
        size_px = _size(next(iter(rows.values())))
        zoom = min(1.0, SURVEY_PX / max(size_px))
        small = [max(1, round(zoom * side)) for side in size_px]
        step_s = VideoMasks(self._output, unit.entries, self._limits, self._config.images).clock.step_s
        found = survey(((place, _runs(row).shrunk(*small)) for place, row in rows.items()), zoom, 1 / step_s)
        yield
        if found.crowd_share or (found.has_company and not is_whole):
            with _one_thread():
                yield from self._teach(unit, rows, found, size_px)
        else:
            Detector(found.object_px).write(unit.detector_url)

    def _sample(self, video: Video) -> tuple[dict[int, dict[str, Any]], bool]:
        """Rows with foreground by their positions, from evenly spread shards and the fullest; and if they are all."""
        entries = [*by_first_frame(self._output, video.entries).values()]
        starts = np.cumsum([0, *(entry.num_rows for entry in entries)]).tolist()
        areas = np.array([sum(row["area_fraction"] for row in self._rows(entry)) for entry in entries])
        chosen = shown = np.flatnonzero(areas)
        if len(shown) > (most := max(4, SURVEYED_FRAMES // entries[0].num_rows)):
            spread = shown[np.linspace(0, len(shown) - 1, most - most // 4).astype(int)]
            chosen = np.union1d(spread, np.argsort(-areas, kind="stable")[: most // 4])
        rows = (
            pair for each in chosen for pair in enumerate(self._rows(entries[each], "mask_rle"), starts[each])
        )
        return {place: row for place, row in rows if row["area_fraction"]}, len(chosen) == len(shown)

    def _teach(
        self, video: Video, rows: Mapping[int, Mapping[str, Any]], found: Survey, size_px: tuple[int, int]
    ) -> Iterator[None]:
        from gwm_model.extras.tracks.teaching import SelfTraining

        training = SelfTraining(found, size_px)
        frames = all_frames(video.source, sandboxed(self._limits, probe, video.source))
        shown = _picked(frames, [rows[place] for place in training.frames])
        for place, pixels in zip(training.frames, shown.stream(training.size_px, self._limits), strict=True):
            training.add(place, pixels, _runs(rows[place]).shrunk(*training.size_px))
            if place in training.frames[::24]:
                yield
        yield from (None for step, _ in enumerate(training.teach()) if not step % 10)
        Detector(training.object_px, training.weights, training.largest).write(video.detector_url)


class PlanDetection(_TrackingStage[Video]):
    """A video -> the runs of its shards that lack detections."""

    placed_as = "plan_chunks"

    def _work(self, unit: Video) -> Iterator[ShardRun]:
        index = sandboxed(self._limits, probe, unit.source)
        frames, shards, spans = all_frames(unit.source, index), [], []
        for first, entry in by_first_frame(self._output, unit.undetected()).items():
            shards.append((entry, _picked(frames, rows := self._rows(entry)), unit.detections_url(entry)))
            spans.append((min(first, len(frames) - 1), rows[-1]["frame_index"] + 1 if rows else first))
        start = 0
        for stop, goes_on in enumerate(continued(spans, range(len(spans)), keyframes_before(index)), 1):
            if not goes_on:
                yield ShardRun(unit.source, unit.detector_url, shards[start:stop])
                start = stop


class DetectObjects(_TrackingStage[ShardRun]):
    """Writes the detections of shards. Frames without foreground are not read."""

    is_shared = True

    def _work(self, unit: ShardRun) -> Iterator[Tracked]:
        return self._describe(unit) if self._output.record.frames_as_stills else self._separate(unit)

    def _describe(self, unit: ShardRun) -> Iterator[Tracked]:
        for entry, frames, url in unit.shards:
            rows = self._rows(entry)
            objects = head_objects(self._output.read_shard(entry.unit))
            detections = dict.fromkeys(objects, NO_DETECTIONS)
            if shown := {place: row for place, row in enumerate(rows) if objects[row["frame_index"]]}:
                pictures = frames.pick([*shown]).stream(downscaled_size(*_size(rows[0])), self._limits)
                for row, pixels in zip(shown.values(), pictures, strict=True):
                    frame = row["frame_index"]
                    detections[frame] = described(objects[frame], pixels, _size(row)), []
            write_detections(url, detections)
            yield Tracked(count=entry.num_rows)

    def _separate(self, unit: ShardRun) -> Iterator[Tracked]:
        detector, network = Detector.read(unit.detector_url), None
        if detector.weights:
            from gwm_model.extras.tracks.separator import Separator

            network = Separator.of(detector.weights).votes
        for entry, frames, url in unit.shards:
            rows = self._rows(entry, "mask_rle")
            detections = {row["frame_index"]: NO_DETECTIONS for row in rows}
            if shown := [place for place, row in enumerate(rows) if row["area_fraction"]]:
                size_px, zoom = working_size(_size(rows[0]), detector.object_px)
                pictures = frames.pick(shown).stream(size_px, self._limits)
                with _one_thread() if network else nullcontext():
                    for place, pixels in zip(shown, pictures, strict=True):
                        runs = _runs(rows[place])
                        labels, found = detect(
                            pixels,
                            runs.shrunk(*size_px),
                            zoom * detector.object_px,
                            network,
                            detector.largest,
                        )
                        detections[rows[place]["frame_index"]] = found, runs.divided(labels)
            write_detections(url, detections)
            yield Tracked(count=entry.num_rows)


class TrackObjects(_TrackingStage[Video]):
    """Numbers the objects in the shards of a video."""

    def _work(self, unit: Video) -> Iterator[Tracked]:
        from gwm_model.extras.tracks.linking import Limits, link  # scipy is slow to import

        masks = VideoMasks(self._output, unit.entries, self._limits, self._config.images)
        entries, written = masks.entries, []
        # Each file is read twice, or the masks of a whole window would stay in memory.
        ahead, behind = ((read_detections(unit.detections_url(each)) for each in entries) for _ in range(2))
        frames = (
            (row["time_s"], found[row["frame_index"]][0])
            for rows, found in zip(masks.rows([]), ahead, strict=True)
            for row in rows
        )
        are_whole = self._output.record.frames_as_stills
        numbers = link(
            frames, Limits(step_s=masks.clock.step_s, are_whole=are_whole, **asdict(self._config.tracks))
        )
        votes = ClassVotes()
        if self._output.record.classes:  # a track's last frame has a vote before its first is written
            for entry in entries:
                votes.count(self._output.read_shard(entry.unit), numbers)
                yield Tracked()
            numbers = votes.numbers()
        self._withdraw(unit, entries)
        for entry, found in zip(entries, behind, strict=True):
            table = self._output.read_shard(entry.unit)
            if are_whole:
                table = with_track_ids(table, numbers, self._output)
            else:
                table = with_objects(table, _joined_parts(table, found, numbers), self._output)
            if self._output.record.classes:
                table = votes.with_track_classes(table, self._output)
            written.append(self._write(entry, table))
            yield Tracked(entry=written[-1], count=entry.num_rows)
        storage.write_bytes(replace(unit, entries=written).done_url(self._config.tracks), b"\n")

    def _withdraw(self, video: Video, entries: Sequence[ShardEntry]) -> None:
        """Makes a video unfinished until its last shard is written, so that no export mixes old and new numbers."""
        for url in video.files:
            if not url.startswith(video.prefix):
                storage.delete(url)
        # After a kill, shards that the ledger knows in another form would look damaged.
        write_part(self._output.url, [ShardEntry(unit=entry.unit, source="") for entry in entries])
        last = next((each for each in reversed(entries) if each.num_rows > each.num_errors), entries[-1])
        if has_all_ids(table := self._output.read_shard(last.unit)):
            self._write(last, with_ids_withdrawn(table))

    def _write(self, entry: ShardEntry, table: pa.Table) -> ShardEntry:
        metadata = {**table.schema.metadata, b"tracked": b"1"}  # the ledger tells shards apart by their size
        written = self._output.write_shard(entry.unit, table.replace_schema_metadata(metadata))
        return replace(written, versions=entry.versions)


def _joined_parts(
    table: pa.Table, found: Detections, numbers: Iterator[list[int]]
) -> list[ObjectList | None]:
    """Returns the objects of each row of a shard: the parts of its mask, joined by the track IDs in `numbers`."""
    objects: list[ObjectList | None] = []
    for row in table.select(["frame_index", "height_px", "width_px"]).to_pylist():
        if row["frame_index"] not in found:
            objects.append(None)
            continue
        _, parts = found[row["frame_index"]]
        rles = merged(zip(next(numbers), parts, strict=True), _size(row))
        records = [ObjectRecord(rle=rle, size_px=_size(row), id=number) for number, rle in rles.items()]
        objects.append(ObjectList(records))
    return objects


@contextmanager
def _one_thread() -> Iterator[None]:
    """More threads would give other last digits, and little speed to so small a network."""
    with keeping_torch_settings():
        set_up_torch(1)
        yield


def _size(row: Mapping[str, Any]) -> tuple[int, int]:
    return row["height_px"], row["width_px"]


def _runs(row: Mapping[str, Any]) -> MaskRuns:
    return MaskRuns(row["mask_rle"], *_size(row))


def _picked(frames: FrameList, rows: Sequence[Mapping[str, Any]]) -> FrameList:
    if rows and rows[-1]["frame_index"] >= len(frames):
        raise UnitError("it now has fewer frames than masks")
    return frames.pick([row["frame_index"] for row in rows])
