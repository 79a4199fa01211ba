"""How students take part in batch inference: their two predictors, and the router that assigns them to chunks."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, cast

import cv2
import numpy as np

from gwm.common.console import Progress
from gwm.config import SegmentConfig
from gwm.engine.job import Job
from gwm.extras.recordings.students.cameras import camera_records, is_direct
from gwm.extras.recordings.students.records import (
    has_students,
    load_student,
    read_student,
    segments_of,
    student_inputs,
)
from gwm.extras.render.video_writer import small_size
from gwm.extras.render.write_overlay import encode_part, part_url
from gwm.formats.model import Model, is_quick
from gwm.formats.rle import encode_edges
from gwm.formats.side_files import STUDENTS, StudentRecord
from gwm.io import storage
from gwm.masks.chunks import (
    FrameSpec,
    LoadedChunk,
    LoadedImages,
    MaskedChunk,
    Network,
    PredictedChunk,
    Predictor,
    VideoChunk,
    rows_of,
    watched_regions,
)
from gwm.masks.routing import ModelPredictor, Router
from gwm.media.frames import channels_last
from gwm.media.images import Mask
from gwm.resume.units import InputVideo
from gwm.roi import RegionsOfInterest

QUICK_MODEL_USED = (
    "gwm: some inputs get their masks from a fallback model, which was trained in seconds on the static cameras. For "
    "better masks, train a model on these inputs with gwm adapt, and give it as model= with a new output."
)
DECODING_SHARE = 1 / 3
"""Beside so small a network, decoding is a third of the work."""


@dataclass(frozen=True, slots=True)
class _StudentPredictor:
    """What both kinds of students share. Torch is imported late, because planning and decoding need none."""

    url: str
    """The student's file, without its suffix."""
    draws_overlay: bool = False

    def load(self, job: Job[SegmentConfig], device: str, num_threads: int) -> Network:  # noqa: ARG002
        """Loads the student."""
        from gwm.masks.inference import as_regions

        student = load_student(self.url, device)
        if student.camera is not None:  # distilled ones keep the rounding that existing outputs have
            student.network.fuse()

        def predict(unit: LoadedChunk) -> PredictedChunk:
            loaded = unit.loaded
            regions = as_regions(student.predict(loaded.frames))
            Progress.within_unit(1.0, unit.chunk.unit)
            frames = loaded.images if self.draws_overlay else None
            kept = LoadedImages(images=frames, sizes_px=loaded.sizes_px, errors=loaded.errors)
            return PredictedChunk(unit.chunk, kept, regions)

        return predict


class DistilledStudent(_StudentPredictor):
    """The predictor of a student whose teacher was the job's model."""

    def frame_spec(self, job: Job[SegmentConfig], size_px: tuple[int, int]) -> FrameSpec:
        """Frames somewhat smaller than the model's input."""
        inputs = student_inputs(cast("Model", job.model).inputs, size_px)
        return FrameSpec(input_px=inputs.for_image(*size_px), decoding_share=DECODING_SHARE)

    def encode(
        self, job: Job[SegmentConfig], predicted: PredictedChunk, roi: RegionsOfInterest
    ) -> MaskedChunk:
        """Enlarges the masks; a student has learned their edges too."""
        from gwm.masks.inference import postprocess_chunk

        return postprocess_chunk(predicted, job.config, roi, is_refined=True)


class CameraStudent(_StudentPredictor):
    """The predictor of a student that was trained on a fixed camera's pseudo-labels."""

    def frame_spec(self, job: Job[SegmentConfig], size_px: tuple[int, int]) -> FrameSpec:  # noqa: ARG002
        """Frames at the size of the small overlay video, so that drawing it needs no second decoding."""
        return FrameSpec(input_px=small_size(*size_px), decoding_share=DECODING_SHARE)

    def encode(
        self,
        job: Job[SegmentConfig],
        predicted: PredictedChunk,
        roi: RegionsOfInterest,
    ) -> MaskedChunk:
        """Enlarges the masks, and draws the chunk's part of the overlay video if its frames were kept."""
        from gwm_model.cores import on_all_cores

        chunk, loaded = cast("VideoChunk", predicted.chunk), predicted.loaded
        sizes_px, watched = loaded.readable(loaded.sizes_px), watched_regions(chunk, loaded, roi)
        frames = zip(predicted.regions.object_probability, sizes_px, watched, strict=True)
        rows = rows_of(chunk, loaded, [*on_all_cores(lambda each: student_columns(*each), frames)])
        if chunk.look is None or loaded.images is None:
            return MaskedChunk(chunk, rows)
        url = part_url(
            job.output, chunk.source, chunk.unit, rows, small_size(chunk.height_px, chunk.width_px)
        )
        part = encode_part(map(channels_last, loaded.images), loaded.readable(rows), chunk.look)
        return MaskedChunk(chunk, rows, {url: part} if part else {})


def student_columns(
    probability: np.ndarray, size_px: tuple[int, int], watched: Mask | None
) -> dict[str, Any]:
    """As `mask_columns` after `postprocess`, but only the columns with something in them are enlarged."""
    from gwm_model.inference.postprocess import quality_of

    levels = cv2.convertScaleAbs(cv2.transpose(probability), alpha=255)
    (height, width), edges = size_px, np.zeros(0, np.int64)
    if len(marked := np.flatnonzero(levels.max(1) > 127)):
        step = len(levels) // math.gcd(len(levels), width)  # there, borders of both grids meet
        start = max(0, marked[0] - 1) // step * step
        stop = min(len(levels), (marked[-1] + 1) // step * step + step)
        left, right = start * width // len(levels), stop * width // len(levels)
        columns = cv2.resize(levels[start:stop], (height, right - left)) > 127
        if watched is not None:
            columns &= cv2.transpose(watched[:, left:right].view(np.uint8)).view(np.bool_)
        edges = left * height + np.flatnonzero(np.diff(columns.ravel(), prepend=False, append=False))
    rle, area = encode_edges(edges, height, width), int((edges[1::2] - edges[::2]).sum())
    return {
        "height_px": size_px[0],
        "width_px": size_px[1],
        "mask_rle": rle,
        "area_fraction": area / (size_px[0] * size_px[1]),
        "quality": quality_of(probability) if area else 0.0,
    }


@dataclass
class StudentRouter(Router):
    """Gives a chunk the student that covers all its frames, and any other chunk the model."""

    job: Job[SegmentConfig]
    defers: bool = False
    """Whether a video that has yet to get its students is deferred, or else segmented without them."""
    trains_cameras: bool = False
    """Whether the command trains per-camera students, so that each video needs a record of that."""
    draws_overlays: bool = False

    @cached_property
    def default(self) -> Predictor:
        """The model, with a warning if it is only a quick one."""
        return ModelPredictor((QUICK_MODEL_USED,) if is_quick(str(self.job.config.model)) else ())

    @property
    def preloads_default(self) -> bool:
        """Per-camera students may do all chunks, so the model then waits until one needs it."""
        return not is_direct(self.job)

    def route(self, video: InputVideo, chunks: Sequence[VideoChunk]) -> Sequence[Predictor] | None:
        """The predictor of each chunk; None if the video must get its students first."""
        if not self.job.config.fast_path:
            return super().route(video, chunks)
        num_frames = sum(len(chunk.frame_index) for chunk in chunks)
        of_camera = camera_records(self.job, video) if is_direct(self.job) else []
        students = self._students(of_camera, chunks[0].video, num_frames)
        lacks_records = (self.trains_cameras and not of_camera) or not all(record for _, record in students)
        if lacks_records and self.defers:
            return None
        by_frame = np.full(num_frames, None)
        for student, record in students:
            for start, stop in record.usable if record else ():
                by_frame[start:stop] = student
        of_chunks = (by_frame[chunk.start : chunk.start + len(chunk.frame_index)] for chunk in chunks)
        return [own[0] if all(own) else self.default for own in of_chunks]

    def _students(
        self, of_camera: Sequence[StudentRecord], video: str, num_frames: int
    ) -> list[tuple[Predictor, StudentRecord | None]]:
        """A video's per-camera students with their records, or else its distilled ones."""
        if usable := [each for each in of_camera if each.usable]:
            folder, draws = storage.join(self.job.output.url, STUDENTS), self.draws_overlays
            return [(CameraStudent(storage.join(folder, each.student), draws), each) for each in usable]
        urls = segments_of(self.job.output, video, num_frames) if has_students(self.job) else {}
        return [(DistilledStudent(url), read_student(url)) for url in urls]
