"""Builds the report's timeline of each video: its status, and its events with their images and links."""

import posixpath
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from gwm.common.console import Progress
from gwm.config import SegmentConfig
from gwm.engine.executor import Executor
from gwm.extras.recordings.events import Event, find_events, timecode
from gwm.extras.recordings.file_names import parse_recording_name
from gwm.extras.recordings.report.content import Moment, Timeline
from gwm.extras.recordings.report.event_files import (
    DrawEvents,
    DrawingTask,
    SummariseVideo,
    VideoFiles,
    VideoSummary,
)
from gwm.extras.recordings.status import Statuses
from gwm.extras.recordings.time_of_day import StartTime, has_seconds, start_times
from gwm.extras.recordings.videos import shards_by_video
from gwm.extras.render.video_writer import LONGEST_PAUSE_S
from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import ShardEntry
from gwm.formats.masks import MaskRow
from gwm.formats.names import overlay_url
from gwm.formats.originals import Inputs
from gwm.formats.side_files import CLIPS, HASHED
from gwm.inputs.kinds import Source, suffix_of
from gwm.io import storage
from gwm.io.listing import in_order
from gwm.roi import RegionsOfInterest

MAX_SHARDS_WITHOUT_RAY = 1000
"""The command's own process summarises this many shards before Ray's workers would have started."""
MAX_IMAGES_WITHOUT_RAY = 8
"""It draws this many images in that time."""
EVENTS_PER_TASK = 32
"""One unit of work draws at most this many events of a video."""
BROWSER_SUFFIXES = frozenset({".mp4", ".m4v", ".mov", ".webm"})
"""The kinds of video that browsers play."""


class _VideoLocation(NamedTuple):
    """Where a video and its overlay video are."""

    source: Source
    overlay_url: str
    """Empty if there is no overlay video, or no event to link to it."""


class TimelineBuilder:
    """Builds the timelines of all videos of an output, and draws those of their images and clips that are missing."""

    def __init__(
        self, config: SegmentConfig, output: Dataset, entries: Sequence[ShardEntry], executor: Executor
    ) -> None:
        self._config = config
        self._output = output
        self._executor = executor
        self._roi = RegionsOfInterest.of(output)
        self._files = {
            name: VideoFiles(output, shards, config.events)
            for name, shards in shards_by_video(entries).items()
        }
        self._existing_urls = set(storage.list_folder(storage.join(output.url, CLIPS)))
        self._needed_urls = {files.summary_url for files in self._files.values()}
        self._drawing_tasks: list[DrawingTask] = []

    def build(self, statuses: Statuses, inputs_of: Callable[[Sequence[MaskRow]], Inputs]) -> list[Timeline]:
        """Returns the timelines by camera and time, followed by those of videos without masks.

        `inputs_of` returns the inputs among which the videos of some rows are found.
        """
        videos = {video.name: video for video in sorted(self._summaries(), key=lambda video: video.name)}
        starts = start_times(list(videos.values()), self._config.clock)
        activities = {name: video.activity for name, video in videos.items()}
        events = find_events(activities, starts, self._config.events)
        inputs = inputs_of([video.first_row for video in videos.values()])

        def locate(video: VideoSummary) -> _VideoLocation:
            source = inputs.video(video.first_row)
            overlay = overlay_url(source, self._output) if events.get(video.name) else ""
            return _VideoLocation(source, overlay if overlay and storage.exists(overlay) else "")

        with_masks = {name: video for name, video in videos.items() if all(video.size_px)}
        locations = dict(zip(with_masks, in_order(locate, with_masks.values()), strict=True))
        timelines = []
        for name in dict.fromkeys([*starts, *statuses.names]):
            status = statuses.of(name, activities.get(name), has_events=bool(events.get(name)))
            timeline = Timeline(video=name, status=status.word, reason=status.reason)
            if name in with_masks:
                timeline = self._with_events(
                    timeline, videos[name], locations[name], starts[name], events[name]
                )
            else:
                timeline = self._with_time_from_name(timeline)
            timelines.append(timeline)
        self._draw_missing_files()
        self._delete_unused_files()
        return [self._with_relative_paths(timeline) for timeline in timelines]

    def _with_time_from_name(self, timeline: Timeline) -> Timeline:
        """Dates a video without masks by its name, if possible, so that its hour does not look uneventful."""
        clock = self._config.clock
        name = parse_recording_name(
            timeline.video, storage.follow(self._output.root, timeline.video), clock.pattern
        )
        if not (clock.from_names and name.time) or name.may_be_counter:
            return timeline
        began = name.time.astimezone(clock.zone()) if name.time.tzinfo and clock.time_zone else name.time
        return replace(timeline, camera=name.camera, began=began, ended=began)

    def _summaries(self) -> Iterator[VideoSummary]:
        """Yields each video's summary: the stored one if it is intact and has the video's name, or else a new one."""

        def read_stored(files: VideoFiles) -> VideoSummary | None:
            summary = (
                VideoSummary.read(files.summary_url) if files.summary_url in self._existing_urls else None
            )
            return summary if summary and summary.name == files.entries[0].source else None

        stored = dict(zip(self._files, in_order(read_stored, self._files.values()), strict=True))
        yield from filter(None, stored.values())
        missing = [self._files[name] for name, summary in stored.items() if summary is None]
        if not missing:
            return
        num_shards = sum(len(files.entries) for files in missing)
        executor = self._executor.local_if(num_shards <= MAX_SHARDS_WITHOUT_RAY)
        with Progress("events", unit="videos", total=len(missing)) as progress:
            for summary in executor.run([SummariseVideo(self._config, self._output)], missing):
                progress.advance()
                yield summary

    def _with_events(
        self,
        timeline: Timeline,
        video: VideoSummary,
        location: _VideoLocation,
        start: StartTime,
        events: Sequence[Event],
    ) -> Timeline:
        """Adds a video's times, events and scene image to its timeline, and plans the drawing of missing files."""
        files = self._files[video.name]
        has_region = self._roi.watched(video.name, video.size_px, (1, 1)) is not None
        has_paths = self._config.write_objects and video.activity.num_marked > 0
        scene_url = files.scene_url if has_region or has_paths else ""
        self._needed_urls.add(scene_url)
        if scene_url and scene_url not in self._existing_urls:
            self._drawing_tasks.append(DrawingTask(location.source, files, frames=()))
        first_s, last_s = video.activity.span_s
        return replace(
            timeline,
            camera=start.camera,
            length_s=video.length_s if has_seconds(video) else None,
            ends=(_short_timecode(first_s), _short_timecode(last_s)) if has_seconds(video) else ("", ""),
            began=start.at(first_s),
            ended=start.at(last_s),
            moments=self._place_events(video, location, start, events),
            original=self._link_to_original(location.source)
            if events and not video.first_row.archive
            else "",
            scene=scene_url,
            has_region=has_region,
            has_paths=has_paths,
        )

    def _place_events(
        self, video: VideoSummary, location: _VideoLocation, start: StartTime, events: Sequence[Event]
    ) -> list[Moment]:
        """Places events on a timeline, and plans the drawing of their missing images and clips.

        An event links to the overlay video. It gets a clip of its own if there is none, or if that video may have left
        out a very long pause before the event, which shifts its times.
        """
        files = self._files[video.name]
        first_s, last_s = video.activity.span_s
        span_s = (last_s - first_s) or 1.0
        moments = []
        to_draw = []
        for event in events:
            time_s = event.start_s - first_s
            frame = event.clearest_frame
            follows_long_pause = time_s >= LONGEST_PAUSE_S + event.first_frame * video.clock.step_s
            needs_clip = not location.overlay_url or follows_long_pause
            urls = {files.image_url(frame), files.clip_url(frame)} if needs_clip else {files.image_url(frame)}
            self._needed_urls |= urls
            if not urls <= self._existing_urls:
                to_draw.append((frame, needs_clip))
            moments.append(
                Moment(
                    number=event.number,
                    left=time_s / span_s,
                    width=(event.end_s - event.start_s) / span_s,
                    title=_title_of(event, video),
                    start_s=event.start_s,
                    began=start.at(event.start_s),
                    ended=start.at(event.end_s),
                    link=files.clip_url(frame) if needs_clip else location.overlay_url,
                    link_s=0.0 if needs_clip else time_s,
                    picture=files.image_url(frame),
                )
            )
        for first in range(0, len(to_draw), EVENTS_PER_TASK):
            self._drawing_tasks.append(
                DrawingTask(location.source, files, to_draw[first : first + EVENTS_PER_TASK])
            )
        return moments

    def _link_to_original(self, source: Source) -> str:
        """Returns the path from the output to a video if both are local and a browser shows the same times, else ""."""
        are_local = storage.is_local(source.url) and storage.is_local(self._output.url)
        is_playable = suffix_of(source.url) in BROWSER_SUFFIXES and not self._config.decode.frame_rate
        return storage.path_from(source.url, self._output.url) if are_local and is_playable else ""

    def _draw_missing_files(self) -> None:
        """Runs the planned drawing tasks."""
        num_images = sum(len(task.frames) or 1 for task in self._drawing_tasks)
        if not num_images:
            return
        stage = DrawEvents(self._config, self._output)
        with Progress("events", unit="pictures", total=num_images) as progress:
            executor = self._executor.local_if(num_images <= MAX_IMAGES_WITHOUT_RAY)
            for url in executor.run([stage], self._drawing_tasks):
                self._existing_urls.add(url)
                progress.advance(int(url.endswith(".jpg")))

    def _delete_unused_files(self) -> None:
        """Deletes these videos' summaries, images and clips that no page needs any more. Other files stay."""
        prefixes = {posixpath.basename(files.prefix) for files in self._files.values()}
        unused = {
            url: HASHED.fullmatch(posixpath.basename(url)) for url in self._existing_urls - self._needed_urls
        }
        ownership.delete_all(
            (url for url, match in unused.items() if match and f"{match[1]}-" in prefixes), ownership.proven
        )

    def _with_relative_paths(self, timeline: Timeline) -> Timeline:
        """Replaces a timeline's URLs by paths from the output, and by "" where a file could not be drawn."""

        def relative_path(url: str) -> str:
            is_missing = not url or (url in self._needed_urls and url not in self._existing_urls)
            return "" if is_missing else storage.relative(url, self._output.url)

        moments = [
            replace(moment, link=relative_path(moment.link), picture=relative_path(moment.picture))
            for moment in timeline.moments
        ]
        return replace(timeline, scene=relative_path(timeline.scene), moments=moments)


def _title_of(event: Event, video: VideoSummary) -> str:
    """Returns an event's span as times, or as frames if the video's times are unknown."""
    if has_seconds(video):
        return f"{_short_timecode(event.start_s)} to {_short_timecode(event.end_s)}"
    return f"frames {event.first_frame} to {event.last_frame}"


def _short_timecode(seconds: float) -> str:
    """Formats a time with tenths of a second, and with hours only if there are any: 02:03.4."""
    return timecode(seconds)[:-2].removeprefix("00:")
