"""Decodes a clip's frames at the size at which flow is estimated, and splits them into shots."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence

import cv2
import numpy as np
import numpy.typing as npt

from gwm.common.errors import NothingToDoError
from gwm.common.placement import SHARES_A_CPU
from gwm.config import PrepareConfig
from gwm.engine.job import Job
from gwm.engine.stage import Stage
from gwm.flow.plan_clips import context_of, decoded_span
from gwm.formats.flow_record import ContextFrame
from gwm.inputs.sandbox import decoding_notes
from gwm.media.frames import channels_last
from gwm.media.video import Frames, fitted_size
from gwm.resume.units import Clip, SampledClip
from gwm.roi import RegionsOfInterest
from gwm_model.flow.shots import find_cuts
from gwm_model.flow.stillness import is_motionless
from gwm_model.images import encode_pixels, resize_image

CONTEXT_JPEG = (
    cv2.IMWRITE_JPEG_QUALITY,
    90,
    cv2.IMWRITE_JPEG_SAMPLING_FACTOR,
    cv2.IMWRITE_JPEG_SAMPLING_FACTOR_444,
)
"""JPEG options for frames that only serve to estimate backgrounds, which are small and so need less quality."""


class DecodeClip(Stage[Clip, Clip]):
    """The stage that decodes a clip's frames and detects its cuts; the video stays open for the next clip.

    Cuts are detected here because that takes a CPU as long as the flow takes a GPU.
    """

    resources = SHARES_A_CPU

    def __init__(self, job: Job[PrepareConfig]) -> None:
        self._limits = job.config.decode
        self._roi = RegionsOfInterest.of(job.output)
        self._skips_motionless = job.config.skip_motionless and job.config.estimate_flow.files is None
        self._gaps = job.config.estimate_flow.gaps
        self._config = job.config
        self._num_threads = max(1, int(job.config.placement.decode_clip.num_cpus))

    def work(self, unit: Clip) -> Iterator[Clip]:
        """Decodes a clip into its `frames`, and finds each one's `shot`. Raises NothingToDoError if nothing moves."""
        size = unit.height_px, unit.width_px
        with decoding_notes() as notes:
            unit.frames = unit.files.read(
                *size, self._limits, num_threads=self._num_threads, keep_open=unit.is_continued
            )
        unit.notes = [*unit.notes, *notes, *unit.files.notes(unit.source, self._limits)]
        starts_shot = _shot_starts(unit, unit.frames)
        # A shot has the number of its first frame.
        unit.shot = np.maximum.accumulate(np.where(starts_shot, unit.frame_index, 0), dtype=np.int32)
        if isinstance(unit, SampledClip):
            contexts = self._moving_contexts(unit, unit.frames)
            if not contexts:
                raise NothingToDoError("nothing moves in it")
            unit.sampled = list(contexts)
            self._add_background_frames(unit, unit.frames, contexts.values())
            _drop_unpaired_frames(unit, unit.frames, unit.shot, self._gaps)
        elif not starts_shot.all() and self._should_skip(unit, unit.frames, unit.shot.tolist()):
            raise NothingToDoError("nothing moves in it")
        yield unit

    def _should_skip(self, clip: Clip, frames: Frames, shots: Sequence[int]) -> bool:
        """Returns whether to skip these frames because nothing changes in the region of interest."""
        if not self._skips_motionless:
            return False
        source_px = clip.source_height_px, clip.source_width_px
        region = self._roi.watched(clip.source, source_px, (clip.height_px, clip.width_px))
        if region is not None:
            frames = np.where(region, frames, frames[0])  # all else stands still
        return is_motionless(frames.transpose(0, 2, 3, 1), shots)

    def _moving_contexts(self, clip: SampledClip, frames: Frames) -> dict[int, list[int]]:
        """Maps the position of each sampled frame that shows motion to the indices of the `frames` around it."""
        contexts = {}
        for position in clip.sampled:
            indices = _indices_in(clip, context_of(position, clip.positions[-1] + 1, self._gaps))
            if not self._should_skip(clip, frames[indices], shots=[0] * len(indices)):
                contexts[position] = indices
        return contexts

    def _add_background_frames(
        self, clip: SampledClip, frames: Frames, contexts: Iterable[list[int]]
    ) -> None:
        """Gives a clip JPEGs for estimating backgrounds: from all over the video, and of each context's two ends."""
        size = stored_size(clip, self._config)

        def encode(index: int) -> ContextFrame:
            image = resize_image(channels_last(frames[index]), *size)
            return ContextFrame(clip.frame_index[index], encode_pixels(".jpg", image, CONTEXT_JPEG))

        clip.background = [encode(index) for index in _indices_in(clip, clip.background_positions)]
        clip.nearby = [[encode(indices[0]), encode(indices[-1])] for indices in contexts]


def stored_size(clip: Clip, config: PrepareConfig) -> tuple[int, int]:
    """Returns the size at which a clip's frames and flow are stored.

    A small video is enlarged to `short_side_px` only for the estimator: stored, that would add bytes and no detail.
    """
    store, decode = config.store, config.decode
    is_given = any((store.height_px, store.width_px, decode.height_px, decode.width_px))
    if not is_given and clip.height_px * clip.width_px > clip.source_height_px * clip.source_width_px:
        return clip.source_height_px, clip.source_width_px
    return fitted_size(clip.height_px, clip.width_px, store.height_px, store.width_px)


def _indices_in(clip: SampledClip, positions: Iterable[int]) -> list[int]:
    """Converts positions among the video's selected frames to indices of the clip's decoded frames."""
    return [bisect_left(clip.positions, position) for position in positions]


def _drop_unpaired_frames(
    clip: SampledClip, frames: Frames, shot: npt.NDArray[np.int32], gaps: Sequence[int]
) -> None:
    """Drops the frames that a clip's flow does not need, which are most: the next stage may be on another machine."""
    needed: set[int] = set()
    for position in clip.sampled:
        start, stop = decoded_span(position, position + 1, clip.positions[-1] + 1, gaps)
        needed.update(range(start, stop))
    positions = sorted(needed)
    indices = _indices_in(clip, positions)
    clip.positions = positions
    clip.frames = frames[indices]
    clip.shot = shot[indices]
    clip.frame_index = [clip.frame_index[index] for index in indices]
    clip.pts_s = [clip.pts_s[index] for index in indices]


def _shot_starts(clip: Clip, frames: Frames) -> npt.NDArray[np.bool_]:
    """Returns whether each frame starts a shot. A gap between sampled frames counts as a cut, as it may hide one."""
    positions = clip.positions if isinstance(clip, SampledClip) else range(len(frames))
    after_gaps = np.flatnonzero(np.diff(positions) > 1) + 1
    consecutive_runs = np.split(frames, after_gaps)
    return np.concatenate([[True, *find_cuts(map(channels_last, run))] for run in consecutive_runs])
