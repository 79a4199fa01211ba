"""The use of GPUs reaches the summary and MLflow, here from a stand-in for NVML."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from threading import Event
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from gwm.common.placement import StagePlacement
from gwm.engine import gpu_use, last_minute
from gwm.flow.estimate_flow import EstimateFlow
from gwm.resume.units import Clip
from tests.helpers.few_workers import words_of

NVML = """
from types import SimpleNamespace
readings = []
def nvmlInit(): pass
class NVMLError(Exception): pass
def unsupported(index): raise NVMLError
def nvmlDeviceGetHandleByUUID(uuid): return ["GPU-a", "GPU-b", "GPU-c", "MIG-d"].index(uuid)
def nvmlDeviceGetUtilizationRates(index): return SimpleNamespace(gpu=40 + 10 * index)
def nvmlDeviceGetMemoryInfo(index):
    readings.append(index)
    return SimpleNamespace(used=3000 if len(readings) == 2 else 1000)
"""
SCRIPT = """
import sys, ray
from gwm.engine.ray_start import NO_DASHBOARD
from tests.pipeline.engine.test_gpu_use import prepare_on_logical_gpus
ray.init(address="local", num_cpus=3, num_gpus=1, log_to_driver=False, **NO_DASHBOARD)
prepare_on_logical_gpus(sys.argv[1:])
"""


def wait_for_readings() -> None:
    import pynvml

    while len(pynvml.readings) < 3:
        time.sleep(0.01)


def pretend_cuda(patch: pytest.MonkeyPatch, uuids: str) -> None:
    """Lets torch report visible GPUs with these UUIDs of one letter."""
    patch.setattr(torch.cuda, "get_device_properties", lambda ordinal: SimpleNamespace(uuid=uuids[ordinal]))
    patch.setattr(torch.cuda, "is_initialized", lambda: True)


class FlowOnLogicalGpu(EstimateFlow):
    @classmethod
    def name(cls) -> str:
        return EstimateFlow.name()

    def load(self, device: str, num_threads: int) -> None:
        super().load("cpu", num_threads)

    def work(self, unit: Clip) -> Iterator[Clip]:
        with pytest.MonkeyPatch.context() as patch:
            pretend_cuda(patch, "a")
            wait_for_readings()
        return super().work(unit)


def prepare_on_logical_gpus(words: list[str]) -> None:
    from gwm.commands import prepare
    from gwm.common.load_config import load_config
    from gwm.flow import job as flow

    flow.EstimateFlow = FlowOnLogicalGpu  # type: ignore[misc]
    prepare.prepare(load_config(prepare.PrepareConfig, None, words))


@pytest.fixture
def nvml(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    (tmp_path / "nvml").mkdir()
    (tmp_path / "nvml/pynvml.py").write_text(NVML)
    monkeypatch.syspath_prepend(tmp_path / "nvml")
    monkeypatch.delitem(sys.modules, "pynvml", raising=False)
    yield tmp_path / "nvml"
    sys.modules.pop("pynvml", None)


@pytest.mark.usefixtures("nvml")
def test_a_job_in_one_process_measures_its_visible_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1,0")
    pretend_cuda(monkeypatch, "ca")  # NVML has them in another order
    monkeypatch.setattr(gpu_use, "SECONDS_BETWEEN_SAMPLES", 0.001)
    monkeypatch.setattr(gpu_use.socket, "gethostname", lambda: "node")
    use, logged = gpu_use.GpuUse(), dict[str, float]()
    with use.watching(lambda metrics, _step: logged.update(metrics), on_ray=False):
        wait_for_readings()
    assert use.summary() == {"gpus": {"node-1": {"utilisation": 0.6, "peak_memory_bytes": 3000}}}
    assert logged == {"gpu_utilisation/node-1": 0.6, "gpu_peak_memory_bytes/node-1": 3000}


def test_the_logged_utilisation_is_that_of_the_last_minute(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "none")
    monkeypatch.setattr(last_minute, "time", clock := Mock())
    clock.monotonic.return_value = 0
    use, logged = gpu_use.GpuUse(), dict[str, float]()
    with use.watching(lambda metrics, _at_s: logged.update(metrics), on_ray=False):
        for now_s in range(0, 1000, 2):
            clock.monotonic.return_value = now_s
            use.add([gpu_use.Sample("node-0", float(now_s < 900), None)])
    assert logged == {"gpu_utilisation/node-0": 0}
    assert use.summary() == {"gpus": {"node-0": {"utilisation": 0.9}}}


@pytest.mark.parametrize(
    ("reading", "figures"),
    [("UtilizationRates", {"peak_memory_bytes": 1000}), ("MemoryInfo", {"utilisation": 0.7})],
)
def test_a_gpu_that_lacks_one_figure_gives_the_other(reading: str, figures: Any, nvml: Path) -> None:
    (nvml / "pynvml.py").write_text(f"{NVML}nvmlDeviceGet{reading} = unsupported")
    use, is_over = gpu_use.GpuUse(), Event()

    def report(sample: gpu_use.Sample) -> None:
        use.add([sample])
        is_over.set()

    gpu_use.sample_until(is_over, "MIG-d", report)
    assert [*use.figures().values()] == [figures]


@pytest.mark.parametrize("fault", ["raise ImportError", "def nvmlInit(): raise RuntimeError('no driver')"])
def test_without_nvml_nothing_is_measured_and_nothing_fails(fault: str, nvml: Path) -> None:
    (nvml / "pynvml.py").write_text(fault)
    samples: list[gpu_use.Sample] = []
    gpu_use.sample_until(Event(), "0", samples.append)
    assert not samples


@pytest.mark.slow
def test_workers_on_ray_report_into_the_summary_and_mlflow(nvml: Path, stages: Any, make_video: Any) -> None:
    from mlflow import MlflowClient

    make_video(num_frames=8)
    config, store = stages.config(), f"sqlite:///{stages.folder}/runs.db"
    place = StagePlacement(num_cpus=0.5, num_gpus=1, num_actors=1)
    words = [*words_of(config), *words_of(place, "placement.estimate_flow."), f"tracking.uri={store}"]
    paths = os.pathsep.join(filter(None, [str(nvml), os.environ.get("PYTHONPATH")]))
    command = [sys.executable, "-c", SCRIPT, *words, "tracking.system_metrics=false"]
    subprocess.run(command, env=os.environ | {"PYTHONPATH": paths}, check=True)
    ((gpu, figures),) = json.loads(Path(config.output, "summary.json").read_text())["gpus"].items()
    assert figures == {"utilisation": 0.4, "peak_memory_bytes": 3000}
    client = MlflowClient(store)
    (run,) = client.search_runs([client.get_experiment_by_name("gwm").experiment_id])
    assert run.data.metrics[f"gpu_utilisation/{gpu}"] == 0.4
    assert run.data.metrics[f"gpu_peak_memory_bytes/{gpu}"] == 3000
