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

from gwm.engine.last_minute import Window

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
        self._lock = Lock()
        self._is_on_ray = False
        self._recent: dict[str, float] = {}
        """Each GPU's mean utilisation in the minute before the latest call of `add`."""
        self.clear()

    def clear(self) -> None:
        """Begins anew, for the next command."""
        with self._lock:
            self._sums: dict[str, _Sums] = {}
            self._utilisations, self._counts = Window(), Window()
        self.add(())  # the windows begin here

    def add(self, samples: Iterable[Sample]) -> None:
        """Counts some samples."""
        with self._lock:
            for sample in samples:
                self._sums.setdefault(sample.gpu, _Sums()).add(sample)
            sums = self._sums.items()
            utilisations, _ = self._utilisations.growth({gpu: each.utilisation for gpu, each in sums})
            counts, _ = self._counts.growth({gpu: each.num_utilisations for gpu, each in sums})
            self._recent = {
                gpu: round(utilisations[gpu] / count, 3) for gpu, count in counts.items() if count
            }

    def figures(self) -> dict[str, dict[str, float]]:
        """Returns each GPU's mean `utilisation`, from 0 to 1, and its `peak_memory_bytes`, as far as it tells them."""
        self._update()
        with self._lock:
            return {gpu: sums.figures() for gpu, sums in sorted(self._sums.items())}

    def recent_utilisations(self) -> dict[str, float]:
        """Returns the mean utilisation of each GPU that has told it in the last minute."""
        self._update()
        return self._recent

    def _update(self) -> None:
        self.add(_samples_of_workers() if self._is_on_ray else ())

    def _metrics(self) -> dict[str, float]:
        """Returns the recent utilisations and the peaks of memory for MLflow, such as `gpu_utilisation/node-0`."""
        metrics = {f"gpu_utilisation/{gpu}": each for gpu, each in self.recent_utilisations().items()}
        for gpu, figures in self.figures().items():
            if "peak_memory_bytes" in figures:
                metrics[f"gpu_peak_memory_bytes/{gpu}"] = figures["peak_memory_bytes"]
        return metrics

    def summary(self) -> dict[str, Any]:
        """Returns the entry `gpus` of a summary, if any GPU was measured."""
        figures = self.figures()
        return {"gpus": figures} if figures else {}

    @contextmanager
    def watching(self, log: Callable[[Mapping[str, float], float], None], *, on_ray: bool) -> Iterator[None]:
        """Collects the samples of Ray's workers, or else of this process's GPU, and logs the figures now and then.

        `log` gets them as metrics, with the time of day.
        """
        is_over = Event()
        self._is_on_ray = on_ray
        self.figures()  # on Ray, it is the driver that must start the actor which takes the samples

        def keep_logging() -> None:
            while not is_over.wait(SECONDS_BETWEEN_LOGS):
                log(self._metrics(), time.time())

        Thread(target=keep_logging, name="gwm-gpu-log", daemon=True).start()
        if not on_ray:
            own_id = os.environ.get("CUDA_VISIBLE_DEVICES", "").partition(",")[0].strip() or "0"
            arguments = (is_over, own_id, lambda sample: self.add([sample]))
            Thread(target=sample_until, args=arguments, name="gwm-gpu", daemon=True).start()
        try:
            yield
        finally:
            is_over.set()
            log(self._metrics(), time.time())
            self._is_on_ray = False


def _samples_of_workers() -> list[Sample]:
    import ray

    from gwm.engine.shared_state import shared_state

    with suppress(Exception):  # a measurement must not end a job
        return list(ray.get(shared_state().take_gpu_samples.remote(), timeout=TIMEOUT_S))
    return []


GPU_USE = GpuUse()
"""That of the command which this process runs."""
