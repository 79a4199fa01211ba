"""Tells whether a job is alive. The clocks of two machines may differ, so only a changing state proves that."""

import os
import socket
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

from gwm.formats.job_states import JobState

HEARTBEAT_S = 10.0
"""How often a job renews its state, also during a long unit."""
SILENT_AFTER_S = 6 * HEARTBEAT_S
"""A job whose state stays the same for so long has ended, or cannot reach its output."""
SECONDS_BETWEEN_LOOKS = 3.0


def sign_of_life() -> dict[str, Any]:
    """Returns the values that name this process, and that differ in every write."""
    process = {"host": socket.gethostname(), "pid": os.getpid(), "pid_namespace": _pid_namespace()}
    return {"updated": round(time.time(), 3), **process}


@cache
def _pid_namespace() -> str:
    """Returns what tells apart Linux machines and containers that have the same host name; empty elsewhere."""
    with suppress(OSError):
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot} {Path('/proc/self/ns/pid').stat().st_ino}"
    return ""


def may_be_alive(job: JobState) -> bool:
    """Whether a job says that it runs and, if it ran on this machine, its process still exists."""
    pid = _pid_here(job)
    return job.state == "running" and (pid is None or _process_exists(pid))


def has_ended(job: JobState) -> bool:
    """Whether a job is not alive, or has long been silent by this machine's clock, which may differ from its own.

    So it may err. It serves only to delete states, which a living job writes again within HEARTBEAT_S.
    """
    return not may_be_alive(job) or age_s(job) > SILENT_AFTER_S


def age_s(job: JobState) -> float:
    """Returns how long ago, by this machine's clock, a job last wrote its state."""
    return time.time() - float(job.progress.get("updated", 0))


def running_elsewhere(jobs: Iterable[JobState]) -> list[JobState]:
    """Returns those of these jobs that may be alive in another process than this one."""
    return [job for job in jobs if may_be_alive(job) and _pid_here(job) != os.getpid()]


def _pid_here(job: JobState) -> int | None:
    """Returns the ID of a job's process if it ran on this machine."""
    pid, namespace = job.progress.get("pid"), job.progress.get("pid_namespace", _pid_namespace())
    is_here = job.progress.get("host") == socket.gethostname() and namespace == _pid_namespace()
    return pid if is_here and isinstance(pid, int) else None


def _process_exists(pid: int) -> bool:
    """Whether this machine has such a process. On Windows, where the signal would end it, the answer is always yes."""
    try:
        if os.name == "posix":
            os.kill(pid, 0)
    except OSError as error:
        return isinstance(error, PermissionError)
    return True
