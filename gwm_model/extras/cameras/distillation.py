"""Distillation: a given model is the teacher of a camera's student (`training.py`)."""

from collections.abc import Callable, Sequence
from copy import deepcopy

import cv2
import numpy as np
import torch
from jaxtyping import Float

from gwm_model.cores import one_thread_each
from gwm_model.extras.cameras.student import Student
from gwm_model.extras.cameras.training import FEWEST_IN_VIEW, Taught, Training, agreement, fixed_sections
from gwm_model.extras.cameras.views import Frame, find_views, most_novel
from gwm_model.images import anchor_positions
from gwm_model.scene.background import Background, Map

BACKGROUND_FRAMES = 15
LEAST_IN_VIEW = 0.9
"""The fraction of a section's frames that must have a view."""
FEWEST_TAUGHT = 20
STEPS_A_FRAME, FEWEST_STEPS = 14, 120
ROUNDS = 3
GOOD, USABLE = 0.8, 0.65
"""Below the first `agreement` a frame is taught; below the second, in the mean, its section is left to the teacher."""
MAX_IOU_DROP = 0.05


def distil(
    frame_at: Callable[[int], Frame],
    thumbnails: Float[np.ndarray, "T N"],
    sections: Sequence[int],
    teacher: Callable[[Sequence[int]], Sequence[Map]],
    device: torch.device | str = "cpu",
    tick: Callable[[], None] = lambda: None,
) -> Taught:
    """Teaches and checks a student; on CPUs, the same arguments give the same one.

    Args:
        frame_at: gives one of T frames that are spread over the video, at the student's size.
        thumbnails: the `thumbnail` of each.
        sections: the number of each frame's section, ascending from 0.
        teacher: gives the masks of some of the frames, at the student's size.
        device: where the student learns.
        tick: hears of each training step.
    """
    views = find_views(thumbnails, FEWEST_IN_VIEW)
    has_view = np.isin(np.arange(len(thumbnails)), np.concatenate([[], *views]))
    fixed = {n: own[has_view[own]] for n, own in fixed_sections(sections, has_view, LEAST_IN_VIEW).items()}
    if not fixed:
        return Taught()
    training, labels = Training(frame_at, tick), dict[int, Map]()
    student = training.student = Student(torch.stack([_background(frame_at, v) for v in views])).to(device)

    def novel(frames: np.ndarray, count: int) -> list[int]:
        known = thumbnails[training.taught] if training.taught else thumbnails[frames[:1]] + 0.1
        return most_novel(thumbnails, training.unseen(frames), known, count)

    def learn(frames: Sequence[int], masks: Sequence[Map]) -> None:
        with one_thread_each(student.backgrounds.device) as mapper:
            training.fit(frames, masks, max(FEWEST_STEPS, STEPS_A_FRAME * len(frames)), mapper)

    def check(frames: Sequence[int]) -> dict[int, float]:
        """The student's agreement on these frames, and on all that were checked before and not taught since."""
        labels.update(zip(frames, teacher(frames), strict=True))
        training.checked += frames
        found = zip(training.checked, training.masks(training.checked), strict=True)
        training.scores = {frame: agreement(mask > 0.5, labels[frame] > 0.5) for frame, mask in found}
        return training.scores

    pool = np.concatenate([*fixed.values()])
    learn(first := novel(pool, min(len(pool) // 2, FEWEST_TAUGHT + len(fixed) // 2)), teacher(first))
    for last in (number == ROUNDS - 1 for number in range(ROUNDS)):
        unchecked = [own for own in fixed.values() if not training.scores_in(own)]
        scores = check([frame for own in unchecked for frame in novel(own, 1)])
        if last or not (behind := [frame for frame, score in scores.items() if score < GOOD]):
            break
        before = deepcopy(student.state_dict())
        learn(behind, [labels[frame] for frame in behind])
        drops = [scores[frame] - score for frame, score in check([]).items()]
        if sum(drops) > MAX_IOU_DROP * len(drops):  # the teacher may mark what the student cannot see
            student.load_state_dict(before)
    # One frame may be the teacher's own slip, and to leave a section to the teacher costs hundreds.
    check(
        [frame for own in fixed.values() if not _passes(training, own) for frame in training.spread(own, 3)]
    )
    usable = {number: training.scores_in(own) for number, own in fixed.items() if _passes(training, own)}
    return Taught(student=student if usable else None, agreements=usable, num_taught=len(training.taught))


def _passes(training: Training, frames: np.ndarray) -> bool:
    return bool(np.mean(training.scores_in(frames) or [0.0]) >= USABLE)


def _background(frame_at: Callable[[int], Frame], view: np.ndarray) -> torch.Tensor:
    frames = view[anchor_positions(len(view), BACKGROUND_FRAMES)].tolist()
    pictures = np.stack([cv2.merge([*frame_at(frame)]) for frame in frames])
    found = Background.of(pictures, np.ones(pictures.shape[:3], np.bool_), np.arange(float(len(frames))))
    return torch.from_numpy(np.ascontiguousarray(found.median.transpose(2, 0, 1), np.uint8))
