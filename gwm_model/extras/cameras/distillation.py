"""Distillation: the full model teaches a student a few frames of a video, and checks it on others.

1. Frames from all over the video are grouped into views, each with its background. A moving camera has none.
2. The teacher segments frames that are as different as possible, and the student learns from crops of them.
3. In each section of the video, the frame that is least like any taught one is compared with the teacher's mask.
4. Frames in which the student is behind are taught too, and their sections are checked on new ones.

A section that is still behind, or has no view, is left to the full model.
"""

from collections.abc import Callable, Sequence
from copy import deepcopy
from dataclasses import dataclass

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float, UInt8
from torch import Tensor

from gwm_model.cores import one_thread_each
from gwm_model.extras.cameras.fitting import fit_student
from gwm_model.extras.cameras.student import Student
from gwm_model.extras.cameras.views import Frame, find_views, most_novel
from gwm_model.images import anchor_positions
from gwm_model.scene.background import Background

Mask = Float[np.ndarray, "h w"]
"""The fraction of each pixel that the object covers."""

FEWEST_IN_VIEW, BACKGROUND_FRAMES = 8, 15
LEAST_IN_VIEW = 0.9
"""The fraction of a section's frames that must have a view."""
FEWEST_TAUGHT = 20
STEPS_A_FRAME, FEWEST_STEPS = 14, 120
ROUNDS = 3
GOOD, USABLE = 0.8, 0.65
"""Below the first `agreement` a frame is taught; below the second, in the mean, its section is left to the teacher."""
MAX_IOU_DROP = 0.05
SPECK = 3e-4
"""Errors in this fraction of a frame hardly count."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Distilled:
    """A student, and where it may stand in."""

    student: Student | None
    is_usable: Sequence[bool]
    """For each section."""
    num_taught: int = 0
    agreements: Sequence[float] = ()
    """On the untaught frames of the usable sections."""


def distil(
    frame_at: Callable[[int], Frame],
    thumbnails: Float[np.ndarray, "T N"],
    sections: Sequence[int],
    teacher: Callable[[Sequence[int]], Sequence[Mask]],
    device: torch.device | str = "cpu",
    tick: Callable[[], None] = lambda: None,
) -> Distilled:
    """Teaches and checks a student; on CPUs, the same arguments give the same one.

    Args:
        frame_at: gives one of T frames that are spread over the video, at the student's size.
        thumbnails: the `thumbnail` of each.
        sections: the number of each frame's section, ascending from 0.
        teacher: gives the masks of some of the frames, at the student's size.
        device: where the student learns.
        tick: hears of each training step.
    """
    views, of_section = find_views(thumbnails, FEWEST_IN_VIEW), np.asarray(sections)
    has_view = np.isin(np.arange(len(thumbnails)), np.concatenate([[], *views]))
    every = [np.flatnonzero(of_section == number) for number in range(sections[-1] + 1)]
    fixed = {
        n: own[has_view[own]]
        for n, own in enumerate(every)
        if len(own) and has_view[own].mean() >= LEAST_IN_VIEW
    }
    if not fixed:
        return Distilled(student=None, is_usable=[False] * len(every))
    training = _Training(frame_at, thumbnails, teacher, views, device, tick)
    pool = np.concatenate([*fixed.values()])
    training.teach(training.most_novel(pool, min(len(pool) // 2, FEWEST_TAUGHT + len(fixed) // 2)))
    for last in (number == ROUNDS - 1 for number in range(ROUNDS)):
        unchecked = [own for own in fixed.values() if training.checked.keys().isdisjoint(own.tolist())]
        scores = training.check([frame for own in unchecked for frame in training.most_novel(own, 1)])
        if last or not (behind := [frame for frame, score in scores.items() if score < GOOD]):
            break
        training.teach_again(behind, scores)
    # One frame may be the teacher's own slip, and to leave a section to the teacher costs hundreds.
    doubtful = [own for own in fixed.values() if _mean_of(scores, own) < USABLE]
    scores = training.check([frame for own in doubtful for frame in training.spread(own, 3)])
    usable = {number for number, own in fixed.items() if _mean_of(scores, own) >= USABLE}
    return Distilled(
        student=training.student if usable else None,
        is_usable=[number in usable for number in range(len(every))],
        num_taught=len(training.taught),
        agreements=[score for frame, score in scores.items() if sections[frame] in usable],
    )


def agreement(
    mask: Bool[np.ndarray, "h w"], teachers: Bool[np.ndarray, "h w"], speck: float = SPECK
) -> float:
    """Intersection over union, in which specks and a pixel along the edges do not count: the teacher's flicker."""
    own, other = (
        cv2.dilate(each.astype(np.uint8), np.ones((3, 3), np.uint8)) > 0 for each in (mask, teachers)
    )
    errors = np.count_nonzero(mask & ~other) + np.count_nonzero(teachers & ~own)
    return float(1 - errors / (np.count_nonzero(mask | teachers) + speck * mask.size))


def _mean_of(scores: dict[int, float], frames: np.ndarray) -> float:
    return float(np.mean([scores[frame] for frame in frames.tolist() if frame in scores] or [0.0]))


def _background(frames: Sequence[Frame]) -> UInt8[np.ndarray, "3 h w"]:
    pictures = np.stack([cv2.merge([*frame]) for frame in frames])
    median = Background.of(
        pictures, np.ones(pictures.shape[:3], np.bool_), np.arange(float(len(frames)))
    ).median
    return np.ascontiguousarray(median.transpose(2, 0, 1), np.uint8)


class _Training:
    """A student while it is taught, with the teacher's masks of the frames that were taught and checked."""

    def __init__(
        self,
        frame_at: Callable[[int], Frame],
        thumbnails: Float[np.ndarray, "T N"],
        teacher: Callable[[Sequence[int]], Sequence[Mask]],
        views: Sequence[np.ndarray],
        device: torch.device | str,
        tick: Callable[[], None],
    ) -> None:
        self._frame_at, self._thumbnails, self._teacher = frame_at, thumbnails, teacher
        self._tick = tick
        some = (view[anchor_positions(len(view), BACKGROUND_FRAMES)].tolist() for view in views)
        backgrounds = np.stack([_background([*map(frame_at, frames)]) for frames in some])
        self.student = Student(torch.from_numpy(backgrounds)).to(device)
        self.taught: dict[int, Tensor] = {}
        """The student's inputs, and the mask as one more channel."""
        self.checked: dict[int, Mask] = {}

    def most_novel(self, frames: np.ndarray, count: int) -> list[int]:
        """Unseen frames, each the least like those before it and the taught ones."""
        frames = frames[~np.isin(frames, [*self.taught, *self.checked])]
        known = self._thumbnails[[*self.taught]] if self.taught else self._thumbnails[frames[:1]] + 0.1
        return most_novel(self._thumbnails, frames, known, count)

    def spread(self, frames: np.ndarray, count: int) -> list[int]:
        """Unseen frames at even distances."""
        frames = frames[~np.isin(frames, [*self.taught, *self.checked])]
        return [*frames[anchor_positions(len(frames), count)].tolist()]

    def check(self, frames: Sequence[int]) -> dict[int, float]:
        """The student's agreement on these frames, and on all that were checked before and not taught since."""
        self.checked |= zip(frames, self._teacher(frames), strict=True)
        return {
            frame: agreement(self.student.probability([self._frame_at(frame)])[0] > 0.5, mask > 0.5)
            for frame, mask in self.checked.items()
        }

    def teach(self, frames: Sequence[int]) -> None:
        """Fits the student to these frames and those that it was taught before."""
        unseen = [frame for frame in frames if frame not in self.checked]
        self.checked |= zip(unseen, self._teacher(unseen), strict=True)
        for frame in frames:
            inputs = self.student.inputs([self._frame_at(frame)])[0]
            mask = torch.from_numpy(self.checked.pop(frame)).to(inputs.device)
            self.taught[frame] = torch.cat([inputs, mask[None]]).half()
        samples, num_steps = [*self.taught.values()], max(FEWEST_STEPS, STEPS_A_FRAME * len(frames))
        with one_thread_each(samples[0].device) as mapper:
            fit_student(
                self.student,
                samples,
                num_steps,
                mapper,
                is_first=len(frames) == len(samples),
                tick=self._tick,
            )

    def teach_again(self, frames: Sequence[int], scores: dict[int, float]) -> None:
        """Teaches checked frames, unless that harms the others: the teacher may mark what the student cannot see."""
        before = deepcopy(self.student.state_dict())
        self.teach(frames)
        if sum(scores[frame] - score for frame, score in self.check([]).items()) > MAX_IOU_DROP * len(
            self.checked
        ):
            self.student.load_state_dict(before)
