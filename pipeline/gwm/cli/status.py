"""`gwm status`: shows how far the jobs that write to given output folders are, or lists a Ray cluster's jobs."""

import json
import sys
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

from rich.console import Console
from rich.markup import escape
from rich.table import Table

from gwm.common.console import print_result, printable, without_secrets
from gwm.common.errors import GwmError, parsing
from gwm.engine.progress import PROGRESS_FILE, SILENT_AFTER_S, progress_files, read_progress
from gwm.io import storage

Line = dict[str, Any]


def show_jobs(address: str | None) -> None:
    """Shows the jobs that `gwm submit` started on a cluster, oldest first."""
    from gwm.cli.jobs import gwm_jobs, job_client, job_errors  # imports Ray

    client = job_client(address)
    with job_errors(str(address)):
        jobs = gwm_jobs(client)
    lines = []
    for job in jobs:
        metadata, began_ms = job.metadata or {}, job.start_time or 0
        end_ms = job.end_time or time.time() * 1000
        lines.append(
            {
                "id": job.submission_id,
                "command": metadata.get("command", ""),
                "status": job.status.value.lower(),
                "exit_code": job.driver_exit_code,
                "output": metadata.get("output", ""),
                "started": datetime.fromtimestamp(began_ms / 1000, UTC).isoformat(timespec="seconds"),
                "runtime_s": round((end_ms - began_ms) / 1000, 1),
            }
        )
    _show("jobs", lines)


def show_outputs(urls: Sequence[str]) -> None:
    """Prints each output folder's progress: counts of work by status, the rate, and the remaining time."""
    _show("outputs", [job_status(url, name) for url in urls for name in _progress_files(url)])


def _progress_files(url: str) -> list[str]:
    """Returns the names of an output's progress files. Raises GwmError if no job has started there."""
    found = progress_files(url)
    if not found:
        shown = without_secrets(storage.absolute(url))
        raise GwmError(f"{shown} has no {PROGRESS_FILE}, so no command has started there.")
    return found


def job_status(url: str, name: str) -> Line:
    """Returns one row of `gwm status`, from the progress file `name` in the output at `url`."""
    shown = without_secrets(storage.absolute(url))
    progress = read_progress(url, name)
    with parsing(f"{shown}/{name}"):
        is_finished, quarantined = progress["state"] == "finished", progress.get("units_quarantined", 0)
        silence_s = time.time() - progress["updated"]
        is_silent = not is_finished and silence_s > SILENT_AFTER_S
        return {
            "output": shown,
            "command": progress["command"],
            **({"part": name[len("progress-") : -len(".json")]} if name != PROGRESS_FILE else {}),
            "state": f"silent for {silence_s:.0f} s" if is_silent else progress["state"],
            "unit": progress["unit"],
            "done": progress["done"] - quarantined,
            "quarantined": quarantined,
            "total": progress["done"] if is_finished else progress["total"],
            "per_s": progress["per_s"],
            "left_s": 0.0 if is_finished else progress["left_s"],
        }


def _show(title: str, lines: Sequence[Line]) -> None:
    """Prints rows as a table on a terminal, or else as one line of JSON each."""
    if not sys.stdout.isatty():
        for line in lines:
            print_result(json.dumps(line) + "\n")
        return
    table = Table(*(lines[0] if lines else ["none"]), title=title, title_justify="left")
    for line in lines:
        table.add_row(*("" if value is None else escape(printable(str(value))) for value in line.values()))
    Console().print(table)
