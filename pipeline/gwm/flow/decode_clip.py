"""A clip's frames, decoded and resized to the size at which flow is estimated, and the shots that they belong to."""

from collections.abc import Iterator

import numpy as np

from gwm.common.errors import NothingToDoError
from gwm.config import PrepareConfig
from gwm.datasets.units import Clip
from gwm.job import Job
from gwm.roi import RegionsOfInterest
from gwm.stage import Stage
from gwm_model.flow.shots import find_cuts
from gwm_model.flow.stillness import is_motionless


class DecodeClip(Stage[Clip, Clip]):
    """Gives a clip its frames.

    The video stays open for the next clip of a run. Cuts are found here, because it takes a CPU as long as a GPU takes
    for the flow.
    """

    def __init__(self, job: Job[PrepareConfig]) -> None:
        self._limits, self._roi = job.config.decode, RegionsOfInterest.of(job.output)
        self._skips = job.config.skip_motionless and job.config.estimate_flow.files is None
        self._num_threads = max(1, int(job.config.placement.decode_clip.num_cpus))

    def work(self, unit: Clip) -> Iterator[Clip]:
        """The clip with `frames` and `shot`; one in which nothing moves is skipped."""
        size = unit.height_px, unit.width_px
        unit.frames = unit.files.read(
            *size, self._limits, num_threads=self._num_threads, keep_open=unit.is_continued
        )
        unit.notes = [*unit.notes, *unit.files.notes(unit.source, self._limits)]
        begins = np.array([True, *find_cuts(frame.transpose(1, 2, 0) for frame in unit.frames)])
        unit.shot = np.maximum.accumulate(np.where(begins, unit.frame_index, 0), dtype=np.int32)
        has_pairs = not begins.all()
        watched = self._roi.watched(unit.source, (unit.source_height_px, unit.source_width_px), size)
        frames = unit.frames if watched is None else np.where(watched, unit.frames, unit.frames[0])
        if self._skips and has_pairs and is_motionless(frames.transpose(0, 2, 3, 1), unit.shot.tolist()):
            raise NothingToDoError("nothing moves in it")
        yield unit
