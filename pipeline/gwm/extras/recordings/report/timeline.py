"""A timeline for each video of an output: its status, and its events with their pictures and links."""

import posixpath
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

from gwm.common.console import Progress
from gwm.config import SegmentConfig
from gwm.engine.executor import Executor
from gwm.extras.recordings.events import Event, find_events, timecode
from gwm.extras.recordings.file_names import read_name
from gwm.extras.recordings.report.content import Moment, Timeline
from gwm.extras.recordings.report.event_files import (
    DrawEvents,
    Drawings,
    SummariseVideo,
    VideoFiles,
    VideoSummary,
)
from gwm.extras.recordings.status import Statuses
from gwm.extras.recordings.time_of_day import StartTime, start_times
from gwm.extras.recordings.videos import shards_by_video
from gwm.extras.render.video_writer import LONGEST_PAUSE_S
from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import ShardEntry
from gwm.formats.masks import Inputs, MaskRow
from gwm.formats.names import overlay_url
from gwm.formats.side_files import CLIPS, HASHED
from gwm.inputs.kinds import Source, suffix_of
from gwm.io import storage
from gwm.io.listing import in_order
from gwm.roi import RegionsOfInterest

FEW_SHARDS, FEW_PICTURES = 1000, 8
"""So many are done before Ray's workers have begun."""
PICTURES_OF_A_UNIT = 32
PLAYED_BY_BROWSERS = frozenset({".mp4", ".m4v", ".mov", ".webm"})


class Timelines:
    """Makes them, and those of their files that are missing."""

    def __init__(
        self, config: SegmentConfig, output: Dataset, entries: Sequence[ShardEntry], executor: Executor
    ) -> None:
        self._config, self._output, self._executor = config, output, executor
        self._files = {
            name: VideoFiles(output, own, config.events) for name, own in shards_by_video(entries).items()
        }
        self._there = {*storage.list_folder(storage.join(output.url, CLIPS))}
        self._wanted = {each.summary for each in self._files.values()}
        self._to_draw, self._roi = list[Drawings](), RegionsOfInterest.of(output)

    def make(self, statuses: Statuses, inputs_of: Callable[[Sequence[MaskRow]], Inputs]) -> list[Timeline]:
        """Those of all videos by camera and time, and last those without masks."""
        videos = {each.name: each for each in sorted(self._summaries(), key=lambda each: each.name)}
        starts = start_times([*videos.values()], self._config.clock)
        events = find_events(
            {name: each.activity for name, each in videos.items()}, starts, self._config.events
        )
        inputs, made = inputs_of([each.first_row for each in videos.values()]), []

        def located(video: VideoSummary) -> tuple[Source, str]:
            source = inputs.video(video.first_row)
            overlay = overlay_url(source, self._output) if events.get(video.name) else ""
            return source, overlay if overlay and storage.exists(overlay) else ""

        shown = [each for each in videos.values() if all(each.size_px)]
        places = dict(zip((each.name for each in shown), in_order(located, shown), strict=True))
        for name in dict.fromkeys([*starts, *statuses.names]):
            video = videos.get(name)
            status = statuses.of(name, video.activity if video else None, has_events=bool(events.get(name)))
            line = Timeline(video=name, status=status.word, reason=status.reason)
            if video and all(video.size_px):
                line = self._filled(line, video, places[name], starts[name], events[name])
            else:
                line = self._dated_by_name(line)
            made.append(line)
        self._draw()
        return [*map(self._with_paths, made)]

    def _dated_by_name(self, line: Timeline) -> Timeline:
        """So that the hour of a video without masks does not look quiet."""
        clock, path = self._config.clock, storage.follow(self._output.root, line.video)
        name = read_name(line.video, path, clock.pattern)
        if not (clock.from_names and name.time) or name.may_be_counter:
            return line
        began = name.time.astimezone(clock.zone()) if name.time.tzinfo and clock.time_zone else name.time
        return replace(line, camera=name.camera, began=began, ended=began)

    def _summaries(self) -> Iterator[VideoSummary]:
        def read(files: VideoFiles) -> VideoSummary | None:
            found = VideoSummary.read(files.summary) if files.summary in self._there else None
            return found if found and found.name == files.entries[0].source else None

        known = dict(zip(self._files, in_order(read, self._files.values()), strict=True))
        yield from filter(None, known.values())
        if new := [self._files[name] for name in known if known[name] is None]:
            executor = self._executor.local_if(sum(len(each.entries) for each in new) <= FEW_SHARDS)
            with Progress("events", unit="videos", total=len(new)) as progress:
                for summary in executor.run([SummariseVideo(self._config, self._output)], new):
                    progress.advance()
                    yield summary

    def _filled(
        self,
        line: Timeline,
        video: VideoSummary,
        place: tuple[Source, str],
        start: StartTime,
        events: Sequence[Event],
    ) -> Timeline:
        """The timeline with its files; notes those that are missing. `place` is the video and its overlay."""
        files, (first_s, last_s) = self._files[video.name], video.activity.span_s
        (source, marked), span_s = place, (last_s - first_s) or 1.0
        is_marked, moments, missing = bool(marked), [], []
        for event in events:
            time_s, frame = event.start_s - first_s, event.clearest_frame
            has_clip = not is_marked or time_s >= LONGEST_PAUSE_S + event.first_frame * video.clock.step_s
            own = {files.picture(frame), *[files.clip(frame)] * has_clip}
            self._wanted |= own
            missing += [] if own <= self._there else [(frame, has_clip)]
            moments.append(
                Moment(
                    number=event.number,
                    left=time_s / span_s,
                    width=(event.end_s - event.start_s) / span_s,
                    title=f"{_short(event.start_s)} to {_short(event.end_s)}",
                    start_s=event.start_s,
                    began=start.at(event.start_s),
                    ended=start.at(event.end_s),
                    link=files.clip(frame) if has_clip else marked,
                    link_s=0.0 if has_clip else time_s,
                    picture=files.picture(frame),
                )
            )
        has_region = self._roi.watched(video.name, video.size_px, (1, 1)) is not None
        has_paths = self._config.write_objects and video.activity.num_marked > 0
        scene = files.scene if has_region or has_paths else ""
        self._wanted.add(scene)
        if scene and scene not in self._there:
            self._to_draw.append(Drawings(source, files, ()))
        for at in range(0, len(missing), PICTURES_OF_A_UNIT):
            self._to_draw.append(Drawings(source, files, missing[at : at + PICTURES_OF_A_UNIT]))
        return replace(
            line,
            camera=start.camera,
            length_s=video.length_s,
            ends=(_short(first_s), _short(last_s)),
            began=start.at(first_s),
            ended=start.at(last_s),
            moments=moments,
            original=self._original(source) if events and not video.first_row.archive else "",
            scene=scene,
            has_region=has_region,
            has_paths=has_paths,
        )

    def _original(self, source: Source) -> str:
        """The path from the output to a video that a browser plays by the same clock."""
        is_near = storage.is_local(source.url) and storage.is_local(self._output.url)
        is_played = suffix_of(source.url) in PLAYED_BY_BROWSERS and not self._config.decode.frame_rate
        return storage.path_from(source.url, self._output.url) if is_near and is_played else ""

    def _draw(self) -> None:
        """Writes the missing files, and removes those of these videos that no page shows any more."""
        if total := sum(len(each.frames) or 1 for each in self._to_draw):
            stage = DrawEvents(self._config, self._output)
            with Progress("events", unit="pictures", total=total) as progress:
                for url in self._executor.local_if(total <= FEW_PICTURES).run([stage], self._to_draw):
                    self._there.add(url)
                    progress.advance(int(url.endswith(".jpg")))
        prefixes = {posixpath.basename(each.prefix) for each in self._files.values()}
        unwanted = {url: HASHED.fullmatch(posixpath.basename(url)) for url in self._there - self._wanted}
        ownership.delete_all(url for url, found in unwanted.items() if found and f"{found[1]}-" in prefixes)

    def _with_paths(self, line: Timeline) -> Timeline:
        """With paths from the output for its URLs, and none for what could not be drawn."""

        def path(url: str) -> str:
            is_missing = not url or (url in self._wanted and url not in self._there)
            return "" if is_missing else storage.relative(url, self._output.url)

        moments = [replace(each, link=path(each.link), picture=path(each.picture)) for each in line.moments]
        return replace(line, scene=path(line.scene), moments=moments)


def _short(seconds: float) -> str:
    return timecode(seconds)[:-2].removeprefix("00:")
