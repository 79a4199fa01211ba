"""Gives each recording among a job's inputs an equal share of the frame budget, and tells who is left without."""

import heapq
import math
import os
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache
from typing import NamedTuple

import numpy as np

from gwm.common.console import counted, say_once
from gwm.common.errors import UnitError
from gwm.config import PrepareConfig
from gwm.formats.input_index import Manifest
from gwm.formats.manifest import name_hash
from gwm.inputs.checksums import MD5, SAMPLE_BYTES, UNKNOWN, checksum, checksum_of_bytes
from gwm.inputs.files import present, with_size
from gwm.inputs.kinds import Source, member_at
from gwm.inputs.recordings import recordings_of, without_resolution
from gwm.io import storage
from gwm.io.listing import in_order
from gwm.resume.budget import COST_DECIMALS, MAX_COUNT, Counts, FramesOfClips, levelled
from gwm.resume.rewritten import RewrittenInputs

NEGLIGIBLE_REMAINDER = 0.02
"""A remainder of the frame budget below this fraction is not worth another round."""
MAX_FILES_READ = 20_000
"""The most local files that are opened because another one has their size. Among more, that is mostly chance."""
STEP_DIVISOR = 16
"""An input gets a sixteenth of its clips at once, so that even a huge budget is shared out in few steps."""


@dataclass(frozen=True, slots=True)
class RecordingGroups:
    """Which inputs show the same recording. An input that is not named here is a recording of its own."""

    copies: Mapping[str, str] = field(default_factory=dict)
    """The inputs that repeat another one, identically or in another resolution, each with the name of that one."""
    shared: Mapping[str, str] = field(default_factory=dict)
    """The inputs that have their recording in common with others, each with the recording's name."""

    def recording_of(self, name: str) -> str:
        """Returns the name of the recording that an input shows."""
        return self.shared.get(name, name)

    def num_shares(self, num_videos: int) -> int:
        """Returns into how many parts to cut a budget, so that each video's first pass fits its recording's share.

        A recording's share is cut by a power of two, because each pass over a whole video doubles its frames.
        """
        videos_by_recording = Counter(
            recording for name, recording in self.shared.items() if name not in self.copies
        )
        group_sizes = [size for size in videos_by_recording.values() if size > 1]
        if not group_sizes:
            return num_videos
        num_recordings = num_videos - sum(group_sizes) + len(group_sizes)
        mean_group_size = sum(group_sizes) / len(group_sizes)
        parts_per_recording: int = 2 ** math.ceil(math.log2(mean_group_size))
        return num_recordings * parts_per_recording


def group_recordings(
    sources: Sequence[Source], manifest: Manifest, checksums: dict[str, int]
) -> RecordingGroups:
    """Groups inputs into recordings by name and content. `checksums` keeps what was read, by URL, for the next call."""
    content_ids = _content_ids(sources, checksums)
    recording_by_name = recordings_of({source.name: content_ids.get(source.url) for source in sources})
    group_sizes = Counter(recording_by_name.values())
    grouped = [source for source in sources if group_sizes[recording_by_name[source.name]] > 1]
    # What has flow already is the original; of the others, the smallest file is the fastest to decode.
    grouped.sort(key=lambda source: (not _has_flow(source, manifest), source.size_bytes or 0, source.name))
    return RecordingGroups(
        copies=_find_copies(grouped, content_ids),
        shared={source.name: recording_by_name[source.name] for source in grouped},
    )


def _find_copies(sources: Sequence[Source], content_ids: Mapping[str, Hashable]) -> dict[str, str]:
    """Maps the name of each input that repeats an earlier one, in any resolution, to the name of that original."""
    original_by_identity: dict[Hashable, str] = {}
    copies = {}
    for source in sources:
        identities: list[Hashable] = [without_resolution(source.name)]
        if source.url in content_ids:
            identities.append((content_ids[source.url], source.span_s))
        seen = [identity for identity in identities if identity in original_by_identity]
        original = original_by_identity[seen[0]] if seen else source.name
        for identity in identities:
            original_by_identity.setdefault(identity, original)
        if original != source.name:
            copies[source.name] = original
    return copies


def _has_flow(source: Source, manifest: Manifest) -> bool:
    """Whether an earlier run has written a shard for an input as it is now."""
    return any(entry.is_done for entry in manifest.current(source))


def _content_ids(sources: Sequence[Source], checksums: dict[str, int]) -> dict[str, Hashable]:
    """Returns, by URL, a value that identical files share, for those that have the size of another one.

    In a bucket that is the ETag, which costs no request. Local files are read, and `checksums` keeps the results.
    """
    content_ids: dict[str, Hashable] = {}
    local_files = []
    for source in _files_of_repeated_size(sources):
        if "://" not in source.url:
            local_files.append(source)
        elif _has_content_version(source):
            content_ids[source.url] = (source.size_bytes, source.version)
    if len(local_files) > MAX_FILES_READ:
        return content_ids
    unread = [source for source in local_files if source.url not in checksums]
    checksums.update(_checksums_of_likely_copies(unread))
    for source in local_files:
        if checksums[source.url] != UNKNOWN:
            content_ids[source.url] = (source.size_bytes, checksums[source.url])
    return content_ids


def _files_of_repeated_size(sources: Sequence[Source]) -> Iterator[Source]:
    """Yields the files that have the same size as another, among those with a version and outside archives."""
    files = {source.url: source for source in sources if source.version and not member_at(source.url)}
    files_by_size = defaultdict[int, list[Source]](list)
    for source in map(_sized, files.values()):
        if source.size_bytes:
            files_by_size[source.size_bytes].append(source)
    for same_size in files_by_size.values():
        if len(same_size) > 1:
            yield from same_size


def _checksums_of_likely_copies(files: Sequence[Source]) -> dict[str, int]:
    """Returns each file's checksum by URL, or UNKNOWN if a sample of its middle already differs from all others."""
    samples = list(in_order(_sample_middle, files))
    occurrences = Counter(samples)
    likely_copies = [file for file, sample in zip(files, samples, strict=True) if occurrences[sample] > 1]
    checksums = {file.url: UNKNOWN for file in files}
    for file, value in zip(likely_copies, in_order(checksum, likely_copies), strict=True):
        checksums[file.url] = value
    return checksums


def _sized(source: Source) -> Source:
    """Returns an input with its size. Of those with a version, only local entries of lists lack one."""
    if source.size_bytes is None and source.kind != "frames":
        with suppress(OSError):
            return replace(source, size_bytes=os.stat(source.url).st_size)  # noqa: PTH116  a Path takes longer
    return with_size(source)


def _has_content_version(source: Source) -> bool:
    """Whether a remote file's version follows from its content, and is not, say, a time."""
    if MD5.match(source.version):
        return True
    protocol = source.url.partition("://")[0]
    return source.kind == "frames" and protocol in storage.S3


def _sample_middle(source: Source) -> tuple[int | None, int]:
    """Returns a file's size and the checksum of its middle bytes, which is UNKNOWN for a folder or after an error."""
    if source.kind != "frames":
        start = max(0, (source.size_bytes or 0) - SAMPLE_BYTES) // 2
        with suppress(UnitError), present(source.url):
            sample = storage.read_bytes(source.url, start, start + SAMPLE_BYTES)
            return source.size_bytes, checksum_of_bytes(sample)
    return source.size_bytes, UNKNOWN


@dataclass(frozen=True, slots=True, kw_only=True)
class Shares:
    """How a frame budget is shared out."""

    clips: dict[str, int] = field(default_factory=dict)
    """How many more clips each video or archive gets, by name."""
    num_frames: int = 0
    """The frames of the inputs that have flow already."""
    copies: Collection[str] = ()
    """The inputs that get no share, as in `RecordingGroups`."""
    notes: Sequence[str] = ()
    """Messages on the inputs that get no flow."""

    def say(self) -> None:
        """Tells the user which inputs get no flow, and why."""
        for note in self.notes:
            say_once(note)


class _Unfinished(NamedTuple):
    """An input that can have more clips. Such inputs sort by the hash of their names, which decides ties."""

    name_hash: int
    name: str
    num_clips: int
    max_clips: int
    is_archive: bool


class _QueuedInput(NamedTuple):
    """An input in the heap of its recording, where the one with the fewest clips comes first."""

    num_clips: int
    input_index: int


class _QueuedRecording(NamedTuple):
    """A recording in a heap, where the one with the fewest frames comes first."""

    num_frames: float
    """For an archive, these are the frames per video."""
    tie_breaker: int
    inputs: list[_QueuedInput]
    """The heap of its inputs that can have more clips."""


def parse_part(part: str | None) -> tuple[int, int]:
    """Returns the two numbers of the option `part=3/8`. A job without it is part 1 of 1."""
    number, num_parts = (part or "1/1").split("/")
    return int(number), int(num_parts)


def share_budget(
    config: PrepareConfig,
    sources: Sequence[Source],
    rewritten: RewrittenInputs,
    recordings: RecordingGroups,
    videos_per_archive: Callable[[], int],
) -> Shares:
    """Shares what is left of `max_frames` among the inputs. Those with the fewest frames come first."""
    budget = _budget_of_part(config)
    frames_by_recording, unfinished = _progress_so_far(sources, rewritten, recordings, budget)
    used_frames = frames_by_recording.total()
    notes = [_note_on_copies(recordings.copies)] if recordings.copies else []
    if not unfinished:
        return Shares(num_frames=used_frames, copies=recordings.copies, notes=notes)

    frames = FramesOfClips(config.decode)
    num_clips = np.array([video.num_clips for video in unfinished])
    max_clips = np.array([video.max_clips for video in unfinished])
    is_archive = np.array([video.is_archive for video in unfinished])
    num_videos = np.ones_like(num_clips)
    frames_left = budget - used_frames
    if not used_frames:  # even the smallest budget gives one clip
        frames_left = max(budget, int(frames.next_clip(num_clips.max())))
    is_used_up = used_frames > 0 and frames_left < NEGLIGIBLE_REMAINDER * budget
    if not is_used_up and config.decode.spread_frames and is_archive.any():
        num_videos[is_archive] = videos_per_archive()

    if is_used_up:
        added_clips = np.zeros_like(num_clips)
    elif recordings.shared:
        queue = _queue_recordings(unfinished, num_videos.tolist(), recordings, frames_by_recording)
        added_clips = _share_by_recording(queue, max_clips.tolist(), num_videos.tolist(), frames_left, frames)
    else:
        added_clips = levelled(num_clips, max_clips, frames_left, frames, num_videos)

    total_clips = num_clips + added_clips
    left_out = [unfinished[index].name for index in np.flatnonzero(total_clips == 0).tolist()]
    if left_out:
        added_frames = round(frames.added(num_clips, total_clips, num_videos).sum())
        notes.append(_note_on_left_out(config, left_out, used_frames + added_frames, frames))
    clips = {
        video.name: count for video, count in zip(unfinished, added_clips.tolist(), strict=True) if count
    }
    return Shares(clips=clips, num_frames=used_frames, copies=recordings.copies, notes=notes)


def _budget_of_part(config: PrepareConfig) -> int:
    """Returns the frames that this job may have: `max_frames`, divided equally among the jobs of `part=`."""
    _, num_parts = parse_part(config.part)
    return min(config.max_frames or MAX_COUNT, MAX_COUNT) // num_parts


def _progress_so_far(
    sources: Sequence[Source], rewritten: RewrittenInputs, recordings: RecordingGroups, budget: int
) -> tuple[Counter[str], list[_Unfinished]]:
    """Returns how many frames of each recording have flow, and the sorted inputs that can have more clips."""
    frames_by_recording = Counter[str]()
    unfinished = []
    for source in sources:
        clips = rewritten.manifest.current(source)
        if clips:
            recording = recordings.recording_of(source.name)
            frames_by_recording[recording] += sum(clip.num_rows for clip in clips)
        if clips and source.name not in rewritten.archives_to_reread:
            max_clips = max(clip.video_units for clip in clips)
        else:
            max_clips = len(clips) + budget + 1  # its length is unknown, so only the budget limits it
        if len(clips) < max_clips and source.name not in recordings.copies:
            is_archive = source.kind == "archive"
            unfinished.append(
                _Unfinished(name_hash(source.name), source.name, len(clips), max_clips, is_archive)
            )
    unfinished.sort()
    return frames_by_recording, unfinished


def _note_on_copies(copies: Mapping[str, str]) -> str:
    """Returns the message that copies of other inputs get no flow."""
    copy, original = min(copies.items())
    return (
        f"gwm: max_frames counts a recording once, so {counted(len(copies), 'input')} got no share of it, "
        f"such as {copy}, which is a duplicate or another resolution of {original}; without max_frames, all get flow."
    )


def _note_on_left_out(
    config: PrepareConfig, names: Sequence[str], planned_frames: int, frames: FramesOfClips
) -> str:
    """Returns the message that the budget leaves these inputs without flow, with a budget that gives each a clip."""
    for_one_clip_each = max(_budget_of_part(config), planned_frames) + len(names) * int(frames(1))
    for_another_round = math.ceil(planned_frames / (1 - NEGLIGIBLE_REMAINDER)) + 1
    _, num_parts = parse_part(config.part)
    suggested = max(for_one_clip_each, for_another_round) * num_parts
    return (
        f"gwm: max_frames={config.max_frames} is used up, so there is no flow of {counted(len(names), 'input')}, "
        f"such as {names[0]}; a larger budget, such as max_frames={suggested}, goes "
        "first to the recordings with the fewest frames."
    )


def _queue_recordings(
    inputs: Sequence[_Unfinished],
    num_videos: Sequence[int],
    recordings: RecordingGroups,
    frames_by_recording: Mapping[str, int],
) -> list[_QueuedRecording]:
    """Returns a heap of the recordings of these inputs. `num_videos` has the number of videos in each input."""
    inputs_by_recording = defaultdict[str, list[_QueuedInput]](list)
    for index, video in enumerate(inputs):
        recording = recordings.recording_of(video.name)
        heapq.heappush(inputs_by_recording[recording], _QueuedInput(video.num_clips, index))
    queue = []
    for recording, queued_inputs in inputs_by_recording.items():
        first_index = queued_inputs[0].input_index
        num_frames = frames_by_recording.get(recording, 0) / num_videos[first_index]
        queue.append(_QueuedRecording(num_frames, first_index, queued_inputs))
    heapq.heapify(queue)
    return queue


def _share_by_recording(
    queue: list[_QueuedRecording],
    max_clips: Sequence[int],
    num_videos: Sequence[int],
    budget: float,
    frames: FramesOfClips,
) -> Counts:
    """Shares `budget` frames among the recordings in a heap, which it consumes. Returns the clips added to each input.

    The next clips always go to the recording with the fewest frames, and there to the input with the fewest clips.
    """

    @cache
    def total_frames(num_clips: int, videos: int) -> float:
        """Returns the frames of an input whose clips are spread evenly over this many videos."""
        return videos * float(frames(num_clips / videos))

    def cost_of(step: int, num_clips: int, videos: int) -> float:
        """Returns the frames that `step` more clips add to such an input."""
        return round(total_frames(num_clips + step, videos) - total_frames(num_clips, videos), COST_DECIMALS)

    added_clips = [0] * len(max_clips)
    while queue:
        recording = heapq.heappop(queue)
        num_clips, index = heapq.heappop(recording.inputs)
        step = min(1 + num_clips // STEP_DIVISOR, max_clips[index] - num_clips)
        cost = cost_of(step, num_clips, num_videos[index])
        if cost > budget:
            step = 1
            cost = cost_of(step, num_clips, num_videos[index])
        if cost > budget:
            break
        budget -= cost
        added_clips[index] += step
        if num_clips + step < max_clips[index]:
            heapq.heappush(recording.inputs, _QueuedInput(num_clips + step, index))
        if recording.inputs:
            num_frames = recording.num_frames + cost / num_videos[index]
            heapq.heappush(queue, _QueuedRecording(num_frames, recording.tie_breaker, recording.inputs))
    return np.array(added_clips, np.int64)
