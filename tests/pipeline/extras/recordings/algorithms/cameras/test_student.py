import pytest
import torch

from gwm.extras.recordings.algorithms.cameras.student import (
    CONFIDENT_PROBABILITY,
    MAX_CALIBRATION_SHIFT,
    Student,
)


@pytest.mark.parametrize(
    ("logit", "calibrated"),
    [
        (-1.0, -1.0),
        (3.0, torch.tensor(CONFIDENT_PROBABILITY).logit().item()),
        (9.0, 9.0 - MAX_CALIBRATION_SHIFT),
    ],
)
def test_calibration_removes_faint_errors_and_shifts_the_logits_by_a_limited_amount(logit, calibrated):
    student, empty = Student(torch.zeros(1, 3, 32, 32, dtype=torch.uint8)).eval(), torch.zeros(2, 6, 32, 32)
    torch.nn.init.zeros_(student.network.output.weight)
    torch.nn.init.constant_(student.network.output.bias, logit)
    student.calibrate([*empty.half()])
    assert student(empty).max().item() == pytest.approx(calibrated)
