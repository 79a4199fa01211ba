"""gwm turns TF32 off however its caller has turned it on, and gives the caller's settings back."""

import subprocess
import sys

PROGRAM = """
import torch
from gwm_model.devices.cuda_settings import TF32_SETTINGS, cuda_settings

def settings():
    found = [setting.fp32_precision for setting in TF32_SETTINGS]
    for read in (lambda: torch.backends.cudnn.allow_tf32, torch.get_float32_matmul_precision):
        try:
            found.append(read())
        except RuntimeError:
            found.append("raises")
    return found

for choose in (
    lambda: None,
    lambda: setattr(torch.backends, "fp32_precision", "tf32"),
    lambda: setattr(torch.backends, "fp32_precision", "none"),
    lambda: torch.set_float32_matmul_precision("medium"),
    lambda: setattr(torch.backends.cudnn, "allow_tf32", False),
):
    choose()
    before = settings()
    with cuda_settings(torch.device("cuda")):
        assert settings() == ["ieee"] * 4 + [False, "highest"], settings()
    assert settings() == before, (before, settings())
"""


def test_both_of_torchs_interfaces_are_set_and_restored() -> None:
    """In a process of its own, because torch has no way back to its first settings."""
    subprocess.run([sys.executable, "-c", PROGRAM], check=True)
