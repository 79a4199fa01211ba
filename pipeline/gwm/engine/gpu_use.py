"""Measures how busy the GPUs of a job's workers are, through NVML. Without NVML it measures nothing, and nothing fails.

Each worker samples its own device in a thread. The driver sums the samples up for the summary and for MLflow.
"""

import os
import re
import socket
import sys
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
    utilisation: float | None
    """The share of the last moment in which a kernel ran; None for a MIG instance, which does not tell."""
    memory_bytes: int | None
    """None for a GPU that shares the machine's memory."""


def sample_until(is_over: Event, gpu_id: str, report: Callable[[Sample], object]) -> None:
    """Reports samples of the GPU with an index or a UUID as in CUDA_VISIBLE_DEVICES, until the end or any error."""
    with suppress(Exception):  # the package, the driver or the permission is missing, or the GPU has failed
        import pynvml

        pynvml.nvmlInit()
        while (uuid := _uuid_of(gpu_id)) is None:
            if is_over.wait(SECONDS_BETWEEN_SAMPLES):
                return
        device = pynvml.nvmlDeviceGetHandleByUUID(uuid)
        name = re.sub(r"[^\w.-]", "_", f"{socket.gethostname()}-{gpu_id}")
        while not is_over.is_set():
            utilisation = memory_bytes = None
            with suppress(pynvml.NVMLError):
                utilisation = pynvml.nvmlDeviceGetUtilizationRates(device).gpu / 100
            with suppress(pynvml.NVMLError):
                memory_bytes = int(pynvml.nvmlDeviceGetMemoryInfo(device).used)
            report(Sample(name, utilisation, memory_bytes))
            is_over.wait(SECONDS_BETWEEN_SAMPLES)


def _uuid_of(gpu_id: str) -> str | None:
    """Returns the UUID of a GPU in CUDA_VISIBLE_DEVICES, or None until torch has started CUDA, and so can tell it.

    NVML may number unlike GPUs in another order than CUDA does.
    """
    if not gpu_id.isdecimal():
        return gpu_id
    # Two threads must not import at the same time.
    cuda: Any = getattr(sys.modules.get("torch"), "cuda", None)
    if cuda is None or not cuda.is_initialized():
        return None
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "").replace(" ", "")
    ordinal = visible.split(",").index(gpu_id) if visible else int(gpu_id)
    return f"GPU-{cuda.get_device_properties(ordinal).uuid}"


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
    """The sums of one GPU's samples."""

    num_utilisations: int = 0
    utilisation: float = 0.0
    peak_memory_bytes: int | None = None

    def add(self, sample: Sample) -> None:
        if sample.utilisation is not None:
            self.num_utilisations += 1
            self.utilisation += sample.utilisation
        if sample.memory_bytes is not None:
            self.peak_memory_bytes = max(self.peak_memory_bytes or 0, sample.memory_bytes)

    def figures(self) -> dict[str, float]:
        figures: dict[str, float] = {}
        if self.num_utilisations:
            figures["utilisation"] = round(self.utilisation / self.num_utilisations, 3)
        if self.peak_memory_bytes is not None:
            figures["peak_memory_bytes"] = self.peak_memory_bytes
        return figures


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
                self._sums.setdefault(sample.gpu, _Sums()).add(sample)

    def figures(self) -> dict[str, dict[str, float]]:
        """Returns each GPU's mean `utilisation`, from 0 to 1, and its `peak_memory_bytes`, as far as it tells them."""
        if self._is_on_ray:
            self.add(_samples_of_workers())
        with self._lock:
            return {gpu: sums.figures() for gpu, sums in sorted(self._sums.items())}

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
