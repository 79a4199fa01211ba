"""Measures how busy the GPUs of a job's workers are, through NVML. Without NVML it measures nothing, and nothing fails.

Each worker samples its own device in a thread. The driver sums the samples up for the summary and for MLflow.
"""

import os
import re
import socket
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from threading import Event, Lock, Thread
from typing import Any, NamedTuple

SECONDS_BETWEEN_SAMPLES = 2.0
SECONDS_BETWEEN_LOGS = 30.0
TIMEOUT_S = 10.0


class Sample(NamedTuple):
    """One reading of a GPU, which covers all processes that use it."""

    gpu: str
    """The machine's name and the GPU's ID there, as the name of an MLflow metric may have them."""
    utilisation: float
    """The share of the last moment in which a kernel ran."""
    memory_bytes: int


def sample_until(is_over: Event, gpu_id: str, report: Callable[[Sample], object]) -> None:
    """Reports samples of the GPU with an index or a UUID as in CUDA_VISIBLE_DEVICES, until the end or any error."""
    with suppress(Exception):  # the package, the driver or the permission is missing, or the GPU has failed
        import pynvml

        pynvml.nvmlInit()
        if gpu_id.isdecimal():
            device = pynvml.nvmlDeviceGetHandleByIndex(int(gpu_id))
        else:
            device = pynvml.nvmlDeviceGetHandleByUUID(gpu_id)
        name = re.sub(r"[^\w.-]", "_", f"{socket.gethostname()}-{gpu_id}")
        while not is_over.is_set():
            percent = pynvml.nvmlDeviceGetUtilizationRates(device).gpu
            report(Sample(name, percent / 100, int(pynvml.nvmlDeviceGetMemoryInfo(device).used)))
            is_over.wait(SECONDS_BETWEEN_SAMPLES)


@cache
def report_from_worker() -> None:
    """Lets a Ray worker send samples of its GPU, if it has one, to the driver for as long as it lives."""
    import ray

    from gwm.engine.shared_state import shared_state

    with suppress(Exception):  # a measurement must not end a job
        for gpu_id in ray.get_runtime_context().get_accelerator_ids().get("GPU", []):
            arguments = (Event(), gpu_id, shared_state().add_gpu_sample.remote)
            Thread(target=sample_until, args=arguments, name="gwm-gpu", daemon=True).start()


@dataclass(slots=True)
class _Sums:
    num_samples: int = 0
    utilisation: float = 0.0
    peak_memory_bytes: int = 0


class GpuUse:
    """The samples that the driver has received during its command."""

    def __init__(self) -> None:
        self._sums: dict[str, _Sums] = {}
        self._lock = Lock()
        self._is_on_ray = False
        self._began_s = time.monotonic()

    def add(self, samples: Iterable[Sample]) -> None:
        """Counts some samples."""
        with self._lock:
            for sample in samples:
                sums = self._sums.setdefault(sample.gpu, _Sums())
                sums.num_samples += 1
                sums.utilisation += sample.utilisation
                sums.peak_memory_bytes = max(sums.peak_memory_bytes, sample.memory_bytes)

    def figures(self) -> dict[str, dict[str, float]]:
        """Returns each GPU's mean `utilisation`, from 0 to 1, and its `peak_memory_bytes`."""
        if self._is_on_ray:
            self.add(_samples_of_workers())
        with self._lock:
            return {
                gpu: {
                    "utilisation": round(sums.utilisation / sums.num_samples, 3),
                    "peak_memory_bytes": sums.peak_memory_bytes,
                }
                for gpu, sums in sorted(self._sums.items())
            }

    def summary(self) -> dict[str, Any]:
        """Returns the entry `gpus` of a summary, if any GPU was measured."""
        figures = self.figures()
        return {"gpus": figures} if figures else {}

    def clear(self) -> None:
        """Begins anew, for the next command."""
        with self._lock:
            self._sums, self._began_s = {}, time.monotonic()

    @contextmanager
    def watching(self, log: Callable[[Mapping[str, float], int], None], *, on_ray: bool) -> Iterator[None]:
        """Collects the samples of Ray's workers, or else of this process's GPU, and logs the figures now and then.

        `log` gets them as metrics, with the seconds since the command began as their step.
        """
        is_over = Event()
        self._is_on_ray = on_ray
        self.figures()  # on Ray, it is the driver that must start the actor which takes the samples

        def keep_logging() -> None:
            while not is_over.wait(SECONDS_BETWEEN_LOGS):
                log(metrics_of(self.figures()), round(time.monotonic() - self._began_s))

        Thread(target=keep_logging, name="gwm-gpu-log", daemon=True).start()
        if not on_ray:
            own_id = os.environ.get("CUDA_VISIBLE_DEVICES", "").partition(",")[0].strip() or "0"
            arguments = (is_over, own_id, lambda sample: self.add([sample]))
            Thread(target=sample_until, args=arguments, name="gwm-gpu", daemon=True).start()
        try:
            yield
        finally:
            is_over.set()
            log(metrics_of(self.figures()), round(time.monotonic() - self._began_s))
            self._is_on_ray = False


def metrics_of(figures: Mapping[str, Mapping[str, float]]) -> dict[str, float]:
    """Returns the figures of some GPUs as metrics for MLflow, such as `gpu_utilisation/node-0`."""
    return {f"gpu_{name}/{gpu}": value for gpu, values in figures.items() for name, value in values.items()}


def _samples_of_workers() -> list[Sample]:
    import ray

    from gwm.engine.shared_state import shared_state

    with suppress(Exception):  # a measurement must not end a job
        return list(ray.get(shared_state().take_gpu_samples.remote(), timeout=TIMEOUT_S))
    return []


GPU_USE = GpuUse()
"""That of the command which this process runs."""
