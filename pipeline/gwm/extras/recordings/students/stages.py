"""The stages that train students, and their units. A `Teacher` supplies what differs between the two kinds.

video  ->  PlanSegments  ->  segments, grouped into cohorts  ->  LoadSegment  ->  DistilStudent  ->  a student for each
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple, Protocol

import numpy as np

from gwm.engine.stage import Stage
from gwm.extras.recordings.students.records import read_student
from gwm.formats.dataset import unit_id
from gwm.formats.side_files import StudentRecord
from gwm.io import storage
from gwm.media.frames import FrameList
from gwm.resume.units import InputVideo, Timed
from gwm_model.extras.cameras.views import Thumbnail


@dataclass(frozen=True, slots=True, kw_only=True)
class Segment:
    """A part of a video that one student serves. It has sections, on each of which the student is checked."""

    url: str
    """The URL of its record, without the suffix."""
    video: InputVideo
    edges: Sequence[int]
    """Where its sections begin, and where the last one ends."""
    size_px: tuple[int, int]
    positions: Sequence[int]
    """The positions of the frames that may be trained on."""
    files: FrameList
    """Where these frames are. For per-camera training, each is followed by its neighbour."""
    is_last: bool = False
    """This and the fields below are only set for per-camera training."""
    setup: str = ""
    """Identifies the video's size and its region of interest."""
    view: Thumbnail | None = None
    """None if the camera moves."""

    @property
    def num_frames(self) -> int:
        """The number of frames that get a mask."""
        return self.edges[-1] - self.edges[0]

    def record(self) -> StudentRecord | None:
        """Reads its record; None until it has one."""
        return read_student(self.url)

    def passed(self, agreements: Mapping[int, Sequence[float]], num_taught: int) -> dict[str, Any]:
        """What its record says of a student that has passed its check in these sections."""
        usable = [self.edges[section : section + 2] for section in agreements]
        scores = [round(score, 3) for own in agreements.values() for score in own]
        return {"usable": usable, "num_taught": num_taught, "agreements": scores}

    def write_record(self, **found: Any) -> None:
        """Writes its record, unless it has one. Without `usable` frames, the model segments all of it."""
        if "usable" in found and self.view is not None:
            found["view"] = self.view.clip(0, 255).round().astype(np.uint8).tobytes().hex()
        own = {"source": self.video.source.name, "keys": self.video.keys.hex(), "setup": self.setup}
        if not self.record():
            storage.write_json(f"{self.url}.json", asdict(StudentRecord(is_last=self.is_last, **own | found)))


@dataclass(slots=True, kw_only=True)
class Cohort:
    """The segments that share one student."""

    segments: Sequence[Segment]
    earlier: str = ""
    """The student to start from: that of this view's clips which have their masks already."""
    examples_url: str = ""
    """Where to leave frames for the quick model, if that needs any."""

    @property
    def name(self) -> str:
        """A name that is the same in a rerun."""
        return unit_id(*(each.url.rpartition("/")[2] for each in self.segments))

    @property
    def num_frames(self) -> int:
        """The number of frames in all its segments."""
        return sum(each.num_frames for each in self.segments)


class TrainingFrame(NamedTuple):
    """A decoded frame of a cohort."""

    segment: int
    section: int
    jpegs: list[bytes]
    """The frame, followed by its neighbour if the teacher needs that."""


@dataclass(slots=True)
class LoadedCohort(Timed):
    """A cohort with the frames that could be decoded."""

    cohort: Cohort
    frames: Sequence[TrainingFrame]

    @property
    def source(self) -> str:
        """Its first video, for error messages."""
        return self.cohort.segments[0].video.source.name


@dataclass(slots=True)
class TrainedCohort(Timed):
    """Says that all segments of the cohort with this name have their records."""

    name: str


class Teacher(Protocol):
    """Chooses a student's training frames, labels them, and trains the student."""

    title: str
    """The name of its progress."""

    def segments(self, video: InputVideo) -> Iterator[Segment]:
        """Cuts a video into segments. One that cannot be read has none; the masks job reports its error."""
        ...

    def cohorts(self, segments: Sequence[Segment]) -> list[Cohort]:
        """On the driver: groups the segments that need a student, and writes the records of those that get none."""
        ...

    def share_weights(self) -> None:
        """On the driver: stores what workers on Ray need in order to `load`."""
        ...

    def read(self, cohort: Cohort, num_threads: int) -> list[TrainingFrame]:
        """Decodes the frames that a cohort's student may be trained on."""
        ...

    def load(self, device: str, num_threads: int) -> None:
        """Loads the networks that label frames."""
        ...

    def train(self, cohort: Cohort, frames: Sequence[TrainingFrame]) -> None:
        """Trains a cohort's student, and writes it with the records of its segments."""
        ...


class PlanSegments(Stage[InputVideo, Segment]):
    """Cuts videos into segments."""

    placed_as, is_shared = "load_chunk", True

    def __init__(self, teacher: Teacher) -> None:
        self._teacher = teacher

    def work(self, unit: InputVideo) -> Iterator[Segment]:
        """Yields the segments of one video."""
        return self._teacher.segments(unit)


class LoadSegment(Stage[Cohort, LoadedCohort]):
    """Decodes the training frames of a cohort's segments."""

    placed_as = "load_chunk"

    def __init__(self, teacher: Teacher) -> None:
        self._teacher = teacher

    def work(self, unit: Cohort) -> Iterator[LoadedCohort]:
        """Decodes one cohort."""
        yield LoadedCohort(unit, self._teacher.read(unit, self.num_threads))


class DistilStudent(Stage[LoadedCohort, TrainedCohort]):
    """Trains a cohort's student on its teacher's labels."""

    has_network, placed_as = True, "segment_images"

    def __init__(self, teacher: Teacher) -> None:
        self._teacher = teacher

    def load(self, device: str, num_threads: int) -> None:
        """Loads the teacher."""
        self._teacher.load(device, num_threads)

    def work(self, unit: LoadedCohort) -> Iterator[TrainedCohort]:
        """Trains and writes one student."""
        self._teacher.train(unit.cohort, unit.frames)
        yield TrainedCohort(unit.cohort.name, seconds=unit.seconds)
