"""Decodes a clip's frames at the size at which flow is estimated, and splits them into shots."""

from collections.abc import Iterator, Sequence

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
        self._limits, self._roi = job.config.decode, RegionsOfInterest.of(job.output)
        self._skips = job.config.skip_motionless and job.config.estimate_flow.files is None
        self._gaps, self._store = job.config.estimate_flow.gaps, job.config.store
        self._num_threads = max(1, int(job.config.placement.decode_clip.num_cpus))

    def work(self, unit: Clip) -> Iterator[Clip]:
        """Decodes a clip into its `frames`, and finds each one's `shot`. Raises NothingToDoError if nothing moves."""
        size = unit.height_px, unit.width_px
        with decoding_notes() as notes:
            unit.frames = unit.files.read(
                *size, self._limits, num_threads=self._num_threads, keep_open=unit.is_continued
            )
        unit.notes = [*unit.notes, *notes, *unit.files.notes(unit.source, self._limits)]
        begins = _shot_starts(unit, unit.frames)
        unit.shot = np.maximum.accumulate(np.where(begins, unit.frame_index, 0), dtype=np.int32)
        if isinstance(unit, SampledClip):
            self._keep_moving_frames(unit, unit.frames)
            _keep_pairs(unit, unit.frames, unit.shot, self._gaps)
        elif not begins.all() and self._is_motionless(unit, unit.frames, unit.shot.tolist()):
            raise NothingToDoError("nothing moves in it")
        yield unit

    def _is_motionless(self, clip: Clip, frames: Frames, shots: Sequence[int]) -> bool:
        """Returns whether to skip these frames because nothing changes in the region of interest."""
        if not self._skips:
            return False
        source_px = clip.source_height_px, clip.source_width_px
        watched = self._roi.watched(clip.source, source_px, (clip.height_px, clip.width_px))
        frames = frames if watched is None else np.where(watched, frames, frames[0])
        return is_motionless(frames.transpose(0, 2, 3, 1), shots)

    def _keep_moving_frames(self, clip: SampledClip, frames: Frames) -> None:
        """Drops a clip's sampled frames that show no motion; stores JPEGs of frames for background estimation."""
        place_of, gaps = {position: place for place, position in enumerate(clip.positions)}, self._gaps
        windows = {}
        for position in clip.sampled:
            places = [place_of[each] for each in context_of(position, clip.positions[-1] + 1, gaps)]
            if not self._is_motionless(clip, frames[places], [0] * len(places)):
                windows[position] = places
        if not windows:
            raise NothingToDoError("nothing moves in it")
        size = fitted_size(clip.height_px, clip.width_px, self._store.height_px, self._store.width_px)

        def encoded(place: int) -> ContextFrame:
            image = resize_image(frames[place].transpose(1, 2, 0), *size)
            return ContextFrame(clip.frame_index[place], encode_pixels(".jpg", image, CONTEXT_JPEG))

        clip.background = [encoded(place_of[position]) for position in clip.background_positions]
        clip.nearby = [[encoded(places[0]), encoded(places[-1])] for places in windows.values()]
        clip.sampled = [*windows]


def _keep_pairs(clip: SampledClip, frames: Frames, shot: npt.NDArray[np.int32], gaps: Sequence[int]) -> None:
    """Drops the frames that a clip's flow does not need, which are most: the next stage may be on another machine."""
    spans = (decoded_span(position, position + 1, clip.positions[-1] + 1, gaps) for position in clip.sampled)
    needed = sorted({position for span in spans for position in range(*span)})
    places = np.searchsorted(clip.positions, needed).tolist()
    clip.positions, clip.frames, clip.shot = needed, frames[places], shot[places]
    clip.frame_index, clip.pts_s = [clip.frame_index[t] for t in places], [clip.pts_s[t] for t in places]


def _shot_starts(clip: Clip, frames: Frames) -> npt.NDArray[np.bool_]:
    """Returns whether each frame starts a shot. A gap between sampled frames counts as a cut, as it may hide one."""
    positions = clip.positions if isinstance(clip, SampledClip) else range(len(frames))
    runs = np.split(frames.transpose(0, 2, 3, 1), np.flatnonzero(np.diff(positions) > 1) + 1)
    return np.concatenate([[True, *find_cuts(run)] for run in runs])
