"""Writes the report's files for each video, in events/: a summary, a scene image, and each event's image and clip.

Their names hold a digest of what they were made of, so a rerun makes only what is new.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from itertools import chain
from typing import NamedTuple

import cv2
import numpy as np

from gwm.common.errors import GwmError, UnitError
from gwm.common.fingerprint import digest
from gwm.config import EventsConfig, SegmentConfig
from gwm.engine.stage import Stage
from gwm.extras.recordings.events import Activity, Event, collect_activity
from gwm.extras.recordings.videos import VideoMasks
from gwm.extras.render.write_overlay import VideoRenderer, draw_mask, palette_index
from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import ShardEntry, content_digest
from gwm.formats.masks import MaskRow, mask_rows
from gwm.formats.objects import NO_TRACK, columns_to_read, objects_in
from gwm.formats.side_files import CLIPS, side_url
from gwm.inputs.kinds import Source
from gwm.inputs.sandbox import sandboxed
from gwm.io import storage
from gwm.media.ffmpeg.clock import Clock
from gwm.media.ffmpeg.index import VideoIndex
from gwm.media.frames import FrameList, all_frames, closing_video
from gwm.media.pictures import DARKER_AND_GREYER, encode_jpeg, overlay, picture_size, voc_palette
from gwm.media.video import probe
from gwm.roi import RegionsOfInterest
from gwm_model.images import Image

EVENT_IMAGE_PX = 320
"""The longer side of an event's image and clip."""
SCENE_IMAGE_PX = 480
"""The longer side of the image that shows a video's region of interest and its objects' paths."""
JPEG_QUALITY = 75
CLIP_S = 3.0
"""The length of an event's clip."""
ROI_COLOUR = np.array([120, 200, 255], np.uint8)


class VideoFiles:
    """The URLs of one video's files."""

    def __init__(self, output: Dataset, entries: Sequence[ShardEntry], events: EventsConfig) -> None:
        self.entries = entries
        self.prefix = side_url(output, CLIPS, entries[0].source, "-")
        """The common start of all this video's URLs, also of those that were made from earlier masks."""
        self._stem = self.prefix + content_digest(entries)[:8]
        self.summary_url = f"{self._stem}-{digest(asdict(events))[:8]}.json"
        self.scene_url = f"{self._stem}-scene.jpg"

    def image_url(self, frame: int) -> str:
        """Returns the URL of the image of an event whose clearest frame this is."""
        return f"{self._stem}-{frame}.jpg"

    def clip_url(self, frame: int) -> str:
        """Returns the URL of the clip around an event's clearest frame."""
        return f"{self._stem}-{frame}.mp4"


@dataclass(slots=True, kw_only=True)
class VideoSummary:
    """All that the pages need of a video's shards, which is stored as JSON. Most fields are as in `VideoMasks`."""

    name: str
    path: str
    size_px: tuple[int, int]
    length_s: float
    clock: Clock
    first_row: MaskRow
    activity: Activity

    @staticmethod
    def read(url: str) -> "VideoSummary | None":
        """Reads a summary, or returns None if its file is damaged."""
        with suppress(GwmError, ValueError, KeyError, TypeError, AttributeError, RecursionError):
            fields = storage.read_json(url)
            candidates = {
                zone: [Event(**event) for event in events]
                for zone, events in fields["activity"]["candidates"].items()
            }
            fields["activity"] = Activity(**fields["activity"] | {"candidates": candidates})
            fields["size_px"] = tuple(fields["size_px"])
            fields["clock"] = Clock(*fields["clock"])
            fields["first_row"] = MaskRow(**fields["first_row"])
            return VideoSummary(**fields)
        return None


class SummariseVideo(Stage[VideoFiles, VideoSummary]):
    """Reads all shards of a video, and writes its summary."""

    def __init__(self, config: SegmentConfig, output: Dataset) -> None:
        self._config = config
        self._output = output

    def work(self, unit: VideoFiles) -> Iterator[VideoSummary]:
        """Writes and yields the summary of one video."""
        video = VideoMasks(self._output, unit.entries, self._config.decode)
        is_in_archive = unit.entries[0].input_name != video.name
        summary = VideoSummary(
            name=video.name,
            path=video.path,
            size_px=video.size_px,
            length_s=video.clock.length_s,
            clock=video.clock,
            first_row=video.first_row() if is_in_archive else MaskRow(source=video.name, frame_index=0),
            activity=collect_activity(video, self._config.events, self._config.decode),
        )
        ownership.write_bytes(unit.summary_url, storage.encode_json(asdict(summary)), ownership.proven)
        yield summary


class DrawingTask(NamedTuple):
    """Missing files of one video: either its scene image, or the images and clips of some events."""

    source: Source
    files: VideoFiles
    frames: Sequence[tuple[int, bool]]
    """Each event's clearest frame, in ascending order, and whether it needs a clip. Empty for the scene image."""


class DrawEvents(Stage[DrawingTask, str]):
    """Writes images and clips for the report. A video that can no longer be read gets none, without an error."""

    def __init__(self, config: SegmentConfig, output: Dataset) -> None:
        self._config = config
        self._limits = config.decode
        self._output = output

    def work(self, unit: DrawingTask) -> Iterator[str]:
        """Writes the task's files, and yields the URL of each."""
        try:
            index = sandboxed(self._limits, probe, unit.source)
            frames = all_frames(unit.source, index)
        except (GwmError, UnitError):  # an earlier run may have had access to storage that this one lacks
            return
        with closing_video(self._limits), suppress(UnitError):
            video = VideoMasks(self._output, unit.files.entries, self._limits)
            if not unit.frames:
                scene = self._draw_scene(video, frames)
                ownership.write_bytes(
                    unit.files.scene_url, encode_jpeg(scene, JPEG_QUALITY), ownership.proven
                )
                yield unit.files.scene_url
            for frame, needs_clip in unit.frames:
                if frame >= len(frames):  # the file was replaced meanwhile
                    break
                rows = [
                    row for row in self._rows_around(video, frame) if (row.frame_index or 0) < len(frames)
                ]
                frame_numbers = [row.frame_index or 0 for row in rows]
                position = frame_numbers.index(frame)
                if needs_clip:
                    step_s = index.clock(frame_numbers).step_s  # the true one, so that a time-lapse stays one
                    margin = max(2, round(CLIP_S / 2 / step_s))
                    image = self._write_clip(
                        unit, index, rows[max(0, position - margin) : position + margin], frame
                    )
                    yield unit.files.clip_url(frame)
                else:
                    decoded = self._decode_frame(video, frames, frame, EVENT_IMAGE_PX)
                    image = draw_mask(decoded, rows[position], self._output.record.classes)
                ownership.write_bytes(
                    unit.files.image_url(frame), encode_jpeg(image, JPEG_QUALITY), ownership.proven
                )
                yield unit.files.image_url(frame)

    def _rows_around(self, video: VideoMasks, frame: int) -> Iterator[MaskRow]:
        """Yields the rows of the shard that has a frame, and of the shards before and after it."""
        for entry in video.shards_around(frame):
            yield from mask_rows(self._output.read_shard(entry.unit))

    def _decode_frame(self, video: VideoMasks, frames: FrameList, frame: int, side_px: int) -> Image:
        """Decodes one frame at a size for the report."""
        return next(frames.pick([frame]).stream(picture_size(*video.size_px, side_px), self._limits))

    def _write_clip(self, unit: DrawingTask, index: VideoIndex, rows: list[MaskRow], frame: int) -> Image:
        """Writes a small, silent overlay video of these rows, and returns its image of the event's clearest `frame`."""
        height_px, width_px = picture_size(index.height_px, index.width_px, EVENT_IMAGE_PX)
        small_index = replace(index, height_px=height_px, width_px=width_px, has_sound=False)
        drawn_by_frame = {}

        def draw(image: Image, row: MaskRow) -> Image:
            drawn = draw_mask(image, row, self._output.record.classes)
            drawn_by_frame[row.frame_index] = drawn
            return drawn

        with ownership.open_write(unit.files.clip_url(frame), ownership.proven) as file:
            for _ in VideoRenderer(file.name, unit.source, small_index, self._limits).write([rows], draw):
                pass
        return drawn_by_frame[frame]

    def _draw_scene(self, video: VideoMasks, frames: FrameList) -> Image:
        """Draws the region of interest and the paths of the tracked objects on the video's first frame."""
        image = self._decode_frame(video, frames, 0, SCENE_IMAGE_PX)
        size_px = image.shape[0], image.shape[1]
        roi = RegionsOfInterest.of(self._output).watched(video.name, video.size_px, size_px)
        if roi is not None:
            image = overlay(image, roi, colour=ROI_COLOUR)
        elif self._config.write_objects:  # so that paths stand out
            image = cv2.transform(image, DARKER_AND_GREYER)
        if self._config.write_objects:
            self._draw_paths(image, video)
        return image

    def _draw_paths(self, image: Image, video: VideoMasks) -> None:
        """Draws a line along the centres of each track's boxes, with a dot where it begins."""
        scale = image.shape[1] / video.size_px[1]
        colours = (voc_palette() * 1.8 + 25).clip(0, 255).tolist()
        last_centres: dict[int, tuple[int, int]] = {}
        shards = video.rows(["height_px", "width_px", *columns_to_read(self._output)])
        for row in chain.from_iterable(shards):
            for record in objects_in(row):
                if record.id is None or record.id == NO_TRACK or record.extent is None:
                    continue
                left, top, right, bottom = record.box.as_inclusive()
                centre = round(scale * (left + right) / 2), round(scale * (top + bottom) / 2)
                colour = colours[palette_index(record)]
                if record.id not in last_centres:
                    cv2.circle(image, centre, 3, colour, -1, cv2.LINE_AA)
                cv2.line(image, last_centres.get(record.id, centre), centre, colour, 1, cv2.LINE_AA)
                last_centres[record.id] = centre
