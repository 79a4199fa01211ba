"""What the two trainings of a per-camera network (the *student*) share.

Its *teacher* is the motion pseudo-labeller (`pseudo_label_training.py`) or a given model (`distillation.py`). Frames
are named by their index in a sample of the camera's video, and that video is divided into consecutive *sections*.

1. Frames are grouped into views, each with its background. A moving camera has none.
2. The teacher labels frames that are as different as possible, and the student is trained on crops of them.
3. Each section is validated on the frame that is least like any training frame. Where the student disagrees with the
   teacher, it is trained on that frame too, and validated on others. A section that still fails, or has no view, is
   left to the full model.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

import cv2
import numpy as np
import torch

from gwm.extras.recordings.algorithms.cameras.fitting import fit_student
from gwm.extras.recordings.algorithms.cameras.student import Student
from gwm.extras.recordings.algorithms.cameras.teacher import FrameFeatures
from gwm.extras.recordings.algorithms.cameras.views import Frame
from gwm_model.cores import Mapper
from gwm_model.images import anchor_positions
from gwm_model.scene.background import Map

MIN_SAMPLED_VIEW_FRAMES = 8
"""A view needs this many of the sampled frames."""
NEGLIGIBLE_AREA = 3e-4
"""Errors that cover this fraction of a frame hardly lower an `agreement`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingResult:
    """A trained student, and the sections in which it has passed validation."""

    student: Student | None = None
    """None if no section has passed."""
    agreements: Mapping[int, Sequence[float]] = field(default_factory=dict)
    """For each section that has passed, the student's `agreement` with the teacher on its validation frames."""
    num_training_frames: int = 0
    examples: Sequence[tuple[FrameFeatures, Map]] = ()
    """Frames whose backbone features are at hand, with the student's masks. The fallback model is trained on them."""


class StudentTrainer:
    """Holds a student with its training samples and validation scores. The caller sets `student` before using it."""

    student: Student

    def __init__(self, frame_at: Callable[[int], Frame], on_step: Callable[..., None]) -> None:
        """`frame_at` returns a frame at the student's size, and `on_step` is called for each training step."""
        self._frame_at = frame_at
        self._on_step = on_step
        self._samples: list[torch.Tensor] = []
        self.training_frames: list[int] = []
        self.validation_frames: list[int] = []
        self.scores: dict[int, float] = {}
        """The `agreement` on each frame of the latest validation."""

    def unused(self, frames: np.ndarray) -> np.ndarray:
        """Returns those of the frames that are neither training nor validation frames."""
        return np.asarray(frames[~np.isin(frames, [*self.training_frames, *self.validation_frames])])

    def evenly_spaced_unused(self, frames: np.ndarray, count: int) -> list[int]:
        """Picks up to `count` unused frames at even distances."""
        frames = self.unused(frames)
        return [*frames[anchor_positions(len(frames), count)].tolist()]

    def fit(self, frames: Sequence[int], masks: Sequence[Map], num_steps: int, mapper: Mapper) -> None:
        """Adds labelled frames to the training set, which ends their use for validation, and trains on all of it."""
        for frame, mask in zip(frames, masks, strict=True):
            self._add_sample(self._frame_at(frame), mask)
        is_first = not self.training_frames
        fit_student(self.student, self._samples, num_steps, mapper, is_first=is_first, tick=self._on_step)
        self.training_frames += frames
        self.validation_frames = [frame for frame in self.validation_frames if frame not in frames]

    def scores_in(self, frames: np.ndarray) -> list[float]:
        """Returns the validation scores of those of the frames that have one."""
        return [self.scores[frame] for frame in frames.tolist() if frame in self.scores]

    def predict(self, frames: Sequence[int], mapper: Mapper = map) -> list[Map]:
        """Returns the student's foreground probability in these frames."""
        batches_of_one = ([self._frame_at(frame)] for frame in frames)
        return [probability for (probability,) in mapper(self.student.probability, batches_of_one)]

    def _add_sample(self, frame: Frame, mask: Map) -> None:
        """Stores the student's input for a frame as float16, with the target mask as one more channel."""
        (inputs,) = self.student.inputs([frame])
        target = torch.from_numpy(mask)[None].to(inputs.device)
        self._samples.append(torch.cat([inputs, target]).half())


def static_sections(sections: Sequence[int], has_view: np.ndarray, min_share: float) -> dict[int, np.ndarray]:
    """Returns the frames of each section in which at least `min_share` of the frames show one of the camera's views."""
    by_section = {section: np.flatnonzero(np.equal(sections, section)) for section in dict.fromkeys(sections)}
    return {section: frames for section, frames in by_section.items() if has_view[frames].mean() >= min_share}


def agreement(
    student_mask: np.ndarray, teacher_mask: np.ndarray, negligible_area: float = NEGLIGIBLE_AREA
) -> float:
    """Returns a tolerant IoU of two binary masks, which ignores the teacher's flicker.

    Errors within one pixel of the other mask do not count, and `negligible_area` of the frame is added to the union.
    """
    near_student = cv2.dilate(student_mask.astype(np.uint8), np.ones((3, 3))) > 0
    near_teacher = cv2.dilate(teacher_mask.astype(np.uint8), np.ones((3, 3))) > 0
    errors = np.count_nonzero(student_mask & ~near_teacher) + np.count_nonzero(teacher_mask & ~near_student)
    union = np.count_nonzero(student_mask | teacher_mask)
    return float(1 - errors / (union + negligible_area * student_mask.size))
