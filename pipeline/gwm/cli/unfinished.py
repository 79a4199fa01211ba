"""Keeps a command from silently using half the result of the job before it.

The command waits as long as a job's state keeps changing, and warns if a job has died or lacks a part. An output
without any state counts as finished.
"""

import time
from contextlib import suppress
from typing import Any

from gwm.common.console import printable, say
from gwm.common.errors import GwmError
from gwm.engine.liveness import SECONDS_BETWEEN_LOOKS, SILENT_AFTER_S, running_elsewhere
from gwm.engine.marking import inputs_url
from gwm.formats.dataset import kind_of
from gwm.formats.flow_reader import flow_dataset_urls
from gwm.formats.job_states import JobState, missing_parts, read_states, state_url
from gwm.formats.output_kinds import KINDS
from gwm.formats.record import read_record
from gwm.inputs.kinds import is_web
from gwm.io import storage
from gwm.tracking.registered_model import is_named, is_unfinished

RESUMING = ("train", "segment", "adapt", "distill")
"""A rerun of these commands keeps the flow and the model that it began with, so only their first run waits."""


def wait_for_earlier_jobs(command: str, config: Any) -> None:
    """Waits for the jobs that still write a command's flow, masks or model, and warns of interrupted ones."""
    inputs: dict[str, str] = {}
    with suppress(GwmError):  # the command names such a fault itself, in its own order
        if command not in RESUMING or kind_of(config.output) is None:
            inputs = _outputs_read(config)
    for url, kind in inputs.items():
        wait_for_output(url, kind)


def wait_for_output(url: str, kind: str) -> None:
    """Waits for the jobs that still write an output of this kind, and warns of interrupted ones."""
    jobs = _wait_for(url)
    if kind != "model":  # whoever opens a model names its checkpoint
        _warn_if_incomplete(url, jobs)


def _outputs_read(config: Any) -> dict[str, str]:
    """Returns the kind of each flow, mask dataset and unfinished training that a config names as an input."""
    flow, masks = getattr(config, "flow", None), getattr(config, "masks", None)
    kinds = dict.fromkeys(flow_dataset_urls(flow) if flow else (), "flow")
    if masks:
        kinds[masks] = "masks"
    outputs = {url: kind for url, kind in kinds.items() if kind_of(url) == kind or _is_marked(url, kind)}
    for model in (getattr(config, "model", None), getattr(config, "initial_model", None)):
        if model and not is_named(model) and (is_unfinished(model) or _is_marked(model, "model")):
            outputs[model] = "model"
    return outputs


def _is_marked(url: str, kind: str) -> bool:
    """Whether a job has marked a folder as its output of this kind, though it may have written nothing else yet."""
    jobs = read_states(url) if not is_web(url) and storage.is_folder(url) else ()
    return any(KINDS.get(job.command) == kind for job in jobs)


def _wait_for(url: str) -> list[JobState]:
    """Returns the states of an output's jobs once none of them writes into it."""
    jobs = read_states(url)
    running = running_elsewhere(jobs)
    if running:
        say(f"gwm: waiting for the gwm {running[0].command} that still writes {url}.")
    changed_s = time.monotonic()
    while running and time.monotonic() - changed_s < SILENT_AFTER_S:
        time.sleep(SECONDS_BETWEEN_LOOKS)
        jobs = read_states(url)
        latest = running_elsewhere(jobs)
        if any(job not in running for job in latest):
            changed_s = time.monotonic()
        running = latest
    return jobs


def _warn_if_incomplete(url: str, jobs: list[JobState]) -> None:
    """Names the first job of an output that was interrupted or lacks a part, and says how to get rid of the warning."""
    interrupted = [job for job in jobs if job.state != "finished"]
    lacking = interrupted or missing_parts(jobs)
    if not lacking:
        return
    job, record = lacking[0], read_record(url)
    inputs = printable(inputs_url(job, record.root if record else ""))
    named = f"gwm {job.command}" + f" of {inputs}" * bool(inputs) + f" with part={job.part}" * bool(job.part)
    cause = "was interrupted" if interrupted else "has yet to run with the other parts"
    more = f", and {len(lacking) - 1:,} more did not finish" * (len(lacking) > 1)
    advice = "Only what exists is used: to complete it, run that command."
    if interrupted and job.file:
        advice += f" To give the job up instead, delete {state_url(url, job.file)}."
    say(f"gwm: warning: {url} is incomplete, because {named} {cause}{more}. {advice}")
