"""Which GPUs count, by what torch says of them."""

import os
from collections.abc import Iterator

import pytest
import torch

from gwm.common import torch_setup
from gwm.common.torch_setup import set_up_torch, usable_gpus
from gwm.engine.device_faults import is_fault_of_device

WHEEL = ["sm_75", "sm_80", "sm_86", "sm_90", "sm_120", "compute_120"]


@pytest.fixture(autouse=True)
def _asked_anew() -> Iterator[None]:
    usable_gpus.cache_clear()
    yield
    usable_gpus.cache_clear()


def pretend(patch: pytest.MonkeyPatch, gpus: list[tuple[int, int]], kernels: list[str]) -> None:
    patch.setattr(torch_setup, "has_driver", lambda: True)
    for name, value in {
        "is_available": lambda: bool(gpus),
        "device_count": lambda: len(gpus),
        "get_device_capability": gpus.__getitem__,
        "get_device_name": lambda number: f"card {number}",
        "get_arch_list": lambda: kernels,
        "set_device": lambda number: None,
    }.items():
        patch.setattr(torch.cuda, name, value)


@pytest.mark.parametrize(
    ("gpus", "kernels", "expected"),
    [
        ([], WHEEL, 0),
        ([(7, 5), (8, 9), (12, 0)], WHEEL, 3),  # code for 8.6 runs on 8.9
        ([(13, 0)], WHEEL, 1),  # the driver translates it
        ([(6, 1)], WHEEL, 0),
        ([(9, 0)], ["gfx90a"], 1),
    ],
)
def test_gpus_count_if_torch_has_kernels_for_them(
    gpus: list[tuple[int, int]], kernels: list[str], expected: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend(monkeypatch, gpus, kernels)
    assert usable_gpus() == expected


def test_an_old_gpu_is_named_and_hidden_from_workers(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    pretend(monkeypatch, [(6, 1), (8, 0)], WHEEL)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,5")
    assert usable_gpus() == 1
    assert os.environ["CUDA_VISIBLE_DEVICES"] == "5"
    assert "gwm: card 0 is not used: torch" in capfd.readouterr().err


def test_a_gpu_that_has_gone_is_a_fault_of_the_device(monkeypatch: pytest.MonkeyPatch) -> None:
    """Then others do its units, and the job goes on."""
    pretend(monkeypatch, [], WHEEL)
    with pytest.raises(RuntimeError, match=r"has a GPU, but torch .* finds none there") as raised:
        set_up_torch(1, "cuda")
    assert is_fault_of_device(raised.value)
