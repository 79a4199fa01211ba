"""`gwm status`: shows how far the jobs that write to given output folders are, or lists a Ray cluster's jobs."""

import json
import sys
import time
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from rich.console import Console
from rich.markup import escape
from rich.table import Table

from gwm.common.console import print_result, printable, without_secrets
from gwm.common.errors import GwmError
from gwm.engine.liveness import HEARTBEAT_S, SECONDS_BETWEEN_LOOKS, SILENT_AFTER_S, age_s, may_be_alive
from gwm.formats.dataset import Dataset
from gwm.formats.job_states import JobState, inputs_url, missing_parts, read_states, unfinished_jobs
from gwm.formats.record import read_record
from gwm.io import storage
from gwm.resume.shares import parse_part

Line = dict[str, Any]

WATCHED_S = 2.5 * HEARTBEAT_S
"""How long a state whose time is far from this machine's is watched for a change, before its job is called silent."""
STATES = ("finished", "lost shards", "not started", "interrupted", "damaged", "silent", "waiting", "running")
"""Of several runs of one job, that whose state comes last here is shown."""
AT_PRESENT = ("waiting_for", "phase", "phase_progress", "gpu_utilisation", "bottleneck", "advice")
"""What only the row of a running job may have. On a terminal, these stand below the table, which has no room."""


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
    """Prints a row for each job of these outputs: its counts, its rate, what limits it, and the remaining time."""
    _show("outputs", [line for url in urls for line in output_status(url)])


def output_status(url: str) -> list[Line]:
    """Returns the rows of an output's jobs, and of the parts that they lack. Raises GwmError if it has no job."""
    jobs, silent = _watched_states(url)
    jobs = [job for job in jobs if job.has_begun or (may_be_alive(job) and job not in silent)]
    if not jobs:
        raise GwmError(
            f"{without_secrets(storage.absolute(url))} has no state of a job, so no command has started there."
        )
    record = read_record(url)
    root = record.root if record else ""
    has_lost = bool(not unfinished_jobs(jobs) and Dataset(url=url).lost_shards())
    rows = [(job, _state_of(job, is_silent=job in silent, has_lost_shards=has_lost)) for job in jobs]
    rows += [(job, "not started") for job in missing_parts(jobs)]
    is_shared = len({inputs_url(job, root) for job in jobs} - {""}) > 1
    lines = {}
    for job, state in sorted(rows, key=lambda row: STATES.index(row[1])):
        inputs = inputs_url(job, root)
        lines[inputs, *reversed(parse_part(job.part))] = _line(url, job, state, inputs if is_shared else "")
    return [lines[key] for key in sorted(lines)]


def _state_of(job: JobState, *, is_silent: bool, has_lost_shards: bool) -> str:
    """Returns which of STATES a run has."""
    if job.state == "finished":
        return "lost shards" if has_lost_shards else "finished"
    if job.state == "damaged":
        return "damaged"
    if not may_be_alive(job):
        return "interrupted"
    if is_silent:
        return "silent"
    return "waiting" if "waiting_for" in job.progress else "running"


def _watched_states(url: str) -> tuple[list[JobState], list[JobState]]:
    """Returns the states of an output's jobs, and those that say that they run but do not change.

    A recent time in a state spares the watching. An old one proves nothing, because the clocks may differ.
    """
    jobs = read_states(url)
    silent = [job for job in jobs if may_be_alive(job) and abs(age_s(job)) > SILENT_AFTER_S]
    end_s = time.monotonic() + WATCHED_S
    while silent and time.monotonic() < end_s:
        time.sleep(SECONDS_BETWEEN_LOOKS)
        jobs = read_states(url)
        silent = [job for job in silent if job in jobs]
    return jobs, silent


def _line(url: str, job: JobState, state: str, inputs: str = "") -> Line:
    """Returns a job's row. One that has not begun its work has no counts."""
    progress, is_finished = job.progress, state == "finished"
    done, quarantined = progress.get("done", 0), progress.get("units_quarantined", 0)
    return {
        "output": without_secrets(storage.absolute(url)),
        "command": job.command,
        **({"inputs": inputs} if inputs else {}),
        **({"part": job.part.replace("/", "-of-")} if job.part else {}),
        "state": f"silent for {max(age_s(job), WATCHED_S):.0f} s" if state == "silent" else state,
        "unit": progress.get("unit"),
        "done": done - quarantined,
        "quarantined": quarantined,
        "total": done if is_finished else progress.get("total"),
        "per_s": progress.get("per_s"),
        "left_s": 0.0 if is_finished else progress.get("left_s"),
        **(_at_present(progress) if state in ("running", "waiting") else {}),
    }


def _at_present(progress: Mapping[str, Any]) -> Line:
    """Returns what a job does now, and the rates and the bottleneck of its last minute."""
    recent = progress.get("recent", {})
    line = {**recent.get("rates", {})}
    if line:
        line["per_s"] = line.pop(f"{progress['unit']}_per_s")
    known = {**progress, **recent, **progress.get("shown", {})}
    if known.get("phase") not in (None, "segmenter_steps") and progress["done"] == progress["total"]:
        line["left_s"] = None  # the steps do not tell how long the later phases take
    return line | {name: known[name] for name in AT_PRESENT if known.get(name) is not None}


def _show(title: str, lines: Sequence[Line]) -> None:
    """Prints rows as a table on a terminal, or else as one line of JSON each."""
    if not sys.stdout.isatty():
        for line in lines:
            print_result(json.dumps(line) + "\n")
        return
    columns = [*dict.fromkeys(key for line in sorted(lines, key=len, reverse=True) for key in line)]
    columns = [column for column in columns if column not in AT_PRESENT]
    table = Table(*(columns or ["none"]), title=title, title_justify="left")
    for line in lines:
        values = (line.get(column) for column in columns)
        table.add_row(*("" if value is None else escape(printable(str(value))) for value in values))
    Console().print(table)
    for line in lines:
        if words := [f"{name}: {line[name]}" for name in AT_PRESENT if name in line]:
            job = " ".join(filter(None, map(line.get, ("output", "inputs", "part"))))
            print_result("\n  ".join(map(printable, [job, *words])) + "\n")
