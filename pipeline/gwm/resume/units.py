"""Units of work, from their planning to the ledger.

A unit is a clip of a video or a chunk of images. The stages of a job (`stage.py`) add frames, flow or masks to
it, and write its shard. What comes back is its `Outcome`.
"""

from collections.abc import Mapping, Sequence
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
"""Done in this run; done by an earlier one; given up, in this run or an earlier one."""
Settled = Mapping[str, tuple[Status, int]]
"""Units that earlier runs have settled: their status, and how many of their images have no mask."""
WAITING = "waiting"
"""Among a unit's seconds: how long the worker with the network had been idle before it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Input:
    """A video, an archive or a group of photographs, of which something is left to do."""

    sources: Sequence[Source]
    settled: Settled = field(default_factory=dict)
    """Units of the video or the archive that need no work."""
    begun: Sequence[ShardEntry] = ()
    """All its units that earlier runs wrote, also those that are to be tried again."""
    max_units: int | None = None
    """How many of its other units the frame budget allows."""
    num_chunks: int = 1
    """Of photographs. Those on the web come in several at once, so that they can be fetched ahead."""
    is_unchecked: bool = False
    """Whether an earlier version may have numbered its frames otherwise."""

    @property
    def is_video(self) -> bool:
        """Whether it is a video file, a folder of frames or an archive, whose units a worker must find out."""
        return self.sources[0].kind != "image"

    @property
    def name(self) -> str:
        """The video or the photographs, as people know them."""
        names = [source.name for source in self.sources]
        return names[0] if len(names) == 1 else f"{names[0]} to {names[-1]}"


class InputVideo(NamedTuple):
    """A video with its size, and the `keys` of its units: its own, or those of its archive."""

    source: Source
    keys: bytes


@dataclass(slots=True, kw_only=True)
class Timed:
    """What stages make, with the time that they took."""

    seconds: dict[str, float] = field(default_factory=dict)
    """By the name of the stage."""


@dataclass(slots=True, kw_only=True)
class Unit(Timed):
    """What every unit of work has."""

    unit: str
    """Its name, which is that of its shard too."""
    source: str
    """The video or the images that it is made of, as people know them."""
    keys: bytes = b""
    """Hashes of its photographs or its video, by which the ledger finds it again."""
    video_units: int = 0
    versions: bytes = b""
    """These two as in `ShardEntry`."""
    input_units: int = 0
    """The number of units of its input, in the first of these; 0 in the others."""
    notes: Sequence[str] = ()
    """As in `Outcome`."""
    is_revised: bool = False
    """As in the `VideoIndex` of its video."""

    def entry(self) -> ShardEntry:
        """Its line in the ledger while it has no shard."""
        return ShardEntry(
            unit=self.unit,
            source=self.source,
            keys=self.keys,
            video_units=self.video_units,
            versions=self.versions,
        )


@dataclass(slots=True, kw_only=True)
class Clip(Unit):
    """A run of kept frames of a video, with the neighbours that its pairs need."""

    start: int
    """The frames [start, stop) of all kept ones are the clip's own."""
    stop: int
    owned: int
    """Position of the first own frame in the lists below."""
    frame_index: Sequence[int]
    """Numbers of the frames in the video."""
    pts_s: Sequence[float]
    files: FrameList
    """Where the frames lie."""
    height_px: int
    """Size at which flow is estimated."""
    width_px: int
    source_height_px: int
    source_width_px: int
    is_continued: bool = False
    """Whether the worker that decodes it goes on with the next clip."""
    frames: Frames | None = None
    """uint8 [T, 3, H, W], once they are decoded."""
    shot: npt.NDArray[np.int32] | None = None
    """[T], as in a flow shard."""
    flow: "ClipFlow | None" = None

    @property
    def window_start(self) -> int:
        """Clips are decoded one by one, each a window of its own."""
        return self.start

    @property
    def own(self) -> slice:
        """The clip's own frames among those that it lists."""
        return slice(self.owned, self.owned + self.stop - self.start)

    @property
    def own_places(self) -> Sequence[int]:
        """Where its own frames are in its lists."""
        return range(self.own.start, self.own.stop)


@dataclass(slots=True, kw_only=True)
class SampledClip(Clip):
    """Single frames from all over a video. Its lists also have their neighbours, and the frames for backgrounds."""

    positions: Sequence[int]
    """The position of each listed frame among the video's kept frames."""
    sampled: Sequence[int]
    """The positions of its own frames."""
    background_positions: Sequence[int]
    background: Sequence[ContextFrame] = ()
    """Frames from all over the video, once they are decoded."""
    nearby: Sequence[Sequence[ContextFrame]] = ()
    """For each own frame, frames shortly before and after it."""

    @property
    def own_places(self) -> Sequence[int]:
        """Where its own frames are in its lists."""
        return [int(place) for place in np.searchsorted(self.positions, self.sampled)]


@dataclass(frozen=True, slots=True, kw_only=True)
class ClipFlow:
    """The flow of a clip's own frames, as it is stored."""

    height_px: int
    """The stored size."""
    width_px: int
    vectors: Mapping[int, npt.NDArray[np.int16]]
    """By gap: [N, 2, H, W]."""
    exists: Mapping[int, npt.NDArray[np.bool_]]
    """By gap: [N]."""
    weights_sha256: str
    precision: str


class WithData:
    """Base of the types that pair a unit with the data that a stage has computed for it."""

    __slots__ = ()

    @property
    def work_unit(self) -> Unit:
        """The unit that the data belongs to."""
        raise NotImplementedError


def unit_of(item: object) -> Unit | None:
    """The unit that an item between two stages is or wraps; None for other kinds of work."""
    if isinstance(item, WithData):
        return item.work_unit
    return item if isinstance(item, Unit) else None


@dataclass(slots=True, kw_only=True)
class Failure:
    """A unit that cannot be done, without its frames; the last stage puts it into quarantine."""

    unit: Unit
    stage: str
    reason: str
    """One line."""
    traceback: str
    attempts: int = 1
    is_passing: bool = False
    """As in `UnitError`."""
    is_skipped: bool = False
    """Whether it has only nothing to compute."""


@dataclass(slots=True, kw_only=True)
class Outcome(Timed):
    """What became of a unit; or a count of units and inputs that earlier runs have settled."""

    status: Status
    source: str = ""
    reason: str = ""
    """Why the unit failed, or what is wrong with one of its images: one line, or empty."""
    entry: ShardEntry | None = None
    """The unit's line in the ledger; none where this only counts."""
    num_units: int = 1
    num_inputs: int = 0
    """1 for the first unit of an input, else 0: the sum counts the inputs planned so far."""
    input_units: int = 0
    """The number of units of that input."""
    num_errors: int = 0
    """Images without a mask."""
    num_gone: int = 0
    """Inputs of earlier runs that are there no more."""
    num_pairs: int = 0
    """Pairs of frames with flow."""
    num_noai: int = 0
    """Those images without a mask whose servers have opted out."""
    waiting: Sequence[InputVideo] = ()
    """Videos that were not planned, because another step of the command must see them first."""
    notes: Sequence[str] = ()
    """Sentences for the user, whom a worker's own messages do not reach."""

    @staticmethod
    def of(unit: Unit, status: Status, entry: ShardEntry, **values: Any) -> "Outcome":
        """The outcome of a unit that this run has done or given up."""
        counts = {"num_inputs": int(unit.input_units > 0), "input_units": unit.input_units}
        values = {
            "num_errors": entry.num_errors,
            "seconds": unit.seconds,
            "notes": unit.notes,
            **counts,
            **values,
        }
        return Outcome(
            status=status, source=unit.source, entry=replace(entry, versions=unit.versions), **values
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Postponed:
    """A unit at which a device failed: nothing is written of it, and it is planned again."""

    source: str
    reason: str
    device: str
    """For people."""
    device_id: str
    worker: str
    num_workers: int
    """In the pool."""
    shares_gpu: bool
    is_out_of_memory: bool = False


Ended = Failure | Outcome | Postponed
"""What no stage works on any more."""


def bare(unit: Unit) -> Unit:
    """The unit without its frames and what else its stages have added."""
    names = ("unit", "source", "keys", "video_units", "versions", "input_units", "seconds")
    return Unit(**{name: getattr(unit, name) for name in names})
