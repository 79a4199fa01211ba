"""Lets per-camera networks (*students*) segment chunks of video in the masks job.

There is one route for students that were distilled from the job's model, one for *camera students*, which were
trained on motion pseudo-labels, and a router that assigns them to chunks. A student's *record* lists its frames.
"""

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
from gwm.extras.recordings.students.cameras import camera_records, uses_camera_students
from gwm.extras.recordings.students.records import (
    distilled_input_size,
    distilled_segments,
    distils_model,
    load_student,
    read_segment_record,
)
from gwm.extras.render.video_writer import small_size
from gwm.extras.render.write_overlay import encode_part, part_url
from gwm.formats.model import Model, is_fallback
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
    Regions,
    Route,
    VideoChunk,
    rows_of,
    watched_regions,
)
from gwm.masks.routing import ModelRoute, Router
from gwm.media.frames import channels_last
from gwm.media.images import Mask
from gwm.resume.units import InputVideo
from gwm.roi import RegionsOfInterest

FALLBACK_MODEL_WARNING = (
    "gwm: some inputs get their masks from a fallback model, which was trained in seconds on the static cameras. For "
    "better masks, train a model on these inputs with gwm adapt, and give it as model= with a new output."
)
DECODING_SHARE = 1 / 3
"""Beside so small a network, decoding is a third of the work."""


@dataclass(frozen=True, slots=True)
class _StudentRoute:
    """What both kinds of students share. Torch is imported late, because planning and decoding need none."""

    url: str
    """The student's file, without its suffix."""
    draws_overlay: bool = False

    def load(self, job: Job[SegmentConfig], device: str, num_threads: int) -> Network:  # noqa: ARG002
        """Loads the student, and returns a function that predicts one chunk with it."""
        student = load_student(self.url, device)
        student.network.fuse()

        def predict(unit: LoadedChunk) -> PredictedChunk:
            loaded = unit.loaded
            regions = Regions(object_probability=student.predict(loaded.frames))
            Progress.within_unit(1.0, unit.chunk.unit)
            frames = loaded.images if self.draws_overlay else None
            kept = LoadedImages(images=frames, sizes_px=loaded.sizes_px, errors=loaded.errors)
            return PredictedChunk(unit.chunk, kept, regions)

        return predict


class DistilledStudent(_StudentRoute):
    """The route of a student whose teacher was the job's model."""

    def frame_spec(self, job: Job[SegmentConfig], size_px: tuple[int, int]) -> FrameSpec:
        """Asks for frames that are somewhat smaller than the model's input."""
        inputs = distilled_input_size(cast("Model", job.model).inputs, size_px)
        return FrameSpec(input_px=inputs.for_image(*size_px), decoding_share=DECODING_SHARE)

    def encode(
        self, job: Job[SegmentConfig], predicted: PredictedChunk, roi: RegionsOfInterest
    ) -> MaskedChunk:
        """Enlarges the masks without refining them, because the student was trained on refined edges."""
        from gwm.masks.inference import postprocess_chunk

        return postprocess_chunk(predicted, job.config, roi, is_refined=True)


class CameraStudent(_StudentRoute):
    """The route of a student that was trained on a fixed camera's pseudo-labels."""

    def frame_spec(self, job: Job[SegmentConfig], size_px: tuple[int, int]) -> FrameSpec:  # noqa: ARG002
        """Asks for frames at the size of the small overlay video, so that drawing it needs no second decoding."""
        return FrameSpec(input_px=small_size(*size_px), decoding_share=DECODING_SHARE)

    def encode(
        self,
        job: Job[SegmentConfig],
        predicted: PredictedChunk,
        roi: RegionsOfInterest,
    ) -> MaskedChunk:
        """Enlarges the masks, and draws the chunk's part of the overlay video if its frames were kept."""
        from gwm_model.cores import on_all_cores

        chunk = cast("VideoChunk", predicted.chunk)
        loaded = predicted.loaded
        sizes_px = loaded.readable(loaded.sizes_px)
        roi_masks = watched_regions(chunk, loaded, roi)
        frames = zip(predicted.regions.object_probability, sizes_px, roi_masks, strict=True)
        columns = list(on_all_cores(lambda frame: mask_columns_of_student(*frame), frames))
        rows = rows_of(chunk, loaded, columns)
        if chunk.look is None or loaded.images is None:
            return MaskedChunk(chunk, rows)
        overlay_px = small_size(chunk.height_px, chunk.width_px)
        url = part_url(job.output, chunk.source, chunk.unit, rows, overlay_px)
        part = encode_part(map(channels_last, loaded.images), loaded.readable(rows), chunk.look)
        return MaskedChunk(chunk, rows, {url: part} if part else {})


def mask_columns_of_student(
    probability: np.ndarray, size_px: tuple[int, int], roi_mask: Mask | None
) -> dict[str, Any]:
    """Returns a shard's columns for one frame, as `mask_columns` does after `postprocess`, but faster."""
    from gwm_model.inference.postprocess import quality_of

    height_px, width_px = size_px
    edges = _run_edges(probability, size_px, roi_mask)
    area_px = int((edges[1::2] - edges[::2]).sum())
    return {
        "height_px": height_px,
        "width_px": width_px,
        "mask_rle": encode_edges(edges, height_px, width_px),
        "area_fraction": area_px / (height_px * width_px),
        "quality": quality_of(probability) if area_px else 0.0,
    }


def _run_edges(probability: np.ndarray, size_px: tuple[int, int], roi_mask: Mask | None) -> np.ndarray:
    """Enlarges a probability map to a mask of `size_px`; returns where its runs start and stop, column by column.

    Only the strip of pixel columns that has any foreground is enlarged.
    """
    height_px, width_px = size_px
    small_columns = cv2.convertScaleAbs(cv2.transpose(probability), alpha=255)
    small_width = len(small_columns)
    with_foreground = np.flatnonzero(small_columns.max(1) > 127)
    if not len(with_foreground):
        return np.zeros(0, np.int64)
    # The strip begins and ends where the pixel borders of both sizes meet, so it is enlarged as the whole would be.
    step = small_width // math.gcd(small_width, width_px)
    start = max(0, with_foreground[0] - 1) // step * step
    stop = min(small_width, (with_foreground[-1] + 1) // step * step + step)
    left = start * width_px // small_width
    right = stop * width_px // small_width
    columns = cv2.resize(small_columns[start:stop], (height_px, right - left)) > 127
    if roi_mask is not None:
        columns &= cv2.transpose(roi_mask[:, left:right].view(np.uint8)).view(np.bool_)
    return np.asarray(
        left * height_px + np.flatnonzero(np.diff(columns.ravel(), prepend=False, append=False))
    )


@dataclass
class StudentRouter(Router):
    """Gives a chunk the student that covers all its frames, and any other chunk the model."""

    job: Job[SegmentConfig]
    defers: bool = False
    """Whether a video that has yet to get its students is deferred, or else segmented without them."""
    trains_cameras: bool = False
    """Whether the command trains camera students, so that each video needs a record of that."""
    draws_overlays: bool = False
    """Whether camera students draw the small overlay video along with the masks."""

    @cached_property
    def default(self) -> Route:
        """The model's route, with a warning if it is only a fallback model."""
        return ModelRoute((FALLBACK_MODEL_WARNING,) if is_fallback(str(self.job.config.model)) else ())

    @property
    def preloads_default(self) -> bool:
        """Whether the model is loaded at once. Camera students may take all chunks, so with them it is not."""
        return not uses_camera_students(self.job)

    def route(self, video: InputVideo, chunks: Sequence[VideoChunk]) -> Sequence[Route] | None:
        """Returns the route of each chunk, or None if the video must get its students first."""
        if not self.job.config.fast_path:
            return super().route(video, chunks)
        num_frames = sum(len(chunk.frame_index) for chunk in chunks)
        records = camera_records(self.job, video) if uses_camera_students(self.job) else []
        students = self._students_with_records(records, chunks[0].video, num_frames)
        lacks_camera_records = self.trains_cameras and not records
        lacks_distilled_records = not all(record for _, record in students)
        if self.defers and (lacks_camera_records or lacks_distilled_records):
            return None
        student_by_frame = np.full(num_frames, None)
        for student, record in students:
            for start, stop in record.usable if record else ():
                student_by_frame[start:stop] = student
        routes = []
        for chunk in chunks:
            chunk_students = student_by_frame[chunk.start : chunk.start + len(chunk.frame_index)]
            routes.append(chunk_students[0] if all(chunk_students) else self.default)
        return routes

    def _students_with_records(
        self, records: Sequence[StudentRecord], video: str, num_frames: int
    ) -> list[tuple[Route, StudentRecord | None]]:
        """Returns the camera students that a video's `records` name, or else its distilled ones, each with its record.

        A distilled student that has yet to be trained has None for its record.
        """
        usable = [record for record in records if record.usable]
        if usable:
            folder = storage.join(self.job.output.url, STUDENTS)
            return [
                (CameraStudent(storage.join(folder, record.student), self.draws_overlays), record)
                for record in usable
            ]
        urls = distilled_segments(self.job.output, video, num_frames) if distils_model(self.job) else {}
        return [(DistilledStudent(url), read_segment_record(url)) for url in urls]
