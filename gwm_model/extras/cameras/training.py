"""The training of a camera's student, whichever teacher labels its frames: the labeller, or a given model.

1. Frames are grouped into views, each with its background. A moving camera has none.
2. The teacher labels frames that are as different as possible, and the student learns from crops of them.
3. In each section, the frame that is least like any taught one is checked. Where the student is behind, it is taught
   that frame too, and checked on others. A section that is still behind, or has no view, is left to the full model.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

import cv2
import numpy as np
import torch

from gwm_model.cores import Mapper
from gwm_model.extras.cameras.fitting import fit_student
from gwm_model.extras.cameras.student import Student
from gwm_model.extras.cameras.teacher import Seen
from gwm_model.extras.cameras.views import Frame
from gwm_model.images import anchor_positions
from gwm_model.scene.background import Map

FEWEST_IN_VIEW = 8
SPECK = 3e-4
"""Errors in this fraction of a frame hardly count."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Taught:
    """A camera's student, and where it has passed its check."""

    student: Student | None = None
    agreements: Mapping[int, Sequence[float]] = field(default_factory=dict)
    """By usable section: with the teacher, in the checked frames."""
    num_taught: int = 0
    examples: Sequence[tuple[Seen, Map]] = ()
    """The frames whose features are at hand, with the student's masks: what a quick model learns from."""


class Training:
    """A student while it is taught and checked."""

    student: Student

    def __init__(self, frame_at: Callable[[int], Frame], tick: Callable[..., None]) -> None:
        self._frame_at, self._tick, self._samples = frame_at, tick, list[torch.Tensor]()
        self.taught, self.checked = list[int](), list[int]()
        self.scores: dict[int, float] = {}
        """The `agreement` in checked frames."""

    def unseen(self, frames: np.ndarray) -> np.ndarray:
        """Those of the frames that were neither taught nor checked."""
        return np.asarray(frames[~np.isin(frames, [*self.taught, *self.checked])])

    def spread(self, frames: np.ndarray, count: int) -> list[int]:
        """Unseen frames at even distances."""
        frames = self.unseen(frames)
        return [*frames[anchor_positions(len(frames), count)].tolist()]

    def fit(self, frames: Sequence[int], masks: Sequence[Map], num_steps: int, mapper: Mapper) -> None:
        """Fits the student to these frames and those that it was taught before."""
        for frame, mask in zip(frames, masks, strict=True):
            self._add(self._frame_at(frame), mask)
        fit_student(self.student, self._samples, num_steps, mapper, is_first=not self.taught, tick=self._tick)
        self.taught += frames
        self.checked = [frame for frame in self.checked if frame not in frames]

    def scores_in(self, frames: np.ndarray) -> list[float]:
        """The scores of those of the frames that have one."""
        return [self.scores[frame] for frame in frames.tolist() if frame in self.scores]

    def _add(self, frame: Frame, mask: Map) -> None:
        (inputs,) = self.student.inputs([frame])
        self._samples.append(torch.cat([inputs, torch.from_numpy(mask)[None].to(inputs.device)]).half())

    def masks(self, frames: Sequence[int], mapper: Mapper = map) -> list[Map]:
        """The student's probabilities in these frames."""
        return [mask for (mask,) in mapper(self.student.probability, ([self._frame_at(n)] for n in frames))]


def fixed_sections(sections: Sequence[int], has_view: np.ndarray, least: float) -> dict[int, np.ndarray]:
    """The frames of each section in which at least this fraction of them has a view."""
    every = {number: np.flatnonzero(np.equal(sections, number)) for number in dict.fromkeys(sections)}
    return {number: own for number, own in every.items() if has_view[own].mean() >= least}


def agreement(mask: np.ndarray, teachers: np.ndarray, speck: float = SPECK) -> float:
    """The IoU of two binary masks, in which specks and a pixel along the edges do not count: the teacher's flicker."""
    own, other = (cv2.dilate(each.astype(np.uint8), np.ones((3, 3))) > 0 for each in (mask, teachers))
    errors = np.count_nonzero(mask & ~other) + np.count_nonzero(teachers & ~own)
    return float(1 - errors / (np.count_nonzero(mask | teachers) + speck * mask.size))
