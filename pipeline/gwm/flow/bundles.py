"""Lets a budget's small clips travel together, so that they share Ray's tasks and the batches of the flow network.

The driver gathers videos until they have frames for a few bundles. One worker plans them, and sorts their clips into
bundles by frame size, because only frames of one size can share a batch. Each clip remains a unit with its own shard.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain

from gwm.config import DecodeConfig
from gwm.resume.units import Bundle, Clip, Failure, Input, Outcome

Planned = Clip | Failure | Outcome
"""What planning yields: a clip, a unit that failed, or a count of finished units."""

BUNDLES_PER_GROUP = 4
"""A group of videos has frames for this many bundles, so that the usual frame sizes fill their own."""
BUNDLES_PER_CPU = 4
"""Where CPUs compute the flow, a small job gets smaller bundles, until each CPU has this many."""
GROUP_BYTES = 2**30
"""The most bytes that are read to plan one group of videos."""
SHARE_READ_OF_MP4 = 1 / 16
"""Only the tables of an MP4 or MOV file are read to plan it, and all of any other file."""
LARGEST_FRAME_PX = 480 * 864
"""A clip of larger frames travels alone: it keeps a GPU busy, and must be the only one to fail if it is too large."""


@dataclass(frozen=True, slots=True)
class VideoGroup:
    """Videos that one worker plans, with the counts of finished work that were listed between them."""

    inputs: Sequence[Input | Outcome]
    bundle_frames: int
    """The most sampled frames in a bundle of their clips."""


def in_groups(
    inputs: Iterable[Input | Outcome], decode: DecodeConfig, num_cpus: int = 0
) -> Iterator[VideoGroup | Outcome]:
    """Gathers the videos of a budget into groups. `num_cpus` is the number of CPUs that share the flow, if any do."""
    remaining = iter(inputs)
    first_inputs, bundle_frames = _look_ahead(remaining, decode, num_cpus)
    group: list[Input | Outcome] = []
    num_frames = num_bytes = 0.0
    for video in chain(first_inputs, remaining):
        if isinstance(video, Outcome) and not group:
            yield video
            continue
        group.append(video)
        num_frames += _expected_frames(video, decode)
        num_bytes += _bytes_to_plan(video)
        if num_frames >= BUNDLES_PER_GROUP * bundle_frames or num_bytes >= GROUP_BYTES:
            yield VideoGroup(group, bundle_frames)
            group = []
            num_frames = num_bytes = 0.0
    if group:
        yield VideoGroup(group, bundle_frames)


def _look_ahead(
    inputs: Iterator[Input | Outcome], decode: DecodeConfig, num_cpus: int
) -> tuple[list[Input | Outcome], int]:
    """Takes inputs until they can keep all CPUs busy; returns them, and the number of frames for a bundle.

    A bundle has `decode.clip_frames` frames, or fewer in proportion if the inputs end before that.
    """
    enough_frames = BUNDLES_PER_CPU * num_cpus * decode.clip_frames
    taken: list[Input | Outcome] = []
    num_frames = 0.0
    while num_frames < enough_frames:
        video = next(inputs, None)
        if video is None:
            return taken, max(1, int(decode.clip_frames * num_frames / enough_frames))
        taken.append(video)
        num_frames += _expected_frames(video, decode)
    return taken, decode.clip_frames


def _expected_frames(video: Input | Outcome, decode: DecodeConfig) -> float:
    """Estimates how many frames will be sampled from a video, before it is opened."""
    if isinstance(video, Outcome):
        return 0
    num_clips = (decode.max_clips or math.inf) if video.max_units is None else video.max_units
    return num_clips * min(decode.spread_frames or 1, decode.clip_frames)


def _bytes_to_plan(video: Input | Outcome) -> float:
    """Estimates how many bytes of a video are read to split it into clips."""
    if isinstance(video, Outcome):
        return 0
    source = video.sources[0]
    has_tables = source.name.lower().endswith((".mp4", ".m4v", ".mov"))
    return (source.size_bytes or 0) * (SHARE_READ_OF_MP4 if has_tables else 1)


def in_bundles(planned: Iterable[Planned], max_frames: int) -> Iterator[Bundle | Planned]:
    """Yields clips in bundles of one frame size and up to `max_frames` frames; what is left over shares bundles."""
    # By frame size, which is None for failures and counts.
    waiting: dict[tuple[int, int] | None, list[Planned]] = {}
    for unit in planned:
        size = (unit.height_px, unit.width_px) if isinstance(unit, Clip) else None
        ready = []
        if size and math.prod(size) > LARGEST_FRAME_PX:
            ready.append([unit])
        else:
            would_overflow = size in waiting and _num_frames([*waiting[size], unit]) > max_frames
            if would_overflow:
                ready.append(waiting.pop(size))
            waiting.setdefault(size, []).append(unit)
            if _num_frames(waiting[size]) >= max_frames:
                ready.append(waiting.pop(size))
        yield from map(_bundle, ready)
    yield from map(_bundle, _join_leftovers(waiting.values(), max_frames))


def _join_leftovers(leftovers: Iterable[list[Planned]], max_frames: int) -> list[list[Planned]]:
    """Concatenates consecutive lists of units, as long as the result has at most `max_frames` frames."""
    joined: list[list[Planned]] = []
    for units in leftovers:
        if joined and _num_frames(joined[-1] + units) <= max_frames:
            joined[-1] += units
        else:
            joined.append(units)
    return joined


def _num_frames(units: Iterable[Planned]) -> int:
    """Counts the frames for which the clips among these units get flow."""
    return sum(len(unit.own_places) for unit in units if isinstance(unit, Clip))


def _bundle(units: Sequence[Planned]) -> Bundle | Planned:
    return Bundle(units) if len(units) > 1 else units[0]
