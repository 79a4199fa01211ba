"""Gives each recording among a job's inputs an equal share of the frame budget, and tells who is left without."""

import heapq
import math
import os
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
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
from gwm.resume.budget import MAX_COUNT, FramesOfClips, levelled

NEAR_ENOUGH = 0.02
"""A remainder of the frame budget below this fraction is not worth another round."""
MOST_READ = 20_000
"""The most local files that are opened because another one has their size. Among more, that is mostly chance."""
FINEST_STEP = 16
"""An input gets a sixteenth of its clips at once, so that even a huge budget is shared out in few steps."""


@dataclass(frozen=True, slots=True)
class RecordingGroups:
    """Which inputs show the same recording. An input that is not named here is a recording of its own."""

    copies: Mapping[str, str] = field(default_factory=dict)
    """The inputs that repeat another one, identically or in another resolution, each with that one."""
    shared: Mapping[str, str] = field(default_factory=dict)
    """The inputs that have their recording in common with others, each with its name."""

    @staticmethod
    def of(sources: Sequence[Source], manifest: Manifest, checksums: dict[str, int]) -> "RecordingGroups":
        """Compares the inputs' names and contents. `checksums` keeps what was read, by URL, for the next call."""
        contents = _contents(sources, checksums)
        by_name = recordings_of({source.name: contents.get(source.url) for source in sources})
        sizes = Counter(by_name.values())
        several = [source for source in sources if sizes[by_name[source.name]] > 1]
        # What has flow already is the original; of the others, the smallest file is the fastest to decode.
        several.sort(key=lambda each: (not _has_flow(each, manifest), each.size_bytes or 0, each.name))
        originals, copies = dict[Hashable, str](), dict[str, str]()
        for source in several:
            marks: list[Hashable] = [without_resolution(source.name)]
            marks += [(contents[source.url], source.span_s)] if source.url in contents else []
            original = next((originals[mark] for mark in marks if mark in originals), source.name)
            originals |= {mark: original for mark in marks if mark not in originals}
            copies |= {source.name: original} if original != source.name else {}
        return RecordingGroups(copies, {source.name: by_name[source.name] for source in several})

    def num_shares(self, num_videos: int) -> int:
        """Into how many parts a budget is cut, so that the first frames of all clips fit their recordings' shares.

        A recording's share is cut by a power of two, because each pass over a whole video doubles its frames.
        """
        sizes = Counter(recording for name, recording in self.shared.items() if name not in self.copies)
        if not (cut := [size for size in sizes.values() if size > 1]):
            return num_videos
        return (num_videos - sum(cut) + len(cut)) << math.ceil(math.log2(sum(cut) / len(cut)))


def _has_flow(source: Source, manifest: Manifest) -> bool:
    return any(entry.is_done for entry in manifest.current(source))


def _contents(sources: Sequence[Source], checksums: dict[str, int]) -> dict[str, Hashable]:
    """Returns, by URL, a value that identical files share, for those that have the size of another one.

    In a bucket that is the ETag, which costs no request. Local files are read, most of them only in part.
    """
    files = {each.url: each for each in sources if each.version and not member_at(each.url)}
    by_size = defaultdict[int, list[Source]](list)
    for source in map(_sized, files.values()):
        by_size[source.size_bytes or 0].append(source)
    alike = [source for size, own in by_size.items() if size and own[1:] for source in own]
    local = [source for source in alike if "://" not in source.url]
    contents: dict[str, Hashable] = {
        each.url: (each.size_bytes, each.version) for each in alike if "://" in each.url and _is_hash(each)
    }
    if len(local) <= MOST_READ:
        unread = [source for source in local if source.url not in checksums]
        middles = [*in_order(_middle, unread)]
        counts = Counter(middles)
        same = [source for source, middle in zip(unread, middles, strict=True) if counts[middle] > 1]
        checksums |= {source.url: UNKNOWN for source in unread}
        checksums |= zip((source.url for source in same), in_order(checksum, same), strict=True)
        contents |= {s.url: (s.size_bytes, checksums[s.url]) for s in local if checksums[s.url] != UNKNOWN}
    return contents


def _sized(source: Source) -> Source:
    """Returns an input with its size. Of those with a version, only local entries of lists lack one."""
    if source.size_bytes is None and source.kind != "frames":
        with suppress(OSError):
            return replace(source, size_bytes=os.stat(source.url).st_size)  # noqa: PTH116  a Path takes longer
    return with_size(source)


def _is_hash(source: Source) -> bool:
    """Whether a remote file's version follows from its content, and is not, say, a time."""
    return MD5.match(source.version) is not None or (
        source.kind == "frames" and source.url.partition("://")[0] in storage.S3
    )


def _middle(source: Source) -> tuple[int | None, int]:
    start = max(0, (source.size_bytes or 0) - SAMPLE_BYTES) // 2
    with suppress(UnitError), present(source.url):
        if source.kind != "frames":
            return source.size_bytes, checksum_of_bytes(
                storage.read_bytes(source.url, start, start + SAMPLE_BYTES)
            )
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

    hashed: int
    name: str
    have: int
    most: int
    is_archive: bool


def share_budget(
    config: PrepareConfig,
    sources: Sequence[Source],
    manifest: Manifest,
    recordings: RecordingGroups,
    videos_of_an_archive: Callable[[], int],
) -> Shares:
    """Shares what is left of `max_frames` among the inputs. Those with the fewest frames come first."""
    num_parts = int((config.part or "1/1").partition("/")[2])
    budget = min(config.max_frames or MAX_COUNT, MAX_COUNT) // num_parts
    had, unfinished = Counter[str](), []
    for source in sources:
        if held := manifest.current(source):
            had[recordings.shared.get(source.name, source.name)] += sum(entry.num_rows for entry in held)
        in_all = max((entry.video_units for entry in held), default=budget + 1)
        if len(held) < in_all and source.name not in recordings.copies:
            is_archive = source.kind == "archive"
            unfinished.append(_Unfinished(name_hash(source.name), source.name, len(held), in_all, is_archive))
    num_frames, notes = had.total(), _copies_in_words(recordings)
    if not unfinished:
        return Shares(num_frames=num_frames, copies=recordings.copies, notes=notes)
    unfinished.sort()
    have, most, are_archives = map(np.array, [*zip(*unfinished, strict=True)][2:])
    frames, more, videos = FramesOfClips(config.decode), np.zeros_like(have), np.ones_like(have)
    if not (num_frames and budget - num_frames < NEAR_ENOUGH * budget):
        if config.decode.spread_frames and are_archives.any():
            videos[are_archives] = videos_of_an_archive()
        one_clip = int(frames(have.max() + 1) - frames(have.max()))
        left = budget - num_frames if num_frames else max(budget, one_clip)
        if recordings.shared:
            more[:] = _by_recording(unfinished, videos.tolist(), recordings, had, left, frames)
        else:
            more = levelled(have, most, left, frames, videos)
    new_frames = round((videos * (frames((have + more) / videos) - frames(have / videos))).sum())
    if len(without := np.flatnonzero(have + more == 0)):
        enough = max(budget, num_frames + new_frames) + len(without) * int(frames(1))
        enough = max(enough, math.ceil((num_frames + new_frames) / (1 - NEAR_ENOUGH)) + 1)
        notes.append(
            f"gwm: max_frames={config.max_frames} is used up, so there is no flow of {counted(len(without), 'input')}, "
            f"such as {unfinished[without[0]].name}; a larger budget, such as max_frames={enough * num_parts}, goes "
            "first to the recordings with the fewest frames."
        )
    clips = {each.name: count for each, count in zip(unfinished, more.tolist(), strict=True) if count}
    return Shares(clips=clips, num_frames=num_frames, copies=recordings.copies, notes=notes)


def _copies_in_words(recordings: RecordingGroups) -> list[str]:
    return [
        f"gwm: max_frames counts a recording once, so {counted(len(recordings.copies), 'input')} got no share of it, "
        f"such as {copy}, which is a duplicate or another resolution of {original}; without max_frames, all get flow."
        for copy, original in sorted(recordings.copies.items())[:1]
    ]


def _by_recording(
    inputs: Sequence[_Unfinished],
    videos: Sequence[int],
    recordings: RecordingGroups,
    had: Mapping[str, int],
    budget: float,
    frames: FramesOfClips,
) -> list[int]:
    """Like `levelled`, but the next clip goes to the recording with the fewest frames, and its neediest input."""
    frames_of = cache(lambda num_clips, num_videos: num_videos * float(frames(num_clips / num_videos)))
    own, more = defaultdict[str, list[tuple[int, int]]](list), [0] * len(inputs)
    for place, each in enumerate(inputs):
        heapq.heappush(own[recordings.shared.get(each.name, each.name)], (each.have, place))
    waiting = [(had.get(name, 0) / videos[heap[0][1]], heap[0][1], heap) for name, heap in own.items()]
    heapq.heapify(waiting)
    while waiting:
        level, order, heap = heapq.heappop(waiting)
        have, place = heapq.heappop(heap)
        for step in (min(1 + have // FINEST_STEP, inputs[place].most - have), 1):
            cost = round(frames_of(have + step, videos[place]) - frames_of(have, videos[place]), 6)
            if cost <= budget:
                break
        else:
            return more
        budget, more[place] = budget - cost, more[place] + step
        if have + step < inputs[place].most:
            heapq.heappush(heap, (have + step, place))
        if heap:
            heapq.heappush(waiting, (level + cost / videos[place], order, heap))
    return more
