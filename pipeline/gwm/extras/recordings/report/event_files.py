"""The report's files of each video, in events/: its summary, its scene, and its events' pictures and clips.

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
from gwm.extras.recordings.events import Activity, Event, activity_of
from gwm.extras.recordings.videos import VideoMasks
from gwm.extras.render.write_overlay import VideoRenderer, draw_mask, palette_index
from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import ShardEntry, content_digest
from gwm.formats.masks import MaskRow, mask_rows
from gwm.formats.objects import CLASS_COLUMNS, NO_TRACK, columns_to_read, objects_in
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

PICTURE_PX, SCENE_PX, JPEG_QUALITY = 320, 480, 75
CLIP_S = 3.0
WATCHED_COLOUR = np.array([120, 200, 255], np.uint8)


class VideoFiles:
    """The URLs of one video's files."""

    def __init__(self, output: Dataset, entries: Sequence[ShardEntry], events: EventsConfig) -> None:
        self.entries, self.prefix = entries, side_url(output, CLIPS, entries[0].source, "-")
        self._stem = self.prefix + content_digest(entries)[:8]
        self.summary = f"{self._stem}-{digest(asdict(events))[:8]}.json"
        self.scene = f"{self._stem}-scene.jpg"

    def picture(self, frame: int) -> str:
        """That of an event's clearest frame."""
        return f"{self._stem}-{frame}.jpg"

    def clip(self, frame: int) -> str:
        """The seconds around that frame."""
        return f"{self._stem}-{frame}.mp4"


@dataclass(slots=True, kw_only=True)
class VideoSummary:
    """All that the pages need of a video's shards; most fields are as in `VideoMasks`."""

    name: str
    path: str
    size_px: tuple[int, int]
    length_s: float
    clock: Clock
    first_row: MaskRow
    activity: Activity

    @staticmethod
    def read(url: str) -> "VideoSummary | None":
        """That of a file; None if it is damaged."""
        with suppress(GwmError, ValueError, KeyError, TypeError, AttributeError, RecursionError):
            found = storage.read_json(url)
            events = {
                zone: [Event(**each) for each in own] for zone, own in found["activity"]["candidates"].items()
            }
            found["activity"] = Activity(**found["activity"] | {"candidates": events})
            found |= {"size_px": tuple(found["size_px"]), "clock": Clock(*found["clock"])}
            return VideoSummary(**found | {"first_row": MaskRow(**found["first_row"])})
        return None


class SummariseVideo(Stage[VideoFiles, VideoSummary]):
    """Reads all shards of a video, and writes its summary."""

    def __init__(self, config: SegmentConfig, output: Dataset) -> None:
        self._config, self._output = config, output

    def work(self, unit: VideoFiles) -> Iterator[VideoSummary]:
        """The summary."""
        video = VideoMasks(self._output, unit.entries, self._config.decode)
        is_member = unit.entries[0].input_name != video.name
        summary = VideoSummary(
            name=video.name,
            path=video.path,
            size_px=video.size_px,
            length_s=video.clock.length_s,
            clock=video.clock,
            first_row=video.first_row() if is_member else MaskRow(source=video.name, frame_index=0),
            activity=activity_of(video, self._config.events, self._config.decode),
        )
        content = asdict(summary)
        for column in CLASS_COLUMNS:  # they are empty, and earlier versions cannot read a row with them
            del content["first_row"][column]
        ownership.write_json(unit.summary, content)
        yield summary


class Drawings(NamedTuple):
    """Missing files of one video."""

    source: Source
    files: VideoFiles
    frames: Sequence[tuple[int, bool]]
    """Ascending clearest frames, and whether each needs a clip beside its picture; none to draw the scene."""


class DrawEvents(Stage[Drawings, str]):
    """Writes pictures and clips; none of a video that cannot be read again."""

    def __init__(self, config: SegmentConfig, output: Dataset) -> None:
        self._config, self._limits, self._output = config, config.decode, output

    def work(self, unit: Drawings) -> Iterator[str]:
        """The URL of each file that was written."""
        try:
            index = sandboxed(self._limits, probe, unit.source)
            frames = all_frames(unit.source, index)
        except (GwmError, UnitError):  # an earlier run may have reached a place that this one does not
            return
        with closing_video(self._limits), suppress(UnitError):
            video = VideoMasks(self._output, unit.files.entries, self._limits)
            if not unit.frames:
                ownership.write_bytes(unit.files.scene, encode_jpeg(self._scene(video, frames), JPEG_QUALITY))
                yield unit.files.scene
            for number, has_clip in unit.frames:
                shards = (self._output.read_shard(entry.unit) for entry in video.shards_around(number))
                rows = [
                    row
                    for shard in shards
                    for row in mask_rows(shard)
                    if (row.frame_index or 0) < len(frames)
                ]
                if number >= len(frames):  # the file was replaced meanwhile
                    break
                numbers = [row.frame_index or 0 for row in rows]
                place = numbers.index(number)
                if has_clip:
                    step_s = index.clock(numbers).step_s  # a time-lapse stays one
                    reach = max(2, round(CLIP_S / 2 / step_s))
                    around = rows[max(0, place - reach) : place + reach]
                    picture = self._clip(unit, index, around, number)
                    yield unit.files.clip(number)
                else:
                    frame = self._frame(video, frames, number, PICTURE_PX)
                    picture = draw_mask(frame, rows[place], self._output.record.classes)
                ownership.write_bytes(unit.files.picture(number), encode_jpeg(picture, JPEG_QUALITY))
                yield unit.files.picture(number)

    def _frame(self, video: VideoMasks, frames: FrameList, number: int, side_px: int) -> Image:
        return next(frames.pick([number]).stream(picture_size(*video.size_px, side_px), self._limits))

    def _clip(self, unit: Drawings, index: VideoIndex, rows: list[MaskRow], number: int) -> Image:
        """Writes the clip of these rows, and returns one of its frames."""
        height_px, width_px = picture_size(index.height_px, index.width_px, PICTURE_PX)
        small, drawn = replace(index, height_px=height_px, width_px=width_px, has_sound=False), {}

        def draw(image: Image, row: MaskRow) -> Image:
            drawn[row.frame_index] = picture = draw_mask(image, row, self._output.record.classes)
            return picture

        with ownership.open_write(unit.files.clip(number)) as file:
            for _ in VideoRenderer(file.name, unit.source, small, self._limits).write([rows], draw):
                pass
        return drawn[number]

    def _scene(self, video: VideoMasks, frames: FrameList) -> Image:
        """The first frame, with the region of interest and the paths of the objects' boxes."""
        picture = self._frame(video, frames, 0, SCENE_PX)
        size_px = picture.shape[0], picture.shape[1]
        if (
            watched := RegionsOfInterest.of(self._output).watched(video.name, video.size_px, size_px)
        ) is not None:
            picture = overlay(picture, watched, colour=WATCHED_COLOUR)
        elif self._config.write_objects:  # so that paths stand out
            picture = cv2.transform(picture, DARKER_AND_GREYER)
        if self._config.write_objects:
            self._draw_paths(picture, video)
        return picture

    def _draw_paths(self, picture: Image, video: VideoMasks) -> None:
        """Draws a line along the centres of each track's boxes, with a dot where it begins."""
        scale = picture.shape[1] / video.size_px[1]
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
                    cv2.circle(picture, centre, 3, colour, -1, cv2.LINE_AA)
                cv2.line(picture, last_centres.get(record.id, centre), centre, colour, 1, cv2.LINE_AA)
                last_centres[record.id] = centre
