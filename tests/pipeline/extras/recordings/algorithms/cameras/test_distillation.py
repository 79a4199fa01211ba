"""A per-camera network (the student) is trained on a few frames, and is used only where it agrees with its teacher."""

import cv2
import numpy as np
import pytest
import torch

from gwm.extras.recordings.algorithms.cameras import distillation
from gwm.extras.recordings.algorithms.cameras.student import Student
from gwm.extras.recordings.algorithms.cameras.views import thumbnail
from gwm_model.postprocessing.components import iou
from tests.helpers.pretended_gpu import pretended_gpu

SIDE = 32
SECTION = 16


@pytest.fixture(autouse=True)
def _short_training(monkeypatch):
    monkeypatch.setattr(distillation, "NUM_TRAINING_FRAMES", 8)
    monkeypatch.setattr(distillation, "MIN_STEPS", 40)


def video(views, gains):
    """Returns frames of a red square that jumps about in front of the scenery of each view, and its masks."""
    random, frames, masks = np.random.default_rng(0), [], []
    for view, gain in zip(views, gains, strict=True):
        frame = cv2.resize(np.random.default_rng(view).integers(0, 200, (4, 4, 3), np.uint8), (SIDE, SIDE))
        masks.append(np.roll(np.pad(np.ones((8, 8), np.float32), (0, 24)), random.integers(0, 24, 2), (0, 1)))
        frame[masks[-1] > 0] = 255, 40, 40
        frames.append((gain * frame).astype(np.uint8).transpose(2, 0, 1).copy())
    return frames, masks


def distilled(frames, masks, device="cpu"):
    sections = [number // SECTION for number in range(len(frames))]
    thumbnails = np.stack([*map(thumbnail, frames)])
    return distillation.distil(
        frames.__getitem__, thumbnails, sections, lambda some: [masks[each] for each in some], device
    )


@pytest.mark.slow
def test_one_student_serves_two_views_while_it_gets_dark():
    frames, masks = video([1] * 24 + [2] * 24, np.linspace(1, 0.3, 48))
    result = distilled(frames, masks)
    assert [*result.agreements] == [0, 1, 2]
    student = Student.from_state_dict(result.student.state_dict())
    assert len(student.backgrounds) == 2
    assert np.mean([*map(iou, np.stack(student.probability(frames)) > 0.5, np.stack(masks) > 0)]) > 0.85


@pytest.mark.slow
@pytest.mark.parametrize("gain", [1.0, 0.1])
def test_computing_only_what_changes_gives_the_masks_of_whole_frames(gain):
    student = distilled(*video([1] * SECTION, [1.0] * SECTION)).student
    scenery = np.tile(student.backgrounds.numpy(), (1, 1, 4, 6))
    student = Student.from_state_dict(student.state_dict() | {"backgrounds": torch.from_numpy(scenery)})
    frames, shapes = np.repeat(scenery, 12, 0), []
    for number, frame in enumerate(frames[2:10]):  # it comes, moves, rests and goes
        frame[:, 60:68, 40 + 3 * min(number, 5) :][..., :8] = np.reshape([255, 40, 40], (3, 1, 1))
    frames = [*(gain * frames).astype(np.uint8)]
    whole = np.stack(student.probability(frames)) > 0.5
    student.network.register_forward_pre_hook(lambda _, given: shapes.append(given[0][0, 0].numel()))
    followed = np.stack(student.predict(frames)) > 0.5
    assert whole[2:10].any((1, 2)).all()
    assert iou(followed, whole) > 0.97
    assert sum(shapes) < 0.3 * whole.size


@pytest.mark.slow
def test_a_section_in_which_the_student_fails_validation_is_left_to_the_teacher():
    frames, masks = video([1] * 48, [1.0] * 48)
    for number in range(16, 32):  # something that the frames do not show
        masks[number] = np.maximum(
            masks[number], np.roll(np.eye(4).repeat(8, 0).repeat(8, 1), 5 * number, 0), dtype="f"
        )
    assert [*distilled(frames, masks).agreements] == [0, 2]


def test_a_moving_camera_gets_no_student_and_needs_no_labels():
    result = distilled(video(range(32), [1.0] * 32)[0], [])
    assert (result.student, result.agreements) == (None, {})


@pytest.mark.slow
def test_a_student_trains_and_predicts_on_a_gpu(monkeypatch):
    monkeypatch.setattr(distillation, "MIN_STEPS", 4)
    monkeypatch.setattr(distillation, "STEPS_PER_FRAME", 0)
    monkeypatch.setattr(distillation, "RETRAIN_BELOW", -1.0)
    monkeypatch.setattr(distillation, "MIN_AGREEMENT", -1.0)
    frames, masks = video([1] * SECTION, [1.0] * SECTION)
    (expected,) = distilled(frames, masks).student.predict(frames[:1])
    with pretended_gpu():
        student = distilled(frames, masks, "cuda").student
        assert student.backgrounds.is_cuda
        (found,) = student.predict(frames[:1])
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-2)
