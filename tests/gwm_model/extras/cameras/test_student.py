import pytest
import torch

from gwm_model.extras.cameras.student import MOST_LOWERED, SURE, Student


@pytest.mark.parametrize(
    ("logit", "calibrated"),
    [(-1.0, -1.0), (3.0, torch.tensor(SURE).logit().item()), (9.0, 9.0 - MOST_LOWERED)],
)
def test_calibration_silences_faint_errors_and_never_blinds(logit, calibrated):
    student, empty = Student(torch.zeros(1, 3, 32, 32, dtype=torch.uint8)).eval(), torch.zeros(2, 6, 32, 32)
    torch.nn.init.zeros_(student.network.output.weight)
    torch.nn.init.constant_(student.network.output.bias, logit)
    student.calibrate([*empty.half()])
    assert student(empty).max().item() == pytest.approx(calibrated)
