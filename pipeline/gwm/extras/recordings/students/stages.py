"""The stages that train per-camera networks (*students*), and their units.

video  ->  PlanSegments  ->  segments, in groups  ->  LoadSegment  ->  DistilStudent  ->  one student for each group

A *teacher* supplies what differs between training on motion pseudo-labels and distilling the job's model. The summary
reports times under the stages' names.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple, Protocol

import numpy as np

from gwm.engine.stage import Stage
from gwm.extras.recordings.algorithms.cameras.views import Thumbnail
from gwm.extras.recordings.students.stored import read_segment_record
from gwm.formats import ownership
from gwm.formats.dataset import unit_id
from gwm.formats.side_files import StudentRecord
from gwm.io import storage
from gwm.media.frames import FrameList
from gwm.resume.units import InputVideo, Timed


@dataclass(frozen=True, slots=True, kw_only=True)
class Segment:
    """A part of a video that one student segments. It is cut into sections, in each of which the student is validated.

    Its *record* is a JSON file that says which sections have passed. Positions count the frames that get a mask.
    """

    url: str
    """The URL of its record, without the suffix."""
    video: InputVideo
    edges: Sequence[int]
    """The positions at which its sections begin, and that at which the last one ends."""
    size_px: tuple[int, int]
    positions: Sequence[int]
    """The positions of the candidates, from which training and validation frames are chosen."""
    files: FrameList
    """The candidates, for decoding. For pseudo-labels, each is followed by its neighbour."""
    is_last: bool = False
    """Whether it ends the video. This and the fields below are only set for training on pseudo-labels."""
    setup: str = ""
    """Identifies the video's size and its region of interest."""
    view: Thumbnail | None = None
    """A thumbnail of its scenery, or None if the camera moves."""

    @property
    def num_frames(self) -> int:
        """The number of frames that get a mask."""
        return self.edges[-1] - self.edges[0]

    def record(self) -> StudentRecord | None:
        """Reads its record, or returns None if it has none yet."""
        return read_segment_record(self.url)

    def validation_fields(
        self, agreements: Mapping[int, Sequence[float]], num_training_frames: int
    ) -> dict[str, Any]:
        """Returns the record's fields for a student that has passed in these sections, with these scores."""
        usable = [self.edges[section : section + 2] for section in agreements]
        scores = [round(score, 3) for section_scores in agreements.values() for score in section_scores]
        return {"usable": usable, "num_taught": num_training_frames, "agreements": scores}

    def write_record(self, **fields: Any) -> None:
        """Writes its record with these fields, unless it has one. Without `usable`, the full model segments it all."""
        if "usable" in fields and self.view is not None:
            fields["view"] = self.view.clip(0, 255).round().astype(np.uint8).tobytes().hex()
        if self.record():
            return
        record = StudentRecord(
            source=self.video.source.name,
            keys=self.video.keys.hex(),
            setup=self.setup,
            is_last=self.is_last,
            **fields,
        )
        ownership.write_bytes(f"{self.url}.json", storage.encode_json(asdict(record)), ownership.proven)


@dataclass(slots=True, kw_only=True)
class SegmentGroup:
    """The segments that share one student, because they show the same view of one camera."""

    segments: Sequence[Segment]
    earlier_student: str = ""
    """The name of a student to start from: that of this view's clips which have their masks already."""
    examples_url: str = ""
    """Where to store training frames for the fallback model, if that needs any from this group."""

    @property
    def name(self) -> str:
        """A name that is the same in a rerun."""
        return unit_id(*(segment.url.rpartition("/")[2] for segment in self.segments))

    @property
    def num_frames(self) -> int:
        """The number of frames in all its segments."""
        return sum(segment.num_frames for segment in self.segments)


class CandidateFrame(NamedTuple):
    """A frame on which a student may be trained or validated."""

    segment: int
    """The index of its segment in the group."""
    section: int
    """The index of its section in that segment."""
    jpegs: list[bytes]
    """The frame, followed by its neighbour if the teacher needs optical flow."""


@dataclass(slots=True)
class LoadedGroup(Timed):
    """A group of segments with those of its candidates that could be decoded."""

    group: SegmentGroup
    frames: Sequence[CandidateFrame]

    @property
    def source(self) -> str:
        """The name of its first video, for error messages."""
        return self.group.segments[0].video.source.name


@dataclass(slots=True)
class TrainedGroup(Timed):
    """Says that all segments of the group with this name have their records."""

    name: str


class TeacherProtocol(Protocol):
    """Chooses a student's training frames, labels them, and trains the student."""

    title: str
    """The title of the progress bar."""

    def segments(self, video: InputVideo) -> Iterator[Segment]:
        """Cuts a video into segments. One that cannot be read has none; the masks job reports its error."""
        ...

    def groups_to_train(self, segments: Sequence[Segment]) -> list[SegmentGroup]:
        """Groups the segments that need a student, and writes the records of those that get none, on the driver."""
        ...

    def share_weights(self) -> None:
        """Stores what workers on Ray need in order to `load`. Runs on the driver."""
        ...

    def read_candidates(self, group: SegmentGroup, num_threads: int) -> list[CandidateFrame]:
        """Decodes the frames on which a group's student may be trained or validated."""
        ...

    def load(self, device: str, num_threads: int) -> None:
        """Loads the networks that label frames."""
        ...

    def train(self, group: SegmentGroup, frames: Sequence[CandidateFrame]) -> None:
        """Trains a group's student, and writes it with the records of the group's segments."""
        ...


class PlanSegments(Stage[InputVideo, Segment]):
    """Cuts videos into segments."""

    placed_as = "load_chunk"
    is_shared = True

    def __init__(self, teacher: TeacherProtocol) -> None:
        self._teacher = teacher

    def work(self, unit: InputVideo) -> Iterator[Segment]:
        """Yields the segments of one video."""
        return self._teacher.segments(unit)


class LoadSegment(Stage[SegmentGroup, LoadedGroup]):
    """Decodes the candidate frames of a group's segments."""

    placed_as = "load_chunk"

    def __init__(self, teacher: TeacherProtocol) -> None:
        self._teacher = teacher

    def work(self, unit: SegmentGroup) -> Iterator[LoadedGroup]:
        """Yields the group with its decoded frames."""
        yield LoadedGroup(unit, self._teacher.read_candidates(unit, self.num_threads))


class DistilStudent(Stage[LoadedGroup, TrainedGroup]):
    """Trains a group's student on its teacher's labels."""

    has_network = True

    def __init__(self, teacher: TeacherProtocol) -> None:
        self._teacher = teacher

    def load(self, device: str, num_threads: int) -> None:
        """Loads the teacher's networks."""
        self._teacher.load(device, num_threads)

    def work(self, unit: LoadedGroup) -> Iterator[TrainedGroup]:
        """Trains and writes one student."""
        self._teacher.train(unit.group, unit.frames)
        yield TrainedGroup(unit.group.name, seconds=unit.seconds)
