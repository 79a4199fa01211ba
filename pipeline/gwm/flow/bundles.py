"""Lets a budget's small clips travel together, so that they share Ray's tasks and the batches of the flow network.

The driver gathers videos until they have frames for a few bundles. One worker plans them, and sorts their clips into
bundles by frame size, because only frames of one size can share a batch. Each clip remains a unit with its own shard.
"""

import math
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain

from gwm.config import DecodeConfig
from gwm.engine.stage import BUNDLE_S
from gwm.resume.units import Bundle, Clip, Failure, Input, Outcome

Planned = Clip | Failure | Outcome

BUNDLES_OF_A_GROUP = 4
"""A group of videos has frames for this many bundles, so that the usual frame sizes fill their own."""
BUNDLES_OF_A_CPU = 4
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
    inputs, ahead = iter(inputs), list[Input | Outcome]()
    total, enough = 0.0, BUNDLES_OF_A_CPU * num_cpus * decode.clip_frames
    while total < enough and (each := next(inputs, None)) is not None:
        ahead.append(each)
        total += _frames_of(each, decode)
    bundle_frames = (
        decode.clip_frames if total >= enough else max(1, int(decode.clip_frames * total / enough))
    )
    group, num_frames, num_bytes = list[Input | Outcome](), 0.0, 0.0
    for each in chain(ahead, inputs):
        if isinstance(each, Outcome) and not group:
            yield each
            continue
        group.append(each)
        num_frames, num_bytes = num_frames + _frames_of(each, decode), num_bytes + _bytes_to_plan(each)
        if num_frames >= BUNDLES_OF_A_GROUP * bundle_frames or num_bytes >= GROUP_BYTES:
            yield VideoGroup(group, bundle_frames)
            group, num_frames, num_bytes = [], 0.0, 0.0
    if group:
        yield VideoGroup(group, bundle_frames)


def _frames_of(video: Input | Outcome, decode: DecodeConfig) -> float:
    """Estimates how many frames will be sampled from a video, before it is opened."""
    if isinstance(video, Outcome):
        return 0
    num_clips = (decode.max_clips or math.inf) if video.max_units is None else video.max_units
    return num_clips * min(decode.spread_frames or 1, decode.clip_frames)


def _bytes_to_plan(video: Input | Outcome) -> float:
    if isinstance(video, Outcome):
        return 0
    source = video.sources[0]
    has_tables = source.name.lower().endswith((".mp4", ".m4v", ".mov"))
    return (source.size_bytes or 0) * (SHARE_READ_OF_MP4 if has_tables else 1)


def in_bundles(planned: Iterable[Planned], max_frames: int) -> Iterator[Bundle | Planned]:
    """Yields clips in bundles of one frame size and up to `max_frames` frames; what is left over shares bundles."""
    waiting, since_s = dict[tuple[int, int] | None, list[Planned]](), time.monotonic()
    for unit in planned:
        size = (unit.height_px, unit.width_px) if isinstance(unit, Clip) else None
        ready = []
        if size and math.prod(size) > LARGEST_FRAME_PX:
            ready.append([unit])
        else:
            if size in waiting and _num_frames([*waiting[size], unit]) > max_frames:
                ready.append(waiting.pop(size))
            waiting.setdefault(size, []).append(unit)
            if _num_frames(waiting[size]) >= max_frames:
                ready.append(waiting.pop(size))
        if not ready and time.monotonic() - since_s > BUNDLE_S:
            ready, waiting = _joined(waiting.values(), max_frames), {}
        for units in ready:
            yield _bundle(units)
            since_s = time.monotonic()
    yield from map(_bundle, _joined(waiting.values(), max_frames))


def _joined(parts: Iterable[list[Planned]], max_frames: int) -> list[list[Planned]]:
    joined: list[list[Planned]] = []
    for part in parts:
        if joined and _num_frames(joined[-1] + part) <= max_frames:
            joined[-1] += part
        else:
            joined.append(part)
    return joined


def _num_frames(units: Iterable[Planned]) -> int:
    return sum(len(unit.own_places) for unit in units if isinstance(unit, Clip))


def _bundle(units: Sequence[Planned]) -> Bundle | Planned:
    return Bundle(units) if len(units) > 1 else units[0]
