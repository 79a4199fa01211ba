"""Keeps a command from silently using half the result of the job before it.

A running job writes its progress file every few seconds. The command waits as long as that goes on, and warns if the
job has died. An output without a progress file counts as finished.
"""

import os
import posixpath
import socket
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from gwm.common.console import say
from gwm.common.errors import GwmError
from gwm.engine.progress import SILENT_AFTER_S, progress_files, read_progress
from gwm.formats.dataset import MADE_BY, kind_of
from gwm.formats.flow_reader import flow_dataset_urls
from gwm.tracking.registered_model import is_named, is_unfinished

ProgressFiles = dict[str, dict[str, Any]]
"""The contents of an output's progress files, by their names."""

SECONDS_BETWEEN_LOOKS = 3.0
RESUMING = ("train", "segment", "adapt", "distill")
"""A rerun of these commands keeps the flow and the model that it began with, so only their first run waits."""


def wait_for_earlier_jobs(command: str, config: Any) -> None:
    """Waits for the jobs that still write a command's flow, masks or model, and warns of interrupted ones."""
    inputs: dict[str, str] = {}
    with suppress(GwmError):  # the command names such a fault itself, in its own order
        if command not in RESUMING or kind_of(config.output) is None:
            inputs = _outputs_read(config)
    for url, kind in inputs.items():
        progress = _wait_for(url)
        if kind != "model" and not _is_finished(progress):  # whoever opens a model names its checkpoint
            say(
                f"gwm: warning: {url} is incomplete, because its job was interrupted or lacks a part. Only what exists "
                f"is used: to complete it, run the same {MADE_BY[kind][1]} command again."
            )


def _outputs_read(config: Any) -> dict[str, str]:
    """Returns the kind of each flow, mask dataset and unfinished training that a config names as an input."""
    flow, masks = getattr(config, "flow", None), getattr(config, "masks", None)
    kinds = dict.fromkeys(flow_dataset_urls(flow) if flow else (), "flow")
    if masks:
        kinds[masks] = "masks"
    outputs = {url: kind for url, kind in kinds.items() if kind_of(url) == kind}
    for model in (getattr(config, "model", None), getattr(config, "initial_model", None)):
        if model and not is_named(model) and is_unfinished(model):
            outputs[model] = "model"
    return outputs


def _wait_for(url: str) -> ProgressFiles:
    """Returns an output's progress files once no job writes into it."""
    progress = _progress_by_file(url)
    running = _running_jobs(progress)
    if running:
        say(f"gwm: waiting for the gwm {running[0]['command']} that still writes {url}.")
    changed_s = time.monotonic()
    # The time in a progress file may lie in this machine's future, so a file that stays the same is also a dead job's.
    while running and time.monotonic() - changed_s < SILENT_AFTER_S:
        time.sleep(SECONDS_BETWEEN_LOOKS)
        progress = _progress_by_file(url)
        latest = _running_jobs(progress)
        if latest != running:
            changed_s = time.monotonic()
        running = latest
    return progress


def _running_jobs(progress: ProgressFiles) -> list[dict[str, Any]]:
    """Returns the progress of the jobs that seem to write into an output now."""
    return [each for each in progress.values() if _seems_alive(each)]


def _progress_by_file(url: str) -> ProgressFiles:
    """Reads an output's progress files, except those that are damaged or not gwm's."""
    found = {name: read_progress(url, name) for name in progress_files(url)}
    return {
        name: progress
        for name, progress in found.items()
        if {"command", "state"} <= progress.keys() and isinstance(progress.get("updated"), int | float)
    }


def _seems_alive(progress: Mapping[str, Any]) -> bool:
    """Whether a job has reported lately and, if it ran on this machine, is another process that still exists."""
    if progress["state"] != "running" or time.time() - progress["updated"] > SILENT_AFTER_S:
        return False
    if progress.get("host") != socket.gethostname() or not isinstance(progress.get("pid"), int):
        return True
    return progress["pid"] != os.getpid() and _process_exists(progress["pid"])


def _process_exists(pid: int) -> bool:
    """Whether this machine has such a process. On Windows, where the signal would end it, the answer is always yes."""
    try:
        if os.name == "posix":
            os.kill(pid, 0)
    except OSError as error:
        return isinstance(error, PermissionError)
    return True


def _is_finished(progress: ProgressFiles) -> bool:
    """Whether the latest job of an output has finished, with all of its parts if it was split."""
    if not progress:
        return True
    latest = max(progress, key=lambda name: progress[name]["updated"])
    num_parts = _num_parts(latest)
    finished = [name for name, each in progress.items() if each["state"] == "finished"]
    return sum(_num_parts(name) == num_parts for name in finished) >= (num_parts or 1)


def _num_parts(file: str) -> int | None:
    """Returns into how many parts the job of a progress file was split, or None if it was not."""
    _, is_part, count = posixpath.splitext(file)[0].rpartition("-of-")
    return int(count) if is_part else None
