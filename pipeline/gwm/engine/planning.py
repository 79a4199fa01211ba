"""Helpers that the flow job and the masks job share for splitting videos and archives into units of work."""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import count, pairwise, zip_longest
from typing import Any, TypeVar

from gwm.common.console import counted
from gwm.common.errors import NothingToDoError, UnitError
from gwm.config import DecodeLimits, FrameSelection
from gwm.engine.stage import failed
from gwm.formats.manifest import ShardEntry, input_key, input_versions
from gwm.inputs.checksums import UNKNOWN, checksum
from gwm.inputs.contents import Contents, read_contents
from gwm.inputs.files import is_there
from gwm.inputs.kinds import MISSING, Source
from gwm.inputs.layouts import FRAMES_SUFFIX
from gwm.inputs.sandbox import sandboxed
from gwm.media.ffmpeg.index import SLOWEST_BYTES_PER_S, VideoIndex
from gwm.media.runs import Numbers, continued
from gwm.media.video import probe
from gwm.resume.units import Failure, Outcome, Settled, Status, Unit

T = TypeVar("T")
U = TypeVar("U", bound=Unit)
UnitGroup = Sequence[U | Failure | Outcome]
"""Units that one worker decodes, one after another."""
Plan = tuple[list[U], list[Failure], Numbers | None]
"""A video's plan: its units, those that failed in planning, and the keyframe from which each frame is decoded.
Without keyframes, all the units go to one worker."""
GOLDEN_RATIO = (5**0.5 - 1) / 2
STATUSES: tuple[Status, ...] = ("skipped", "quarantined")


def whole_unit(name: str, source: Source, known_checksum: int = UNKNOWN) -> Unit:
    """Returns the unit that stands for a whole video or archive, with the key and the version of its file."""
    found = known_checksum or checksum(source)
    if (
        found == UNKNOWN and source.version and not is_there(source.url)
    ):  # a rerun must notice that it is back
        source = replace(source, version=MISSING)
    keys, versions = input_key(source.name, source.size_bytes), input_versions([found], [source])
    return Unit(unit=name, source=source.name, keys=keys, versions=versions)


def all_units(plans: Sequence[Plan[U]]) -> list[Unit]:
    """Returns the units of work of all plans, followed by those that failed in planning."""
    failed_units = (failure.unit for _, failures, _ in plans for failure in failures)
    return [*(unit for units, _, _ in plans for unit in units), *failed_units]


def index_of(source: Source, decode: FrameSelection) -> VideoIndex:
    """Returns a video's frame index (its frames' timestamps) at its true frame rate."""
    return sandboxed(decode, probe, source).at_rate(decode.frame_rate)


def check_rate(
    source: Source, index: VideoIndex, decode: FrameSelection, begun: Sequence[ShardEntry]
) -> None:
    """Raises UnitError if frames without times are to be selected in seconds. A video that is `begun` goes on."""
    if index.stamps != "none" or any(entry.num_rows and entry.source == source.name for entry in begun):
        return
    in_seconds = {
        "decode.fps": decode.fps,
        "decode.start_s": decode.start_s,
        "decode.end_s": decode.end_s,
        "a clip in seconds": index.span_s != (0, math.inf),
    }
    if given := next((name for name, value in in_seconds.items() if value), None):
        raise UnitError(
            f"{source.name} states no frame rate, which {given} needs: give decode.frame_rate with a new output"
        )


def revision(index: VideoIndex) -> tuple[str, ...]:
    """Returns the tag in the shard names of a video that `is_revised`. Existing outputs have it, so it must stay."""
    return ("as shown",) * index.is_revised


def missing_end(stage: str, end: Unit, index: VideoIndex) -> list[Failure]:
    """Returns a list with one `Failure` if the video is truncated or has undecodable frames, else an empty list."""
    listed, readable, lost = index.declared_frames, len(index.pts), index.num_undecodable
    losses = [f"is cut off: it lists {listed} frames and only {readable} can be read"] * (listed > readable)
    if lost > 0:
        losses.append(f"has {counted(lost, 'frame')} that cannot be decoded, beside {readable} that can")
    return [failed(end, stage, UnitError(f"{end.source} {', and '.join(losses)}"))] if losses else []


def clip_spans(num_frames: int, clip_frames: int) -> list[tuple[int, int]]:
    """Returns [start, stop) of a video's clips. A remainder under a quarter of a clip is joined to the last one."""
    starts = list(range(0, num_frames, clip_frames))
    if len(starts) > 1 and num_frames - starts[-1] < clip_frames / 4:
        starts.pop()
    return list(pairwise([*starts, num_frames]))


def check_size(source: Source, height_px: int, width_px: int, limits: DecodeLimits) -> None:
    """Raises UnitError if frames of this size exceed what `decode.max_bytes` allows."""
    if height_px * width_px > limits.max_pixels:
        size = f"{height_px} x {width_px} pixels"
        raise UnitError(f"{source.name} has frames of {size}, more than decode.max_bytes allows")


def opened(
    stage: str,
    whole: Unit,
    archive: Source,
    limits: DecodeLimits,
    keep_columns: Sequence[str] = (),
    frames: bool | None = False,
    *,
    fetches: bool = False,
) -> tuple[Contents, list[Plan[Any]]]:
    """Lists an archive's members in a sandbox. Returns them, and a failure to report if it cannot be fully read."""
    slow_s = (archive.size_bytes or 0) / SLOWEST_BYTES_PER_S  # a tar is read as a whole
    contents, patient = Contents([], "", 1), replace(limits, timeout_s=limits.timeout_s + slow_s)
    try:
        contents = sandboxed(
            patient, read_contents, archive, keep_columns, None, limits, frames, fetches=fetches
        )
        whole.notes = contents.notes
        if contents.damage:
            raise UnitError(contents.damage)  # noqa: TRY301
    except UnitError as error:
        return contents, [([], [failed(whole, stage, error)], None)]
    return contents, []


def frames_as_begun(begun: Sequence[ShardEntry], frames: bool | None) -> bool | None:
    """Whether to read an archive's numbered images as video frames: as earlier runs did, or else as `frames` says."""
    done = [entry for entry in begun if entry.num_rows]
    return any(entry.source.endswith(FRAMES_SUFFIX) for entry in done) if done else frames


def attempted(stage: str, video: Unit, plan: Callable[[], Plan[U]]) -> Plan[U]:
    """Calls `plan()`, which splits a video into units of work; on UnitError, returns no units and one failure."""
    try:
        return plan()
    except UnitError as error:
        return [], [failed(video, stage, error)], None


def in_runs(
    stage: str,
    whole: Unit,
    plans: Sequence[Plan[U]],
    settled: Settled,
    max_units: int | None = None,
    *,
    is_ordered: bool = False,
) -> Iterator[UnitGroup[U]]:
    """Yields a video's or archive's unfinished units of work in per-worker groups, then failures and skip counts.

    At most `max_units` are taken, spread evenly. With `is_ordered`, the first ones of each plan are taken instead, and
    decoded one by one. The first unit or count also counts the input, `whole`, for progress.
    """
    plans = plans or [
        ([], [failed(whole, stage, NothingToDoError("it contains no file that this command reads"))], None)
    ]
    every = all_units(plans)
    for unit in every:
        unit.keys, unit.versions, unit.video_units = whole.keys, whole.versions, len(every)
    by_turns: Iterator[tuple[Unit | None, ...]] = zip_longest(
        *spread([units if is_ordered else spread(units) for units, _, _ in plans])
    )
    wanted: set[str] = {
        *[unit.unit for turn in by_turns for unit in turn if unit and unit.unit not in settled][:max_units]
    }
    failures = [failure for _, own, _ in plans for failure in own if failure.unit.unit not in settled]
    known: list[tuple[Status, int]] = [settled[unit.unit] for unit in every if unit.unit in settled]
    counts: list[Outcome] = [*_counts(whole.source, known)]
    own: list[Unit] = [
        *(unit for unit in every if unit.unit in wanted),
        *(failure.unit for failure in failures),
    ]
    if own:
        own[0].input_units = len(own) + len(known)
    else:
        counts[0].num_inputs, counts[0].input_units = 1, len(known)
    for units, _, keyframes in plans:
        taken = [unit for unit in units if unit.unit in wanted]
        yield from ([unit] for unit in taken) if is_ordered else _runs(taken, keyframes)
    yield from ([failure] for failure in failures)
    yield from ([each] for each in counts)
    if whole.notes:
        yield [Outcome(status="skipped", source=whole.source, num_units=0, notes=whole.notes)]


def spread(items: Sequence[T]) -> list[T]:
    """Reorders items so that every prefix is spread evenly over them. The last, whose length may differ, stays last."""
    places: dict[int, None] = {}
    for step in count():
        if len(places) >= len(items) - 1:
            break
        places[int((0.5 + step * GOLDEN_RATIO) % 1 * (len(items) - 1))] = None
    return [*(items[place] for place in places), *items[-1:]]


def _runs(units: list[Any], keyframes: Numbers | None) -> Iterator[list[Any]]:
    """Groups units of work so that one worker decodes each group; a video's `keyframes` decide where groups end."""
    if keyframes is None:
        yield from [units] if units else []
        return
    spans = [(unit.frame_index[0], unit.frame_index[-1] + 1) for unit in units]
    run = []
    for unit, goes_on in zip(
        units, continued(spans, [unit.window_start for unit in units], keyframes), strict=True
    ):
        unit.is_continued = goes_on
        run.append(unit)
        if not goes_on:
            yield run
            run = []


def _counts(source: str, settled: Sequence[tuple[Status, int]]) -> Iterator[Outcome]:
    """Counts the units of work that earlier runs finished or gave up on, and yields one `Outcome` for each status."""
    for status in STATUSES:
        if errors := [num_errors for other, num_errors in settled if other == status]:
            yield Outcome(status=status, source=source, num_units=len(errors), num_errors=sum(errors))
