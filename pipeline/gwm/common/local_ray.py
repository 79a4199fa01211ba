"""Inspects Ray's state without importing Ray, which takes seconds and may not be installed.

Also sets the environment of a local Ray that a command starts, which must happen before Ray is imported.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from gwm.common.placement import ClusterPlacement

ENVIRONMENT = {
    # In spite of its name, Ray's word for "this machine only" on Linux too: every port is on 127.0.0.1.
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
}

is_own = False
"""Whether the running Ray was started by a gwm command in this process."""


def keep_ray_to_this_machine(address: str | None) -> None:
    """Configures a local Ray to listen on 127.0.0.1 only, unless `address` or RAY_ADDRESS names a cluster.

    Environment variables that the user has set are kept.
    """
    if not (address or os.environ.get("RAY_ADDRESS")):
        for name, value in ENVIRONMENT.items():
            os.environ.setdefault(name, value)


@contextmanager
def local_ray_environment(address: str | None) -> Iterator[None]:
    """Applies `keep_ray_to_this_machine`, and undoes it on exit if no Ray was started: the caller may start its own."""
    added = ENVIRONMENT.keys() - os.environ.keys()
    keep_ray_to_this_machine(address)
    try:
        yield
    finally:
        for name in () if is_own else added:
            os.environ.pop(name, None)


def is_running() -> bool:
    """Whether this process is connected to a Ray."""
    ray = sys.modules.get("ray")
    return ray is not None and ray.is_initialized()


def job_id() -> str:
    """Returns the ID of this program on the Ray that `is_running`."""
    return str(sys.modules["ray"].get_runtime_context().get_job_id())


def is_worker() -> bool:
    """Whether this process runs a task or an actor of Ray."""
    ray = sys.modules.get("ray")
    return (
        ray is not None and ray.is_initialized() and ray.get_runtime_context().worker.mode == ray.WORKER_MODE
    )


def reserved() -> dict[str, float]:
    """Returns the CPUs and GPUs that this process holds as a Ray worker, such as a trial of Tune; else nothing.

    A command that is called there computes with them. Workers of its own might wait for ever for what it holds.
    """
    held = sys.modules["ray"].get_runtime_context().get_assigned_resources() if is_worker() else {}
    return {name: held[name] for name in ("CPU", "GPU") if held.get(name)}


def is_one_machine(at: ClusterPlacement) -> bool:
    """Whether the job has only this machine, or of it only what this process has `reserved`.

    That is so if no cluster is named, and any running Ray was started by gwm. A worker inherits RAY_ADDRESS, so there
    it names none.
    """
    if at.address:
        return False
    return bool(reserved()) or (not os.environ.get("RAY_ADDRESS") and (is_own or not is_running()))
