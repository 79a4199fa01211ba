"""The stages of distillation: a long video is cut into segments, and the model teaches a student for each."""

import itertools
import math
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from itertools import compress, pairwise
from typing import Any

import cv2
import numpy as np

from gwm.common import storage
from gwm.common.console import Progress
from gwm.common.errors import UnitError
from gwm.config import SegmentConfig
from gwm.datasets.side_files import StudentRecord
from gwm.datasets.units import InputVideo, Timed
from gwm.job import Job
from gwm.media.frames import FrameList, all_frames
from gwm.media.images import encode_image
from gwm.media.video import MissingFramesError
from gwm.recordings.students import read_student, segments_of, student_file, student_inputs
from gwm.stage import Stage
from gwm.stages.plan_chunks import index_of, input_unit, numbered_unit
from gwm.stages.plan_clips import check_size
from gwm_model.images import anchor_positions, decode_image, downscaled_size
from gwm_model.scene.views import thumbnail

CANDIDATE_EVERY, MOST_CANDIDATES = 8, 512
"""Frames of a segment among which the taught and checked ones are chosen."""
FRAMES_AT_ONCE = 16
USUAL_STEPS = 400


@dataclass(slots=True)
class Segment(Timed):
    """A part of a video, on its way to a student."""

    url: str
    """Of its files, without their suffixes."""
    video: InputVideo
    edges: Sequence[int]
    """Where its sections begin, and where the last one ends."""
    positions: Sequence[int]
    """Those of its candidates."""
    files: FrameList
    size_px: tuple[int, int]
    pictures: dict[int, bytes] = field(default_factory=dict)
    """The candidates that could be decoded, as downscaled JPEGs by position."""

    @property
    def name(self) -> str:
        """That of its files."""
        return self.url.rpartition("/")[2]

    def write_record(self, **found: Any) -> None:
        """Without `usable` frames, it leaves the segment to the full model."""
        record = StudentRecord(source=self.video.source.name, keys=self.video.keys.hex(), **found)
        storage.write_json(f"{self.url}.json", asdict(record))


class PlanSegments(Stage[InputVideo, Segment]):
    """Finds the segments that lack a student. What is wrong with a video is said when its masks are made."""

    placed_as = "plan_chunks"

    def __init__(self, job: Job[SegmentConfig]) -> None:
        self._job = job

    def work(self, unit: InputVideo) -> Iterator[Segment]:
        """Those of one video."""
        job, decode = self._job, self._job.config.decode
        with suppress(UnitError):
            index = index_of(job, unit.source)
            check_size(unit.source, *(size_px := (index.height_px, index.width_px)), decode)
            name = numbered_unit(input_unit([unit.source], job.unit_fingerprint), index)
            files = all_frames(unit.source, index).pick(index.selected(decode).tolist())
            for url, edges in segments_of(job.output, name, len(files)).items():
                count = edges[-1] - edges[0]
                offsets = anchor_positions(count, min(MOST_CANDIDATES, count // CANDIDATE_EVERY))
                positions = [edges[0] + at for at in offsets]
                if not read_student(url):
                    yield Segment(url, unit, edges, positions, files.pick(positions), size_px)


class LoadSegment(Stage[Segment, Segment]):
    """Decodes the candidates of a segment."""

    placed_as = "load_chunk"

    def __init__(self, job: Job[SegmentConfig]) -> None:
        self._limits = job.config.decode

    def work(self, unit: Segment) -> Iterator[Segment]:
        """The segment with `pictures`."""
        size, count = downscaled_size(*unit.size_px), len(unit.positions)
        with suppress(UnitError):
            for start in range(0, count, FRAMES_AT_ONCE):
                some = range(start, min(start + FRAMES_AT_ONCE, count))
                with suppress(MissingFramesError):
                    frames = unit.files.pick(some).read(*size, self._limits, keep_open=some.stop < count)
                    for place, frame in zip(some, frames, strict=True):
                        unit.pictures[unit.positions[place]] = encode_image(frame.transpose(1, 2, 0))
        yield unit


class DistilStudent(Stage[Segment, Segment]):
    """Teaches a segment's student, and writes its files."""

    has_network, placed_as = True, "segment_images"

    def __init__(self, job: Job[SegmentConfig]) -> None:
        self._job = job

    def load(self, device: str, num_threads: int) -> None:
        """Loads the teacher."""
        from gwm.stages.segment_images import finder_of  # torch, which the stages before do without

        self._finder = finder_of(self._job, device, num_threads)

    def work(self, unit: Segment) -> Iterator[Segment]:
        """The segment without its pictures; it has no record if distilling has failed."""
        import torch

        with suppress(FloatingPointError, MemoryError, torch.OutOfMemoryError):
            unit.write_record(**self._distil(unit) if unit.pictures else {})
        unit.pictures = {}
        yield unit

    def _distil(self, segment: Segment) -> dict[str, Any]:
        from gwm_model.learning.distillation import distil

        finder, pictures = self._finder, [*segment.pictures.values()]
        size = student_inputs(finder.inputs, segment.size_px).for_image(*segment.size_px)[::-1]

        def frame_at(place: int) -> np.ndarray:
            pixels = cv2.resize(decode_image(pictures[place]), size, interpolation=cv2.INTER_AREA)
            return np.ascontiguousarray(pixels.transpose(2, 0, 1))

        def teacher(places: Sequence[int]) -> list[np.ndarray]:
            found = finder.segment_frames([pictures[at] for at in places], downscaled_size(*segment.size_px))
            return [cv2.resize(f.mask.astype(np.float32), size, interpolation=cv2.INTER_AREA) for f in found]

        sections = (np.searchsorted(segment.edges, [*segment.pictures], side="right") - 1).tolist()
        thumbnails = np.stack([thumbnail(frame_at(place)) for place in range(len(pictures))])
        steps = itertools.count()
        made = distil(
            frame_at,
            thumbnails,
            sections,
            teacher,
            finder.device,
            lambda: Progress.within_unit(math.tanh(next(steps) / USUAL_STEPS), segment.name),
        )
        if made.student is None:
            return {}
        storage.write_bytes(f"{segment.url}.safetensors", student_file(made.student))
        return {
            "usable": [*compress(pairwise(segment.edges), made.is_usable)],
            "num_taught": made.num_taught,
            "agreements": [round(each, 3) for each in made.agreements],
        }
