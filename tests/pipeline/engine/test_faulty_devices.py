"""GPUs that fail: their units are done by others, and none is blamed for it.

The Ray of this test believes in two GPUs, and tells each worker which one it has.
"""

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch

from gwm.common import torch_setup
from gwm.common.errors import GwmError
from gwm.common.placement import StagePlacement
from gwm.engine import device_faults, workers
from gwm.engine.device_faults import is_fault_of_device
from gwm.engine.executor import Executor
from gwm.engine.stage import Stage
from gwm.flow.estimate_flow import EstimateFlow
from gwm.resume.units import Clip, Postponed
from tests.helpers.few_workers import words_of

SCRIPT = """
import sys, ray
from gwm.engine.ray_start import NO_DASHBOARD
from tests.pipeline.engine.test_faulty_devices import run
ray.init(address="local", num_cpus=3, num_gpus=2, log_to_driver=False, **NO_DASHBOARD)
run(sys.argv[1:])
"""
FAULT = "CUDA error: an illegal memory access was encountered"
TWO = StagePlacement(num_cpus=0.5, num_gpus=1, num_actors=2)


class HurriedWorker(workers._NetworkWorker):
    """As the engine's own, but others need not wait long for it."""

    head_start_s = longest_wait_s = 0.5


class Fails(Stage[int, int]):
    """Every call, as on a GPU that is broken."""

    has_network = True

    def load(self, device: str, num_threads: int) -> None:
        assert (device, num_threads) == ("cuda", 1)

    def work(self, unit: int) -> Iterator[int]:
        raise RuntimeError(f"{FAULT}\nCUDA kernel errors might be reported later.")


class FlowOnFaultyGpu(EstimateFlow):
    """Fails on GPU 1; the other one waits until it has."""

    def __init__(self, job: Any) -> None:
        super().__init__(job)
        self._has_failed = Path(job.config.output).parent / "failed"

    @classmethod
    def name(cls) -> str:
        return EstimateFlow.name()

    def load(self, device: str, num_threads: int) -> None:
        assert device == "cuda"
        super().load("cpu", num_threads)

    def work(self, unit: Clip) -> Iterator[Clip]:
        if os.environ["CUDA_VISIBLE_DEVICES"] == "1":
            self._has_failed.touch()
            raise torch.AcceleratorError(FAULT)
        while not self._has_failed.exists():
            time.sleep(0.05)
        return super().work(unit)


class OnLostGpu(Stage[int, tuple[int, str]]):
    """The driver loses GPU 1 after ten units: from then on, new processes find none there. GPU 0 waits for that."""

    has_network = True

    def __init__(self, folder: Path) -> None:
        self._lost, self._done = folder / "lost", 0

    def load(self, device: str, num_threads: int) -> None:
        is_there = os.environ["CUDA_VISIBLE_DEVICES"] == "0" or not self._lost.exists()
        torch_setup.usable_gpus = lambda: int(is_there)  # type: ignore[assignment]
        torch_setup.set_up_torch(num_threads, device)

    def work(self, unit: int) -> Iterator[tuple[int, str]]:
        gpu = os.environ["CUDA_VISIBLE_DEVICES"]
        while gpu == "0" and not self._lost.exists():
            time.sleep(0.05)
        if gpu == "1" and self._done == 10:
            self._lost.touch()
            raise torch.AcceleratorError("CUDA error: unspecified launch failure")
        self._done += 1
        yield unit, gpu


def run(words: list[str]) -> None:
    """Prints the units of gwm prepare with a faulty GPU, those that a lost one did, and what a job says without any."""
    from gwm.commands import prepare
    from gwm.common.load_config import load_config
    from gwm.flow import job as flow

    flow.EstimateFlow = FlowOnFaultyGpu  # type: ignore[misc]
    workers._NetworkWorker = HurriedWorker  # type: ignore[misc]
    config = load_config(prepare.PrepareConfig, None, words)
    print(json.dumps(prepare.prepare(config)["units"]))
    left, done = [*range(40)], []
    stage, place = OnLostGpu(Path(config.output).parent), SimpleNamespace(on_lost_gpu=TWO)
    for unit, gpu in Executor(place, on_ray=True).run([stage], lambda: [*left]):
        left.remove(unit)
        done.append(gpu)
    print(json.dumps({gpu: done.count(gpu) for gpu in "01"}))
    try:
        list(Executor(SimpleNamespace(fails=TWO), on_ray=True).run([Fails()], lambda: range(20)))
    except GwmError as error:
        print(json.dumps(str(error)))


@pytest.mark.slow
def test_a_faulty_gpu_leaves_its_units_to_others_and_ends_the_job_only_where_there_are_none(
    stages: Any, make_video: Callable[..., Path]
) -> None:
    make_video(num_frames=64)
    config = stages.config()
    command = [sys.executable, "-c", SCRIPT, *words_of(config), *words_of(TWO, "placement.estimate_flow.")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    units, by_gpu, sentence = [json.loads(line) for line in done.stdout.splitlines() if line[0] in '{"']
    assert (stages.folder / "failed").exists()
    assert units == {"done": 8, "skipped": 0, "quarantined": 0}
    assert not (Path(config.output) / "quarantine").exists()
    assert by_gpu == {"0": 30, "1": 10}
    assert sentence.startswith("The remaining work failed on every device that tried it, last ")
    assert sentence.endswith(f": {FAULT}. Completed work is saved; rerun the command to resume.")


def test_a_device_is_to_blame_for_its_errors_and_not_for_mistakes_in_the_code(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    faults = [torch.AcceleratorError("x"), torch.OutOfMemoryError("x"), MemoryError()]
    faults += [
        RuntimeError("cuDNN error: CUDNN_STATUS_EXECUTION_FAILED"),
        RuntimeError("No CUDA GPUs are available"),
        RuntimeError(
            "cusolver error: CUSOLVER_STATUS_INTERNAL_ERROR, when calling `cusolverDnCreate(handle)`"
        ),
        RuntimeError("GET was unable to find an engine to execute this computation"),
        RuntimeError("Unexpected error from cudaGetDeviceCount()"),
    ]
    assert all(map(is_fault_of_device, faults))
    mistakes = [
        RuntimeError("Expected all tensors to be on the same device, cuda:0 and cpu"),
        KeyError("CUDA"),
    ]
    assert not any(map(is_fault_of_device, mistakes))

    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda: 70)
    for free, is_too_large in ((20, True), (5, False)):  # of 100; others have the rest
        monkeypatch.setattr(torch.cuda, "mem_get_info", lambda free=free: (free, 100))
        assert device_faults.is_too_large(torch.OutOfMemoryError("x")) == is_too_large
        assert not device_faults.is_too_large(MemoryError())


class FailsOnTwo(Stage[int, int]):
    def work(self, unit: int) -> Iterator[int]:
        if unit == 2:
            raise RuntimeError("CUDA error: an illegal memory access was encountered")
        yield unit


def test_a_unit_that_fails_in_a_shared_task_restarts_its_worker_only_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The new process repeats the task, and must get past that unit although it has done the one before."""
    stand_ins = {"num_restarts": lambda: 0, "device_id": str, "device_name": str, "ray": mock.Mock()}
    for name, value in stand_ins.items():
        monkeypatch.setattr(workers, name, value)
    workers.ray.kill.side_effect = SystemExit
    old, new = (
        workers.DeviceWorker(FailsOnTwo(), "cpu", 1, {"num_workers": 1, "shares_gpu": 0}, {}) for _ in "12"
    )
    assert old.do_all([0]) == [0]
    with pytest.raises(SystemExit):
        old.do_all([1, 2, 3])
    first, second, third = new.do_all([1, 2, 3])
    assert (first, type(second), third) == (1, Postponed, 3)
