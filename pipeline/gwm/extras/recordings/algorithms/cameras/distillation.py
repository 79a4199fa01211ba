"""Distils a given model (the *teacher*) into a per-camera network (the *student*). `training.py` has the outline.

Frames are named by their index in a sample of the video. A *section* is a consecutive part of the video, which is
validated by itself, and a *view* is a set of frames with the same scenery and light.
"""

from collections.abc import Callable, Sequence
from copy import deepcopy

import cv2
import numpy as np
import torch
from jaxtyping import Float

from gwm.extras.recordings.algorithms.cameras.student import Student
from gwm.extras.recordings.algorithms.cameras.training import (
    MIN_SAMPLED_VIEW_FRAMES,
    StudentTrainer,
    TrainingResult,
    agreement,
    static_sections,
)
from gwm.extras.recordings.algorithms.cameras.views import Frame, Thumbnails, find_views, most_novel
from gwm_model.cores import one_thread_each
from gwm_model.images import anchor_positions
from gwm_model.scene.background import Background, Map

BACKGROUND_FRAMES = 15
"""A view's background is the median of this many of its frames."""
MIN_STATIC_SHARE = 0.9
"""This share of a section's frames must belong to a view."""
NUM_TRAINING_FRAMES = 20
"""The first training has this many frames, and one more for every two sections, but at most half of all frames."""
STEPS_PER_FRAME = 14
"""A training takes this many steps for each frame that it adds."""
MIN_STEPS = 120
"""It takes at least this many steps."""
VALIDATION_ROUNDS = 3
"""The student is validated up to this many times, and trained further between two validations."""
RETRAIN_BELOW = 0.8
"""A validation frame with a lower agreement becomes a training frame."""
MIN_AGREEMENT = 0.65
"""A section with a lower mean agreement is left to the teacher."""
MAX_AGREEMENT_DROP = 0.05
"""Further training is undone if it lowers the mean agreement on the other validation frames by more than this."""
SECOND_CHANCE_FRAMES = 3
"""A section that fails in the end is validated on this many more frames."""

Label = Callable[[Sequence[int]], Sequence[Map]]
"""Returns the teacher's masks of some frames, at the student's size."""


def distil(
    frame_at: Callable[[int], Frame],
    thumbnails: Float[np.ndarray, "T N"],
    sections: Sequence[int],
    teacher: Label,
    device: torch.device | str = "cpu",
    on_step: Callable[[], None] = lambda: None,
) -> TrainingResult:
    """Trains a student on a teacher's masks, and validates it. On CPUs, the same arguments give the same student.

    Args:
        frame_at: returns one of T frames that are spread over the video, at the student's size.
        thumbnails: the `thumbnail` of each.
        sections: the number of each frame's section, ascending from 0.
        teacher: labels some of the frames.
        device: where the student is trained.
        on_step: is called for each training step.
    """
    views = find_views(thumbnails, MIN_SAMPLED_VIEW_FRAMES)
    has_view = np.isin(np.arange(len(thumbnails)), np.concatenate([[], *views]))
    frames_by_section = {
        section: frames[has_view[frames]]
        for section, frames in static_sections(sections, has_view, MIN_STATIC_SHARE).items()
    }
    if not frames_by_section:
        return TrainingResult()
    trainer = _DistillationTrainer(frame_at, thumbnails, teacher, on_step)
    trainer.student = Student(torch.stack([_median_background(frame_at, view) for view in views])).to(device)

    candidates = np.concatenate(list(frames_by_section.values()))
    num_frames = min(len(candidates) // 2, NUM_TRAINING_FRAMES + len(frames_by_section) // 2)
    first_frames = trainer.novel_frames(candidates, num_frames)
    trainer.train(first_frames, teacher(first_frames))
    trainer.validate_and_correct(list(frames_by_section.values()))

    # One bad frame may be the teacher's own mistake, and leaving a section to the teacher costs hundreds of frames.
    failing = [frames for frames in frames_by_section.values() if not trainer.passes(frames)]
    trainer.validate(
        [frame for frames in failing for frame in trainer.evenly_spaced_unused(frames, SECOND_CHANCE_FRAMES)]
    )
    agreements = {
        section: trainer.scores_in(frames)
        for section, frames in frames_by_section.items()
        if trainer.passes(frames)
    }
    return TrainingResult(
        student=trainer.student if agreements else None,
        agreements=agreements,
        num_training_frames=len(trainer.training_frames),
    )


class _DistillationTrainer(StudentTrainer):
    """Trains and validates a student against a model's masks."""

    def __init__(
        self,
        frame_at: Callable[[int], Frame],
        thumbnails: Thumbnails,
        teacher: Label,
        on_step: Callable[[], None],
    ) -> None:
        super().__init__(frame_at, on_step)
        self._thumbnails = thumbnails
        self._teacher = teacher
        self._validation_labels: dict[int, Map] = {}

    def novel_frames(self, frames: np.ndarray, count: int) -> list[int]:
        """Picks the unused frames that differ most from the training frames, or at first from the first frame."""
        known = self._thumbnails[self.training_frames]
        if not self.training_frames:
            known = self._thumbnails[frames[:1]] + 0.1
        return most_novel(self._thumbnails, self.unused(frames), known, count)

    def train(self, frames: Sequence[int], masks: Sequence[Map]) -> None:
        """Adds labelled frames to the training set, and trains for a number of steps that grows with their number."""
        with one_thread_each(self.student.backgrounds.device) as mapper:
            self.fit(frames, masks, max(MIN_STEPS, STEPS_PER_FRAME * len(frames)), mapper)

    def validate(self, new_frames: Sequence[int]) -> dict[int, float]:
        """Has the teacher label more validation frames, and returns the student's agreement on all that there are."""
        self._validation_labels.update(zip(new_frames, self._teacher(new_frames), strict=True))
        self.validation_frames += new_frames
        predictions = zip(self.validation_frames, self.predict(self.validation_frames), strict=True)
        self.scores = {
            frame: agreement(probability > 0.5, self._validation_labels[frame] > 0.5)
            for frame, probability in predictions
        }
        return self.scores

    def validate_and_correct(self, sections: Sequence[np.ndarray]) -> None:
        """Validates one frame of each section, trains on those with a low agreement, and repeats that a few times."""
        for round_number in range(1, VALIDATION_ROUNDS + 1):
            unvalidated = [frames for frames in sections if not self.scores_in(frames)]
            scores = self.validate(
                [frame for frames in unvalidated for frame in self.novel_frames(frames, 1)]
            )
            hard_frames = [frame for frame, score in scores.items() if score < RETRAIN_BELOW]
            if not hard_frames or round_number == VALIDATION_ROUNDS:
                return
            weights_before = deepcopy(self.student.state_dict())
            self.train(hard_frames, [self._validation_labels[frame] for frame in hard_frames])
            drops = [scores[frame] - score for frame, score in self.validate([]).items()]
            if sum(drops) > MAX_AGREEMENT_DROP * len(
                drops
            ):  # the teacher may mark what the student cannot see
                self.student.load_state_dict(weights_before)

    def passes(self, frames: np.ndarray) -> bool:
        """Tells whether a section's frames have validation scores, and their mean is high enough."""
        return bool(np.mean(self.scores_in(frames) or [0.0]) >= MIN_AGREEMENT)


def _median_background(frame_at: Callable[[int], Frame], view_frames: np.ndarray) -> torch.Tensor:
    """Estimates a view's background from evenly spaced frames of it, as bytes with the channels first."""
    frames = view_frames[anchor_positions(len(view_frames), BACKGROUND_FRAMES)].tolist()
    images = np.stack([cv2.merge([*frame_at(frame)]) for frame in frames])
    background = Background.of(images, np.ones(images.shape[:3], np.bool_), np.arange(float(len(frames))))
    return torch.from_numpy(np.ascontiguousarray(background.median.transpose(2, 0, 1), np.uint8))
