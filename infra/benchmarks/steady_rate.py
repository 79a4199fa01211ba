"""Runs a command until its rate is steady, and measures that rate with the use of the GPU and of the cores."""

import subprocess
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from statistics import mean
from typing import NamedTuple

import psutil
import pyarrow.parquet as pq
import pynvml

WARM_UP_S = 6.0
"""So long after the first result, all workers have started."""
WINDOW_S = 14.0
START_LIMIT_S = 90.0
SECONDS_BETWEEN_LOOKS = 0.25


class Steady(NamedTuple):
    rows_per_s: float
    gpu_percent: float
    busy_cores: float
    """Those of the whole machine."""
    first_result_s: float


class _Sample(NamedTuple):
    time_s: float
    gpu_percent: float
    busy_cores: float


def steady_rate(command: Sequence[str], results: Path, environment: Mapping[str, str]) -> Steady:
    """Measures a command that writes Parquet files below `results`, and then kills it."""
    pynvml.nvmlInit()
    gpu = pynvml.nvmlDeviceGetHandleByIndex(0)
    began_s = time.time()
    first_s = None
    samples = []
    with tempfile.TemporaryFile("w+") as log:
        process = psutil.Popen(command, stdout=log, stderr=subprocess.STDOUT, env=environment)
        try:
            while process.poll() is None:
                busy_cores = psutil.cpu_percent(SECONDS_BETWEEN_LOOKS) / 100 * (psutil.cpu_count() or 1)
                now_s = time.time()
                samples.append(_Sample(now_s, pynvml.nvmlDeviceGetUtilizationRates(gpu).gpu, busy_cores))
                if first_s is None and any(results.rglob("*.parquet")):
                    first_s = now_s
                if now_s > (first_s + WARM_UP_S + WINDOW_S if first_s else began_s + START_LIMIT_S):
                    break
        finally:
            _kill_with_children(process)
        written = _rows_by_time(results)
        start_s = (first_s or began_s) + WARM_UP_S
        steady = [(time_s, num_rows) for time_s, num_rows in written if time_s > start_s]
        if not steady:
            log.seek(0)
            raise RuntimeError(f"{' '.join(command)} reached no steady rate:\n{log.read()[-3000:]}")
    stop_s = steady[-1][0] if process.returncode == 0 else samples[-1].time_s
    window = [sample for sample in samples if start_s < sample.time_s <= stop_s + SECONDS_BETWEEN_LOOKS]
    return Steady(
        rows_per_s=sum(num_rows for time_s, num_rows in steady if time_s <= stop_s) / (stop_s - start_s),
        gpu_percent=mean(sample.gpu_percent for sample in window),
        busy_cores=mean(sample.busy_cores for sample in window),
        first_result_s=start_s - WARM_UP_S - began_s,
    )


def _kill_with_children(process: psutil.Popen) -> None:
    with suppress(psutil.NoSuchProcess):
        family = [process, *process.children(recursive=True)]
        for member in family:
            with suppress(psutil.NoSuchProcess):
                member.kill()
        psutil.wait_procs(family, timeout=3)


def _rows_by_time(results: Path) -> list[tuple[float, int]]:
    """Returns the time and the rows of each Parquet file, without one that was cut off."""
    written = []
    for file in results.rglob("*.parquet"):
        with suppress(OSError, ValueError):
            written.append((file.stat().st_mtime, pq.read_metadata(file).num_rows))
    return sorted(written)
