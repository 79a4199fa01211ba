"""Which GPUs count, by what torch says of them, and what follows from having one."""

import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from gwm.common import torch_setup
from gwm.common.errors import GwmError
from gwm.common.torch_setup import set_up_torch, usable_gpus
from gwm.config import Device, PrepareConfig, SegmentConfig
from gwm.engine import resources
from gwm.engine.device_faults import is_fault_of_device, is_out_of_memory
from gwm.flow.job import flow_job
from gwm.resume.to_do import JobInputs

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


@pytest.mark.parametrize(
    ("cuda", "advice"), [("13.0", "driver is new enough for CUDA 13"), (None, "torch with CUDA")]
)
def test_a_driver_through_which_torch_finds_no_gpu_is_named(
    cuda: str | None, advice: str, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    pretend(monkeypatch, [], WHEEL)
    monkeypatch.setattr(resources, "has_driver", lambda: True)
    monkeypatch.setattr(torch.version, "cuda", cuda)
    with pytest.raises(RuntimeError, match=advice):
        set_up_torch(1, "cuda")
    with pytest.raises(GwmError, match=advice):
        resources.with_devices(SegmentConfig(images="", output="", device="cuda"))
    resources.say_device(resources.with_devices(SegmentConfig(images="", output="")))
    assert advice in capfd.readouterr().err


@pytest.mark.parametrize(
    "message",
    ["CUDA error: out of memory", "CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate`"],
)
def test_memory_that_cuda_itself_lacks_is_recognised(message: str) -> None:
    assert is_out_of_memory(RuntimeError(message))
    assert not is_out_of_memory(RuntimeError("CUDA error: an illegal memory access was encountered"))


@pytest.mark.parametrize(("device", "iterations"), [("cuda", 12), ("cpu", "auto")])
def test_flow_keeps_the_updates_of_its_first_device(
    device: Device, iterations: object, make_video: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resources, "usable_gpus", lambda: 1)
    config = PrepareConfig(videos=str(make_video()), output=str(tmp_path / "flow"), device=device)
    inputs = JobInputs(config)
    begun = flow_job(config, inputs).begin(inputs.root)
    resumed = flow_job(replace(config, device="cpu" if device == "cuda" else "cuda"), inputs)
    assert [job.config.estimate_flow.iterations for job in (begun, resumed)] == [iterations] * 2
    assert resumed.fingerprint == begun.fingerprint
