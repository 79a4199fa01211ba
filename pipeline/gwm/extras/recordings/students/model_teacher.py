"""Distils the job's model into per-camera networks (*students*) for long videos.

A video is cut into *segments*, each with its own student and JSON record, and these into *sections*, in each of which
the student is validated. *Candidates* are the sampled frames from which training and validation frames are chosen.
"""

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
from gwm.engine.planning import check_size, index_of
from gwm.extras.recordings.algorithms.cameras.views import thumbnail
from gwm.extras.recordings.students.records import serialise_student
from gwm.extras.recordings.students.stages import CandidateFrame, Segment, SegmentGroup
from gwm.extras.recordings.students.stored import CameraNetworks, distilled_input_px
from gwm.formats import ownership
from gwm.io.listing import in_order
from gwm.masks.plan_chunks import input_unit, numbered_unit
from gwm.media.frames import all_frames
from gwm.media.video import MissingFramesError
from gwm.resume.units import InputVideo
from gwm_model.images import anchor_positions, decode_image, downscaled_size, encode_image

FRAMES_PER_CANDIDATE = 8
"""A segment has one candidate for this many frames."""
MAX_CANDIDATES = 512
"""It has at most this many."""
CANDIDATES_PER_BATCH = 16
"""One call of the decoder reads this many candidates."""
TYPICAL_STEPS = 400
"""The number of training steps is not known in advance, so the progress bar slows down beyond this many."""


class ModelTeacher:
    """The `TeacherProtocol` for students that are distilled from the job's model."""

    title = "distillation"

    def __init__(self, job: Job[SegmentConfig]) -> None:
        self._job = job

    def segments(self, video: InputVideo) -> Iterator[Segment]:
        """Yields the segments of a video, with evenly spaced candidates. A short or unreadable video has none."""
        job = self._job
        with suppress(UnitError):
            index = index_of(video.source, job.config.decode)
            size_px = index.height_px, index.width_px
            check_size(video.source, *size_px, job.config.decode)
            video_id = numbered_unit(input_unit([video.source], job.unit_fingerprint), index)
            frames = all_frames(video.source, index).pick(index.selected(job.config.decode).tolist())
            segments = CameraNetworks(job.output.url, job.values).distilled_segments(video_id, len(frames))
            for url, edges in segments.items():
                num_frames = edges[-1] - edges[0]
                num_candidates = min(MAX_CANDIDATES, num_frames // FRAMES_PER_CANDIDATE)
                positions = [edges[0] + offset for offset in anchor_positions(num_frames, num_candidates)]
                yield Segment(
                    url=url,
                    video=video,
                    edges=edges,
                    size_px=size_px,
                    positions=positions,
                    files=frames.pick(positions),
                )

    def groups_to_train(self, segments: Sequence[Segment]) -> list[SegmentGroup]:
        """Returns a group of its own for each segment that has no record yet."""
        pairs = zip(segments, in_order(Segment.record, segments), strict=True)
        return [SegmentGroup(segments=[segment]) for segment, record in pairs if record is None]

    def share_weights(self) -> None:
        """Does nothing: workers read the model from its folder."""

    def read_candidates(self, group: SegmentGroup, num_threads: int) -> list[CandidateFrame]:  # noqa: ARG002
        """Decodes the segment's candidates, downscaled. It skips batches with missing frames, and stops at an error."""
        (segment,) = group.segments
        size_px = downscaled_size(*segment.size_px)
        num_candidates = len(segment.positions)
        frames = []
        with suppress(UnitError):
            for start in range(0, num_candidates, CANDIDATES_PER_BATCH):
                batch = range(start, min(start + CANDIDATES_PER_BATCH, num_candidates))
                has_more = batch.stop < num_candidates
                with suppress(MissingFramesError):
                    images = segment.files.pick(batch).read(
                        *size_px, self._job.config.decode, keep_open=has_more
                    )
                    for candidate, image in zip(batch, images, strict=True):
                        section = bisect_right(segment.edges, segment.positions[candidate]) - 1
                        frames.append(CandidateFrame(0, section, [encode_image(image.transpose(1, 2, 0))]))
        return frames

    def load(self, device: str, num_threads: int) -> None:
        """Loads the model."""
        from gwm.masks.inference import video_predictor_of  # torch, which planning and decoding do without

        self._finder = video_predictor_of(self._job, device, num_threads)

    def train(self, group: SegmentGroup, frames: Sequence[CandidateFrame]) -> None:
        """Trains the student on the model's masks, and records the sections in which the two agree."""
        try:
            fields = self._distil(group, frames) if frames else {}
        except FloatingPointError as error:
            fields = {"reason": str(error)}
        group.segments[0].write_record(**fields)

    def _distil(self, group: SegmentGroup, frames: Sequence[CandidateFrame]) -> dict[str, Any]:
        """Trains and writes a student. Returns the fields of its record, or none if it has failed in all sections."""
        from gwm.extras.recordings.algorithms.cameras.distillation import distil
        from gwm_model.inference.postprocess import postprocess
        from gwm_model.inference.video import predict_video

        finder = self._finder
        (segment,) = group.segments
        jpegs = [frame.jpegs[0] for frame in frames]
        student_xy = distilled_input_px(finder.inputs, segment.size_px)[::-1]
        steps = itertools.count()

        def to_student_size(image: np.ndarray) -> np.ndarray:
            return np.asarray(cv2.resize(image, student_xy, interpolation=cv2.INTER_AREA))

        def frame_at(index: int) -> np.ndarray:
            return np.ascontiguousarray(to_student_size(decode_image(jpegs[index])).transpose(2, 0, 1))

        def label(indices: Sequence[int]) -> list[np.ndarray]:
            pictures = [decode_image(jpegs[index]) for index in indices]
            size_px = downscaled_size(*segment.size_px)
            outputs = predict_video(finder, pictures, sizes_px=[size_px] * len(pictures))
            masks = [
                postprocess(output, size_px, picture, finder.refine).mask
                for output, picture in zip(outputs, pictures, strict=True)
            ]
            return [to_student_size(mask.astype(np.float32)) for mask in masks]

        def show_progress() -> None:
            Progress.within_unit(math.tanh(next(steps) / TYPICAL_STEPS), group.name)

        thumbnails = np.stack([thumbnail(frame_at(index)) for index in range(len(jpegs))])
        sections = [frame.section for frame in frames]
        result = distil(frame_at, thumbnails, sections, label, finder.device, show_progress)
        if result.student is None:
            return {}
        ownership.write_bytes(
            f"{segment.url}.safetensors", serialise_student(result.student), ownership.proven
        )
        return segment.validation_fields(result.agreements, result.num_training_frames)
