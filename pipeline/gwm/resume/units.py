"""The types of units of work, from their planning to their entry in the manifest.

A unit is a clip of a video or a chunk of images. The stages of a job (`engine/stage.py`) add frames, flow or masks to
it, and write its shard. The driver gets back its `Outcome`.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal, NamedTuple

import numpy as np
import numpy.typing as npt

from gwm.formats.flow_record import ContextFrame
from gwm.formats.manifest import ShardEntry
from gwm.inputs.kinds import Source
from gwm.media.frames import FrameList
from gwm.media.video import Frames

Status = Literal["done", "skipped", "quarantined"]
"""A unit's status: done in this run, skipped because an earlier run did it, or quarantined by any run."""
Settled = Mapping[str, tuple[Status, int]]
"""Maps each unit that earlier runs finished or quarantined to its status and its number of images without a mask."""
WAITING = "waiting"
"""The key in a unit's `seconds` for how long the network's worker was idle before it got the unit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Input:
    """A video, an archive or a group of images that is not fully processed yet, with what earlier runs did of it."""

    sources: Sequence[Source]
    settled: Settled = field(default_factory=dict)
    """Units of the video or the archive that need no work."""
    begun: Sequence[ShardEntry] = ()
    """All units of this input that earlier runs wrote, including those that are to be retried."""
    max_units: int | None = None
    """How many more units of this input the frame budget allows."""
    num_chunks: int = 1
    """The number of chunks in a group of images. Web images come in several at once, so they can be prefetched."""

    @property
    def is_video(self) -> bool:
        """Whether this is a video, a folder of frames or an archive, which a worker must open to split up the work."""
        return self.sources[0].kind != "image"

    @property
    def name(self) -> str:
        """The input's name for messages: that of the video, or `first to last` for a group of images."""
        if len(self.sources) == 1:
            return self.sources[0].name
        return f"{self.sources[0].name} to {self.sources[-1].name}"


class InputVideo(NamedTuple):
    """A video file with its size, and the hash by which its results, or its archive's, are found in the manifest."""

    source: Source
    keys: bytes
    has_masks: bool = False
    """Whether an earlier run has segmented some of its frames."""


@dataclass(slots=True, kw_only=True)
class Timed:
    """Base of the objects that stages produce, which record how long each stage took."""

    seconds: dict[str, float] = field(default_factory=dict)
    """The seconds spent on this object, by stage name."""


@dataclass(slots=True, kw_only=True)
class Unit(Timed):
    """Base of all units of work (a clip of a video or a chunk of images): its name and its input files' hashes."""

    unit: str
    """The unit's name, which is also the name of its shard."""
    source: str
    """A readable name of the video or the images that the unit is made of."""
    keys: bytes = b""
    """Hashes of the unit's images or video, by which it is looked up in the manifest."""
    video_units: int = 0
    """The total number of units of this unit's video or archive; 0 for a chunk of loose images."""
    versions: bytes = b""
    """A version stamp for each of the unit's `keys`. This and `video_units` are copied to its `ShardEntry`."""
    input_units: int = 0
    """In an input's first unit, the number of units of that input; 0 in the others."""
    notes: Sequence[str] = ()
    """Messages for the user, which the driver prints when it gets the unit's outcome."""

    @property
    def was_there(self) -> bool:
        """Whether the unit's video or archive could be read when the unit was planned."""
        return bool(self.video_units) and self.entry().content is not None

    def entry(self) -> ShardEntry:
        """Returns this unit of work's row for the manifest (the index of finished work), without shard details."""
        return ShardEntry(
            unit=self.unit,
            source=self.source,
            keys=self.keys,
            video_units=self.video_units,
            versions=self.versions,
        )


@dataclass(slots=True, kw_only=True)
class Clip(Unit):
    """Consecutive selected frames of a video, with the neighbouring frames that their flow pairs need."""

    start: int
    """The clip owns the positions [start, stop) among the video's selected frames."""
    stop: int
    owned: int
    """The index of the clip's first own frame in `frame_index` and `pts_s`."""
    frame_index: Sequence[int]
    """The number in the video of each listed frame, neighbours included."""
    pts_s: Sequence[float]
    files: FrameList
    """The files from which the frames are decoded."""
    height_px: int
    """`height_px` and `width_px` are the size at which flow is estimated."""
    width_px: int
    source_height_px: int
    source_width_px: int
    video_digest: bytes = b""
    """What identifies the whole video by its content; empty if that could not be read."""
    is_continued: bool = False
    """Whether the worker that decodes this clip continues with the next one."""
    frames: Frames | None = None
    """The decoded frames as uint8 [T, 3, H, W], or None before decoding."""
    shot: npt.NDArray[np.int32] | None = None
    """The shot number of each frame, [T], as stored in a flow shard."""
    estimated: "dict[int, QuantisedFlow] | None" = None
    """For each gap, the own frames' flow, if it was estimated with that of other clips."""
    flow: "ClipFlow | None" = None

    @property
    def window_start(self) -> int:
        """The frame position at which decoding for this clip starts, which is the clip's own `start`."""
        return self.start

    @property
    def own(self) -> slice:
        """The slice of `frame_index` and `pts_s` that holds the clip's own frames, without their neighbours."""
        return slice(self.owned, self.owned + self.stop - self.start)

    @property
    def own_places(self) -> Sequence[int]:
        """The indices in `frame_index` of the clip's own frames, without the neighbours that only flow pairs need."""
        return range(self.own.start, self.own.stop)


@dataclass(slots=True, kw_only=True)
class SampledClip(Clip):
    """A clip of single frames from all over a video. It also lists their neighbours, and frames for backgrounds."""

    positions: Sequence[int]
    """The position of each listed frame among the video's kept frames."""
    sampled: Sequence[int]
    """The positions of the sampled frames among the video's kept frames."""
    background_positions: Sequence[int]
    background: Sequence[ContextFrame] = ()
    """Frames from all over the video for estimating its background; empty before decoding."""
    nearby: Sequence[Sequence[ContextFrame]] = ()
    """For each sampled frame, some frames from shortly before and after it."""

    @property
    def own_places(self) -> Sequence[int]:
        """The indices in `frame_index` of the sampled frames, without their neighbours."""
        return [int(index) for index in np.searchsorted(self.positions, self.sampled)]


@dataclass(frozen=True, slots=True)
class QuantisedFlow:
    """The flow of N frames for one frame gap, as it leaves its device. It may still lead across cuts."""

    vectors: npt.NDArray[np.int16]
    """[N, 2, H, W] at the stored size; arbitrary where a frame's flow is not finite."""
    is_finite: npt.NDArray[np.bool_]
    floats_px: npt.NDArray[np.float32] | None
    """The flow as it was estimated, if it is to be checked."""

    def __getitem__(self, frames: slice) -> "QuantisedFlow":
        floats_px = None if self.floats_px is None else self.floats_px[frames]
        return QuantisedFlow(self.vectors[frames], self.is_finite[frames], floats_px)


@dataclass(frozen=True, slots=True, kw_only=True)
class ClipFlow:
    """The optical flow of a clip's frames as it is stored: quantised int16 vectors for each frame gap."""

    height_px: int
    """`height_px` and `width_px` are the size at which the flow is stored."""
    width_px: int
    vectors: Mapping[int, npt.NDArray[np.int16]]
    """The quantised flow of the N frames, [N, 2, H, W], for each frame gap."""
    exists: Mapping[int, npt.NDArray[np.bool_]]
    """For each frame gap, whether each of the N frames has flow: [N]."""
    weights_sha256: str
    precision: str


class WithData:
    """Base of the types that pair a unit of work with the data that a pipeline stage has computed for it."""

    __slots__ = ()

    @property
    def work_unit(self) -> Unit:
        """The unit of work (a clip or a chunk of images) for which this data was computed."""
        raise NotImplementedError


def unit_of(item: object) -> Unit | None:
    """Returns the unit of work that an item passed between stages is or wraps, or None if it has none."""
    if isinstance(item, WithData):
        return item.work_unit
    return item if isinstance(item, Unit) else None


@dataclass(slots=True, kw_only=True)
class Failure:
    """A failed unit of work, without its frames, with the stage, reason and traceback for the quarantine folder."""

    unit: Unit
    stage: str
    reason: str
    """Why the unit failed, in one line."""
    traceback: str
    attempts: int = 1
    is_passing: bool = False
    """Whether the failure is transient, so that the unit is not quarantined and a rerun tries it again."""
    is_away: bool = False
    """Whether the unit's file was not there."""
    is_skipped: bool = False
    """Whether the unit is valid and merely has nothing to compute, such as a clip without motion."""


@dataclass(slots=True, kw_only=True)
class Outcome(Timed):
    """The status and counts of one processed unit of work, or a count of work that earlier runs finished or failed."""

    status: Status
    source: str = ""
    reason: str = ""
    """Why the unit failed, or what is wrong with one of its images: one line, or empty."""
    entry: ShardEntry | None = None
    """The unit's manifest entry; None if this outcome is only a count, or a transient failure."""
    num_units: int = 1
    num_inputs: int = 0
    """1 for the first unit of an input, else 0: the sum counts the inputs planned so far."""
    input_units: int = 0
    """For the first unit of an input, the number of units of that input."""
    num_errors: int = 0
    """Images without a mask."""
    num_gone: int = 0
    """The number of inputs of earlier runs that no longer exist."""
    num_pairs: int = 0
    """Pairs of frames with flow."""
    num_noai: int = 0
    """The number of images that have no mask because their servers opt out (`decode.skip_noai`)."""
    notes: Sequence[str] = ()
    """Messages for the driver to print, because a worker's own output does not reach the user."""

    @staticmethod
    def of(unit: Unit, status: Status, entry: ShardEntry, **values: Any) -> "Outcome":
        """Builds the `Outcome` (status, counts, timings) of a unit of work that this run completed or gave up on."""
        is_first_of_input = unit.input_units > 0
        defaults: dict[str, Any] = {
            "num_errors": entry.num_errors,
            "seconds": unit.seconds,
            "notes": unit.notes,
            "num_inputs": 1 if is_first_of_input else 0,
            "input_units": unit.input_units,
        }
        versioned_entry = replace(entry, versions=unit.versions)
        return Outcome(status=status, source=unit.source, entry=versioned_entry, **(defaults | values))


@dataclass(frozen=True, slots=True, kw_only=True)
class Postponed:
    """Stands for a unit of work whose GPU failed or ran out of memory. Nothing is written, and it is retried later."""

    source: str
    reason: str
    device: str
    """A readable name of the device, for messages."""
    device_id: str
    worker: str
    num_workers: int
    """The number of workers in the failed worker's pool."""
    shares_gpu: bool
    is_out_of_memory: bool = False


Ended = Failure | Outcome | Postponed
"""Items that need no more work in this round, and that stages pass on unchanged."""


@dataclass(frozen=True, slots=True)
class Bundle:
    """Small units of work that pass every stage together, in one task. Each succeeds or fails by itself."""

    units: Sequence[Any]

    @property
    def source(self) -> str:
        """A name of the bundle for messages."""
        first = self.units[0]
        if isinstance(first, Failure):
            first = first.unit
        return f"{first.source} and others"


def unbundled(items: Iterable[Any]) -> Iterator[Any]:
    """Yields the items, with each bundle replaced by its units."""
    for item in items:
        if isinstance(item, Bundle):
            yield from item.units
        else:
            yield item


def add_seconds(items: Iterable[Any], name: str, seconds: float) -> bool:
    """Records the time that stage `name` took for all items in the first `Timed` one. Returns False if none is."""
    for item in unbundled(items):
        timed = unit_of(item) or item
        if isinstance(timed, Timed):
            timed.seconds[name] = timed.seconds.get(name, 0.0) + seconds
            return True
    return False


def bare(unit: Unit) -> Unit:
    """Returns a copy of a unit of work without its frames and the other data that stages have added."""
    return Unit(
        unit=unit.unit,
        source=unit.source,
        keys=unit.keys,
        video_units=unit.video_units,
        versions=unit.versions,
        input_units=unit.input_units,
        seconds=unit.seconds,
    )
