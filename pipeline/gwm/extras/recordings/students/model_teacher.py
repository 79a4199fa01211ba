"""The job's model as a teacher: it is distilled into students for long videos."""

import itertools
import math
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

import cv2
import numpy as np

from gwm.common.console import Progress
from gwm.common.errors import UnitError
from gwm.config import SegmentConfig
from gwm.engine.job import Job
from gwm.engine.planning import check_size
from gwm.extras.recordings.students.records import segments_of, student_file, student_inputs
from gwm.extras.recordings.students.stages import Cohort, Segment, TrainingFrame
from gwm.io import storage
from gwm.io.listing import in_order
from gwm.masks.plan_chunks import index_of, input_unit, numbered_unit
from gwm.media.frames import all_frames
from gwm.media.video import MissingFramesError
from gwm.resume.units import InputVideo
from gwm_model.extras.cameras.views import thumbnail
from gwm_model.images import anchor_positions, decode_image, downscaled_size, encode_image

CANDIDATE_EVERY, MOST_CANDIDATES = 8, 512
"""Frames of a segment among which the taught and checked ones are chosen."""
FRAMES_AT_ONCE = 16
USUAL_STEPS = 400


class ModelTeacher:
    """Distils the job's model into a student for each segment of a long video."""

    title = "distillation"

    def __init__(self, job: Job[SegmentConfig]) -> None:
        self._job = job

    def segments(self, video: InputVideo) -> Iterator[Segment]:
        """Yields the segments of a video; a short one has none."""
        job, decode = self._job, self._job.config.decode
        with suppress(UnitError):
            index = index_of(job, video.source)
            check_size(video.source, *(size_px := (index.height_px, index.width_px)), decode)
            name = numbered_unit(input_unit([video.source], job.unit_fingerprint), index)
            files = all_frames(video.source, index).pick(index.selected(decode).tolist())
            for url, edges in segments_of(job.output, name, len(files)).items():
                count = edges[-1] - edges[0]
                offsets = anchor_positions(count, min(MOST_CANDIDATES, count // CANDIDATE_EVERY))
                positions = [edges[0] + at for at in offsets]
                yield Segment(
                    url=url,
                    video=video,
                    edges=edges,
                    size_px=size_px,
                    positions=positions,
                    files=files.pick(positions),
                )

    def cohorts(self, segments: Sequence[Segment]) -> list[Cohort]:
        """Each segment without a record gets a student of its own."""
        pairs = zip(segments, in_order(Segment.record, segments), strict=True)
        return [Cohort(segments=[segment]) for segment, record in pairs if record is None]

    def share_weights(self) -> None:
        """Does nothing: workers read the model from its folder."""

    def read(self, cohort: Cohort, num_threads: int) -> list[TrainingFrame]:  # noqa: ARG002
        """Decodes the segment's candidate frames, downscaled."""
        (segment,), frames = cohort.segments, []
        size, count = downscaled_size(*segment.size_px), len(segment.positions)
        with suppress(UnitError):
            for start in range(0, count, FRAMES_AT_ONCE):
                some = range(start, min(start + FRAMES_AT_ONCE, count))
                with suppress(MissingFramesError):
                    images = segment.files.pick(some).read(
                        *size, self._job.config.decode, keep_open=some.stop < count
                    )
                    for place, image in zip(some, images, strict=True):
                        section = bisect_right(segment.edges, segment.positions[place]) - 1
                        frames.append(TrainingFrame(0, section, [encode_image(image.transpose(1, 2, 0))]))
        return frames

    def load(self, device: str, num_threads: int) -> None:
        """Loads the model."""
        from gwm.masks.inference import finder_of  # torch, which planning and decoding do without

        self._finder = finder_of(self._job, device, num_threads)

    def train(self, cohort: Cohort, frames: Sequence[TrainingFrame]) -> None:
        """Trains the student on the model's masks, and records the sections in which the two agree."""
        try:
            found = self._distil(cohort, frames) if frames else {}
        except FloatingPointError as error:
            found = {"reason": str(error)}
        cohort.segments[0].write_record(**found)

    def _distil(self, cohort: Cohort, frames: Sequence[TrainingFrame]) -> dict[str, Any]:
        from gwm_model.extras.cameras.distillation import distil

        finder, (segment,), pictures = self._finder, cohort.segments, [each.jpegs[0] for each in frames]
        size = student_inputs(finder.inputs, segment.size_px).for_image(*segment.size_px)[::-1]

        def frame_at(place: int) -> np.ndarray:
            pixels = cv2.resize(decode_image(pictures[place]), size, interpolation=cv2.INTER_AREA)
            return np.ascontiguousarray(pixels.transpose(2, 0, 1))

        def teacher(places: Sequence[int]) -> list[np.ndarray]:
            found = finder.segment_frames([pictures[at] for at in places], downscaled_size(*segment.size_px))
            return [cv2.resize(f.mask.astype(np.float32), size, interpolation=cv2.INTER_AREA) for f in found]

        thumbnails = np.stack([thumbnail(frame_at(place)) for place in range(len(pictures))])
        steps = itertools.count()
        made = distil(
            frame_at,
            thumbnails,
            [each.section for each in frames],
            teacher,
            finder.device,
            lambda: Progress.within_unit(math.tanh(next(steps) / USUAL_STEPS), cohort.name),
        )
        if made.student is None:
            return {}
        storage.write_bytes(f"{segment.url}.safetensors", student_file(made.student))
        return segment.passed(made.agreements, made.num_taught)
